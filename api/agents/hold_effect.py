"""The effect that a drain or a maintenance would have on each service. The commands and the web UI show it."""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from functools import cache, partial
from typing import Final, NamedTuple

from aiohttp import web

from discovery.api.handlers import instance_search
from discovery.api.handlers.instance_search import Filters
from discovery.api.request.context import Call
from discovery.api.request.pagination import in_slices
from discovery.api.schema import codec
from discovery.api.schema.responses.holds import HoldEffect, ServiceEffect
from discovery.base.model import OWN_SERVICE, Instance, InstanceRecord
from discovery.base.naming import sites
from discovery.base.traffic import holds, marks, projects, selection

QUERY: Final = frozenset({"namespace", "service", "id", "host", "address", "host_maintenance"})


class _Member(NamedTuple):
    namespace: str
    service: str
    group: projects.CallerGroup


async def preview(call: Call) -> web.StreamResponse:
    """Preview which services a drain or a maintenance would leave without a ready instance."""
    revision = call.store.revision
    filters = instance_search.list_filters(call)
    is_host_maintenance = call.flag("host_maintenance")
    if is_host_maintenance and not filters.host:
        codec.reject("host", "is required with host_maintenance", "")

    selected: dict[tuple[str, str], list[Instance]] = {}
    async for record in in_slices(_find(call, filters)):
        spec = record.spec
        is_left_out = is_host_maintenance and not holds.is_on_host(spec, filters.host, filters.host_address)
        if not (is_left_out or spec.is_mirrored):
            selected.setdefault((spec.namespace, spec.service), []).append(spec)

    suspects = await _count_ready_suspects(call)
    members_on = cache(partial(_project_members, call))  # the services of a host share that list
    services = []
    async for name, specs in in_slices(selected.items()):
        effect = await _effect(call, specs, suspects[name])
        if effect.has_traffic:
            effect.neighbors = _neighbors(specs, members_on)
        services.append(effect)
    services.sort(key=lambda effect: not effect.is_emptied)
    return call.read_response(HoldEffect(services), revision, revision)


def _find(call: Call, filters: Filters) -> Iterator[InstanceRecord | None]:
    """Return the instances that ``discovery drain`` selects with the same arguments. Raises InvalidInput."""
    namespace = call.name_option("namespace")
    service = call.name_option("service")
    ids = call.option("id")
    if service is not None:
        namespace = namespace or "default"
        if not call.can_read(namespace, service):
            return iter(())
        if ids is None:
            wanted = instance_search.candidate_ids(call.store, filters, namespace, service)
        else:
            wanted = sorted(set(ids.split(",")))
        return filters.apply(map(call.store.instances(namespace, service).get, wanted))

    if ids is not None or not (filters.host or filters.address):
        codec.reject("service", "is required with id, and without host or address", "")
    namespaces = [name for name in instance_search.requested_namespaces(call) if not sites.is_mirror(name)]
    records = instance_search.in_namespaces(call, filters, namespaces)
    return (each for each in records if each is None or (each.spec.namespace, each.spec.service) != OWN_SERVICE)


async def _count_ready_suspects(call: Call) -> Counter[tuple[str, str]]:
    """Count the suspect instances that have the status ``ready``, by service."""
    counts: Counter[tuple[str, str]] = Counter()
    async for record in in_slices(call.store.instance(*names) for names in list(call.store.suspects)):
        if record.spec.status == "ready":
            counts[record.spec.namespace, record.spec.service] += 1
    return counts


async def _effect(call: Call, selected: list[Instance], suspects: int) -> ServiceEffect:
    namespace = selected[0].namespace
    service = selected[0].service
    leaving = [spec for spec in selected if spec.status == "ready"]
    leaving_suspects = sum(spec.is_suspect for spec in leaving)
    _, with_suspects = call.store.counts(namespace, service)
    # The service may have changed during a pause, so no difference may fall below 0.
    ready = max(with_suspects - suspects, 0)
    ready_after = max(ready - (len(leaving) - leaving_suspects), 0)
    ready_profiles = await _ready_profiles(call, namespace, service)
    return ServiceEffect(
        namespace,
        service,
        selected=[spec.id for spec in selected],
        ready=ready,
        ready_after=ready_after,
        suspect_after=max(suspects - leaving_suspects, 0),
        is_emptied=ready_after == 0,
        emptied_tags=await _emptied_tags(call, namespace, service, leaving) if ready_after else [],
        last_resorts=_last_resorts(ready_profiles, leaving),
        has_traffic=_has_traffic(ready_profiles, selected),
    )


async def _ready_profiles(call: Call, namespace: str, service: str) -> dict[str, selection.Profile]:
    """Return the profiles of the ready instances by ID, or none if all of them get traffic."""
    store = call.store
    if not store.may_have_idle(namespace, service):
        return {}
    policy = store.policy(namespace, service)
    records = in_slices(map(store.instances(namespace, service).get, store.instance_ids(namespace, service)))
    specs = [record.spec async for record in records if record.spec.status == "ready"]
    return {spec.id: selection.profile(spec, policy) async for spec in in_slices(specs)}


def _has_traffic(ready: Mapping[str, selection.Profile], selected: list[Instance]) -> bool:
    """Return whether a selected instance may get calls. One that is not ready may, as a last resort."""
    idle = selection.idle(set(ready.values()))
    idle_ids = {id for id, profile in ready.items() if profile in idle}
    return any(spec.status in ("ready", "not_ready") and spec.id not in idle_ids for spec in selected)


def _project_members(call: Call, host: str) -> set[_Member]:
    """Return the readable services of a host's private projects."""
    members = set()
    for record in call.store.host_instances(host):
        spec = record.spec
        private = projects.from_meta(dict(spec.meta))
        if private is not None and call.can_read(spec.namespace, spec.service):
            members.add(_Member(spec.namespace, spec.service, private.group))
    return members


def _neighbors(selected: list[Instance], members_on: Callable[[str], set[_Member]]) -> list[str]:
    """Return the services that reach a selected container through its engine, where no call is counted."""
    found = set()
    for spec in selected:
        private = projects.from_meta(dict(spec.meta))
        if private is None:
            continue
        for member in members_on(marks.host_of(spec)):
            if member.namespace == spec.namespace and private.has_member(member.group):
                found.add(member.service)
    return sorted(found - {selected[0].service})


def _last_resorts(ready: Mapping[str, selection.Profile], leaving: list[Instance]) -> list[str]:
    """Return the instances without a share or a weight that get traffic once others have left."""
    leaving_ids = {spec.id for spec in leaving}
    staying = {id: profile for id, profile in ready.items() if id not in leaving_ids}
    before = selection.idle(set(ready.values()))
    after = selection.idle(set(staying.values()))
    promoted = {profile for profile, rule in before.items() if rule != "priority" and profile not in after}
    return [id for id, profile in staying.items() if profile in promoted]


async def _emptied_tags(call: Call, namespace: str, service: str, leaving: list[Instance]) -> list[str]:
    """Return the tags of the split that only the leaving instances serve."""
    settings = call.store.service(namespace, service)
    if settings is None or settings.spec.policy is None:
        return []
    tags = {tag for tag, share in settings.spec.policy.split if share and any(tag in spec.tags for spec in leaving)}
    leaving_ids = {spec.id for spec in leaving}
    records = map(call.store.instances(namespace, service).get, call.store.instance_ids(namespace, service))
    async for record in in_slices(records):
        if not tags:
            break
        spec = record.spec
        if spec.status == "ready" and not spec.is_suspect and spec.id not in leaving_ids:
            tags.difference_update(spec.tags)
    return sorted(tags)
