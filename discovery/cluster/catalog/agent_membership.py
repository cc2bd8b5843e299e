"""Register and remove agents, and decide who may use a name.

An agent is a node record with a role. It is alive while its liveness key exists, which a lease keeps in the store.

An edge that leaves, or is reaped as ephemeral, is *away*: it has no agent, but keeps its holds, marks and tokens. That
ends when it returns, when another machine takes its name, when an operator removes it, or after seven days.
"""

import hashlib
import time
from collections.abc import Awaitable, Callable, Collection, Iterator
from typing import Final

import msgspec
from msgspec.structs import replace

from discovery.base import feature_levels, limits
from discovery.base.access import host_tokens
from discovery.base.command import Delete
from discovery.base.errors import Conflict, NotFound
from discovery.base.reserved_keys import catalog_names, core_keys
from discovery.base.reserved_keys.agents import (
    COPIED_ID,
    DUPLICATE_REMEDY,
    LEAVE_NEEDS_UPGRADE,
    LIVENESS_CHECK,
    TAKEN_NAME,
    TTL_MS,
    AgentInfo,
    Away,
    is_loopback,
    liveness_key,
)
from discovery.base.reserved_keys.catalog_records import NodeRecord, encode, find_node
from discovery.base.traffic import placement
from discovery.base.validation import address_rules
from discovery.cluster.catalog import away_hosts, host_holds, node_plan
from discovery.cluster.catalog.instance_plan import NODE_SERVICES_PER_PLAN
from discovery.cluster.catalog.planner import CatalogPlan
from discovery.cluster.catalog.writer import CatalogWriter
from discovery.cluster.registry import host_removal
from discovery.cluster.registry.served import ServedRegistry
from discovery.cluster.store import Store

_LIVENESS_SUFFIX: Final = f"/{LIVENESS_CHECK}"
type _Guard = Callable[[CatalogPlan, str], None]  # raises if the agent with that name must stay


def find(store: Store, name: str) -> NodeRecord | None:
    """Return the record of an agent, or ``None`` if there is none or it is an ordinary catalog node."""
    node = find_node(store.key, name)
    return node if node is not None and node.role else None


def all_agents(store: Store) -> Iterator[NodeRecord]:
    """Yield the agents in name order. Only they have a liveness check, so other nodes are not visited."""
    checks = (key for key, _ in store.keys(catalog_names.NODE_CHECKS) if key.endswith(f"/{LIVENESS_CHECK}"))
    for name in sorted({core_keys.parts(key, catalog_names.NODE_CHECKS)[0] for key in checks}):
        if (node := find(store, name)) is not None:
            yield node


def is_alive(store: Store, name: str) -> bool:
    """Return whether an agent's lease exists."""
    return store.key(liveness_key(name)) is not None


def check_key(name: str) -> str:
    """Return the key of an agent's ``serfHealth`` check."""
    return core_keys.key(catalog_names.CHECKS, "", name, LIVENESS_CHECK)


def lease_of(store: Store, name: str, registration: str) -> int:
    """Return the lease that an agent's heartbeat renews. Raises NotFound if the agent must register again."""
    record, alive = store.key(core_keys.key(core_keys.NODES, name)), store.key(liveness_key(name))
    if record is None or alive is None or not alive.lease or _digest(record.value) != registration:
        raise NotFound(f"agent {name} has failed, or its registration was removed or replaced: register it again")
    return alive.lease


def _digest(record: bytes) -> str:
    return hashlib.blake2b(record, digest_size=8).hexdigest()


# Registration


def refusal(node: NodeRecord, holder: NodeRecord | None, *, alive: bool, members: Collection[str]) -> Conflict | None:
    """Return why an agent may not use its name, or ``None``.

    Args:
        holder: the stored node of that name.
        alive: whether the holder's lease exists.
        members: the IDs of the cluster members.
    """
    rename = "start it with another --id"
    if node.name == catalog_names.CLUSTER_NODE:
        return Conflict(f"the name {node.name} is reserved for the cluster's virtual node: {rename}")
    if node.role == "edge" and node.name in members:
        return Conflict(f"the name {node.name} belongs to a cluster member: {rename}")
    if holder is None or holder.id == node.id:
        return None
    if not holder.role:
        if holder.left or holder.address == node.address:
            return None
        return Conflict(
            f"catalog/register has registered a node {node.name} with the address {holder.address}, but this agent has "
            f"{node.address}: remove that node with /v1/catalog/deregister, or set --agent-address"
        )
    is_neighbor = holder.id != "" and holder.url != node.url  # a recreated container has the URL of its predecessor
    if node.role == "edge" and alive and (is_neighbor or not _is_same_host(node, holder)):
        return _taken(node, holder)
    return None


def _taken(node: NodeRecord, holder: NodeRecord) -> Conflict:
    cause = f"another agent named {holder.name} is alive at {holder.address}"
    if node.id == holder.id:
        return Conflict(f"{cause} and has the same ID: {DUPLICATE_REMEDY}", (TAKEN_NAME, COPIED_ID))
    return Conflict(f"{cause}: {DUPLICATE_REMEDY}", (TAKEN_NAME,))


def may_be_copy(node: NodeRecord, holder: NodeRecord) -> bool:
    """Return whether an edge could be running beside the holder of its name, rather than be its restart."""
    marks = [(node.address, holder.address), (node.boot, holder.boot)]
    # A copied directory has the same ID and record. A recreated container has neither, and the temporary edge of a
    # migration has only the ID.
    if (node.id, node.record) == (holder.id, holder.record):
        marks.append((node.lock, holder.lock))
    are_edges = node.role == holder.role == "edge" and bool(holder.id)
    return are_edges and any(own and other and own != other for own, other in marks)


def _is_same_host(node: NodeRecord, holder: NodeRecord) -> bool:
    """Return whether two agents run on one host. Every host has a loopback address, so that proves nothing."""
    return holder.id in ("", node.id) or (holder.address == node.address and not is_loopback(node.address))


def _is_at_limit(store: Store) -> bool:
    node_checks = store.keys(catalog_names.NODE_CHECKS)
    return sum(key.endswith(_LIVENESS_SUFFIX) for key, _ in node_checks) >= limits.AGENTS_MAX


def plan_registration(
    catalog: CatalogPlan, node: NodeRecord, members: Collection[str], gone: NodeRecord | None = None
) -> bool:
    """Plan a registration. Raises Conflict.

    Args:
        gone: a holder of the name that has stopped, although its lease still exists.

    Returns:
        False if the plan only prepares the registration. It removes the local services of the name's previous host, or
        withdraws as many check results from before a failure or a reboot as fit. Neither must come back to life with
        the agent.
    """
    holder = catalog.node(node.name)
    alive = catalog.plan.key(liveness_key(node.name)) is not None
    if error := refusal(node, holder, alive=alive, members=members):
        raise error
    if alive and holder is not None and holder != gone and may_be_copy(node, holder):
        raise _taken(node, holder)
    if holder is None and node.role == "edge" and _is_at_limit(catalog.plan.store):
        raise Conflict(
            f"the cluster has {limits.AGENTS_MAX} agents: remove failed ones with DELETE /api/v1/agents/NAME"
        )
    if holder is not None and holder.role:
        has_rebooted = bool(node.boot and holder.boot) and node.boot != holder.boot
        has_moved = holder.address != node.address and not _is_same_host(node, holder)
        if has_moved or (has_rebooted and node.record != holder.record):
            node_plan.remove_local_services(catalog, node.name)
            if not catalog.plan.empty:
                return False
        elif node.record and (has_rebooted or not alive):
            node_plan.distrust_checks(catalog, node.name, has_rebooted=has_rebooted)
            if catalog.plan.full or len(catalog.instances.affected) >= NODE_SERVICES_PER_PLAN:
                return False
    node_plan.put_agent(catalog, node, TTL_MS)
    if catalog.plan.store.key(core_keys.AWAY + node.name) is not None:
        catalog.plan.delete(core_keys.AWAY + node.name)
    return True


async def register(
    registry: ServedRegistry,
    agent: AgentInfo,
    actor: str,
    is_gone: Callable[[NodeRecord], Awaitable[bool]] | None = None,
) -> str:
    """Register an agent and renew its lease. Return the digest that its heartbeats must repeat.

    Args:
        is_gone: returns whether a holder of the name, of which the agent may be a copy, has stopped.

    Raises:
        Conflict: the name is taken.
        ServerError: the request may be repeated.
    """
    address = address_rules.canonical_host(agent.address)
    id = agent.id or catalog_names.node_id(agent.name)
    node = NodeRecord(
        agent.name,
        address,
        id,
        meta=agent.meta,
        role=agent.role,
        url=agent.url,
        version=agent.version,
        locality=placement.to_consul(agent.locality),
        record=agent.record,
        boot=agent.boot,
        ca=agent.ca,
        lock=agent.lock,
        ephemeral=agent.ephemeral and registry.level >= feature_levels.EPHEMERAL_EDGES,
        renewal=agent.renewal if registry.level >= feature_levels.RENEWAL_KEYS else "",
    )
    await registry.barrier()
    members = {member.id for member in registry.status().members}
    holder = find(registry.store, node.name)
    gone = None
    network = agent.network and agent.network.at_level(registry.level)
    if network is None and holder is not None and holder.id == id:
        network = holder.network  # an edge that has just started may not report it yet
    node = replace(node, network=network)
    if is_gone and holder and may_be_copy(node, holder) and not refusal(node, holder, alive=True, members=members):
        if not await is_gone(holder):
            raise _taken(node, holder)
        gone = holder
    away = away_hosts.find(registry.store, node.name)
    if away is not None and away.id != id:
        if node.role == "node":  # the join of an edge has replaced that token
            await host_removal.revoke(registry, host_tokens.of_edge(node.name), actor)
        await _forget(registry, node.name, actor, by_operator=False)
    while not await CatalogWriter(registry, actor).run(lambda catalog: plan_registration(catalog, node, members, gone)):
        pass
    return _digest(encode(node))


# Removal


def require_failed(catalog: CatalogPlan, name: str) -> None:
    """Make a plan depend on an agent that has failed. Raises NotFound or Conflict."""
    node = catalog.node(name)
    if node is None or not node.role:
        raise NotFound(f"there is no agent named {name}")
    if catalog.plan.key(liveness_key(name)) is not None:
        raise Conflict(f"agent {name} is alive: stop it, wait {TTL_MS // 1000} s until it has failed, and try again")


async def _remove_services(
    registry: ServedRegistry, name: str, actor: str, require: _Guard, *, is_planned: bool = False
) -> None:
    """Remove an agent's local services. If that ``is_planned``, they do not count as lost."""

    def plan(catalog: CatalogPlan) -> None:
        require(catalog, name)
        node_plan.remove_local_services(catalog, name, is_planned or None)

    await CatalogWriter(registry, actor).request(plan)


async def _remove_agent(
    registry: ServedRegistry, name: str, actor: str, require: _Guard, away: Away | None = None
) -> None:
    """Remove an agent, and in the same write record that it is ``away``."""

    def plan(catalog: CatalogPlan) -> None:
        require(catalog, name)
        if away is not None:
            catalog.plan.ensure(core_keys.AWAY + name, msgspec.json.encode(away))
        node_plan.remove_agent(catalog, name)

    await CatalogWriter(registry, actor).request(plan)


def _away(agent: NodeRecord, silent_s: float, *, is_name_free: bool) -> Away:
    since_ms = round((time.time() - silent_s) * 1000)
    return Away(agent.id, tuple(host_holds.addresses_of(agent)), since_ms, is_name_free)


async def _forget(registry: ServedRegistry, name: str, actor: str, *, by_operator: bool) -> None:
    """End the holds and the logins of a host that is gone. Its record goes last, because it marks the work as due."""
    await host_holds.end(registry, name, actor, by_operator=by_operator)
    await host_removal.revoke_logins(registry, name, actor)
    if registry.store.key(core_keys.AWAY + name) is not None:
        await registry.write(Delete(core_keys.AWAY + name), actor=actor)


async def remove(
    registry: ServedRegistry, name: str, actor: str, *, even_if_alive: bool = False, by_operator: bool = True
) -> str:
    """Remove an agent with its local services and its host's holds, and revoke the token from its join.

    The token goes first, so that the agent cannot register again. It is also revoked if the agent was already reaped.
    The services go before the holds, whose end must give them no traffic. The agent goes last, so that whoever repeats
    an interrupted removal still finds it.

    Args:
        even_if_alive: also remove a running edge, if it has such a token.
        by_operator: as in :func:`.host_holds.end`.

    Returns:
        The name of that token, also if an earlier removal has revoked it; empty if the agent had none.

    Raises:
        NotFound, Conflict, ServerError.
    """
    await registry.barrier()
    agent, token = find(registry.store, name), host_tokens.of_edge(name)
    is_node = agent is not None and agent.role == "node"
    if is_node and registry.is_member(name):  # its host stays in the cluster, and so keeps its holds
        await remove_record(registry, name, actor)
        return ""
    may_run = is_alive(registry.store, name) and not even_if_alive
    revokes_token = host_removal.has_joined(registry.store, token) and not (is_node or may_run)
    if revokes_token:
        await host_removal.revoke(registry, token, actor)

    if agent is None and (revokes_token or away_hosts.find(registry.store, name)):
        await _forget(registry, name, actor, by_operator=by_operator)
    else:
        require: _Guard = (lambda catalog, name: None) if revokes_token else require_failed
        await _remove_services(registry, name, actor, require)
        await _forget(registry, name, actor, by_operator=by_operator)
        await _remove_agent(registry, name, actor, require)
    return token if revokes_token else ""


async def remove_record(registry: ServedRegistry, name: str, actor: str) -> None:
    """Remove a failed agent with its local services, although its host is not gone. Raises as :func:`remove`."""
    await _remove_agent(registry, name, actor, require_failed)
    await host_removal.revoke_logins(registry, name, actor)


async def reap(registry: ServedRegistry, name: str, failed_s: float, actor: str) -> None:
    """Remove an agent that has been silent for too long. It keeps its token. Raises as :func:`remove`."""
    await _remove_services(registry, name, actor, require_failed)
    agent = find(registry.store, name)
    if agent is None:
        return
    # Every reaped agent passes through being away, because that keeps the instances of its silent host suspect.
    away = _away(agent, failed_s, is_name_free=False) if registry.level >= feature_levels.EPHEMERAL_EDGES else None
    await _remove_agent(registry, name, actor, require_failed, away)
    if not agent.ephemeral:  # the cluster has waited for it already
        await _forget(registry, name, actor, by_operator=False)


async def give_up(registry: ServedRegistry, name: str, actor: str) -> None:
    """Stop waiting for a host that is away: revoke its tokens and end its holds. Raises ServerError."""
    if find(registry.store, name) is not None:  # a restore has brought back the record of a host that has returned
        await registry.write(Delete(core_keys.AWAY + name), actor=actor)
    elif away_hosts.find(registry.store, name) is not None:
        await host_removal.revoke(registry, host_tokens.of_edge(name), actor)
        await _forget(registry, name, actor, by_operator=False)


async def leave(registry: ServedRegistry, name: str, lock: str, actor: str) -> None:
    """Remove an edge at its own request. It can return with its token. Repeating the call changes nothing.

    Args:
        lock: that of its registration, so that a copy or a predecessor cannot remove the holder of the name.

    Raises:
        Conflict, ServerError.
    """

    def require_holder(catalog: CatalogPlan, name: str) -> None:
        holder = catalog.node(name)
        if holder is None or holder.role != "edge" or holder.lock != lock:
            raise Conflict(f"the name {name} is registered by another process, which stays in the cluster")

    await registry.barrier()
    if registry.level < feature_levels.EPHEMERAL_EDGES:  # an older node would not notice its return
        raise Conflict(LEAVE_NEEDS_UPGRADE)
    agent = find(registry.store, name)
    if agent is None:
        return
    await _remove_services(registry, name, actor, require_holder, is_planned=True)
    await _remove_agent(registry, name, actor, require_holder, _away(agent, 0, is_name_free=agent.ephemeral))
