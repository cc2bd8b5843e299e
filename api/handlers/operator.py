"""Handlers for operators: events, cluster status, quotas, health, readiness, metrics and DNS lookups over HTTP."""

import ipaddress
import itertools
import re
import time
from collections.abc import Sequence
from functools import partial
from operator import attrgetter
from typing import Final

import msgspec
from aiohttp import web
from msgspec.structs import replace

from discovery.api.handlers import calls, outages, topics
from discovery.api.http import read_budget
from discovery.api.request import blocking
from discovery.api.request.context import JSON, Call
from discovery.api.request.facts import Fact
from discovery.api.request.pagination import SLICE
from discovery.api.request.router import Endpoint, Route
from discovery.api.schema import codec, views
from discovery.api.schema.responses.cluster import (
    Cluster,
    DnsWorker,
    Health,
    Member,
    Process,
    Quota,
    Quotas,
    Role,
    SuspectInstance,
    Suspects,
)
from discovery.api.schema.responses.events import Events, EventView
from discovery.api.schema.responses.resolve import Resolved
from discovery.base import limits
from discovery.base.access.acl import EVERYTHING, AccessTarget
from discovery.base.conditions import Condition
from discovery.base.errors import FieldError, Unavailable
from discovery.base.model import Event
from discovery.base.naming import sites
from discovery.base.traffic import health
from discovery.base.validation import name_rules
from discovery.cluster.raft.protocol.types import MemberStatus
from discovery.cluster.registry.metrics import conditions_of
from discovery.cluster.registry.readiness import DNS_EXPIRED
from discovery.cluster.registry.topics import index_of

EVENTS_QUERY: Final = frozenset({"namespace", "service", "id", "site", "since", "limit", "marks"})
RESOLVE_QUERY: Final = frozenset({"name", "type", "client"})
READY_FOR: Final = ("dns", "reads", "writes")
SUSPECTS_LISTED_MAX: Final = 20
METRICS_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"

_ROLES: Final[dict[str, Role]] = {"leader": "leader", "learner": "learner"}
_TYPE: Final = re.compile(r"[A-Za-z][A-Za-z0-9]{0,9}")
_NAME_CHARS_MAX: Final = 1024  # presentation format with escapes; the resolver enforces 255 octets


async def events(call: Call) -> web.StreamResponse:
    """List instance events. ``since`` selects those after a revision, ``limit`` the most recent ones.

    ``marks`` adds the starts and ends of marks. The limit applies to them separately, so they displace no other event.
    """
    since, namespace, service = call.number("since"), call.name_option("namespace"), call.name_option("service")
    limit = codec.decimal("limit", call.option("limit") or str(limits.EVENTS_MAX), 1, limits.EVENTS_MAX)
    store = call.store
    if since is not None and since > store.revision:
        await blocking.wait_for_revision(call, since, limits.AHEAD_S_MAX)
        store = call.store
    index, revision = index_of(store, topics.events(call)), store.revision
    lifecycle = store.events(since, namespace, service)
    marks = store.mark_events(since or 0) if call.flag("marks") else []
    marks = [event for event in marks if namespace in (None, event.namespace) and service in (None, event.service)]
    items = await _last_events(call, _selected(call, lifecycle), limit)
    items += await _last_events(call, _selected(call, marks), limit)
    items.sort(key=attrgetter("revision"))
    return call.read_response(Events(items), index, revision)


def _selected(call: Call, candidates: list[Event]) -> list[Event]:
    """Return the events that match ``?site=`` and ``?id=``."""
    if (site := call.option("site")) is not None:
        site = codec.ascii_lower(site)
        codec.reject_all(name_rules.site(site))
        suffix = sites.mirror_namespace("", site)
        candidates = [event for event in candidates if event.namespace.endswith(suffix)]
    if (text := call.option("id")) is not None:
        ids = set(text.split(","))
        candidates = [event for event in candidates if event.id in ids]
    return candidates


async def _last_events(call: Call, candidates: Sequence[Event], limit: int) -> list[EventView]:
    """Return the last ``limit`` events that the client may read, pausing between slices."""
    items: list[EventView] = []
    for number, event in enumerate(reversed(candidates), 1):
        if call.can_read(event.namespace, event.service):
            items.append(views.event(event))
            if len(items) == limit:
                break
        if number % SLICE == 0:
            await read_budget.checkpoint()
    return items[::-1]


async def cluster(call: Call) -> web.StreamResponse:
    """Get the cluster status as this node sees it."""
    status, store = call.registry.status(), call.store
    body = Cluster(
        node=call.registry.node_id,
        token=call.access.name or None,
        datacenter=call.app.agent.datacenter,
        leader=status.leader,
        term=status.term,
        revision=store.revision,
        history=store.history,
        level=status.level,
        braked=len(store.braked_leases()),
        suspects=_suspects(call),
        processes=[Process(name, starts, held) for name, starts, held in call.registry.hub.children],
        dns_workers=[DnsWorker(worker, revision, in_step) for worker, revision, in_step in call.registry.hub.workers()],
        members=[_member(member) for member in status.members],
        conditions=readable_conditions(call, conditions_of(call.registry)),
        systemd=call.app.is_unit,
    )
    return call.read_response(body, store.revision, store.revision)


def _suspects(call: Call) -> Suspects:
    """Summarize the suspect instances. The work is bounded, because clients poll this route."""
    listed: list[SuspectInstance] = []
    count = len(call.store.suspects)
    for namespace, service, id in sorted(itertools.islice(call.store.suspects, SLICE)):
        record = call.store.instance(namespace, service, id)
        if record is None or health.hold_of(record.spec.status):  # it gets no traffic anyway, and may be meant to stop
            count -= 1
        elif record.spec.suspect and len(listed) < SUSPECTS_LISTED_MAX and call.can_read(namespace, service):
            listed.append(SuspectInstance(namespace, service, id, record.spec.suspect))
    return Suspects(count, listed)


def readable_conditions(call: Call, conditions: Sequence[Condition]) -> list[Condition]:
    """Return conditions as the client may see them. Their texts can name any service, and quote files."""
    if call.access.allows("read"):
        return list(conditions)
    remedy = "use a token with the rule `read` to see the details"
    return [replace(each, what=f"has the condition {each.name}", remedy=remedy) for each in conditions]


def _member(member: MemberStatus) -> Member:
    return Member(
        id=member.id,
        raft=member.raft,
        raft_mismatch=member.raft_mismatch or None,
        http=member.http,
        external_url=member.external_url or None,
        role=_ROLES.get(member.role, "follower"),  # a candidate is reported as a follower
        alive=member.alive,
        empty=member.empty,
        last_contact_ms=member.last_contact_ms,
        applied=member.applied,
        problem=member.problem or None,
        level=member.level,
        version=member.version,
    )


async def quotas(call: Call) -> web.Response:
    """Get the usage and limit of each resource."""
    is_operator = call.access.allows("operate")
    rows = [
        Quota(
            resource=usage.resource,
            used=usage.used,
            limit=usage.limit,
            token=usage.token if usage.token and is_operator else None,
            token_used=usage.token_used,
            token_limit=usage.token_limit,
        )
        for usage in call.store.usage(time.time_ns() // 1_000_000, call.registry.status().level)
    ]
    return call.json_response(Quotas(rows))


async def healthz(call: Call) -> web.Response:
    """Check that the process is alive and its event loop is running."""
    return call.responses.build(200, b'{"status":"ok"}', JSON)


def _lenient_option(call: Call, name: str) -> str | None:
    """Return a query parameter of a route that ignores unknown ones, because probes and scrapers add their own."""
    return dict(part.partition("=")[::2] for part in call.raw_query.split("&")).get(name)


async def readyz(call: Call) -> web.Response:
    """Check readiness: 200, or 503 with the reasons. ``?for=dns|reads|writes`` checks only that kind of request."""
    area = _lenient_option(call, "for")
    area = area and codec.ascii_lower(area)
    if area is not None and area not in READY_FOR:
        codec.reject("for", f"must be one of {', '.join(READY_FOR)}", area)
    found = list(call.registry.readiness())
    if call.registry.hub.is_expired():
        found.append(DNS_EXPIRED)
    problems = [problem for problem in found if area is None or area in problem.areas]
    if problems:
        errors = tuple(FieldError(problem.name, problem.detail) for problem in problems)
        raise Unavailable("not ready: " + "; ".join(problem.detail for problem in problems), errors)
    return call.responses.build(200, b'{"status":"ready"}', JSON)


async def metrics(call: Call) -> web.Response:
    """Get metrics in the Prometheus text format. ``?per_service=false`` leaves out those of the services."""
    of_services = b""
    if codec.query_flag("per_service", _lenient_option(call, "per_service") or "true"):
        of_services = await outages.metrics(call) + await calls.metrics(call)
    return call.responses.build(200, call.app.metrics() + of_services, METRICS_TYPE)


def _client(call: Call) -> str:
    """Return the IP address to resolve for: ``?client=``, else the requester."""
    text = call.option("client")
    try:
        return str(ipaddress.ip_address(text or call.source.partition("%")[0]))
    except ValueError:
        if text is None:
            return ""  # not an IP connection
    codec.reject("client", "must be an IPv4 or IPv6 address", text)


def _resource_of(call: Call, name: str, kind: str) -> AccessTarget:
    """Return the service or namespace that the client must be allowed to read to resolve ``name``.

    An alias requires access to its service. Any other name outside ``svc.ZONE`` and ``svc.clusterset.local``, or one
    with escapes, could reveal any service, so it requires access to everything.
    """
    text = codec.ascii_lower(name).removesuffix(".")
    if "\\" in text or not text.isascii():
        return EVERYTHING
    suffix = next(filter(text.endswith, [f".svc.{zone}" for zone in call.app.resolver.service_zones]), None)
    if suffix is None:
        owner = call.app.resolver.service_of_alias(text, kind)
        # The error for a service that the client may not read would reveal who owns the alias.
        return AccessTarget(*owner) if owner is not None and call.can_read(*owner) else EVERYTHING
    *_, service, namespace = ["", *text.removesuffix(suffix).split(".")]
    return AccessTarget(namespace, None if service.startswith("_") else service or None)


async def resolve(call: Call) -> web.StreamResponse:
    """Resolve a name as the DNS server would for ``?client=`` or the requester."""
    name, kind = call.option("name"), call.option("type") or "A"
    if not name:
        codec.reject("name", "is required", name)
    if len(name) > _NAME_CHARS_MAX:
        codec.reject("name", f"must be at most {_NAME_CHARS_MAX} characters", name)
    if not _TYPE.fullmatch(kind):
        codec.reject("type", "must be a record type such as A or SRV", kind)
    call.require("read", _resource_of(call, name, kind))
    store = call.store
    revision, index = store.revision, store.index_of_catalog()
    result = call.app.resolver.query(name, kind.upper(), _client(call), store if call.edition else None)
    body = msgspec.convert(result, Resolved)  # the DNS server does not import the API's types
    for owner in {record.name for record in body.answers}:  # a CNAME can lead to other services
        call.require("read", _resource_of(call, owner, kind))
    return call.read_response(body, index, revision)


_probe: Final = partial(Endpoint, responses={200: Health}, permission="open", facts=[Fact.REPORTS_HEALTH])

HEALTH: Final = (
    Route.of("healthz", "/healthz", GET=_probe(healthz)),
    Route.of("readyz", "/readyz", GET=_probe(readyz, frozenset({"for"}))),
    Route.of(
        "metrics",
        "/metrics",
        GET=Endpoint(
            metrics,
            query=frozenset({"per_service"}),
            responses={200: bytes},
            media="text/plain",
            permission="read",
            scope="each",
            facts=[Fact.NEEDS_NO_STATE],
        ),
    ),
)
