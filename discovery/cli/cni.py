"""``discovery-cni``: a CNI plugin that goes last in a chain and reports each container to the hook agent.

The hook agent (``discovery attend``) is the per-host daemon that registers containers and renews their leases. The
plugin never contacts a server itself. ADD writes a record for the hook agent and waits briefly for the registration.
DEL requests deregistration and always succeeds. The result of the previous plugins is passed through unchanged.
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
    """The input of one plugin invocation: the network configuration and the CNI environment variables."""

    config: dict[str, Any]
    container: str
    netns: str
    interface: str
    args: dict[str, str]

    @property
    def key(self) -> str:
        """The key of the container's record."""
        return record_key("cni", self.container, self.interface)


def add(call: Invocation) -> Any:
    """Handle ADD and return the result to print. Raises :class:`CniError`, :class:`OSError`."""
    network, previous = cni_config.parse_network(call.config), _previous_result(call)
    labels = cni_config.instance_labels(call.config, call.args)
    addresses = cni_config.result_addresses(previous)
    if "discovery.service" not in labels:
        return previous
    if not addresses:
        _log(f"{call.container}: not registered: prevResult contains no address")
        return previous
    namespace_id = liveness.netns_id(call.netns)
    if namespace_id is None:
        raise CniError(cni_config.ERR_INVALID_ENVIRONMENT, f"CNI_NETNS {call.netns!r} is not a network namespace")
    name = call.args.get("K8S_POD_NAME") or call.container
    record = Record(name, labels, network.servers, network.token_file, addresses=tuple(addresses), began=time.time_ns(),
                    netns=call.netns, space=namespace_id)  # fmt: skip
    try:
        records = RecordDirectory(network.directory)
        start_time = _ensure_record(records, call.key, record)
    except OSError as error:
        if network.required:
            raise
        _log(f"{call.container}: not registered: cannot write the record: {error}")
        return previous
    if not _wait(lambda: bool(records.read_leases(call.key, start_time)), network.wait_s) and network.required:
        report_stopped(records, call.key)
        raise CniError(
            cni_config.ERR_TRY_AGAIN_LATER,
            f"not registered within {network.wait_s:g} s",
            records.read_message(call.key),
        )
    return previous


def _ensure_record(records: RecordDirectory, key: str, record: Record) -> int:
    """Write the record unless an identical one exists, because ADD may be repeated. Return its start time."""
    try:
        existing = records.read(key)
    except InvalidRecord:
        existing = None
    if existing is not None and existing._replace(began=record.start_time) == record and not records.is_gone(key):
        return existing.start_time
    report_started(records, key, record)
    return record.start_time


def delete(call: Invocation) -> None:
    """Handle DEL: request deregistration and wait briefly for it. A timeout is not an error."""
    records = RecordDirectory(str(call.config.get("directory") or ""))
    if report_stopped(records, call.key):
        _wait(lambda: not os.path.exists(records.file(f"{call.key}.json")), DEL_WAIT_S)


def check(call: Invocation) -> None:
    """Handle CHECK: verify that the container has a record with its current addresses. Raises :class:`CniError`.

    An unreachable registry is not a fault of the container's network, so it is only logged to stderr.
    """
    network, previous = cni_config.parse_network(call.config), _previous_result(call)
    addresses = cni_config.result_addresses(previous)
    if "discovery.service" not in cni_config.instance_labels(call.config, call.args) or not addresses:
        return
    records = RecordDirectory(network.directory)
    record = records.read(call.key)
    if record is None or records.is_gone(call.key):
        raise CniError(
            cni_config.ERR_PLUGIN,
            "container is not tracked: no ADD was recorded for it",
            records.read_message(call.key),
        )
    if list(record.addresses) != addresses:
        raise CniError(
            cni_config.ERR_PLUGIN,
            f"ADD recorded the addresses {', '.join(record.addresses)}, but the container has {', '.join(addresses)}",
        )
    if not records.notify(call.key):
        report_started(records, call.key, record)
    if not records.read_leases(call.key, record.start_time):
        _log(f"{call.container}: not registered yet: {records.read_message(call.key)}")


def _previous_result(call: Invocation) -> Any:
    if not isinstance(call.config.get("prevResult"), dict):
        raise CniError(
            cni_config.ERR_INVALID_CONFIG,
            "prevResult is missing: discovery-cni must follow another plugin in the plugin list",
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


# CNI protocol


def _parse_invocation(environment: Mapping[str, str], config: Any) -> Invocation:
    if not isinstance(config, dict):
        raise CniError(cni_config.ERR_DECODING_FAILURE, "the network configuration is not a JSON object")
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
    except ValueError as error:
        raise CniError(
            cni_config.ERR_DECODING_FAILURE, f"the network configuration is not valid JSON: {error}"
        ) from error


def dispatch(command: str, environment: Mapping[str, str], data: bytes) -> tuple[int, Any]:
    """Run a CNI command. Return the exit code and the result to print, if any (CNI specification, sections 2, 5)."""
    version = cni_config.VERSIONS[-1]
    try:
        if command == "VERSION":
            return 0, {"cniVersion": version, "supportedVersions": list(cni_config.VERSIONS)}
        if command == "DEL":
            return _delete_ignoring_errors(environment, data)
        if command not in ("ADD", "CHECK"):
            raise CniError(
                cni_config.ERR_INVALID_ENVIRONMENT, f"CNI_COMMAND {command!r} must be ADD, DEL, CHECK or VERSION"
            )
        config = _decode_config(data)
        call = _parse_invocation(environment, config)
        version = cni_config.check_version(config)
        if command == "ADD":
            return 0, add(call)
        check(call)
        return 0, None
    except CniError as error:
        return 1, error.to_json(version)
    except (OSError, ValueError) as error:
        return 1, CniError(cni_config.ERR_PLUGIN, f"{type(error).__name__}: {error}").to_json(version)


def _delete_ignoring_errors(environment: Mapping[str, str], data: bytes) -> tuple[int, None]:
    """Handle DEL and always succeed, so that the runtime can finish its cleanup. The lease expires in any case."""
    try:
        delete(_parse_invocation(environment, _decode_config(data)))
    except Exception as error:
        _log(f"ignoring error in DEL: {error}")
    return 0, None


def main() -> int:
    """Run the plugin and return the exit code."""
    data = b"" if sys.stdin is None else sys.stdin.buffer.read(limits.CONTAINER_STATE_BYTES_MAX + 1)
    code, result = dispatch(os.environ.get("CNI_COMMAND", ""), os.environ, data)
    if result is not None:
        sys.stdout.write(json.dumps(result) + "\n")
    return code


if __name__ == "__main__":
    sys.exit(main())
