"""The container's loop.

Its arguments are the API path of the ConfigMap with its settings, the ID of the node, and its host names.
"""

import contextlib
import json
import signal
import sys
import time
from typing import Any

import msgspec

from discovery.api.schema.responses.cluster import Cluster
from discovery.api.schema.responses.instances import InstanceView
from discovery.base import limits
from discovery.base.access import trust
from discovery.base.system import log
from discovery.base.text import printable
from discovery.cli.common.decoding import decode_optional
from discovery.cli.setup.chart import members
from discovery.cli.setup.chart.apis import Field, own_node, read, registry, updating
from discovery.cli.setup.chart.credentials import (
    LAYOUT,
    operator_token,
    prepare_volume,
    publish,
    record_bootstrap,
    record_level,
)
from discovery.cli.setup.configuration import LOOPBACK, HostIdentity
from discovery.client.http import Client, Unreachable, path


def _report(node: Client, errors: list[str]) -> None:
    """Keep an instance that is ready unless there are errors, so that `discovery status` and the alerts show them."""
    target = path("namespaces", "system", "services", "chart-setup", "instances", "setup")
    meta = {"error": printable(errors[0])[: limits.META_VALUE_CHARS_MAX]} if errors else {}
    meta["ca"] = trust.digest(LAYOUT.ca.read_text())  # for a restore, which checks its CA file against the backup
    state = {"status": "not_ready" if errors else "ready", "meta": meta}
    stored = decode_optional(node.get(target), InstanceView)
    is_current = stored is not None and state == {"status": stored.status, "meta": stored.meta}
    if not is_current:
        registry(node, "PUT", target, state | {"address": LOOPBACK, "host": "", "ttl": None})


def _is_leader(node: Client, id: str) -> bool:
    with contextlib.suppress(Unreachable):
        return node.get("/readyz").ok and read(node, path("cluster"), Cluster).leader == id
    return False


def _read_settings(settings_path: str) -> Any:
    return json.loads(Field(settings_path, "settings").text)


def _pods(settings: dict[str, Any]) -> list[members.Pod]:
    """Return the expected pods. A chart that lists none leaves the members to the operator."""
    return msgspec.convert(settings.get("pods", []), list[members.Pod])


def _join(id: str, settings: dict[str, Any]) -> None:
    pods = _pods(settings)
    token = operator_token(settings)
    if pods and token:
        members.ask_to_join(id, pods, token)


def _lead(node: Client, settings: dict[str, Any], errors: list[str]) -> None:
    cluster = read(node, path("cluster"), Cluster)
    with updating(settings["ca"], errors):
        record_bootstrap(settings)
        record_level(settings, cluster.level)
    publish(node, settings, errors)
    if pods := _pods(settings):
        errors += members.differences(pods, [member.id for member in cluster.members])


def main(settings_path: str, id: str, *names: str) -> None:
    """Give a new volume its certificates and its membership. Keep the chart's objects current while leading."""
    log.setup(process="setup")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())  # PID 1 has no default action
    while not LAYOUT.cert.exists():
        with updating(str(LAYOUT.tls_dir), []):
            host = HostIdentity(id, LOOPBACK, http_port=0, dns_port=0, raft_port=0, dns_names=names)
            prepare_volume(_read_settings(settings_path), host)
        time.sleep(1)

    node = own_node()
    while True:
        with updating("the members", []):
            if members.is_empty(node):
                _join(id, _read_settings(settings_path))
        errors: list[str] = []
        with updating("the service system/chart-setup", []):
            if _is_leader(node, id):
                with updating("the chart's objects", errors):
                    _lead(node, _read_settings(settings_path), errors)
                _report(node, errors)
        time.sleep(5)


if __name__ == "__main__":
    main(*sys.argv[1:])
