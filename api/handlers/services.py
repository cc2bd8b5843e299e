"""Handlers for namespaces and services: lists, settings and instance counts."""

import time
from collections.abc import Iterator
from typing import Final

from aiohttp import hdrs, web
from msgspec import UNSET
from msgspec.structs import replace

from discovery.api.handlers import active_host, promotion, topics
from discovery.api.request.context import Call
from discovery.api.request.pagination import filter_names, in_slices, names_after, page_of, take_page
from discovery.api.schema import codec, requests, views
from discovery.api.schema.responses.services import Namespaces, ServiceCount, Services, ServiceView
from discovery.base import limits, service_settings
from discovery.base.access import mesh
from discovery.base.access.acl import permission_error
from discovery.base.command import DeleteService, Written
from discovery.base.errors import Conflict, InvalidInput, NotApplied, NotFound, PreconditionFailed, RegistryError
from discovery.base.model import Service, ServiceRecord
from discovery.base.reserved_keys import service_addresses
from discovery.base.text import brief
from discovery.cluster.registry import address_release
from discovery.cluster.registry.topics import index_of
from discovery.cluster.store import Store

_PRECONDITIONS: Final = (hdrs.IF_MATCH, hdrs.IF_NONE_MATCH)


async def list_namespaces(call: Call) -> web.StreamResponse:
    """List namespaces."""
    store = call.store
    page = page_of(call)
    index, revision = store.index_of_catalog(), store.revision
    readable = filter_names(
        names_after(store.namespaces(), page.after), lambda name: call.access.allows_any_in("read", name)
    )
    names, next_after = await take_page(readable, page.limit, str)
    return call.read_response(Namespaces(names, next_after or UNSET), index, revision)


async def list_services(call: Call) -> web.StreamResponse:
    """List the services of a namespace."""
    namespace = requests.name("namespace", call.parameters["namespace"])
    store = call.store
    page = page_of(call)
    index, revision = index_of(store, topics.services(call)), store.revision
    readable = filter_names(
        names_after(store.services(namespace), page.after), lambda name: call.can_read(namespace, name)
    )
    names, next_after = await take_page(readable, page.limit, str)
    items = [_service_counts(store, namespace, name) async for name in in_slices(names)]
    return call.read_response(Services(items, revision, next_after or UNSET), index, revision)


def _service_counts(store: Store, namespace: str, name: str) -> ServiceCount:
    instances, ready = store.counts(namespace, name)
    return ServiceCount(name, instances, ready, store.braked(namespace, name))


async def get(call: Call) -> web.StreamResponse:
    """Get the settings, instance counts and address of a service. 404 if it has no settings, instances or address."""
    namespace, name = call.service_in_path()
    store = call.store
    index = index_of(store, topics.service_with_address(call))
    record = store.service(namespace, name)
    view = _view(call, namespace, name, record)
    if record is None and not view.instances and not view.address:
        return call.not_found(NotFound(f"no service {name} in namespace {namespace}"), index)
    return call.read_response(view, index, store.revision)


def _view(call: Call, namespace: str, name: str, record: ServiceRecord | None) -> ServiceView:
    store = call.store
    counts, braked = store.counts(namespace, name), store.braked(namespace, name)
    address = service_addresses.find(store.key, namespace, name)
    return views.service(namespace, name, record, counts, braked, call.app.zone, address)


async def put(call: Call) -> web.StreamResponse:
    """Replace the settings of a service. An absent allow_from, max_addresses, service_address or active_host is kept.

    Omitting any other stored setting needs if_revision. A host that loses the calls must confirm that, or else
    the active_host goes back, with 409. force skips that, and allows replicating a service that has a standby.
    """
    namespace, name = call.service_in_path()
    command = requests.service(namespace, name, call.body)
    spec = command.service
    if_revision = call.number("if_revision")
    is_blind = if_revision is None and not any(name in call.request.headers for name in _PRECONDITIONS)
    if is_blind or spec.allow_from or _target(call.store, spec, spec.external_name, call.app.zone) is not None:
        await call.registry.barrier()
    _check_loop(call.store, spec, call.app.zone)
    _check_callers(call.store, spec, if_revision)
    retained = await _check_aliases(call, spec, if_revision)
    move = None
    if spec.active_host is not None or command.clears_active_host:
        move = await active_host.check_change(call, spec, if_revision)
    if is_blind:
        _check_omissions(call.store.service(namespace, name), call.body)
        if move is not None:  # its checks hold only for that state
            if_revision = move.revision
    try:
        result = await promotion.write(call, replace(command, if_revision=if_revision, retained=retained), move)
    except Conflict as conflict:
        raise _with_alias_owner(call, spec, conflict) from None
    notes = () if spec.dns_ttl is None else views.ttl_notes(spec.dns_ttl, call.app.resolver.ttl_max)
    if move is not None and move.is_change:
        notes += await promotion.start_notes(call, result.service)
    view = _view(call, namespace, name, result.service)
    if spec.allow_from and (bare := mesh.without_sidecar(call.store.instances(namespace, name))):
        notes += (f"allow_from does not protect the instances without a sidecar: {brief(bare)}",)
    if notes:
        view.notes = notes
    return await call.write_response(result, 201 if result.created else 200, view)


async def delete(call: Call) -> web.StreamResponse:
    """Delete the settings of a service. 409 while it has instances, allowed callers or copies on several hosts."""
    names = call.service_in_path()
    if_revision = call.number("if_revision")
    move = await active_host.check_change(call, Service(*names), if_revision)
    if move is not None and move.is_change:
        if_revision = move.revision
    return await call.write_response(await call.write(DeleteService(*names, if_revision)), 204)


async def release_address(call: Call) -> web.StreamResponse:
    """Release the service address of a service, if it has one. 409 while it has instances or has opted in."""
    namespace, name = call.service_in_path()
    await call.registry.barrier()
    store = call.store
    if count := len(store.instances(namespace, name)):
        raise Conflict(f"service {name} has {count} instances, which need its address: deregister them first")
    settings = store.service(namespace, name)
    if settings is not None and settings.spec.service_address:
        remedy = f"discovery service set {namespace}/{name} --unset service-address"
        raise Conflict(f"service {name} is declared with service_address: run `{remedy}` first")

    key = service_addresses.key(namespace, name)
    stored = store.key(key)
    record = None if stored is None else service_addresses.read(stored.value)
    if stored is None or record is None:
        return await call.write_response(Written(store.revision, changed=False), 204)
    command = address_release.release(key, stored.mod_revision, record.address, int(time.time()))
    try:
        # The request is idempotent, and a stored result would outlive a failed attempt.
        result = await call.registry.write(command, actor=call.actor)
    except PreconditionFailed:
        raise NotApplied(f"cannot release the address of service {name}, which has just changed; try again") from None
    return await call.write_response(result, 204)


def _check_omissions(record: ServiceRecord | None, body: bytes) -> None:
    """Raise Conflict if a valid body would reset stored settings that its sender may never have seen."""
    if record is None:
        return
    named = {"ports" if field == "port" else field for field in codec.decode_json(body)}
    if not named:  # `{}` can only mean a reset
        return
    stored = service_settings.values(record.spec)
    lost = [
        setting.name
        for setting in service_settings.SETTINGS
        if setting.name not in named and not setting.cleared_by and stored[setting.name] != setting.default
    ]
    if lost:
        raise Conflict(
            f"this PUT would reset the settings that it omits ({', '.join(lost)}): repeat them to keep them, "
            "or send null to reset them. To replace all settings, pass the service's revision as if_revision",
            tuple(codec.field_error(name, "must be given, because the service has this setting") for name in lost),
        )


def _check_callers(store: Store, spec: Service, if_revision: int | None) -> None:
    """Raise Conflict if a write adds a caller to a list that no sidecar would enforce.

    Keeping or narrowing a stored list always works. So does a first sidecar among other instances, because that is how
    a service moves into the mesh. An instance can register at any time, so ``discovery status`` reports the rest.
    """
    record = store.service(spec.namespace, spec.name)
    stored, revision = ((), 0) if record is None else (record.spec.allow_from, record.mod_revision)
    is_outdated = if_revision not in (None, revision)  # `apply` reports that, and the client reads again
    if is_outdated or all(mesh.admitting_entry(stored, entry) for entry in spec.allow_from):
        return
    instances = store.instances(spec.namespace, spec.name)
    if spec.type == "external":
        cause = "an external service has no sidecar"
    elif instances and len(mesh.without_sidecar(instances)) == len(instances):
        cause = (
            f"no instance of {spec.namespace}/{spec.name} has a sidecar: start one with `discovery run --mesh` first. "
            "To keep other containers from a Compose project, use private projects (docs/guides/compose.md)"
        )
    else:
        return
    error = codec.field_error("allow_from", "needs an instance with a mesh port")
    raise Conflict(f"allow_from would protect nothing, because {cause}", (error,))


def _check_loop(store: Store, spec: Service, zone: str) -> None:
    """Reject an external name whose CNAME chain through service names and exact aliases leads back to the service.

    Two concurrent writes can still create a loop, so the DNS server also limits the length of a chain.
    """
    if any(target == (spec.namespace, spec.name) for target in _chain(store, spec, zone)):
        codec.reject("external_name", "must not lead back to the service itself", spec.external_name)


def _chain(store: Store, spec: Service, zone: str) -> Iterator[tuple[str, str]]:
    external = spec.external_name
    for _ in range(limits.CNAME_CHAIN_MAX):
        target = _target(store, spec, external, zone)
        if target is None:
            return
        yield target
        record = store.service(*target)
        external = None if record is None else record.spec.external_name


def _target(store: Store, spec: Service, name: str | None, zone: str) -> tuple[str, str] | None:
    """Return the service that has ``name`` as its DNS name or as an alias, once ``spec`` is stored."""
    if name is None:
        return None
    own = (spec.namespace, spec.name)
    if name in spec.aliases:
        return own
    owner = store.aliases.owner(name)
    return _service_in_zone(name, zone) if owner in (None, own) else owner


def _service_in_zone(name: str, zone: str) -> tuple[str, str] | None:
    """Return (namespace, service) if ``name`` is the DNS name of a service in ``zone``."""
    suffix = f".svc.{zone}"
    if not name.endswith(suffix):
        return None
    service, _, namespace = name.removesuffix(suffix).partition(".")
    return (namespace, service) if namespace and "." not in namespace else None


async def _check_aliases(call: Call, spec: Service, if_revision: int | None) -> tuple[str, ...]:
    """Return the aliases that the client may keep but not add, for ``SetService.retained``.

    The client's permission and this node's zones limit only the aliases that a write adds. A client can therefore
    change the other settings of a service whose aliases it could not add. ``apply`` decides conflicts between services.

    Raises:
        Unauthorized, Forbidden, InvalidInput, Conflict: the service does not have one of them.
        Unavailable: this node cannot find out whether it does.
    """
    retained = tuple(alias for alias in spec.aliases if _alias_refusal(call, spec, alias))
    if not retained or set(retained).issubset(_stored_aliases(call, spec)[0]):
        return retained
    await call.registry.barrier()  # another node may just have added them
    aliases, revision = _stored_aliases(call, spec)
    if if_revision in (None, revision):  # otherwise `apply` reports the failed precondition, and the client reads again
        for alias in retained:
            if alias not in aliases and (error := _alias_refusal(call, spec, alias)):
                raise error
    return retained


def _stored_aliases(call: Call, spec: Service) -> tuple[tuple[str, ...], int]:
    """Return the aliases and the revision of the service's stored settings."""
    record = call.store.service(spec.namespace, spec.name)
    return ((), 0) if record is None else (record.spec.aliases, record.mod_revision)


def _alias_refusal(call: Call, spec: Service, alias: str) -> RegistryError | None:
    """Return the reason why the client cannot add an alias at this node, if there is one."""
    if not call.access.allows_alias(alias):
        return permission_error(call.access, "operate", f"alias {alias} (rule operate:alias:{alias})")
    if rule := call.app.resolver.alias_rule(alias):
        other = _enclosing_service(call, alias)
        if other is None or other == (spec.namespace, spec.name):
            return _alias_error(InvalidInput, spec, alias, rule)
        return _alias_error(Conflict, spec, alias, f"must not shadow a name of the service {'/'.join(other)}")
    if call.app.resolver.has_static(alias):
        return _alias_error(
            Conflict, spec, alias, "must not be the name of a static record; remove that from its file first"
        )
    return None


def _enclosing_service(call: Call, alias: str) -> tuple[str, str] | None:
    """Return the service at or below whose own name an alias lies, if it exists and the client may read it."""
    suffix = f".svc.{call.app.zone}"
    labels = alias.removesuffix(suffix).split(".")
    if not alias.endswith(suffix) or len(labels) < 2:
        return None
    service = labels[-1], labels[-2]
    exists = call.store.service(*service) is not None or bool(call.store.instances(*service))
    return service if exists and call.can_read(*service) else None


def _alias_error(kind: type[RegistryError], spec: Service, alias: str, rule: str) -> RegistryError:
    field = f"aliases[{spec.aliases.index(alias)}]"
    return kind(f"{field} {rule}", (codec.field_error(field, rule, alias),))


def _with_alias_owner(call: Call, spec: Service, conflict: Conflict) -> Conflict:
    """Return a conflict that names the other service with the alias, or ``conflict`` if the client may not read it."""
    fields = {error.field for error in conflict.errors}
    for position, alias in enumerate(spec.aliases):
        owner = call.store.aliases.owner(alias) if f"aliases[{position}]" in fields else None
        if owner is not None and owner != (spec.namespace, spec.name) and call.can_read(*owner):
            remedy = "remove it there first, or use another name"
            return Conflict(f"alias {alias} belongs to the service {'/'.join(owner)}: {remedy}", conflict.errors)
    return conflict
