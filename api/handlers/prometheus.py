"""Targets for Prometheus and what speaks its HTTP service discovery (VictoriaMetrics, Grafana Alloy, OpenTelemetry).

Source: Prometheus, "Writing HTTP service discovery": a JSON list of ``{"targets": […], "labels": {…}}``, all label
values strings, ``application/json``. A client keeps its last targets on an error and drops all of them on ``[]``: so a
node that knows nothing yet answers 503, never an empty list.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Any, Final

from aiohttp import web

from discovery.api.handlers import instances, topics
from discovery.api.request.context import JSON, Call
from discovery.api.request.pagination import in_slices
from discovery.api.schema import codec
from discovery.api.schema import requests as spec
from discovery.errors import Unavailable
from discovery.model import InstanceRecord, Port
from discovery.registry.topics import index_of
from discovery.store import Store

QUERY: Final = frozenset({"namespace", "service", "port"}) | instances.LIST_QUERY
PREFIX: Final = "__meta_discovery_"
_INVALID_LABEL_CHAR: Final = re.compile(r"[^a-zA-Z0-9_]")


async def targets(call: Call) -> web.StreamResponse:
    """``GET /api/v1/sd/prometheus``: instances by TCP port, chosen by namespace, service, port, status, tag."""
    namespace, service, port = call.option("namespace"), call.option("service"), call.option("port")
    namespace = None if namespace is None else spec.label("namespace", namespace)
    service = None if service is None else spec.label("service", service)
    store = call.store
    if not store.history:
        raise Unavailable("this node knows no cluster yet: keep the targets you have, and ask again")
    revision, index = store.revision, index_of(store, topics.events(call))
    chosen = instances.apply_filters(call, _records(call, store, namespace, service))
    groups = [codec.encode(group) async for record in in_slices(chosen) for group in _groups(record, port)]
    return call.bytes_response(b"[" + b",".join(groups) + b"]", index, revision, JSON, {})


def _records(call: Call, store: Store, namespace: str | None, service: str | None) -> Iterator[InstanceRecord | None]:
    """The instances of a namespace and a service by id, of all of them where these are ``None``.

    It is read while the loop turns, as :func:`discovery.api.handlers.instances.list_all` is; ``None`` for a service, and who has
    just gone.
    """
    for one in store.namespaces() if namespace is None else [namespace]:
        for name in store.services(one) if service is None else [service]:
            yield None
            if call.can_read(one, name):
                yield from map(store.instances(one, name).get, store.instance_ids(one, name))


def _groups(record: InstanceRecord, port: str | None) -> Iterator[dict[str, Any]]:
    """One group a port, as its labels are; an address of each family is a target of it."""
    for one in record.spec.ports:
        if one.protocol == "tcp" and port in (None, one.name, str(one.port)):
            yield {
                "targets": [target(address, one.port) for address in record.spec.addresses],
                "labels": _labels(record, one),
            }


def target(address: str, port: int) -> str:
    """``HOST:PORT``, an IPv6 address in brackets (RFC 3986 section 3.2.2)."""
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
        "tags": f",{','.join(spec.tags)}," if spec.tags else "",  # commas at both ends, as Consul's SD has it
    }
    told = {PREFIX + name: value for name, value in labels.items() if value}
    return told | dict(_meta(spec.meta))


def _meta(pairs: Iterable[tuple[str, str]]) -> Iterator[tuple[str, str]]:
    for key, value in pairs:
        yield f"{PREFIX}meta_{_INVALID_LABEL_CHAR.sub('_', key)}", value
