"""Checks of the aliases in a write of service settings: the client's permission and this node's zones.

They apply only to the aliases that a write adds. A client can therefore change other settings of a service that has
aliases which it could not add itself. ``apply`` decides the conflicts between services.
"""

from __future__ import annotations

from discovery.access.acl import permission_error
from discovery.api.request.context import Call
from discovery.api.schema import codec
from discovery.errors import Conflict, InvalidInput, RegistryError
from discovery.model import Service


async def check(call: Call, spec: Service, if_revision: int | None) -> tuple[str, ...]:
    """Return the aliases that the client may keep but not add, for ``SetService.retained``.

    Raises:
        Unauthorized, Forbidden, InvalidInput, Conflict: the service does not have one of them.
        Unavailable: this node cannot find out whether it does.
    """
    retained = tuple(alias for alias in spec.aliases if _refusal(call, spec, alias))
    if not retained or set(retained).issubset(_stored(call, spec)[0]):
        return retained
    await call.registry.barrier()  # another node may just have added them
    aliases, revision = _stored(call, spec)
    if if_revision in (None, revision):  # otherwise `apply` reports the failed precondition, and the client reads again
        for alias in retained:
            if alias not in aliases and (error := _refusal(call, spec, alias)):
                raise error
    return retained


def _stored(call: Call, spec: Service) -> tuple[tuple[str, ...], int]:
    """Return the aliases and the revision of the service's stored settings."""
    record = call.store.service(spec.namespace, spec.name)
    return ((), 0) if record is None else (record.spec.aliases, record.mod_revision)


def _refusal(call: Call, spec: Service, alias: str) -> RegistryError | None:
    """Return the reason why the client cannot add an alias at this node, if there is one."""
    if not call.access.allows_alias(alias):
        return permission_error(call.access, "operate", f"alias {alias} (rule operate:alias:{alias})")
    if rule := call.app.resolver.alias_rule(alias):
        other = _enclosing_service(call, alias)
        if other is None or other == (spec.namespace, spec.name):
            return _error(InvalidInput, spec, alias, rule)
        return _error(Conflict, spec, alias, f"must not shadow a name of the service {'/'.join(other)}")
    if call.app.resolver.has_static(alias):
        return _error(Conflict, spec, alias, "must not be the name of a static record; remove that from its file first")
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


def _error(kind: type[RegistryError], spec: Service, alias: str, rule: str) -> RegistryError:
    field = f"aliases[{spec.aliases.index(alias)}]"
    return kind(f"{field} {rule}", (codec.field_error(field, rule, alias),))


def with_owner(call: Call, spec: Service, conflict: Conflict) -> Conflict:
    """Return a conflict that names the other service with the alias, or ``conflict`` if the client may not read it."""
    fields = {error.field for error in conflict.errors}
    for position, alias in enumerate(spec.aliases):
        owner = call.store.aliases.owner(alias) if f"aliases[{position}]" in fields else None
        if owner is not None and owner != (spec.namespace, spec.name) and call.can_read(*owner):
            remedy = "remove it there first, or use another name"
            return Conflict(f"alias {alias} belongs to the service {'/'.join(owner)}: {remedy}", conflict.errors)
    return conflict
