"""The commands of the CNI plugin. Each raises on any problem; ``hooks.cni`` decides whether that fails it.

The plugin sends no request to a server. It writes records for the attendant (``discovery attend``), the per-host
daemon that registers containers and renews their leases.
"""

import socket
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final
from urllib.parse import urlsplit

from discovery.base import limits
from discovery.base.model import is_instance_id
from discovery.containers.linux import liveness
from discovery.integrations.hooks import cni_config, cni_protocol, log, notify
from discovery.integrations.hooks.cni_protocol import PROGRAM, CniError
from discovery.integrations.hooks.records import InvalidRecord, Record, RecordDirectory, instance_id, record_key
lazy from discovery.client import profile  # ADD must start quickly

POLL_S: Final = 0.005
DEL_WAIT_S: Final = 1.0
ATTENDANT_START_S: Final = 5.0  # how long STATUS waits for an attendant that it started
CONNECT_S: Final = 5.0  # how long STATUS tries to connect to the servers, in total
NETWORK_LABEL: Final = "cni.network"
"""The label that holds the network's name for GC. It is not a field, because older attendants reject unknown ones."""

Config = Mapping[str, Any]
Environment = Mapping[str, str]


def add(config: Config, environment: Environment) -> None:
    """Record the container and wait for its registration."""
    key, network = _attachment_key(environment), cni_config.parse_network(config)
    args = cni_config.parse_args(environment.get("CNI_ARGS", ""))
    labels = _instance_labels(config, args)
    if not labels:
        log.info(PROGRAM, f"{environment['CNI_CONTAINERID']}: not registered: no service name is set")
        return
    addresses, netns = _addresses(config), environment.get("CNI_NETNS", "")
    namespace_id = liveness.netns_id(netns)
    if namespace_id is None:
        raise CniError(cni_protocol.ERR_INVALID_ENVIRONMENT, f"CNI_NETNS {netns!r} is not a network namespace")
    record = Record(
        _default_id(args, environment["CNI_CONTAINERID"]),
        labels | {NETWORK_LABEL: network.name},
        network.servers,
        network.token_file,
        tuple(addresses),
        began=time.time_ns(),
        netns=netns,
        space=namespace_id,
    )
    records = RecordDirectory(network.directory)
    try:
        start_time = _ensure_record(records, key, record)
        if not _wait(lambda: bool(records.read_leases(key, start_time)), network.wait_s):
            text = f"not registered within {network.wait_s:g} s"
            if network.required:
                raise CniError(cni_protocol.ERR_TRY_AGAIN_LATER, text, _delay_reason(records, key))
            if network.wait_s:
                log.failure(PROGRAM, f"{environment['CNI_CONTAINERID']}: {text}: {_delay_reason(records, key)}")
    except Exception:
        if network.required:  # the container will not start
            with suppress(OSError):
                notify.report_stopped(records, key)
        raise


def _default_id(args: Mapping[str, str], container: str) -> str:
    """Return the instance id to use without an id label: the pod's name if it is a valid id, else the container id."""
    pod = args.get("K8S_POD_NAME", "")
    return pod if is_instance_id(pod) else instance_id(container)


def _ensure_record(records: RecordDirectory, key: str, record: Record) -> int:
    """Write the record unless an identical one exists, because ADD may be repeated. Return its start time."""
    try:
        existing = records.read(key)
    except InvalidRecord:
        existing = None
    if existing is not None and existing._replace(began=record.start_time) == record and not records.is_gone(key):
        notify.wake_attendant(records, key)
        return existing.start_time
    notify.report_started(records, key, record)
    return record.start_time


def _delay_reason(records: RecordDirectory, key: str) -> str:
    if not records.has_attendant():
        return "the attendant is not running yet; if this persists, run `discovery attend` to see why"
    return records.read_message(key) or "the attendant has no result yet; see its log"


def delete(config: Config, environment: Environment) -> None:
    """Request deregistration and wait briefly for it. Only ``directory`` must be valid."""
    key, records = _attachment_key(environment), RecordDirectory(cni_config.directory(config))
    if notify.report_stopped(records, key):
        _wait(lambda: not records.exists(key), DEL_WAIT_S)


def check(config: Config, environment: Environment) -> None:
    """Verify that the container has a record, and still has the addresses in it.

    An unreachable registry is not a fault of the container's network, so it is only logged to stderr.
    """
    key, network = _attachment_key(environment), cni_config.parse_network(config)
    if not _instance_labels(config, cni_config.parse_args(environment.get("CNI_ARGS", ""))):
        return
    addresses, records = _addresses(config), RecordDirectory(network.directory)
    record = records.read(key)
    if record is None or records.is_gone(key):
        raise CniError(
            cni_protocol.ERR_PLUGIN, "container is not tracked: no ADD was recorded for it", records.read_message(key)
        )
    if not set(record.addresses) <= set(addresses):  # a later plugin may have added some
        raise CniError(
            cni_protocol.ERR_PLUGIN,
            f"ADD recorded the addresses {', '.join(record.addresses)}, but the container has {', '.join(addresses)}",
        )
    notify.wake_attendant(records, key)
    if not records.read_leases(key, record.start_time):
        log.info(PROGRAM, f"{environment['CNI_CONTAINERID']}: not registered yet: {_delay_reason(records, key)}")


def status(config: Config, _environment: Environment) -> None:
    """Verify that ADD could record a container and, with ``required``, that the attendant could register it."""
    network = cni_config.parse_network(config)
    cni_config.instance_labels(config, {"K8S_POD_NAME": "any"})
    records = RecordDirectory(network.directory)
    records.check_writable()
    if sum(1 for _ in records.keys()) >= limits.CONTAINERS_ATTENDED_MAX:  # noqa: SIM118 - not a mapping
        raise CniError(
            cni_protocol.ERR_PLUGIN, f"reached the limit of {limits.CONTAINERS_ATTENDED_MAX} containers per host"
        )
    if not network.required:
        return
    if not records.has_attendant():  # ADD would start it too, but the runtime may send none until STATUS succeeds
        notify.start_attendant(records)
        if not _wait(records.has_attendant, ATTENDANT_START_S):
            raise CniError(cni_protocol.ERR_PLUGIN, "the attendant does not start; run `discovery attend` to see why")
    if network.servers or profile.find():  # otherwise the attendant's environment names them
        _connect_to_any(profile.resolve(network.servers).servers)


def _connect_to_any(servers: Sequence[str]) -> None:
    """Raise unless a server accepts a TCP connection. A request would need the attendant's TLS settings."""
    failures = []
    for server in map(urlsplit, servers):
        address = server.hostname, server.port or (443 if server.scheme == "https" else 80)
        try:
            with socket.create_connection(address, CONNECT_S / len(servers)):
                return
        except OSError as error:
            failures.append(f"{server.netloc}: {error.strerror or error}")
    raise CniError(cni_protocol.ERR_PLUGIN, "no server accepts connections", "; ".join(failures))


def collect_garbage(config: Config, _environment: Environment) -> None:
    """Request deregistration of this network's attachments that the runtime does not list as valid.

    Records that name another network, or none, are kept. After an error, the remaining records are still processed.
    """
    name, attachments = config.get("name"), cni_protocol.valid_attachments(config)
    if attachments is None:  # `cnitool gc` sends none; it has already sent DEL for the attachments that it knows
        log.info(PROGRAM, "GC removed nothing: the runtime sent no list of valid attachments")
        return
    if not isinstance(name, str) or not name:
        raise CniError(cni_protocol.ERR_INVALID_CONFIG, "name must be the network's name; nothing was removed")
    records = RecordDirectory(cni_config.directory(config))
    stale, failures = [], []
    for key in sorted(set(records.keys()) - {record_key("cni", *attachment) for attachment in attachments}):
        try:
            record = records.read(key)
            if record is not None and record.labels.get(NETWORK_LABEL) == name and records.mark_gone(key):
                stale.append(key)
        except InvalidRecord:
            continue  # its network is unknown, and the attendant removes it
        except OSError as error:
            failures.append(f"{key}: {error.strerror}")
    if stale:
        notify.wake_attendant(records, *stale)
        _wait(lambda: not any(map(records.exists, stale)), DEL_WAIT_S)
    if failures:
        raise CniError(cni_protocol.ERR_IO_FAILURE, "cannot remove all stale attachments", "; ".join(failures))


def _attachment_key(environment: Environment) -> str:
    missing = [name for name in ("CNI_CONTAINERID", "CNI_IFNAME") if not environment.get(name)]
    if missing:
        raise CniError(cni_protocol.ERR_INVALID_ENVIRONMENT, f"{', '.join(missing)} must be set")
    return record_key("cni", environment["CNI_CONTAINERID"], environment["CNI_IFNAME"])


def _instance_labels(config: Config, args: Mapping[str, str]) -> dict[str, str]:
    if not isinstance(config.get("prevResult"), dict):
        raise CniError(
            cni_protocol.ERR_INVALID_CONFIG,
            "prevResult is missing: discovery-cni must follow another plugin in the plugin list",
        )
    return cni_config.instance_labels(config, args)


def _addresses(config: Config) -> list[str]:
    addresses = cni_config.result_addresses(config["prevResult"])
    if not addresses:
        raise CniError(
            cni_protocol.ERR_INVALID_CONFIG,
            "prevResult contains no valid address: discovery-cni must follow a plugin that assigns one",
        )
    return addresses


def _wait(done: Callable[[], bool], timeout_s: float) -> bool:
    deadline = time.monotonic() + timeout_s
    while not done():
        if time.monotonic() >= deadline:
            return False
        time.sleep(POLL_S)
    return True


COMMANDS: Final[Mapping[str, Callable[[Config, Environment], None]]] = {
    "ADD": add,
    "DEL": delete,
    "CHECK": check,
    "STATUS": status,
    "GC": collect_garbage,
}
