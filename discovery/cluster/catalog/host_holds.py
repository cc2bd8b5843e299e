"""End the holds of a host that is removed, so that they do not catch the next machine with its name or address."""

from collections.abc import Collection, Iterator
from typing import Final

from discovery.base.command import Command, Deregister, SetHold, SetHostMaintenance
from discovery.base.errors import Conflict, NotFound, PreconditionFailed
from discovery.base.model import Instance, InstanceRecord
from discovery.base.reserved_keys import core_keys
from discovery.base.reserved_keys.agents import is_loopback
from discovery.base.reserved_keys.catalog_records import NodeRecord, find_node
from discovery.base.traffic import holds
from discovery.cluster.catalog import away_hosts
from discovery.cluster.registry.served import ServedRegistry
from discovery.cluster.store import Store

HOST_REMOVED: Final = "its host was removed while it was held"
_HOST_HOLDS: Final = frozenset({"host_maintenance", "host_drain"})


async def end(registry: ServedRegistry, name: str, actor: str, *, by_operator: bool) -> None:
    """End a host's maintenance and host drains. Call this before its agent goes, which knows its addresses.

    Args:
        by_operator: also end the holds on the addresses that the host has reported. An edge can report any address.

    Raises:
        ServerError: the call may be repeated.
    """
    for command in plan(registry.store, name, by_operator=by_operator):
        try:
            await registry.write(command, actor=actor)
        except PreconditionFailed, NotFound:
            continue  # a client has registered or removed the instance meanwhile
        except Conflict:
            return  # too many instances are in maintenance, so only the host's holds keep this one out of traffic


def plan(store: Store, name: str, *, by_operator: bool) -> list[Command]:
    """Return the commands that end a host's holds. Those that keep its instances out of traffic come first."""
    addresses = _reported_addresses(store, name) if by_operator else set()
    if name in store.held_hosts:  # this outlasts the agent
        addresses.add(store.held_hosts[name].address)
    addresses.discard("")
    by_name = _commands(store, name, set())
    if _commands(store, name, addresses) == by_name:
        return by_name  # the usual case, which need not read the other agents
    return _commands(store, name, addresses - _addresses_of_others(store, name))


def _commands(store: Store, name: str, addresses: set[str]) -> list[Command]:
    drained = [names for names in store.held_instances() if "host_drain" in store.intent(*names).holds]
    hosts = [host for host in (*sorted(addresses), name) if host in store.held_hosts]

    held = (record for record in store.instances_at(name, *addresses) if _is_held_by_host(record.spec))
    withholdings = [_withhold(store, record) for record in held if _is_on(record.spec, name, addresses)]
    undrains = [SetHold(*names, "host_drain", "end") for names in drained if _was_on(store, names, name, addresses)]
    return [*withholdings, *undrains, *(SetHostMaintenance(host, is_on=False) for host in hosts)]


def _names(spec: Instance) -> tuple[str, str, str]:
    return spec.namespace, spec.service, spec.id


def _reported_addresses(store: Store, name: str) -> set[str]:
    away = away_hosts.find(store, name)
    return set(away.addresses if away else addresses_of(find_node(store.key, name)))


def _addresses_of_others(store: Store, name: str) -> set[str]:
    """Return the addresses of the other agents. One may be a host's successor, or its neighbor behind NAT."""
    names = (core_keys.parts(key, core_keys.NODES)[0] for key, _ in store.keys(core_keys.NODES))
    nodes = (find_node(store.key, other) for other in names if other != name)
    return {address for node in nodes if node is not None and node.role for address in addresses_of(node)}


def addresses_of(agent: NodeRecord | None) -> Iterator[str]:
    """Yield the addresses that an agent has reported."""
    if agent is None:
        return
    yield agent.address
    if agent.network is not None:
        yield from (address for address in agent.network.addresses if not is_loopback(address))


def _is_on(spec: Instance, name: str, addresses: Collection[str]) -> bool:
    return any(holds.is_on_host(spec, name, address) for address in ("", *addresses))


def _was_on(store: Store, names: tuple[str, str, str], name: str, addresses: set[str]) -> bool:
    """Return whether a held instance is on a host, or was there when it was last registered."""
    record = store.instance(*names)
    if record is not None:
        return _is_on(record.spec, name, addresses)
    absence = store.intent(*names).absence
    if absence is None:
        return False
    return absence.host.lower() == name if absence.host else not addresses.isdisjoint(absence.addresses)


def _is_held_by_host(spec: Instance) -> bool:
    if spec.node and spec.local:
        return False  # a local Consul service goes with its agent
    return not _HOST_HOLDS.isdisjoint(holds.withholding(spec))


def _withhold(store: Store, record: InstanceRecord) -> Command:
    """Return the command that keeps traffic from an instance that may have died with its host."""
    names = _names(record.spec)
    has_own_lease = bool(record.lease) and store.lease_terms()[record.lease].implicit
    if has_own_lease and not record.spec.node:
        # With an involuntary reason, a process that still runs is registered again by its client or its agent.
        return Deregister(*names, 0, record.mod_revision, "check_failed", HOST_REMOVED, planned=True)
    return SetHold(*names, "maintenance", "start")  # no client would notice its removal
