"""Clean up after syncs that have died: mark their sites as stale, and remove their service settings.

A replica that is dead or frozen cannot mark its site, so the leader does. The next connected replica removes the mark.

Settings cannot have a lease, so a sync *claims* them with a key (:mod:`discovery.base.reserved_keys.sync_keys`). Once
it has no leased key left, the leader deletes its claims and sets each service to what the remaining claims want. It
leaves alone settings that an operator has changed, and those of earlier versions of the sync, which may hold no lease
while running.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Iterator
from typing import Final

import msgspec

from discovery.base import errors, model
from discovery.base.command import Delete, DeleteService, Put, SetService, Written
from discovery.base.reserved_keys import sync_keys
from discovery.base.reserved_keys.sync_keys import ManagedSettings
from discovery.cluster.registry.leader_loop import LeaderLoop
from discovery.cluster.registry.service import Registry
from discovery.cluster.store import Store

logger: Final = logging.getLogger(__name__)

ACTOR: Final = "sync-expiry"
DISCONNECTED_S_MAX: Final = 5.0  # a site may have no connected replica for this long, as during a restart
_PAGE: Final = 200  # keys examined before yielding to the event loop


class SyncReaper(LeaderLoop):
    """The leader's task that cleans up after dead syncs."""

    INTERVAL_S = 1.0

    def __init__(self, registry: Registry, clock: Callable[[], float] = time.monotonic) -> None:
        super().__init__(registry.lead)
        self._registry = registry
        self._clock = clock
        self._disconnected_at: dict[str, float] = {}  # by site; when this leader first saw no connected replica
        self._swept = ("", 0)  # the history and the index of the keys at the last sweep that left nothing to do

    def reset(self) -> None:
        """Give each site its full time again, because replicas cannot connect during an election."""
        self._disconnected_at = {}

    async def work(self) -> bool:
        """Mark stale sites, and release the claims of dead syncs."""
        await self.mark_sites()
        await self.sweep()
        return True

    async def mark_sites(self) -> None:
        """Mark each site as stale that has had no connected replica for too long. Raises RegistryError."""
        store, now = self._registry.store, self._clock()
        sites = (site for site in _owners(store, sync_keys.CLUSTER) if _lease_for_mark(store, site))
        self._disconnected_at = {site: self._disconnected_at.get(site, now) for site in sites}
        for site, since in self._disconnected_at.items():
            if now - since >= DISCONNECTED_S_MAX:
                await self._mark(site, sync_keys.Stale(round(time.time() - (now - since), 3), sync_keys.NO_REPLICA))

    async def _mark(self, site: str, mark: sync_keys.Stale) -> None:
        await self._registry.barrier()  # a deposed leader must not act on its old state
        if lease := _lease_for_mark(self._registry.store, site):
            put = Put(sync_keys.stale_key(sync_keys.site_sync(site)), msgspec.json.encode(mark), lease, if_revision=0)
            with contextlib.suppress(errors.ClientError, errors.Overloaded):  # a full quota must not stop the sweep
                await self._registry.write(put, actor=ACTOR)
                logger.warning("no replica of the sync of site %s is connected; marking the site as stale", site)

    async def sweep(self) -> None:
        """Release the claims of every dead sync. Raises RegistryError, after which it is safe to retry."""
        store = self._registry.store
        position = (store.history, store.index_of_prefix(sync_keys.ROOT))
        if position == self._swept:
            return
        finished = True
        for owner in _owners(store):
            await asyncio.sleep(0)
            prefix, after = f"{sync_keys.prefix(owner)}{sync_keys.CLAIM}/", None
            while not _is_alive(self._registry.store, owner) and (page := store.keys(prefix, after, _PAGE)):
                for key, record in page:
                    if (service := sync_keys.claimed_service(key)) and sync_keys.decode_claim(record.value):
                        finished &= await self._release(owner, *service)
                after = page[-1][0]
                await asyncio.sleep(0)
        if finished:
            self._swept = position

    async def _release(self, owner: str, namespace: str, name: str) -> bool:
        """Withdraw one claim. Return false if that has to wait."""
        await self._registry.barrier()  # a deposed leader must not act on its old state
        store = self._registry.store
        keys = {other: sync_keys.claim_key(other, namespace, name) for other in _owners(store)}
        records = {other: record for other, key in keys.items() if (record := store.key(key)) is not None}
        if owner not in records or _is_alive(store, owner) or store.braked(namespace, name):
            return False
        oldest_first = sorted(records, key=lambda other: records[other].create_revision)
        claims = {other: claim for other in oldest_first if (claim := sync_keys.decode_claim(records[other].value))}
        stored = store.service(namespace, name)
        if stored and len(claims) == len(records) and _managed(stored.spec) == sync_keys.merge(list(claims.values())):
            del claims[owner]
            await self._replace(stored, sync_keys.merge(list(claims.values())))
            logger.info("settings of %s/%s from sync %s have expired", namespace, name, owner)
        await self._registry.write(Delete(keys[owner], if_revision=records[owner].mod_revision), actor=ACTOR)
        return True

    async def _replace(self, stored: model.ServiceRecord, settings: ManagedSettings) -> None:
        """Replace the managed settings and keep the operator's. If only defaults remain, delete the settings."""
        spec = _with_managed(stored.spec, settings)
        try:
            result = await self._registry.write(SetService(spec, stored.mod_revision), actor=ACTOR)
        except errors.Conflict, errors.InvalidInput, errors.TooLarge:  # the remaining claims cannot be applied
            spec = _with_managed(stored.spec, ManagedSettings())
            result = await self._registry.write(SetService(spec, stored.mod_revision), actor=ACTOR)
        if spec == model.Service(spec.namespace, spec.name):
            assert isinstance(result, Written)
            assert result.service is not None
            revision = result.service.mod_revision
            with contextlib.suppress(errors.Conflict, errors.PreconditionFailed):  # it has instances or new settings
                await self._registry.write(DeleteService(spec.namespace, spec.name, revision), actor=ACTOR)


def _lease_for_mark(store: Store, site: str) -> int:
    """Return the lease for a site's stale key, or 0 if the site has a connected replica, that key, or no sync."""
    prefix = sync_keys.prefix(site, sync_keys.CLUSTER)
    if site in store.stale_sites or store.keys(f"{prefix}{sync_keys.CONNECTED}/", None, 1):
        return 0
    keys = (key for part in (sync_keys.LEASE, sync_keys.REPLICA) for key in store.keys(f"{prefix}{part}/", None, 1))
    return next((record.lease for _, record in keys), 0)


def _owners(store: Store, kind: str = sync_keys.KUBERNETES) -> Iterator[str]:
    """Yield the owners of a kind that have keys, reading one key of each."""
    after = None
    while found := store.keys(f"{sync_keys.ALL}{kind}/", after, 1):
        owner, part, _ = sync_keys.split(found[0][0])
        after = max(found[0][0], f"{sync_keys.prefix(owner, kind)}~") if part else found[0][0]
        if part and after != found[0][0]:
            yield owner


def _is_alive(store: Store, owner: str) -> bool:
    kinds = (sync_keys.REPLICA, sync_keys.LEASE)
    return any(store.keys(f"{sync_keys.prefix(owner)}{kind}/", None, 1) for kind in kinds)


def _managed(spec: model.Service) -> ManagedSettings:
    ports = tuple(sync_keys.Port(port.port, port.protocol, port.name) for port in spec.ports)
    return ManagedSettings(spec.type, spec.virtual_ips, ports, spec.external_name, spec.publish_not_ready)


def _with_managed(spec: model.Service, settings: ManagedSettings) -> model.Service:
    ports = tuple(model.Port(port.name, port.port, port.protocol) for port in settings.ports)
    return msgspec.structs.replace(spec, **(msgspec.structs.asdict(settings) | {"ports": ports}))
