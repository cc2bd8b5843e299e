"""``GET …/services/{service}/selection``: the instances that a client gets under the service's policy."""

from __future__ import annotations

import asyncio
import bisect
from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Final

import msgspec
from aiohttp import web

from discovery.api.handlers import instances, topics
from discovery.api.http import read_budget
from discovery.api.request.context import Call
from discovery.api.request.pagination import PAGE_QUERY, SCAN_STEP, SLICE, Page, page_of, take_page
from discovery.api.schema import codec, requests
from discovery.api.schema.responses import Selection, SelectionGroup, SelectionOutcome
from discovery.core import selection, validation
from discovery.core.agents import LOCALITY_RULE, is_locality
from discovery.core.selection import Decision, Group, Position, Profile
from discovery.core.selection_outcome import outcomes
from discovery.model import InstanceRecord, Policy, Service
from discovery.registry.topics import Topic

QUERY: Final = PAGE_QUERY | {"tag", "meta", "port", "host", "locality", "id"}
_INLINE_PROFILES_MAX: Final = 500  # a decision among this many takes about a millisecond


class _Candidates(msgspec.Struct):
    """The candidates in the order of their IDs, the profile of each, and their number and total weight per profile."""

    records: list[InstanceRecord] = []
    profiles: list[Profile] = []
    counts: Counter[Profile] = msgspec.field(default_factory=Counter)
    weights: Counter[Profile] = msgspec.field(default_factory=Counter)


def topic(call: Call) -> Topic:
    """Return the topic of the service, after rejecting what the handler would reject."""
    _position(call)
    _ids(call)
    return topics.instances(call)


async def get(call: Call) -> web.StreamResponse:
    """Get the instances that the service's policy selects for a client, and the effect of each rule.

    Scanning a large service takes many loop iterations. The response has the index and revision from the start of the
    scan, so a client that continues from there misses nothing.
    """
    namespace, name = requests.names(call.parameters["namespace"], call.parameters["service"])[:2]
    position, page, store = _position(call), page_of(call), call.store
    index, revision = store.index_of_service(namespace, name), store.revision
    record = store.service(namespace, name)
    service = Service(namespace, name) if record is None else record.spec
    candidates = await _scan(call, service, position)
    decision = await _decide(candidates.counts, service.policy, position)
    body: Selection = {
        "position": {"host": position.agent, "locality": position.locality},
        "groups": [await _group_view(call, candidates, decision, group, page) for group in decision.groups],
        "steps": [{"rule": step.rule, "detail": step.detail} for step in decision.steps],
        "revision": revision,
    }
    if ids := _ids(call):
        body["outcomes"] = _outcome_views(ids, candidates, decision, service.policy, position)
    return call.read_response(body, index, revision)


def _position(call: Call) -> Position:
    """Return the position in ``?host=`` and ``?locality=``, or the agent's if both are absent. Raises InvalidInput."""
    host, locality = call.option("host"), call.option("locality")
    if host is None and locality is None:
        return call.app.agent.position
    position = Position(codec.ascii_lower(host or ""), codec.ascii_lower(locality or ""))
    if position.agent:
        codec.reject_all(validation.host(position.agent))
    if position.locality and not is_locality(position.locality):
        codec.reject("locality", LOCALITY_RULE, locality)
    return position


def _ids(call: Call) -> list[str]:
    """Return the instance IDs in ``?id=``. Raises InvalidInput."""
    text, namespace, service = call.option("id"), call.parameters["namespace"], call.parameters["service"]
    return [] if text is None else sorted({requests.names(namespace, service, id)[2] for id in text.split(",")})


async def _scan(call: Call, service: Service, position: Position) -> _Candidates:
    """Return the published instances that pass the filters of the request."""
    names = service.namespace, service.name
    records = map(call.store.instances(*names).get, call.store.instance_ids(*names))
    statuses = ("ready", "not_ready") if service.publish_not_ready else ("ready",)
    port = call.option("port")
    candidates = _Candidates()
    interned: dict[Profile, Profile] = {}  # one object per instance would trigger full garbage collections
    for number, record in enumerate(instances.apply_filters(call, records), 1):
        if record is None or number % SLICE == 0:
            await read_budget.checkpoint()
        if record is not None and record.spec.status in statuses and (port is None or _has_port(record, port)):
            profile = selection.profile(record.spec, service.policy, position)
            candidates.records.append(record)
            candidates.profiles.append(interned.setdefault(profile, profile))
            candidates.counts[profile] += 1
            candidates.weights[profile] += record.spec.weight
    return candidates


def _has_port(record: InstanceRecord, selector: str) -> bool:
    return any(selector.lower() in (port.name, str(port.port)) for port in record.spec.ports)


async def _decide(counts: Mapping[Profile, int], policy: Policy | None, position: Position) -> Decision:
    """Apply the policy. Every priority is a profile of its own, so there can be too many for the event loop."""
    if len(counts) <= _INLINE_PROFILES_MAX:
        return selection.decide(counts, policy, position)
    return await asyncio.to_thread(selection.decide, counts, policy, position)


async def _group_view(
    call: Call, candidates: _Candidates, decision: Decision, group: Group, page: Page
) -> SelectionGroup:
    """Return one page of a group. The groups share the byte limit of a page equally."""
    records, next_after = await take_page(
        _members(candidates, group, page.after or ""),
        page.limit,
        lambda record: record.spec.id,
        lambda record: instances.json_size(record) * len(decision.groups),
    )
    view: SelectionGroup = {
        "tag": group.tag or None,
        "percent": selection.percent(group.weight, sum(other.weight for other in decision.groups)),
        "tier": group.tier or None,
        "size": group.size,
        "instances": await instances.instance_views(call, records),
    }
    if next_after is not None:
        view["next"] = next_after
    return view


def _outcome_views(
    ids: list[str], candidates: _Candidates, decision: Decision, policy: Policy | None, position: Position
) -> list[SelectionOutcome]:
    """Return the outcome of each candidate that has one of these IDs."""
    records = candidates.records
    places = ((id, bisect.bisect_left(records, id, key=lambda record: record.spec.id)) for id in ids)
    specs = [records[place].spec for id, place in places if place < len(records) and records[place].spec.id == id]
    return [
        {
            "id": spec.id,
            "tags": list(result.tags),
            "percent": result.percent,
            "rule": result.rule,
            "detail": result.detail,
        }
        for spec, result in zip(specs, outcomes(specs, decision, candidates.weights, policy, position), strict=True)
    ]


def _members(candidates: _Candidates, group: Group, after: str) -> Iterator[InstanceRecord | None]:
    """Yield the group's instances whose ID is greater than ``after``, and ``None`` where the caller can pause."""
    for number, (record, profile) in enumerate(zip(candidates.records, candidates.profiles, strict=True), 1):
        if number % SCAN_STEP == 0:
            yield None
        if profile in group.profiles and record.spec.id > after:
            yield record
