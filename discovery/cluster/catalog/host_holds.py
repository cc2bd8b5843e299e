"""End the holds of a host that is removed, so that they do not catch the next machine with its name or address."""

import contextlib
from collections.abc import Collection, Iterator
from typing import Final

from discovery.base.command import Command, Deregister, SetHold, SetHostMaintenance
from discovery.base.errors import PreconditionFailed
from discovery.base.model import Instance, InstanceRecord
from discovery.base.reserved_keys import core_keys
from discovery.base.reserved_keys.agents import is_loopback
from discovery.base.reserved_keys.catalog_records import NodeRecord, find_node
from discovery.base.traffic import holds
from discovery.cluster.registry.served import ServedRegistry
from discovery.cluster.store import Store

HOST_REMOVED: Final = "its host was removed while it was held"
_HOST_HOLDS: Final = frozenset({"host_maintenance", "host_drain"})


async def end(registry: ServedRegistry, name: str, actor: str) -> None:
    """End a host's maintenance and host drains. Call this before its agent goes, which knows its addresses.

    Raises:
        ServerError: the call may be repeated.
    """
    for command in plan(registry.store, name):
        with contextlib.suppress(PreconditionFailed):  # a client has registered it again, so it is alive
            await registry.write(command, actor=actor)


def plan(store: Store, name: str) -> list[Command]:
    """Return the commands that end the holds on a host's name and addresses. Removals come first."""
    addresses = set(_addresses_of(find_node(store.key, name)))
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

    removals: list[Command] = [
        # With an involuntary reason, a process that still runs is registered again by its client or its agent.
        Deregister(*_names(record.spec), 0, record.mod_revision, "check_failed", HOST_REMOVED, planned=True)
        for record in store.instances_at(name, *addresses)
        if _is_on(record.spec, name, addresses) and _needs_new_registration(store, record)
    ]
    undrains = [SetHold(*names, "host_drain", "end") for names in drained if _was_on(store, names, name, addresses)]
    return [*removals, *undrains, *(SetHostMaintenance(host, is_on=False) for host in hosts)]


def _names(spec: Instance) -> tuple[str, str, str]:
    return spec.namespace, spec.service, spec.id


def _addresses_of_others(store: Store, name: str) -> set[str]:
    """Return the addresses of the other agents. One may be a host's successor, or its neighbor behind NAT."""
    names = (core_keys.parts(key, core_keys.NODES)[0] for key, _ in store.keys(core_keys.NODES))
    nodes = (find_node(store.key, other) for other in names if other != name)
    return {address for node in nodes if node is not None and node.role for address in _addresses_of(node)}


def _addresses_of(agent: NodeRecord | None) -> Iterator[str]:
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


def _needs_new_registration(store: Store, record: InstanceRecord) -> bool:
    """Return whether the end of its host's holds would give traffic to an instance that may have died with the host."""
    spec = record.spec
    if spec.node or _HOST_HOLDS.isdisjoint(holds.withholding(spec)):
        return False  # a Consul service goes with its agent, unless it runs elsewhere
    if record.lease:
        return store.lease_terms()[record.lease].implicit  # whoever renews a separate lease would not notice the loss
    return bool(spec.agent)  # without a host it is a static record, which no client would bring back
