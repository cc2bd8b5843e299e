"""``discovery-cni``: a CNI plugin that is the last in a chain and has every container of a network registered.

ADD leaves a record for the attendant of the host and waits, not long, for its registration; DEL has it deregistered and
always succeeds. What the plugins before it gave is handed on unchanged. It speaks to no server itself.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

from discovery import limits
from discovery.containers.hooks import cni_config
from discovery.containers.hooks.cni_config import CniError
from discovery.containers.hooks.notify import part, tell
from discovery.containers.hooks.records import BadRecord, Folder, Record, key_of
from discovery.containers.linux import liveness

POLL_S: Final = 0.005
DEL_WAIT_S: Final = 1.0


class Call(NamedTuple):
    """One call of the runtime."""

    config: dict[str, Any]
    container: str
    netns: str
    interface: str
    args: dict[str, str]

    @property
    def key(self) -> str:
        """Of its record."""
        return key_of("cni", self.container, self.interface)


def add(call: Call) -> Any:
    """Returns the result to print. Raises :class:`CniError`, :class:`OSError`."""
    network, previous = cni_config.network(call.config), _previous(call)
    labels = cni_config.instance_labels(call.config, call.args)
    told = cni_config.addresses(previous)
    if "discovery.service" not in labels:
        return previous
    if not told:
        _say(f"{call.container}: the plugins before gave it no address; not registered")
        return previous
    space = liveness.network(call.netns)
    if space is None:
        raise CniError(cni_config.ENVIRONMENT, f"CNI_NETNS {call.netns!r} is no network namespace")
    name = call.args.get("K8S_POD_NAME") or call.container
    record = Record(name, labels, network.servers, network.token_file, addresses=tuple(told), began=time.time_ns(),
                    netns=call.netns, space=space)  # fmt: skip
    try:
        folder = Folder(network.directory)
        began = _renew(folder, call.key, record)
    except OSError as problem:
        if network.required:
            raise
        _say(f"{call.container}: not told of: {problem}")
        return previous
    if not _wait(lambda: bool(folder.leases(call.key, began)), network.wait_s) and network.required:
        part(folder, call.key)
        raise CniError(cni_config.LATER, f"not registered within {network.wait_s:g} s", folder.said(call.key))
    return previous


def _renew(folder: Folder, key: str, record: Record) -> int:
    """Tell of it, unless that is done: an ADD may be repeated. Returns when the one that is told of began."""
    try:
        told = folder.read(key)
    except BadRecord:
        told = None
    if told is not None and told._replace(began=record.began) == record and not folder.parted(key):
        return told.began
    tell(folder, key, record)
    return record.began


def delete(call: Call) -> None:
    """Have it deregistered; whether that is done already or in a moment, the container goes."""
    folder = Folder(str(call.config.get("directory") or ""))
    if part(folder, call.key):
        _wait(lambda: not os.path.exists(folder.file(f"{call.key}.json")), DEL_WAIT_S)


def check(call: Call) -> None:
    """Whether it is attended to under the addresses it has. Raises :class:`CniError`.

    A registry that is away is no fault of the container's network: that is said on stderr only.
    """
    network, previous = cni_config.network(call.config), _previous(call)
    told = cni_config.addresses(previous)
    if "discovery.service" not in cni_config.instance_labels(call.config, call.args) or not told:
        return
    folder = Folder(network.directory)
    record = folder.read(call.key)
    if record is None or folder.parted(call.key):
        raise CniError(cni_config.OURS, "not attended to: no ADD has told of it", folder.said(call.key))
    if list(record.addresses) != told:
        raise CniError(cni_config.OURS, f"registered as {', '.join(record.addresses)}, but it has {', '.join(told)}")
    if not folder.poke(call.key):
        tell(folder, call.key, record)
    if not folder.leases(call.key, record.began):
        _say(f"{call.container}: not registered yet: {folder.said(call.key)}")


def _previous(call: Call) -> Any:
    if not isinstance(call.config.get("prevResult"), dict):
        raise CniError(
            cni_config.INVALID, "prevResult is missing: discovery-cni must stand behind another plugin in a list"
        )
    return call.config["prevResult"]


def _wait(done: Callable[[], bool], timeout_s: float) -> bool:
    deadline = time.monotonic() + timeout_s
    while not done():
        if time.monotonic() >= deadline:
            return False
        time.sleep(POLL_S)
    return True


def _say(text: str) -> None:
    sys.stderr.write(f"discovery-cni: {text}\n")


# The protocol


def _call(environment: Mapping[str, str], config: Any) -> Call:
    if not isinstance(config, dict):
        raise CniError(cni_config.UNDECODABLE, "the network configuration is no JSON object")
    missing = [name for name in ("CNI_CONTAINERID", "CNI_IFNAME") if not environment.get(name)]
    if missing:
        raise CniError(cni_config.ENVIRONMENT, f"{', '.join(missing)} must be set")
    return Call(
        config,
        environment["CNI_CONTAINERID"],
        environment.get("CNI_NETNS", ""),
        environment["CNI_IFNAME"],
        cni_config.arguments(environment.get("CNI_ARGS", "")),
    )


def _decoded(data: bytes) -> Any:
    if len(data) > limits.CONTAINER_STATE_BYTES_MAX:
        raise CniError(cni_config.UNDECODABLE, "the network configuration is too large")
    try:
        return json.loads(data)
    except ValueError as problem:
        raise CniError(cni_config.UNDECODABLE, f"the network configuration is no JSON: {problem}") from problem


def answer(command: str, environment: Mapping[str, str], data: bytes) -> tuple[int, Any]:
    """The exit code and what to print, ``None`` for nothing (CNI specification, sections 2 and 5)."""
    version = cni_config.VERSIONS[-1]
    try:
        if command == "VERSION":
            return 0, {"cniVersion": version, "supportedVersions": list(cni_config.VERSIONS)}
        if command == "DEL":
            return _deleted(environment, data)
        if command not in ("ADD", "CHECK"):
            raise CniError(cni_config.ENVIRONMENT, f"CNI_COMMAND {command!r} is none of ADD, DEL, CHECK, VERSION")
        config = _decoded(data)
        call = _call(environment, config)
        version = cni_config.check_version(config)
        if command == "ADD":
            return 0, add(call)
        check(call)
        return 0, None
    except CniError as problem:
        return 1, problem.result(version)
    except (OSError, ValueError) as problem:
        return 1, CniError(cni_config.OURS, f"{type(problem).__name__}: {problem}").result(version)


def _deleted(environment: Mapping[str, str], data: bytes) -> tuple[int, None]:
    """DEL succeeds whatever is wrong: nothing of a container may stay because of us. The lease ends in any case."""
    try:
        delete(_call(environment, _decoded(data)))
    except Exception as problem:
        _say(f"DEL: {problem}")
    return 0, None


def main() -> int:
    """The program. Returns the exit code."""
    data = b"" if sys.stdin is None else sys.stdin.buffer.read(limits.CONTAINER_STATE_BYTES_MAX + 1)
    code, result = answer(os.environ.get("CNI_COMMAND", ""), os.environ, data)
    if result is not None:
        sys.stdout.write(json.dumps(result) + "\n")
    return code


if __name__ == "__main__":
    sys.exit(main())
