"""Give services their service addresses, say whether DNS answers with them, and release the unused ones.

Only the leader acts. It reviews a service when that changes, and all services at the start of its term, when a setting
that concerns them all changes, and once an hour.
"""

import asyncio
import math
import time
from collections.abc import Iterator
from itertools import filterfalse, islice
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from discovery.base import limits
from discovery.base.command import Batch, Guards, Put
from discovery.base.conditions import Condition
from discovery.base.errors import PreconditionFailed, RegistryError
from discovery.base.model import ChangeSet, KeyRecord
from discovery.base.naming import sites
from discovery.base.reserved_keys import core_keys, overlay_blocks, service_addresses
from discovery.base.reserved_keys.agents import stored_settings
from discovery.base.reserved_keys.overlay_blocks import Table
from discovery.base.reserved_keys.service_addresses import AddressRecord
from discovery.base.traffic import balancing
from discovery.base.traffic.reach import block_of
from discovery.base.traffic.subnet_users import SubnetUsers
from discovery.cluster.registry import address_release
from discovery.cluster.registry.agent_directory import AgentDirectory
from discovery.cluster.registry.leader_loop import LeaderLoop, scan_keys
from discovery.cluster.registry.service import Registry
from discovery.cluster.store import Store
from discovery.containers.network.daemon.address_plan import Service, candidates, service_of

ACTOR: Final = "service addresses"
SERVICES_PER_WRITE: Final = 250
SWEEP_INTERVAL_S: Final = 3600.0
FULL_RETRY_S: Final = 10.0
_DAY_S: Final = 86_400


class Need(NamedTuple):
    """Whether a service has any use for an address, and why DNS must not answer with one, or an empty string.

    ``addresses`` are those that would be an obstacle inside a container network.
    """

    is_in_use: bool
    obstacle: str
    addresses: tuple[str, ...] = ()


def need_of(store: Store, service: Service, former_obstacle: str, inner_subnets: tuple[str, ...]) -> Need:
    """Return what a service needs."""
    record = store.service(*service)
    settings = None if record is None else record.spec
    is_declared = settings is not None and settings.service_address is True
    registered = store.instances(*service)
    if obstacle := balancing.setting_obstacle(service[0], settings, stored_settings(store.key).service_addresses):
        return Need(bool(registered), obstacle)
    instances = candidates(store, *service) or [each.spec for each in registered.values()]
    if instances:
        obstacle = balancing.instance_obstacle(instances, inner_subnets)
        return Need(True, obstacle or "", tuple(balancing.plain_addresses(instances)))
    # The next instances are probably like the last ones, and no caller should keep an address that misses them.
    expects_obstacle = not is_declared and former_obstacle not in ("off", "type")
    return Need(is_declared, former_obstacle if expects_obstacle else "")


def revise(record: AddressRecord, need: Need, now_s: int, *, is_sweep: bool) -> AddressRecord | None:
    """Return the record that a service should have, or ``None`` to release its address.

    Only a sweep notes that a service is unused, because many are empty for a moment in each deployment.
    """
    record = replace(record, obstacle=need.obstacle)
    if need.is_in_use:
        return replace(record, unused_s=0)
    if not record.unused_s:
        return replace(record, unused_s=now_s) if is_sweep else record
    return None if now_s - record.unused_s >= limits.SERVICE_ADDRESS_UNUSED_DAYS_MAX * _DAY_S else record


class _Writes:
    """Changes of keys, each on the condition that the key is as it was read. The store may change in between."""

    def __init__(self) -> None:
        self._read: dict[str, KeyRecord | None] = {}
        self._values: dict[str, bytes | None] = {}

    def note(self, key: str, stored: KeyRecord | None) -> None:
        """Note what a key held when the decision about it was made."""
        self._read[key] = stored

    def set(self, key: str, record: msgspec.Struct | None) -> None:
        """Write a key, or delete it with ``None``. A key that was not noted must not exist."""
        self._values[key] = None if record is None else msgspec.json.encode(record)

    def batch(self) -> Batch | None:
        """Return the command, or ``None`` if nothing changes."""
        guards, puts, deletes = [], [], []
        for key, value in self._values.items():
            stored = self._read.get(key)
            if value == (None if stored is None else stored.value):
                continue
            guards.append((key, 0 if stored is None else stored.mod_revision))
            if value is None:
                deletes.append(key)
            else:
                puts.append(Put(key, value))
        return Batch(Guards(tuple(guards)), puts=tuple(puts), deletes=tuple(deletes)) if guards else None


class AddressAllocator(LeaderLoop):
    """The leader's task that keeps the records of the service addresses."""

    INTERVAL_S = 2.0

    def __init__(self, registry: Registry) -> None:
        super().__init__(registry.lead)
        self._registry = registry
        self._agents = AgentDirectory.of(registry)
        self._due: set[Service] = set()
        self._is_sweep = False
        self._swept_s = -math.inf
        self._swept_for: object = None  # the setting and the range of the last sweep
        self._range = ""  # empty while there is nothing to do
        self._inner_subnets: tuple[str, ...] = ()
        self._subnet_users: SubnetUsers[Service] = SubnetUsers()
        self._basis: object = None  # that of _range and _inner_subnets
        self._waiting: set[Service] = set()  # for an address, because the range is full
        self._full_at_s = -math.inf
        self._refusal = ""
        registry.waiting.catalog_listeners.append(self)

    def conditions(self) -> Iterator[Condition]:
        """Yield why some services have no address."""
        effect = "so their callers get the addresses of instances"
        if self._waiting:
            what = f"has no service address left for {len(self._waiting)} of the services, {effect}"
            remedy = (
                "release unused addresses with `discovery service delete NAME`, or choose a larger range; a service "
                f"without instances keeps its address for {limits.SERVICE_ADDRESS_UNUSED_DAYS_MAX} days"
            )
            yield Condition("service_addresses_full", what, remedy)
        if self._refusal:
            what = f"cannot store the addresses of new services, {effect}: {self._refusal}"
            yield Condition("service_addresses", what, "correct that cause; the leader keeps trying")

    def reset(self) -> None:
        """Review all services in the next term."""
        self._range = self._refusal = ""
        self._basis = self._swept_for = None
        self._due.clear()
        self._waiting.clear()

    async def work(self) -> bool:
        """Review the services that are due."""
        self._follow_overlay()
        if not self._range:
            return True
        self._queue_sweep()
        if time.monotonic() - self._full_at_s >= FULL_RETRY_S:
            self._due |= self._waiting
        while self._due and self._lead.ready:
            services = list(islice(self._due, SERVICES_PER_WRITE))
            self._due.difference_update(services)
            try:
                await self._review(services)
            except RegistryError as error:
                self._due.update(services)
                self._refusal = "" if isinstance(error, PreconditionFailed) else error.detail
                raise
        self._is_sweep, self._refusal = False, ""
        return True

    def _table(self) -> Table:
        stored = self._registry.store.key(overlay_blocks.KEY)
        return Table() if stored is None else overlay_blocks.read(stored.value)

    def _follow_overlay(self) -> None:
        basis = (self._registry.store.key(overlay_blocks.KEY), self._agents.hosts.version)
        if basis != self._basis:
            self._basis = basis
            self._range = self._table().range
            before = self._inner_subnets
            self._inner_subnets = self._agents.hosts.inner_subnets(self._range) if self._range else ()
            self._due.update(self._subnet_users.affected(before, self._inner_subnets))

    def _queue_sweep(self) -> None:
        store = self._registry.store
        subject = (stored_settings(store.key).service_addresses, self._range)
        if subject == self._swept_for and time.monotonic() - self._swept_s < SWEEP_INTERVAL_S:
            return
        self._swept_for, self._swept_s, self._is_sweep = subject, time.monotonic(), True
        for namespace in filterfalse(sites.is_mirror, store.namespaces()):
            self._due.update((namespace, name) for name in store.services(namespace))
        keys = (key for key, _ in store.keys(service_addresses.PREFIX))
        self._due.update(filter(None, map(service_addresses.service_of, keys)))

    async def _review(self, services: list[Service]) -> None:
        started_s = time.monotonic()
        store, now_s = self._registry.store, int(time.time())
        table = self._table()
        usable = service_addresses.usable_blocks(table, now_s)
        writes = _Writes()
        writes.note(overlay_blocks.KEY, store.key(overlay_blocks.KEY))
        blocks, new, releases = set(), [], []
        for service in services:
            key = service_addresses.key(*service)
            writes.note(key, store.key(key))
            record = service_addresses.find(store.key, *service)
            need = need_of(store, service, "" if record is None else record.obstacle, self._inner_subnets)
            self._subnet_users.note(service, need.addresses)
            if record is None or block_of(record.address) not in usable:  # as in another range
                writes.set(key, None)
                if need.is_in_use and not need.obstacle:
                    new.append(service)
                continue
            blocks.add(block_of(record.address))
            revised = revise(record, need, now_s, is_sweep=self._is_sweep)
            if revised is None:
                releases.append(address_release.release(key, store.index_of_key(key), record.address, now_s))
            else:
                writes.set(key, revised)
        busy_s = time.monotonic() - started_s

        self._waiting.difference_update(services)
        with_blocks = service_addresses.with_blocks(table, blocks)  # a table that was lost lacks them
        updated = await self._allocate(writes, with_blocks, new, now_s)
        if updated != table:
            writes.set(overlay_blocks.KEY, updated)
        for batch in filter(None, [writes.batch(), *releases]):
            await self._registry.write(batch, actor=ACTOR)
        await asyncio.sleep(busy_s)  # a large service is reviewed as a whole after each change

    async def _allocate(self, writes: _Writes, table: Table, services: list[Service], now_s: int) -> Table:
        """Add the addresses of new services to the writes, and return the table in which they are taken."""
        is_full = time.monotonic() - self._full_at_s < FULL_RETRY_S
        if is_full or not services or not table.range:
            self._waiting.update(services)
            return table

        store = self._registry.store
        revision, history = store.revision, store.history if store.restored else ""
        known, released = set(), {}
        async for key, stored in scan_keys(lambda: store, service_addresses.PREFIX):
            if (record := service_addresses.read(stored.value)) is not None:
                known.add(record.address)
                if service_addresses.service_of(key) is None:
                    released[record.address] = record.unused_s
                    writes.note(key, stored)

        table, addresses = service_addresses.allocate(table, len(services), known, released, history, now_s)
        for service, address in zip(services, addresses, strict=False):
            writes.set(service_addresses.key(*service), AddressRecord(address, revision))
            writes.set(service_addresses.released_key(address), None)
        if len(addresses) < len(services):
            self._full_at_s = time.monotonic()
            self._waiting.update(services[len(addresses) :])
        return table

    # Change notifications

    def applied(self, change_set: ChangeSet) -> None:
        """Queue the services in ``change_set``."""
        if not self._lead.ready:
            return
        for change in change_set.changes:
            if change.resource == "key" and change.name in (core_keys.SETTINGS, overlay_blocks.KEY):
                self.wake()
            elif self._range and (service := service_of(change)) is not None and self._may_have_address(service):
                self._due.add(service)
                self.wake()

    def _may_have_address(self, service: Service) -> bool:
        store = self._registry.store
        record = store.service(*service)
        has_opted_in = record is not None and record.spec.service_address is True
        has_record = store.key(service_addresses.key(*service)) is not None
        return has_opted_in or has_record or service in self._waiting or stored_settings(store.key).service_addresses

    def replaced(self) -> None:
        """Review all services."""
        self.rescan()
