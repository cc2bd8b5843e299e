"""Handlers for instances: registration, heartbeats, deregistration and lists.

A write handler parses its request into a command, and ``call.write`` replicates it. A heartbeat is not a command: it
restarts a clock in the leader's memory. A *resubmission* is a registration whose body is an earlier response. An
``EdgeAccess`` is the access of an edge's own token, with which it registers the containers of its host.
"""

import contextlib
from collections.abc import Iterator, Sequence
from typing import Annotated, Final, get_args

import msgspec
from aiohttp import web

from discovery.api.handlers import instance_search
from discovery.api.http import read_budget
from discovery.api.request import containers, loopback, senders, suspects
from discovery.api.request.context import JSON, Call
from discovery.api.request.list_cache import CachedList, build_list, list_body
from discovery.api.request.pagination import PAGE_QUERY, SLICE, in_slices, names_after, page_of, take_page
from discovery.api.request.senders import ClientBeat
from discovery.api.request.token_access import EdgeAccess
from discovery.api.schema import checks, codec, requests, resubmission, views
from discovery.api.schema.requests import Registration
from discovery.api.schema.responses.instances import InstanceView
from discovery.api.schema.responses.leases import Heartbeat, Heartbeats
from discovery.api.schema.responses.services import SettingsView
from discovery.api.schema.types import Body, Field, Kind, list_of
from discovery.base import limits
from discovery.base.access import acl
from discovery.base.access.acl import AccessTarget
from discovery.base.command import Deregister, DeregisterReason, Register, Written
from discovery.base.errors import FieldError, Forbidden, HolderConflict, NotFound
from discovery.base.model import Instance, InstanceRecord, Lease, Service
from discovery.base.reserved_keys import catalog_names, sync_keys
from discovery.base.traffic import meta_keys, placement
from discovery.base.traffic.holds import DRAINS
from discovery.base.traffic.reach import CONTAINER_ID
from discovery.base.validation import name_rules
from discovery.cluster.catalog.check_definition import require_own_targets, targets_are_limited
from discovery.cluster.lease.heartbeats import Records
from discovery.cluster.lease.ids import new_lease_id
from discovery.cluster.registry import tracker_meta
from discovery.cluster.registry.agent_directory import AgentDirectory
from discovery.cluster.store import Store
from discovery.cluster.store.tables.catalog import mirror_size

LIST_QUERY: Final = frozenset({"status", "tag", "meta"})
REASONS: Final[tuple[DeregisterReason, ...]] = get_args(DeregisterReason)
DELETE_QUERY: Final = frozenset({"lease", "if_revision", "reason", "detail", "planned"})
_SEARCH_QUERY: Final = LIST_QUERY | PAGE_QUERY | {"consul", "host", "impaired", "address", "service_address"}
ALL_QUERY: Final = _SEARCH_QUERY | {"namespace", "site"}
PAGED_QUERY: Final = _SEARCH_QUERY | {"id"}  # with any of these, a list is not cached
# The metadata of the clients whose first status already follows from their own checks.
_SELF_CHECKING: Final = frozenset({meta_keys.CHECKED_BY, meta_keys.PROCESS_STAMP, CONTAINER_ID})
_STILL_DRAINED: Final = (
    "the instance is still drained, and gets no traffic: end that with `discovery undrain{}`, "
    f"or announce a new process with the header {senders.NEW_PROCESS}: true"
)
_BATCH_ITEM_SCHEMA: Final = {"type": "array", "items": {"type": "string"}, "minItems": 3, "maxItems": 4}
BATCH: Final = Body(
    {
        "instances": Field(
            list_of(Kind(lambda _, value: value, _BATCH_ITEM_SCHEMA), limits.HEARTBEATS_PER_REQUEST_MAX),
            "Each item is [namespace, service, id], optionally followed by the instance's lease ID",
            required=True,
        )
    }
)
_Name = tuple[str, str, str]
_LeaseText = Annotated[str, msgspec.Meta(pattern=r"\A(?!0{16})[0-7][0-9a-f]{15}\Z")]  # the form that the API returns


class _PlainBatch(msgspec.Struct, forbid_unknown_fields=True):
    """A heartbeat batch in which no item has a lease ID."""

    instances: list[_Name]


class _LeasedBatch(msgspec.Struct, forbid_unknown_fields=True):
    """A heartbeat batch in which every item has a lease ID."""

    instances: list[tuple[str, str, str, _LeaseText]]


_decode_plain_batch: Final = msgspec.json.Decoder(_PlainBatch).decode
_decode_leased_batch: Final = msgspec.json.Decoder(_LeasedBatch).decode
_SUPPRESS_DECODE_ERRORS: Final = contextlib.suppress(msgspec.MsgspecError, UnicodeDecodeError)


def _not_found(names: _Name) -> NotFound:
    namespace, service, instance_id = names
    return NotFound(f"no instance {instance_id} of service {service} in namespace {namespace}; register again")


async def put(call: Call) -> web.StreamResponse:
    """Register, replace or renew an instance."""
    parameters = call.parameters
    registration = requests.registration(
        parameters["namespace"],
        parameters["service"],
        parameters["id"],
        call.body,
        caller=lambda: call.caller,
        can_complete=True,
    )
    if registration.join:
        await call.require_lease(registration.join)
    command = await register_command(call, registration, call.lease_option(), call.number("if_revision"))
    try:
        result = await call.write(command)
    except HolderConflict:
        await senders.note_registration(call, command)
        raise

    # With an idempotency key, the result may be that of an earlier request, so the lease may not have its full TTL.
    renewed = not command.join and not call.has_idempotency_key
    remaining_ms = await _remaining_ms(call, result, renewed)
    view = registered_view(call, result, remaining_ms)
    return await call.write_response(result, 201 if result.created else 200, view)


async def register_command(
    call: Call, registration: requests.Registration, holder: int, if_revision: int | None
) -> Register:
    """Return the command for a registration. The caller has authorized its service and the lease that it joins."""
    mirror = registration.instance.mirror
    if mirror is not None:
        _authorize_mirror(call, registration.instance.namespace, mirror.sync)
    is_resubmission = registration.resubmission is not None
    if is_resubmission:
        registration = await _complete(call, registration)
        instance = registration.instance
    else:
        instance = _admit_checks(call, registration.instance)
    if instance.checks is not None and targets_are_limited(call.store.key, call.access):
        require_own_targets((check.target for check in instance.checks.items), instance.addresses)
    if instance.meta:
        _authorize_other_names(call, instance)
    if instance.status == "not_ready" and (holder or not _SELF_CHECKING.isdisjoint(dict(instance.meta))):
        instance = msgspec.structs.replace(instance, status_is_reported=True)

    command = Register(
        instance=_place(call, instance, registration, is_resubmission=is_resubmission),
        status_given=registration.status_given,
        ttl_ms=registration.ttl_ms,
        ttl_given=registration.ttl_given,
        join=registration.join,
        holder=holder or registration.holder,
        new_lease=new_lease_id(),
        if_revision=if_revision,
        sender=None if is_resubmission or instance.is_mirrored else senders.registering(call),
    )
    target = AccessTarget(instance.namespace, instance.service)
    if type(call.access) is EdgeAccess and containers.authorize_service(call, target):
        await containers.require_own_registration(call, command)
    if instance.meta:
        stored = call.store.instance(instance.namespace, instance.service, instance.id)
        tracker_meta.authorize(call.access, command.instance, stored)
    return command


def _authorize_other_names(call: Call, spec: Instance) -> None:
    """Require the permission for each service whose calls the instance attracts through its metadata."""
    for key, names in spec.meta:
        if key not in meta_keys.OTHER_NAMES:
            continue
        for name in names.split(","):
            service = catalog_names.labels(name.strip())[-1]
            try:
                call.require("register", AccessTarget(spec.namespace, service))
            except Forbidden as error:
                field = codec.field_error(f"meta.{key}", "must name only services that the token may register", name)
                raise Forbidden(f"{key} attracts the calls to {name!r}, but {error.detail}", (field,)) from error


def _authorize_mirror(call: Call, namespace: str, sync: str) -> None:
    """Require the permission for the sync's keys or, as a mirror describes a Consul node, for the whole namespace."""
    if not call.access.allows("register", AccessTarget(namespace)):
        call.require("register", AccessTarget(key=f"{sync_keys.ALL}{sync}/", prefix=True))


def registered_view(call: Call, result: Written, remaining_ms: int | None) -> InstanceView:
    """Return the instance after its registration, with notes about what has less effect than requested."""
    assert result.instance is not None
    view = views.instance(result.instance, result.lease, remaining_ms, call.app.zone)
    notes = loopback.notes(call, view.addresses)
    if view.checks and view.status == "not_ready":
        notes += ("the instance is not_ready until its checks pass; `discovery explain` shows their results",)
    if view.holds and (hold := next((each for each in DRAINS if each in view.holds), None)):
        notes += (_STILL_DRAINED.format(" --host HOST" if hold == "host_drain" else ""),)
    if view.dns_ttl is not None:
        notes += _ttl_notes(call, result.instance.spec, view.dns_ttl)
    view.notes = notes or msgspec.UNSET
    return view


def _ttl_notes(call: Call, spec: Instance, dns_ttl: int) -> tuple[str, ...]:
    """Return a note if an instance asks for a longer TTL than its service has, or than the zone allows."""
    resolver = call.app.resolver
    service = call.store.service(spec.namespace, spec.service)
    service_ttl = resolver.service_ttl
    if service is not None and service.spec.dns_ttl is not None:
        service_ttl = service.spec.dns_ttl
    if service_ttl is None or service_ttl >= min(dns_ttl, resolver.ttl_max):
        return views.ttl_notes(dns_ttl, resolver.ttl_max)
    remedy = f"raise it with `discovery service set {spec.namespace}/{spec.service} --dns-ttl`"
    return (f"dns_ttl is {dns_ttl} s, but DNS answers with the service's TTL of {service_ttl} s; {remedy}",)


async def _complete(call: Call, request: requests.Registration) -> requests.Registration:
    """Complete a registration that repeats a response, and authorize what it changes."""
    await call.registry.barrier()
    spec = request.instance
    record = call.store.instance(spec.namespace, spec.service, spec.id)
    lease = call.store.brief_lease(record.lease) if record is not None and record.lease else None
    registration = resubmission.complete(request, record, None if lease is None else lease.ttl_ms)
    if spec.checks is not None and spec.status == "ready":  # that was the result of the checks, and is no request
        registration = msgspec.structs.replace(registration, status_given=False)
    if record is not None and registration.instance.checks is record.spec.checks:
        return registration  # they were admitted when they were stored
    return msgspec.structs.replace(registration, instance=_admit_checks(call, registration.instance))


def _admit_checks(call: Call, spec: Instance) -> Instance:
    """Return the instance to store, if the client may run its checks. Raises InvalidInput, Forbidden."""
    if spec.checks is None:
        return spec
    for check in spec.checks.items:
        if check.alias is not None:  # the check reveals the health of that service
            namespace, service, _ = check.alias
            call.require("read", AccessTarget(namespace, service))
    return checks.admit(spec, call.caller, call.app.allowed, own_agent=call.app.agent.name)


async def _remaining_ms(call: Call, result: Written, renewed: bool) -> int | None:
    """Return the remaining lease time after a write: the full TTL if it was renewed, otherwise the leader's figure."""
    lease = result.lease
    if lease is None:
        return None
    if renewed:
        return lease.ttl_ms
    remaining = await call.registry.remaining([lease.id])
    return remaining.get(lease.id)


async def status_response(call: Call, result: Written, notes: tuple[str, ...] = ()) -> web.StreamResponse:
    """Return the instance after a change of its status."""
    assert result.instance is not None
    remaining_ms = await _remaining_ms(call, result, renewed=False)
    view = views.instance(result.instance, result.lease, remaining_ms, call.app.zone)
    view.notes = notes or msgspec.UNSET
    return await call.write_response(result, 200, view)


async def delete(call: Call, default_detail: str = "") -> web.StreamResponse:
    """Deregister an instance. Also succeeds if it does not exist."""
    names = call.instance_in_path()
    reason, detail = _cause(call)
    if_revision = call.number("if_revision")
    planned = None if call.option("planned") is None else call.flag("planned")
    holder = call.lease_option()
    sender = senders.sender_of(call)
    command = Deregister(*names, holder, if_revision, reason, detail or default_detail, planned, sender)
    result = await senders.deregister(call, command)
    return await call.write_response(result, 204)


def _cause(call: Call) -> tuple[DeregisterReason, str]:
    """Return ``?reason=``, which is the kind of the event, and ``?detail=``, a human-readable line."""
    reason = call.option("reason") or "deregistered"
    detail = call.option("detail") or ""
    if reason not in REASONS:
        codec.reject("reason", f"must be one of {', '.join(REASONS)}", reason)
    if len(detail) > limits.EVENT_DETAIL_CHARS_MAX or not detail.isprintable():
        codec.reject("detail", f"must be at most {limits.EVENT_DETAIL_CHARS_MAX} printable characters", detail)
    return reason, detail


async def heartbeat(call: Call) -> web.StreamResponse:
    """Renew the lease of an instance."""
    parameters = call.parameters
    names = (parameters["namespace"], parameters["service"], parameters["id"])
    record = call.store.instance(*names)
    if record is None:  # names that are in the store are known to be valid
        names = call.instance_in_path()

    beat = (*names, call.lease_option())
    result = await senders.renew(call, [beat], (record,))
    if result.missing:
        raise _not_found(names)
    if result.conflict:
        _, _, instance_id = names
        raise HolderConflict(
            f"instance {instance_id} belongs to another process; a heartbeat gets 404 once that is gone"
        )
    ttl = codec.seconds(result.ttls[0])
    return call.heartbeat_response(Heartbeat(ttl, ttl))


async def heartbeats(call: Call) -> web.StreamResponse:
    """Renew the leases of many instances."""
    items, records = read_batch(call.store, call.body)
    if type(call.access) is EdgeAccess:
        for namespace, service, id, lease in items:
            if containers.authorize_service(call, AccessTarget(namespace, service)):
                containers.require_own_lease(call, (namespace, service, id), lease)
    elif call.access is not acl.FULL:
        for resource in {AccessTarget(namespace, service) for namespace, service, *_ in items}:
            call.require("register", resource)

    result = await senders.renew(call, items, records)
    body = Heartbeats(result.renewed, result.missing, result.conflict)
    return call.heartbeat_response(body)


def read_batch(store: Store, body: bytes) -> tuple[list[ClientBeat], Records]:
    """Return the items of a batch and their records. Only names that are not in the store need validation."""
    beats = _decode_batch_fast(body)
    if beats is None:
        beats = [parse_batch_item(position, item) for position, item in enumerate(BATCH.read(body)["instances"])]
    records = store.records(beats)
    if all(records):
        return beats, records
    beats = [beat if records[position] else _validate_item(position, beat) for position, beat in enumerate(beats)]
    return beats, store.records(beats)


def _decode_batch_fast(body: bytes) -> list[ClientBeat] | None:
    """Decode a batch on the fast path, which takes a fifteenth of the time, or return ``None``.

    The batch must be well-formed, with no duplicate field and no escapes. Either all items or none have a lease ID.
    """
    limit = limits.HEARTBEATS_PER_REQUEST_MAX
    too_many = len(body) > limit and body.count(b"[") > limit + 1
    may_repeat_field = body.count(b'"instances"') != 1 or b"\\" in body  # an escape could hide the second name
    if too_many or may_repeat_field:
        return None
    with _SUPPRESS_DECODE_ERRORS:
        return [(namespace, service, id, 0) for namespace, service, id in _decode_plain_batch(body).instances]
    with _SUPPRESS_DECODE_ERRORS:
        return [
            (namespace, service, id, int(lease, 16))
            for namespace, service, id, lease in _decode_leased_batch(body).instances
        ]
    return None


def parse_batch_item(position: int, item: object) -> ClientBeat:
    match item:
        case [str() as namespace, str() as service, str() as id]:
            return namespace, service, id, 0
        case [str() as namespace, str() as service, str() as id, lease]:
            return namespace, service, id, codec.lease_id(f"instances[{position}][3]", lease)
    codec.reject(f"instances[{position}]", 'must be ["namespace", "service", "id"], optionally with a lease id', item)


def _validate_item(position: int, beat: ClientBeat) -> ClientBeat:
    """Return the item with normalized names. Raises InvalidInput."""
    namespace, service, instance_id, lease = beat
    names = codec.ascii_lower(namespace), codec.ascii_lower(service), instance_id
    codec.reject_all(_item_errors(name_rules.names(*names), position))
    return (*names, lease)


def _item_errors(errors: list[FieldError], position: int) -> Iterator[FieldError]:
    columns = {"namespace": 0, "service": 1, "id": 2}
    return (
        codec.field_error(f"instances[{position}][{columns[error.field]}]", error.rule, error.value) for error in errors
    )


# Reads


async def get(call: Call) -> web.StreamResponse:
    """Get an instance."""
    names = call.instance_in_path()
    store = call.store
    index = store.index_of_instance(*names)
    record = store.instance(*names)
    if record is None:
        return call.not_found(_not_found(names), index)
    revision = store.revision
    [view] = await instance_views(call, [record])
    return call.read_response(view, index, revision)


async def list_of_service(call: Call) -> web.StreamResponse:
    """List the instances of a service. The list is empty if the service does not exist."""
    store = call.store
    # An edge that replaces a corrupt state gets other content at the same revisions.
    cache = call.app.list_cache.of(store)
    names = call.parameters["namespace"], call.parameters["service"]
    cached = cache.get(names)
    if cached is None:  # cached names were validated when their list was built
        names = requests.names(*names)[:2]
        cached = cache.get(names)
    index = store.index_of_service(*names)
    state = store.history, index
    # The shared list may lack the settings that a client needs to avoid the containers behind a silent tunnel.
    is_cut_off = call.app.agents.hosts.have_containers and _avoids_silent_peers(call)  # saves calls on a hot path
    is_shared = PAGED_QUERY.isdisjoint(call.query) and not is_cut_off
    if is_shared and cached is not None and cached.state == state:
        return await _cached_list_response(call, store, cached)

    page = page_of(call)
    filters = instance_search.list_filters(call)
    ids = instance_search.requested_ids(call) or instance_search.candidate_ids(store, filters, *names)
    by_id = store.instances(*names)
    revision = store.revision
    settings = _selection_settings(call, *names)
    matches = filters.apply(map(by_id.get, names_after(ids, page.after)))
    records, next_after = await take_page(matches, page.limit, lambda record: record.spec.id, json_size)

    is_cacheable = is_shared and next_after is None and len(records) <= SLICE
    if not is_cacheable:
        return await _page_response(call, records, next_after, index, revision, settings)
    entry = build_list(state, records, call.app.zone, settings)
    cache.of(store).put(names, entry, entry.size)
    return await _cached_list_response(call, call.store, entry)


def _avoids_silent_peers(call: Call) -> bool:
    """Return whether the client chooses instances itself, on a host whose tunnel does not reach all others."""
    viewpoint = call.viewpoint if call.asks_for_viewpoint else None
    return viewpoint is not None and bool(viewpoint.silent_peers)


def _selection_settings(call: Call, namespace: str, name: str) -> SettingsView | None:
    """Return the settings of a service if a client needs them to choose among its instances."""
    record = call.store.service(namespace, name)
    service = Service(namespace, name) if record is None else record.spec
    has_suspects = suspects.exist(call.store, namespace, name) or _avoids_silent_peers(call)
    if service.policy is None and not has_suspects:
        return None
    return views.settings(service)


def has_short_cached_list(call: Call) -> bool:
    """Return whether :func:`list_of_service` only has to fill in a cached list that is too short to compress."""
    store = call.store
    names = (call.parameters["namespace"], call.parameters["service"])
    cached = call.app.list_cache.of(store).entries.get(names)
    if cached is None or len(cached.template) > limits.GZIP_BYTES_MIN // 2 or not PAGED_QUERY.isdisjoint(call.query):
        return False
    return cached.state == (store.history, store.index_of_service(*names))


async def _cached_list_response(call: Call, store: Store, cached: CachedList) -> web.StreamResponse:
    """Return a cached list with the current remaining lease times."""
    revision = store.revision
    terms = store.lease_terms()
    ttls = [terms[id].ttl_ms for id in cached.leases]
    remaining = await call.registry.remaining(cached.leases, recent=not call.strong) if ttls else {}
    headers = call.selection_headers() if cached.has_settings else {}
    headers |= call.viewpoint_headers()
    _, index = cached.state
    return call.bytes_response(cached.render(ttls, remaining, revision), index, revision, JSON, headers)


async def list_all(call: Call) -> web.StreamResponse:
    """List the instances of all namespaces.

    ``after`` and ``next`` have the form ``namespace/service/id``. Scanning a large registry takes many loop iterations,
    and concurrent changes may or may not be included. The response has the index and revision from the start of the
    scan, so a client that continues from there misses nothing.
    """
    store = call.store
    page = page_of(call)
    index = store.index_of_catalog()
    revision = store.revision
    namespaces = instance_search.requested_namespaces(call)
    filters = instance_search.list_filters(call)
    matches = instance_search.in_namespaces(call, filters, namespaces, page.after)
    records, next_after = await take_page(matches, page.limit, _full_name, json_size)
    return await _page_response(call, records, next_after, index, revision, address_owner=filters.addressed_service)


def json_size(record: InstanceRecord) -> int:
    """Estimate the size of an instance as JSON, in bytes."""
    spec = record.spec
    lists_size = 40 * (len(spec.addresses) + len(spec.ports)) + sum(map(len, spec.tags)) + len(spec.node)
    if spec.mirror is not None:
        lists_size += 100 + 60 * len(spec.mirror.checks) + mirror_size(spec.mirror)
    return 500 + lists_size + sum([len(name) + len(value) for name, value in spec.meta])


def _full_name(record: InstanceRecord) -> str:
    return f"{record.spec.namespace}/{record.spec.service}/{record.spec.id}"


async def _page_response(
    call: Call,
    records: list[InstanceRecord],
    next_after: str | None,
    index: int,
    revision: int,
    settings: SettingsView | None = None,
    address_owner: tuple[str, str] | None = None,
) -> web.StreamResponse:
    items = await instance_views(call, records)
    if call.flag("consul"):
        async for item, record in in_slices(zip(items, records, strict=True)):
            item.consul = call.app.consul_view(record.spec, call.store) or msgspec.UNSET
    if call.flag("service_address"):
        wanted = call.option("address")
        async for item in in_slices(items):
            address = instance_search.service_address(call.store, item.namespace, item.service, wanted)
            item.service_address = address or msgspec.UNSET
    body = list_body(items, next_after, revision, settings)
    if address_owner is not None and call.can_read(*address_owner):
        body.address_owner = "/".join(address_owner)
    headers = {} if settings is None else call.selection_headers()
    return call.bytes_response(codec.encode(body), index, revision, JSON, headers | call.viewpoint_headers())


async def instance_views(call: Call, records: Sequence[InstanceRecord]) -> list[InstanceView]:
    """Return instances with their remaining lease times, which come from the leader and are ``null`` if unknown.

    A long list is built over several loop iterations. The records are immutable, so it still reflects one revision.
    """
    store = call.store
    lease_ids = {record.lease for record in records}
    leases: dict[int, Lease | None] = {id: store.brief_lease(id) for id in lease_ids if id}
    remaining = await call.registry.remaining(tuple(leases), recent=not call.strong) if leases else {}
    zone = call.app.zone
    items: list[InstanceView] = []
    for start in range(0, len(records), SLICE):
        if len(records) > 1:  # a read of one instance must not wait for the read budget
            await read_budget.checkpoint()
        items += [
            views.instance(record, leases.get(record.lease), remaining.get(record.lease), zone)
            for record in records[start : start + SLICE]
        ]
    return items


def _place(call: Call, spec: Instance, registration: Registration, *, is_resubmission: bool) -> Instance:
    """Return the instance with the host and locality that it inherits from its agent.

    A mirrored instance keeps those of its source.

    Args:
        is_resubmission: the registration repeats a response.
    """
    if spec.is_mirrored:
        return spec
    agents = AgentDirectory.of(call.registry)
    own = call.app.agent
    record = call.store.instance(spec.namespace, spec.service, spec.id)
    if record is not None and is_resubmission:
        stored = record.spec
        if completed := placement.resubmit(spec, stored, agents):
            is_same = (spec.addresses, spec.networks) == (stored.addresses, stored.networks)
            return msgspec.structs.replace(completed, follows_host=stored.follows_host and is_same)
        spec = placement.without_inherited(spec, stored)

    caller = call.forwarded or call.caller  # an edge that is not registered yet can still forward registrations
    local_agent = caller.agent if caller.is_local and not registration.is_relayed else ""
    is_permanent = registration.ttl_given and registration.ttl_ms is None and not registration.join
    if record is not None and is_permanent and placement.is_elsewhere(spec, record.spec, agents, local_agent):
        local_agent = ""
    locality = own.locality if caller.agent == own.name else agents.locality(caller.agent)
    spec = placement.inherit(
        spec, agents, host_given=registration.host_given, local_agent=local_agent, locality=locality or ""
    )

    if registration.address_given or not spec.host:
        return spec
    return msgspec.structs.replace(spec, follows_host=spec.host in (local_agent, agents.at(spec)))
