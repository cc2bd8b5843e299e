"""Prometheus HTTP service discovery, also used by VictoriaMetrics, Grafana Alloy and OpenTelemetry.

Source: Prometheus, "Writing HTTP service discovery". The response is an ``application/json`` list of ``{"targets": […],
"labels": {…}}`` whose label values are strings. A client keeps its targets after an error and drops them all on ``[]``,
so a node without state responds with 503, never with an empty list.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Any, Final

from aiohttp import web

from discovery.api.handlers import instances, topics
from discovery.api.request.context import JSON, Call
from discovery.api.request.pagination import in_slices
from discovery.api.schema import codec, requests
from discovery.errors import Unavailable
from discovery.model import InstanceRecord, Port
from discovery.registry.topics import index_of
from discovery.store import Store

QUERY: Final = frozenset({"namespace", "service", "port"}) | instances.LIST_QUERY
PREFIX: Final = "__meta_discovery_"
_INVALID_LABEL_CHAR: Final = re.compile(r"[^a-zA-Z0-9_]")


async def targets(call: Call) -> web.StreamResponse:
    """List Prometheus targets, one group per instance and TCP port."""
    namespace, service, port = call.option("namespace"), call.option("service"), call.option("port")
    namespace = None if namespace is None else requests.name("namespace", namespace)
    service = None if service is None else requests.name("service", service)
    store = call.store
    if not store.history:  # empty until the node has the cluster's state
        raise Unavailable("this node has no cluster state yet; keep the current targets and retry")
    revision, index = store.revision, index_of(store, topics.events(call))
    matches = instances.apply_filters(call, _records(call, store, namespace, service))
    groups = [codec.encode(group) async for record in in_slices(matches) for group in _groups(record, port)]
    return call.bytes_response(b"[" + b",".join(groups) + b"]", index, revision, JSON, {})


def _records(call: Call, store: Store, namespace: str | None, service: str | None) -> Iterator[InstanceRecord | None]:
    """Yield the instances of a namespace and service in ID order. ``None`` selects all namespaces or services.

    The state may change during the scan, as in :func:`.instances.list_all`. Each service and each removed instance
    yields ``None``.
    """
    for ns in store.namespaces() if namespace is None else [namespace]:
        for name in store.services(ns) if service is None else [service]:
            yield None
            if call.can_read(ns, name):
                yield from map(store.instances(ns, name).get, store.instance_ids(ns, name))


def _groups(record: InstanceRecord, port: str | None) -> Iterator[dict[str, Any]]:
    """Yield one target group per TCP port, because labels differ by port. Each address is one target."""
    for candidate in record.spec.ports:
        if candidate.protocol == "tcp" and port in (None, candidate.name, str(candidate.port)):
            yield {
                "targets": [target(address, candidate.port) for address in record.spec.addresses],
                "labels": _labels(record, candidate),
            }


def target(address: str, port: int) -> str:
    """Return ``HOST:PORT``, with an IPv6 address in brackets (RFC 3986 section 3.2.2)."""
    return f"[{address}]:{port}" if ":" in address else f"{address}:{port}"


def _labels(record: InstanceRecord, port: Port) -> dict[str, str]:
    spec = record.spec
    labels = {
        "namespace": spec.namespace,
        "service": spec.service,
        "instance": spec.id,
        "hostname": spec.hostname or "",
        "port_name": port.name or "",
        "port": str(port.port),
        "status": spec.status,
        "tags": f",{','.join(spec.tags)}," if spec.tags else "",  # leading and trailing commas, as in consul_sd_config
    }
    prefixed = {PREFIX + name: value for name, value in labels.items() if value}
    return prefixed | dict(_meta(spec.meta))


def _meta(pairs: Iterable[tuple[str, str]]) -> Iterator[tuple[str, str]]:
    for key, value in pairs:
        yield f"{PREFIX}meta_{_INVALID_LABEL_CHAR.sub('_', key)}", value
