"""Confine the rule ``register:containers:NAMESPACE`` to the containers of the edge whose token has it.

Every such write must be conditional on a lease or a revision. It is refused if the instance that meets the condition
is not one of the edge's containers. If none meets it, the store refuses the write as it would for any client.
"""

from typing import Final

from discovery.api.request.context import Call
from discovery.base.access.acl import AccessTarget
from discovery.base.command import Register
from discovery.base.errors import Forbidden, NotApplied
from discovery.base.traffic.reach import CONTAINER_ID

_LIMIT: Final = "this token is an edge's, and may only keep the containers of its host registered"
_REMEDY: Final = "use an application's or an operator's token (CLI: --token-file), or run the command on a node"


def authorize_service(call: Call, target: AccessTarget) -> bool:
    """Return whether the client may write only its containers in a service. Raises Unauthorized, Forbidden."""
    if call.access.registers_containers(target.namespace or "") and not call.access.allows("register", target):
        return True
    call.require("register", target)
    return False


def require_own_lease(call: Call, names: tuple[str, str, str], lease: int) -> None:
    """Check a heartbeat, a change of status or a deregistration that names this lease. Raises Forbidden."""
    if not lease:
        raise Forbidden(f"{_LIMIT}, by their leases; {_REMEDY}")
    record = call.store.instance(*names)
    if record is not None and record.lease == lease and not call.access.owns(record.spec):
        raise Forbidden(f"{_LIMIT}, and {'/'.join(names)} is not one of them; {_REMEDY}")


async def require_own_registration(call: Call, command: Register) -> None:
    """Check a registration. Raises Forbidden, NotApplied, Unavailable."""
    spec = command.instance
    if not call.access.owns(spec):
        if not spec.host and CONTAINER_ID in dict(spec.meta):
            raise NotApplied("the container has no host, because its edge has not registered as an agent yet; retry")
        fault = f"names the host {spec.host}" if CONTAINER_ID in dict(spec.meta) else "is not a container"
        raise Forbidden(f"{_LIMIT}, and this instance {fault}; {_REMEDY}")
    has_own_lease = not command.join and (command.ttl_ms is not None or not command.ttl_given)
    if command.if_revision is None or not has_own_lease or spec.checks is not None:
        raise Forbidden(f"{_LIMIT}; each needs if_revision and a lease of its own, and cannot have checks")
    if command.if_revision:
        await call.registry.barrier()
        record = call.store.instance(spec.namespace, spec.service, spec.id)
        if command.if_revision > call.store.revision or (
            record is not None and record.mod_revision == command.if_revision and not call.access.owns(record.spec)
        ):
            raise Forbidden(f"{_LIMIT}, and the instance at revision {command.if_revision} is not one of them")
