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
from discovery.containers.hooks.notify import report_started, report_stopped
from discovery.containers.hooks.records import InvalidRecord, Record, RecordDirectory, record_key
from discovery.containers.linux import liveness

POLL_S: Final = 0.005
DEL_WAIT_S: Final = 1.0


class Invocation(NamedTuple):
    """One call of the runtime."""

    config: dict[str, Any]
    container: str
    netns: str
    interface: str
    args: dict[str, str]

    @property
    def key(self) -> str:
        """Of its record."""
        return record_key("cni", self.container, self.interface)


def add(call: Invocation) -> Any:
    """Returns the result to print. Raises :class:`CniError`, :class:`OSError`."""
    network, previous = cni_config.parse_network(call.config), _previous_result(call)
    labels = cni_config.instance_labels(call.config, call.args)
    told = cni_config.result_addresses(previous)
    if "discovery.service" not in labels:
        return previous
    if not told:
        _log(f"{call.container}: the plugins before gave it no address; not registered")
        return previous
    space = liveness.netns_id(call.netns)
    if space is None:
        raise CniError(cni_config.ERR_INVALID_ENVIRONMENT, f"CNI_NETNS {call.netns!r} is no network namespace")
    name = call.args.get("K8S_POD_NAME") or call.container
    record = Record(name, labels, network.servers, network.token_file, addresses=tuple(told), began=time.time_ns(),
                    netns=call.netns, space=space)  # fmt: skip
    try:
        folder = RecordDirectory(network.directory)
        began = _ensure_record(folder, call.key, record)
    except OSError as problem:
        if network.required:
            raise
        _log(f"{call.container}: not told of: {problem}")
        return previous
    if not _wait(lambda: bool(folder.read_leases(call.key, began)), network.wait_s) and network.required:
        report_stopped(folder, call.key)
        raise CniError(
            cni_config.ERR_TRY_AGAIN_LATER, f"not registered within {network.wait_s:g} s", folder.read_message(call.key)
        )
    return previous


def _ensure_record(folder: RecordDirectory, key: str, record: Record) -> int:
    """Tell of it, unless that is done: an ADD may be repeated. Returns when the one that is told of began."""
    try:
        told = folder.read(key)
    except InvalidRecord:
        told = None
    if told is not None and told._replace(began=record.began) == record and not folder.is_gone(key):
        return told.began
    report_started(folder, key, record)
    return record.began


def delete(call: Invocation) -> None:
    """Have it deregistered; whether that is done already or in a moment, the container goes."""
    folder = RecordDirectory(str(call.config.get("directory") or ""))
    if report_stopped(folder, call.key):
        _wait(lambda: not os.path.exists(folder.file(f"{call.key}.json")), DEL_WAIT_S)


def check(call: Invocation) -> None:
    """Whether it is attended to under the addresses it has. Raises :class:`CniError`.

    A registry that is away is no fault of the container's network: that is said on stderr only.
    """
    network, previous = cni_config.parse_network(call.config), _previous_result(call)
    told = cni_config.result_addresses(previous)
    if "discovery.service" not in cni_config.instance_labels(call.config, call.args) or not told:
        return
    folder = RecordDirectory(network.directory)
    record = folder.read(call.key)
    if record is None or folder.is_gone(call.key):
        raise CniError(cni_config.ERR_PLUGIN, "not attended to: no ADD has told of it", folder.read_message(call.key))
    if list(record.addresses) != told:
        raise CniError(
            cni_config.ERR_PLUGIN, f"registered as {', '.join(record.addresses)}, but it has {', '.join(told)}"
        )
    if not folder.notify(call.key):
        report_started(folder, call.key, record)
    if not folder.read_leases(call.key, record.began):
        _log(f"{call.container}: not registered yet: {folder.read_message(call.key)}")


def _previous_result(call: Invocation) -> Any:
    if not isinstance(call.config.get("prevResult"), dict):
        raise CniError(
            cni_config.ERR_INVALID_CONFIG,
            "prevResult is missing: discovery-cni must stand behind another plugin in a list",
        )
    return call.config["prevResult"]


def _wait(done: Callable[[], bool], timeout_s: float) -> bool:
    deadline = time.monotonic() + timeout_s
    while not done():
        if time.monotonic() >= deadline:
            return False
        time.sleep(POLL_S)
    return True


def _log(text: str) -> None:
    sys.stderr.write(f"discovery-cni: {text}\n")


# The protocol


def _parse_invocation(environment: Mapping[str, str], config: Any) -> Invocation:
    if not isinstance(config, dict):
        raise CniError(cni_config.ERR_DECODING_FAILURE, "the network configuration is no JSON object")
    missing = [name for name in ("CNI_CONTAINERID", "CNI_IFNAME") if not environment.get(name)]
    if missing:
        raise CniError(cni_config.ERR_INVALID_ENVIRONMENT, f"{', '.join(missing)} must be set")
    return Invocation(
        config,
        environment["CNI_CONTAINERID"],
        environment.get("CNI_NETNS", ""),
        environment["CNI_IFNAME"],
        cni_config.parse_args(environment.get("CNI_ARGS", "")),
    )


def _decode_config(data: bytes) -> Any:
    if len(data) > limits.CONTAINER_STATE_BYTES_MAX:
        raise CniError(cni_config.ERR_DECODING_FAILURE, "the network configuration is too large")
    try:
        return json.loads(data)
    except ValueError as problem:
        raise CniError(cni_config.ERR_DECODING_FAILURE, f"the network configuration is no JSON: {problem}") from problem


def dispatch(command: str, environment: Mapping[str, str], data: bytes) -> tuple[int, Any]:
    """The exit code and what to print, ``None`` for nothing (CNI specification, sections 2 and 5)."""
    version = cni_config.VERSIONS[-1]
    try:
        if command == "VERSION":
            return 0, {"cniVersion": version, "supportedVersions": list(cni_config.VERSIONS)}
        if command == "DEL":
            return _delete_ignoring_errors(environment, data)
        if command not in ("ADD", "CHECK"):
            raise CniError(
                cni_config.ERR_INVALID_ENVIRONMENT, f"CNI_COMMAND {command!r} is none of ADD, DEL, CHECK, VERSION"
            )
        config = _decode_config(data)
        call = _parse_invocation(environment, config)
        version = cni_config.check_version(config)
        if command == "ADD":
            return 0, add(call)
        check(call)
        return 0, None
    except CniError as problem:
        return 1, problem.to_json(version)
    except (OSError, ValueError) as problem:
        return 1, CniError(cni_config.ERR_PLUGIN, f"{type(problem).__name__}: {problem}").to_json(version)


def _delete_ignoring_errors(environment: Mapping[str, str], data: bytes) -> tuple[int, None]:
    """DEL succeeds whatever is wrong: nothing of a container may stay because of us. The lease ends in any case."""
    try:
        delete(_parse_invocation(environment, _decode_config(data)))
    except Exception as problem:
        _log(f"DEL: {problem}")
    return 0, None


def main() -> int:
    """The program. Returns the exit code."""
    data = b"" if sys.stdin is None else sys.stdin.buffer.read(limits.CONTAINER_STATE_BYTES_MAX + 1)
    code, result = dispatch(os.environ.get("CNI_COMMAND", ""), os.environ, data)
    if result is not None:
        sys.stdout.write(json.dumps(result) + "\n")
    return code


if __name__ == "__main__":
    sys.exit(main())
