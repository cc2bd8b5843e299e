"""Prometheus HTTP service discovery, also used by VictoriaMetrics, Grafana Alloy and OpenTelemetry.

Source: Prometheus, "Writing HTTP service discovery". The response is an ``application/json`` list of ``{"targets": […],
"labels": {…}}`` whose label values are strings. A client keeps its targets after an error and drops them all on ``[]``,
so a node without state responds with 503, never with an empty list.
"""

import re
from collections.abc import AsyncIterator, Collection, Iterable, Iterator, Sequence
from itertools import filterfalse
from typing import Final, cast

from aiohttp import web

from discovery.api.handlers import instance_search, instances, topics
from discovery.api.request.context import JSON, Call
from discovery.api.request.pagination import in_slices
from discovery.api.schema import codec
from discovery.api.schema.responses.targets import Targets
from discovery.api.schema.types import choice
from discovery.base.errors import Unavailable
from discovery.base.model import STATUSES, Instance, InstanceRecord, Port
from discovery.base.naming import sites
from discovery.base.syntax import inputs
from discovery.base.traffic import container_meta, projects, reach, traefik
from discovery.base.traffic.hosts import record_seen_from
from discovery.base.traffic.networks import routed_addresses
from discovery.base.traffic.socket_owners import FAMILIES, Family, Owners, Rank, by_family, preferred
from discovery.cluster.registry.topics import Topic, index_of
from discovery.cluster.store import Store

QUERY: Final = frozenset({"namespace", "service", "port", "family"}) | instances.LIST_QUERY
PREFIX: Final = "__meta_discovery_"
_INVALID_LABEL_CHAR: Final = re.compile(r"[^a-zA-Z0-9_]")
_LABEL_NAMES: Final = tuple(
    PREFIX + name for name in ("namespace", "service", "instance", "hostname", "port_name", "port", "status", "tags")
)
_VOLATILE_META: Final = (container_meta.LISTENING, container_meta.DNS_FLAW, container_meta.UNMAPPED, traefik.ENABLED)
"""These are no labels. With a ``labelmap`` rule, each change of one would start new time series."""
_FAMILY: Final = choice(*FAMILIES)
_Claim = tuple[InstanceRecord, Sequence[str], Port]


def topic(call: Call) -> Topic:
    """Return the topic of the request. An invalid ``?family=`` fails here, before a blocking query waits."""
    _family(call)
    return topics.targets(call)


def _family(call: Call) -> Family:
    text = call.option("family")
    return "ipv4" if text is None else cast(Family, _FAMILY.read("family", text))


async def targets(call: Call) -> web.StreamResponse:
    """List Prometheus targets, one per address and TCP port of each service."""
    namespace, service, port = call.name_option("namespace"), call.name_option("service"), call.option("port")
    family, store = _family(call), call.store
    if not store.history:  # empty until the node has the cluster's state
        raise Unavailable("this node has no cluster state yet; keep the current targets and retry")
    revision, index = store.revision, index_of(store, topics.events(call))
    matches = _matches(call, store, namespace, service)
    if (viewpoint := call.viewpoint) is not None:
        matches = (record_seen_from(viewpoint, record) for record in matches)
    groups = await _groups(matches, port, family)
    return call.bytes_response(b"[" + b",".join(groups) + b"]", index, revision, JSON, {})


def _matches(call: Call, store: Store, namespace: str | None, service: str | None) -> Iterator[InstanceRecord | None]:
    """Yield the instances that pass the filters, in order. ``None`` selects all services or local namespaces.

    As in :mod:`.instance_search`, it also yields ``None`` where the caller may pause.
    """
    filters = instance_search.common_filters(call)
    namespaces = list(filterfalse(sites.is_mirror, store.namespaces())) if namespace is None else [namespace]
    if service is None:
        yield from instance_search.in_namespaces(call, filters, namespaces)
        return
    for each in namespaces:
        yield None
        if call.can_read(each, service):
            ids = instance_search.candidate_ids(store, filters, each, service)
            yield from filters.apply(map(store.instances(each, service).get, ids))


async def _groups(matches: Iterable[InstanceRecord | None], selector: str | None, family: Family) -> list[bytes]:
    """Encode one target group per instance and TCP port, because labels differ by port.

    Each service keeps its own target at an address that it shares with another, because clients select by its labels.
    """
    groups: list[bytes] = []
    async for owners, claims in _claims(matches, selector, family):
        async for record, addresses, port in in_slices(claims):
            if owned := owners.owned(record, addresses, port.port):
                targets = [inputs.join_host_port(address, port.port) for address in owned]
                group = Targets(targets, _labels(record, port))
                groups.append(codec.encode(group))
    return groups


async def _claims(
    matches: Iterable[InstanceRecord | None], selector: str | None, family: Family
) -> AsyncIterator[tuple[Owners, list[_Claim]]]:
    """Yield the claims of one service at a time, with the owner of each address and port."""
    service, owners, claims = ("", ""), Owners(_rank), list[_Claim]()
    async for record in in_slices(matches):
        spec = record.spec
        if (spec.namespace, spec.service) != service:
            yield owners, claims
            service, owners, claims = (spec.namespace, spec.service), Owners(_rank), []
        addresses = preferred(routed_addresses(spec), family)
        for port in _ports(spec.ports, selector) or _unregistered_port(spec, selector):
            owners.claim(record, addresses, port.port)
            claims.append((record, addresses, port))
    yield owners, claims


def _rank(record: InstanceRecord) -> Rank:
    """Rank by status. A starting instance beats a draining one, whose target clients commonly drop."""
    return (STATUSES.index(record.spec.status),)


def _ports(ports: Iterable[Port], selector: str | None) -> Collection[Port]:
    """Return the TCP ports with this name or number, or all of them, with one entry per number."""
    by_number: dict[int, Port] = {}
    for port in ports:
        if port.protocol == "tcp" and (selector is None or selector in (port.name, str(port.port))):
            first = by_number.setdefault(port.port, port)
            if first is not port:
                by_number[port.port] = min(first, port, key=_name_rank)
    return by_number.values()


def _unregistered_port(spec: Instance, selector: str | None) -> list[Port]:
    """Return the lowest matching port on which a project's container listens. Each further one would mostly fail."""
    meta = dict(spec.meta)
    # Outside the projects, other hosts reach only open ports. A host's address leads only to published ones.
    if projects.PROJECT not in meta or meta.get(reach.PUBLISHED) in spec.addresses:
        return []
    numbers = [number for number in container_meta.listening_numbers(meta) if selector in (None, str(number))]
    return [Port(None, min(numbers))] if numbers else []


def _name_rank(port: Port) -> Rank:
    """Rank the names of one port. Relabeling rules that select by name usually look for ``metrics``."""
    return port.name is None, "metrics" not in (port.name or "")


def _labels(record: InstanceRecord, port: Port) -> dict[str, str]:
    spec = record.spec
    tags = f",{','.join(spec.tags)}," if spec.tags else ""  # leading and trailing commas, as in consul_sd_config
    values = (spec.namespace, spec.service, spec.id, spec.hostname, port.name, str(port.port), spec.status, tags)
    labels = {name: value for name, value in zip(_LABEL_NAMES, values, strict=True) if value}
    if len(spec.addresses) > 1:
        ipv4, ipv6 = by_family(spec.addresses)
        if ipv4 and ipv6:
            labels[f"{PREFIX}address_ipv4"], labels[f"{PREFIX}address_ipv6"] = ipv4[0], ipv6[0]
    if sites.is_mirror(spec.namespace):
        labels[f"{PREFIX}site"] = sites.split(spec.namespace)[1]
    if spec.mirror is not None:
        labels[f"{PREFIX}sync"] = spec.mirror.sync
    if spec.meta:
        labels.update(_meta(spec.meta))
    return labels


def _meta(pairs: Iterable[tuple[str, str]]) -> Iterator[tuple[str, str]]:
    for key, value in pairs:
        if key not in _VOLATILE_META:
            yield f"{PREFIX}meta_{_INVALID_LABEL_CHAR.sub('_', key)}", value
