"""``GET …/services/{service}/selection``: the instances that a client gets under the service's policy."""

import asyncio
import bisect
import itertools
from collections.abc import Iterable, Iterator, Mapping
from operator import attrgetter
from typing import Final, NamedTuple

from aiohttp import web
from msgspec import UNSET
from msgspec.structs import replace

from discovery.api.handlers import instance_search, instances, topics
from discovery.api.http import read_budget
from discovery.api.request import candidate_cache, suspects
from discovery.api.request.candidate_cache import Candidates
from discovery.api.request.context import Call
from discovery.api.request.pagination import PAGE_QUERY, SCAN_STEP, SLICE, Page, in_slices, page_of, take_page
from discovery.api.schema import codec, requests
from discovery.api.schema.responses.selection import (
    PositionView,
    Selection,
    SelectionGroup,
    SelectionOutcome,
    SelectionStep,
)
from discovery.base import service_settings
from discovery.base.model import InstanceRecord, Policy, Service
from discovery.base.naming import sites
from discovery.base.reserved_keys.agents import LOCALITY_RULE, is_locality
from discovery.base.traffic import selection
from discovery.base.traffic.health import is_published
from discovery.base.traffic.hosts import record_seen_from
from discovery.base.traffic.reach import Viewpoint
from discovery.base.traffic.selection import Decision, Group, Position, Profile, Step
from discovery.base.traffic.selection_outcome import outcomes
from discovery.base.validation import address_rules, name_rules, number_rules
from discovery.cluster.registry.sized_cache import changed_instances
from discovery.cluster.registry.topics import Topic, index_of, service_sites
from discovery.cluster.registry.topics import service as service_topic

QUERY: Final = PAGE_QUERY | {"tag", "meta", "port", "host", "locality", "id", "site", "split", "weight"}
_STALE_STEP: Final = selection.Step("suspect", "No suspect instance is left out, because this server is stale.")
_INLINE_PROFILES_MAX: Final = 500  # a decision among this many takes about a millisecond
_CHANGES_MAX: Final = 10_000  # of the change log, read without a pause
_ID: Final = attrgetter("spec.id")


class _Source(NamedTuple):
    """The candidates of one site, which is empty for the local one, and the failover step that led to it, if any."""

    candidates: Candidates
    site: str = ""
    is_stale: bool = False
    steps: tuple[Step, ...] = ()


def topic(call: Call) -> Topic:
    """Return the topic of the service, after rejecting what the handler would reject."""
    _position(call)
    _ids(call)
    _weight(call)
    topics.service_page(call)
    return _topic_of(call, _service(call))


def _topic_of(call: Call, service: Service) -> Topic:
    """Include other sites only if they can affect the response. Setting ``failover`` is a change to the service."""
    names = service.namespace, service.name
    return service_sites(*names) if _site(call, service) or service.failover else service_topic(*names)


async def get(call: Call) -> web.StreamResponse:
    """Get the instances that the service's policy selects for a client, and the effect of each rule.

    Scanning a large service takes many loop iterations. The response has the index and revision from the start of the
    scan, so a client that continues from there misses nothing.
    """
    service, position, page, store = _service(call), _position(call), page_of(call), call.store
    index, revision = index_of(store, _topic_of(call, service)), store.revision
    weight = _weight(call)
    source = await _source(call, service, position)
    candidates = source.candidates
    ignores_marks = suspects.are_ignored(call)
    min_healthy_ppm = suspects.min_healthy_ppm(call, service.namespace, service.name)
    by_tag = bool(call.query.get("tag"))
    decision = await _decide(candidates.counts, service.policy, position, min_healthy_ppm, by_tag)
    steps = [*source.steps, *decision.steps]
    if ignores_marks:
        steps = [_STALE_STEP if step.rule == "suspect" else step for step in steps]
    body = Selection(
        position=PositionView(position.agent, position.locality),
        site=source.site or None,
        stale=source.is_stale,
        groups=[await _group_view(call, candidates, decision, group, page) for group in decision.groups],
        steps=[SelectionStep(step.rule, step.detail) for step in steps],
        revision=revision,
    )
    if ids := _ids(call):
        policy = service.policy
        if weight is not None:
            candidates = _with_weight(candidates, ids, weight, policy, position)
            decision = await _decide(candidates.counts, policy, position, min_healthy_ppm, by_tag)
        body.outcomes = _outcome_views(ids, candidates, decision, policy, position, is_preview=weight is not None)
    return call.read_response(body, index, revision)


def _service(call: Call) -> Service:
    """Return the settings of the service in the path, or the defaults, with ``?split=``. Raises InvalidInput."""
    namespace, name = call.service_in_path()
    record = call.store.service(namespace, name)
    service = Service(namespace, name) if record is None else record.spec
    if (text := call.option("split")) is None:
        return service
    local_namespace, _ = sites.split(namespace)
    command = requests.service(local_namespace, name, b'{"split": %b}' % text.encode())
    given = command.service.policy or Policy()
    return service_settings.changed(service, split=given.split)


def _weight(call: Call) -> int | None:
    """Return ``?weight=``. Raises InvalidInput."""
    weight = call.number("weight")
    if weight is not None and weight > number_rules.UINT16_MAX:
        codec.reject("weight", f"must be at most {number_rules.UINT16_MAX}", weight)
    return weight


def _site(call: Call, service: Service) -> str | None:
    """Return the site in ``?site=`` or in the namespace: empty for the local one, ``None`` if there is neither.

    Raises:
        InvalidInput: the name is invalid, or the request has both.
    """
    text, own = call.option("site"), sites.split(service.namespace)[1]
    if text is None:
        return own or None
    if own:
        codec.reject("site", "cannot be combined with a mirror namespace; use one of them", text)
    site = codec.ascii_lower(text)
    codec.reject_all(name_rules.site(site))
    return "" if site == call.app.agent.datacenter else site


async def _source(call: Call, service: Service, position: Position) -> _Source:
    """Return the candidates of the requested site. Without one, return the local ones or those that replace them."""
    stale, requested = call.store.stale_sites, _site(call, service)
    if requested:
        return _Source(await _candidates(call, _at_site(service, requested), position), requested, requested in stale)
    mirrored = call.store.service_sites(service.namespace, service.name) if service.failover else []
    local = await _candidates(call, service, position)
    if local.records or requested is not None or not service.failover:
        return _Source(local)
    for site in selection.failover_order(service.failover, mirrored, stale):
        candidates = await _candidates(call, _at_site(service, site), position)
        if candidates.records:
            return _Source(candidates, site, site in stale, (selection.failover_step(site, stale=site in stale),))
    return _Source(local, steps=(selection.failover_step("", stale=False),))


def _at_site(service: Service, site: str) -> Service:
    """Return the settings that apply to a service's mirror: only the local policy."""
    namespace = sites.mirror_namespace(sites.split(service.namespace)[0], site)
    return Service(namespace, service.name, policy=service.policy)


def _position(call: Call) -> Position:
    """Return the position in ``?host=`` and ``?locality=``, or the agent's if both are absent. Raises InvalidInput."""
    host, locality = call.option("host"), call.option("locality")
    if host is None and locality is None:
        return call.app.agent.position
    position = Position(codec.ascii_lower(host or ""), codec.ascii_lower(locality or ""))
    if position.agent:
        codec.reject_all(address_rules.host(position.agent))
    if position.locality and not is_locality(position.locality):
        codec.reject("locality", LOCALITY_RULE, locality)
    return position


def _viewpoint(call: Call) -> Viewpoint | None:
    """Return the viewpoint of the agent in ``?host=``, none for a mere ``?locality=``, and otherwise the client's."""
    if call.option("host") is None and call.option("locality") is None:
        return call.viewpoint
    hosts = call.app.agents.hosts
    host = hosts.named(_position(call).agent) if hosts.have_containers else None
    return None if host is None else hosts.viewpoint(host)


def _ids(call: Call) -> list[str]:
    """Return the instance IDs in ``?id=``. Raises InvalidInput."""
    return instance_search.requested_ids(call) or []


async def _candidates(call: Call, service: Service, position: Position) -> Candidates:
    """Return the published instances that pass the filters of the request."""
    store, cache, names = call.store, call.app.candidate_cache, (service.namespace, service.name)
    revision, by_id = store.revision, store.instances(*names)
    if len(by_id) < candidate_cache.INSTANCES_MIN:
        return await _scan(call, service, position)
    filters = frozenset(call.query.get("tag") or ()), call.option("meta"), call.option("port")
    key = store.history, service, position, _viewpoint(call), filters
    candidates, _ = cache.of(store).get(key) or (None, None)
    if candidates is None or (ids := changed_instances(store, names, candidates.revision, _CHANGES_MAX)) is None:
        candidates = await _scan(call, service, position)
    elif not ids:
        candidates = replace(candidates, revision=revision)
    else:
        candidates = candidates.copy(revision)
        async for id in in_slices(ids):
            if (place := _place(candidates, id)) is not None:
                candidates.remove(place)
        async for record in in_slices(_filter(call, service, map(by_id.get, ids))):
            place = bisect.bisect_left(candidates.records, record.spec.id, key=_ID)
            candidates.insert(place, record, selection.profile(record.spec, service.policy, position))
    candidate_cache.keep(cache.of(store), key, candidates)
    return candidates


def _place(candidates: Candidates, id: str) -> int | None:
    """Return the index of the candidate with this ID."""
    place = bisect.bisect_left(candidates.records, id, key=_ID)
    return place if place < len(candidates.records) and candidates.records[place].spec.id == id else None


async def _scan(call: Call, service: Service, position: Position) -> Candidates:
    store, names = call.store, (service.namespace, service.name)
    candidates = Candidates(store.revision)
    interned: dict[Profile, Profile] = {}  # one object per instance would trigger full garbage collections
    for record in _filter(call, service, map(store.instances(*names).get, store.instance_ids(*names))):
        if record is None:
            await read_budget.checkpoint()
        else:
            profile = selection.profile(record.spec, service.policy, position)
            candidates.insert(len(candidates.records), record, interned.setdefault(profile, profile))
    return candidates


def _filter(call: Call, service: Service, records: Iterable[InstanceRecord | None]) -> Iterator[InstanceRecord | None]:
    """Yield the records that are candidates, and ``None`` where the caller can pause."""
    port = call.option("port")
    if (viewpoint := _viewpoint(call)) is not None:
        records = (record_seen_from(viewpoint, record) for record in records)
    for number, record in enumerate(instance_search.common_filters(call).apply(records), 1):
        if record is None or number % SLICE == 0:
            yield None
        if record is None or not is_published(record.spec.status, service.publish_not_ready):
            continue
        if port is None or _has_port(record, port):
            yield record


def _has_port(record: InstanceRecord, selector: str) -> bool:
    return any(selector.lower() in (port.name, str(port.port)) for port in record.spec.ports)


async def _decide(
    counts: Mapping[Profile, int], policy: Policy | None, position: Position, min_healthy_ppm: int, by_tag: bool
) -> Decision:
    """Apply the policy. Every priority is a profile of its own, so there can be too many for the event loop."""
    if len(counts) <= _INLINE_PROFILES_MAX:
        return selection.decide(counts, policy, position, min_healthy_ppm, by_tag=by_tag)
    return await asyncio.to_thread(selection.decide, counts, policy, position, min_healthy_ppm, by_tag=by_tag)


async def _group_view(
    call: Call, candidates: Candidates, decision: Decision, group: Group, page: Page
) -> SelectionGroup:
    """Return one page of a group. The groups share the byte limit of a page equally."""
    records, next_after = await take_page(
        _members(candidates, group, page.after or ""),
        page.limit,
        _ID,
        lambda record: instances.json_size(record) * len(decision.groups),
    )
    return SelectionGroup(
        tag=group.tag or None,
        percent=selection.percent(group.weight, sum(other.weight for other in decision.groups)),
        tier=group.tier or None,
        size=group.size,
        instances=await instances.instance_views(call, records),
        next=next_after or UNSET,
    )


def _with_weight(
    candidates: Candidates, ids: list[str], weight: int, policy: Policy | None, position: Position
) -> Candidates:
    """Return the candidates as if those with these IDs had another weight, which can change their profiles."""
    candidates = candidates.copy(candidates.revision)
    for id in ids:
        if (place := _place(candidates, id)) is not None:
            record = candidates.records[place]
            spec = replace(record.spec, weight=weight)
            candidates.remove(place)
            candidates.insert(place, replace(record, spec=spec), selection.profile(spec, policy, position))
    return candidates


def _outcome_views(
    ids: list[str],
    candidates: Candidates,
    decision: Decision,
    policy: Policy | None,
    position: Position,
    *,
    is_preview: bool,
) -> list[SelectionOutcome]:
    """Return the outcome of each candidate that has one of these IDs. A preview is for a client that uses weights."""
    specs = [candidates.records[place].spec for id in ids if (place := _place(candidates, id)) is not None]
    in_addresses = outcomes(specs, decision, candidates.weights, policy, position)
    results = in_addresses
    if is_preview:
        results = outcomes(specs, decision, candidates.weights, replace(policy or Policy(), use_weight=True), position)
    return [
        SelectionOutcome(
            id=spec.id,
            tags=list(result.tags),
            percent=result.percent,
            rule=result.rule,
            detail=result.detail,
            address_percent=plain.percent if is_preview else UNSET,
        )
        for spec, result, plain in zip(specs, results, in_addresses, strict=True)
    ]


def _members(candidates: Candidates, group: Group, after: str) -> Iterator[InstanceRecord | None]:
    """Yield the group's instances whose ID is greater than ``after``, and ``None`` where the caller can pause."""
    records, profiles = candidates.records, candidates.profiles
    for start in range(bisect.bisect_right(records, after, key=_ID), len(records), SCAN_STEP):
        part = slice(start, start + SCAN_STEP)
        yield from itertools.compress(records[part], map(group.profiles.__contains__, profiles[part]))
        yield None
