"""Decide which instances the service addresses lead to on this host. No I/O.

A lease also expires when only the daemon of the instance's host has stopped. A port therefore keeps its last instances
until something shows that they are gone. Such an instance is *unconfirmed*, and so is a container whose agent has
failed. It is dropped before its cluster address can have a new owner.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final

from msgspec.structs import replace

from discovery.base.model import DEFAULTS_SERVICE, Change, Instance, KeyRecord
from discovery.base.naming import sites
from discovery.base.reserved_keys import service_addresses, sync_keys
from discovery.base.traffic import balancing, health, marks, projects, reach, selection
from discovery.base.traffic.selection import Position
from discovery.base.traffic.subnet_users import SubnetUsers
from discovery.cluster.store import Store
from discovery.containers.model.overlay_files import Backend, BalancedService, Services, is_recent

GRACE_S: Final = 15.0
"""The time in which a lease's expiry may turn out to be its agent's, and in which a returned agent restores it."""
RESTORE_S: Final = 30.0
"""The time after a restore in which trackers or leases remove the containers that have stopped since the backup."""

Service = tuple[str, str]


def candidates(store: Store, namespace: str, name: str) -> list[Instance]:
    """Return the published instances of a service, or without any, the ready ones of its failover site."""
    record = store.service(namespace, name)
    settings = None if record is None else record.spec
    publishes_not_ready = settings is not None and settings.publish_not_ready
    specs = (each.spec for each in store.instances(namespace, name).values())
    local = [spec for spec in specs if health.is_published(spec.status, publishes_not_ready)]
    if local or settings is None:
        return local

    def ready_at(site: str) -> list[Instance]:
        mirrored = store.instances(sites.mirror_namespace(namespace, site), name).values()
        return [each.spec for each in mirrored if each.spec.status == "ready"]

    order = selection.failover_order(settings.failover, store.service_sites(namespace, name), store.stale_sites)
    return next(filter(None, map(ready_at, order)), [])


def service_of(change: Change) -> Service | None:
    """Return the local service that a change concerns, also through a mirror or through its address."""
    if change.resource == "key":
        return service_addresses.service_of(change.name)
    return sites.split(change.namespace)[0], change.service


class AddressPlan:
    """The slots of all service addresses. Report the changes of the store, and call :meth:`step` while some are due.

    Args:
        saved: the file of the previous process.
        cidr: the overlay's range.

    Attributes:
        by_address: it also has the addresses that a restore has forgotten, because callers may still use them.
        due: the services that have changed since they were planned.
        in_doubt: those whose slots depend on the time, each with the end of its grace. Review them every few seconds.
        revision, confirmed_s, failed_s, history: see :class:`Services`. They hold once no service is due.
    """

    def __init__(self, saved: Services, cidr: str, position: Position) -> None:
        self.by_address: Final = dict(saved.by_address)
        self.due: Final[set[Service]] = set()
        self.in_doubt: dict[Service, float] = {}
        self.revision = saved.revision
        self.failed_s = saved.failed_s
        self.confirmed_s = saved.confirmed_s
        self.history = saved.history
        self._range = cidr
        self._position = position
        self._inner_subnets: tuple[str, ...] = ()
        self._foreign_hosts: frozenset[str] = frozenset()
        self._silent_peers: tuple[str, ...] = ()
        self._restore_ends_s = 0.0
        self._addresses: Final[dict[Service, set[str]]] = {}
        for address, entry in self.by_address.items():
            self._addresses.setdefault((entry.namespace, entry.name), set()).add(address)
        self._ended: Final[dict[Service, set[str]]] = {}  # the IDs of instances that somebody has removed
        self._subnet_users: Final[SubnetUsers[Service]] = SubnetUsers()

    # Input

    def replaced(self, store: Store, now_s: float) -> None:
        """Start again from a store whose earlier changes are unknown."""
        if self.history and store.history != self.history:
            self._restore_ends_s = now_s + RESTORE_S
        self.history = store.history
        self.revision = 0
        for key, record in store.keys(service_addresses.PREFIX):
            self._take_record(key, record)
        self.due.update(self._addresses)
        self.in_doubt = dict.fromkeys(self._addresses, now_s + GRACE_S)

    def applied(self, changes: Iterable[Change], now_s: float) -> None:
        """Note the changes of one revision, or those between the store and this host's view."""
        for change in changes:
            if isinstance(change.record, KeyRecord) and change.name.startswith(service_addresses.PREFIX):
                self._take_record(change.name, change.record)
            service = service_of(change)
            is_stale_mark = change.resource == "key" and bool(sync_keys.stale_site(change.name))
            if is_stale_mark or service == DEFAULTS_SERVICE:
                self.due.update(self._addresses)
            if service is None or service not in self._addresses:
                continue
            self.due.add(service)
            if change.resource != "instance" or change.kind != "delete":
                continue
            if change.reason == "expired":
                self.in_doubt[service] = now_s + GRACE_S
            else:
                self._ended.setdefault(service, set()).add(change.name)

    def _take_record(self, key: str, stored: KeyRecord) -> None:
        record = service_addresses.read(stored.value)
        if record is None or not reach.is_within(record.address, (self._range,)):
            return
        service = service_addresses.service_of(key)
        entry = self.by_address.get(record.address)
        if entry is not None and (entry.namespace, entry.name) != service:
            self._release(record.address)
        if service is not None:
            self.by_address.setdefault(record.address, BalancedService(*service))
            self._addresses.setdefault(service, set()).add(record.address)
            self.revision = max(self.revision, record.revision)

    def _release(self, address: str) -> None:
        entry = self.by_address.pop(address)
        service = (entry.namespace, entry.name)
        self._addresses[service].remove(address)
        if not self._addresses[service]:
            del self._addresses[service]
        self.due.add(service)

    def set_inner_subnets(self, subnets: tuple[str, ...]) -> None:
        """Note the overlay's range and the container bridges of its hosts."""
        self.due.update(self._subnet_users.affected(self._inner_subnets, subnets))
        self._inner_subnets = subnets

    def set_foreign_hosts(self, hosts: frozenset[str]) -> None:
        """Note the hosts of other environments."""
        if hosts != self._foreign_hosts:
            self._foreign_hosts = hosts
            self.due.update(self._addresses)

    def set_missing_hosts(self, store: Store, failed: Collection[str], silent: tuple[str, ...], now_s: float) -> None:
        """Note the agents whose leases have expired, and the hosts that the tunnel does not reach."""
        before = self.failed_s
        for host in (before.keys() ^ set(failed)) | (set(self._silent_peers) ^ set(silent)):
            self.review((each.spec.namespace, each.spec.service) for each in store.host_instances(host))
        self.failed_s = {host: before.get(host, self.confirmed_s) for host in failed}
        self._silent_peers = silent
        if returned := before.keys() - failed:
            for entry in self.by_address.values():
                if any(backend.host in returned for backend in entry.backends()):
                    self.in_doubt[entry.namespace, entry.name] = now_s + GRACE_S

    def review(self, services: Iterable[Service]) -> None:
        """Plan some services again."""
        self.due.update(service for service in services if service in self._addresses)

    # Planning

    def step(self, store: Store, service: Service, now_s: float) -> None:
        """Plan a service that is due."""
        self.due.remove(service)
        grace_ends_s = self.in_doubt.pop(service, 0.0)
        ended = self._ended.pop(service, set())
        addresses = self._addresses.get(service)
        if addresses is None:  # its address was released
            self._subnet_users.note(service, ())
            return

        previous = [self.by_address[address] for address in sorted(addresses)]
        published = specs = [spec for spec in candidates(store, *service) if not self._is_foreign(spec)]
        self._subnet_users.note(service, balancing.plain_addresses(specs))
        if now_s < self._restore_ends_s:
            specs = _without_revived(store, specs, previous)
        ports = self._selected(store, service, specs)
        record = store.service(*service)
        active_host = "" if record is None else record.spec.sole_host
        has_every_port = balancing.ANY_PORT in ports
        for entry in previous:
            for port in () if entry.is_last_resort or has_every_port else entry.ports.keys() - ports.keys():
                last = (each for each in entry.ports[port] if each.id not in ended and active_host in ("", each.host))
                ports[port] = tuple(self._kept(store, service, port, last, now_s < grace_ends_s))
        entry = BalancedService(*service, dict(_without_lapsed(ports, now_s)), active_host)
        registered = (each.spec for each in store.instances(*service).values())
        has_none = not published and not entry.ports
        if has_none and (unready := projects.last_resorts(registered, has_sole_host=bool(active_host))):
            published = specs = unready
            if now_s < self._restore_ends_s:
                specs = _without_revived(store, specs, previous)
            ports = self._selected(store, service, specs)
            entry = BalancedService(*service, dict(_without_lapsed(ports, now_s)), active_host, is_last_resort=True)

        if len(specs) < len(published) or any(backend.unconfirmed_s is not None for backend in entry.backends()):
            self.in_doubt[service] = grace_ends_s
        if any(each != entry for each in previous):  # an entry that stays the same object is quick to compare
            self.by_address.update(dict.fromkeys(addresses, entry))

    def _is_foreign(self, spec: Instance) -> bool:
        if not self._foreign_hosts or sites.is_mirror(spec.namespace):
            return False
        return reach.is_foreign_program(dict(spec.meta), marks.host_of(spec), self._foreign_hosts)

    def _selected(self, store: Store, service: Service, specs: list[Instance]) -> dict[str, tuple[Backend, ...]]:
        if self._silent_peers:
            specs = [marks.behind_tunnel(spec, self._silent_peers) for spec in specs]
        record = store.service(*service)
        policy = None if record is None else record.spec.policy
        min_healthy_ppm = store.min_healthy_ppm(*service)
        shares = balancing.shares_by_port(specs, policy, self._position, min_healthy_ppm, self._inner_subnets)
        return {port: tuple(map(self._backend, each)) for port, each in shares.items()}

    def _backend(self, share: balancing.Share) -> Backend:
        host = marks.host_of(share.instance)
        may_lose_address = host in self.failed_s and reach.CLUSTER_ADDRESS in dict(share.instance.meta)
        unconfirmed_s = self.failed_s[host] if may_lose_address else None
        return Backend(share.address, share.slots, share.instance.id, host, unconfirmed_s)

    def _kept(
        self, store: Store, service: Service, port: str, last: Iterable[Backend], has_grace: bool
    ) -> Iterator[Backend]:
        """Yield those of a port's last instances that may have left only because their host's daemon is down."""
        for backend in last:
            has_failed = backend.host in self.failed_s
            record = store.instance(*service, backend.id)
            if record is None:
                may_run = bool(backend.host) and (has_failed or has_grace)
            else:
                may_run = has_failed and record.spec.local and record.spec.status == "not_ready"
            if not may_run or _is_held(store, service, backend) or _has_successor(store, service, port, backend):
                continue
            since_s = self.failed_s.get(backend.host, self.confirmed_s)
            yield backend if backend.unconfirmed_s is not None else replace(backend, unconfirmed_s=since_s)


def _without_revived(store: Store, specs: list[Instance], previous: list[BalancedService]) -> list[Instance]:
    """Leave out the containers that only a backup knows. Their cluster addresses may have new owners."""
    known = {(backend.id, backend.address) for entry in previous for backend in entry.backends()}

    def is_revived(spec: Instance) -> bool:
        record = store.instance(spec.namespace, spec.service, spec.id)
        address = dict(spec.meta).get(reach.CLUSTER_ADDRESS)
        is_from_backup = record is not None and record.mod_revision <= store.base
        return is_from_backup and address is not None and (spec.id, address) not in known

    return [spec for spec in specs if not is_revived(spec)]


def _is_held(store: Store, service: Service, backend: Backend) -> bool:
    """Return whether an operator has drained an instance or its host, which is possible while it is not registered."""
    holds = set(store.intent(*service, backend.id).holds) - {"weight"}
    return bool(holds) or backend.host.lower() in store.held_hosts


def _has_successor(store: Store, service: Service, port: str, backend: Backend) -> bool:
    """Return whether another instance has registered the address and the port of an unconfirmed one."""
    others = store.names_at(backend.address) | store.names_with_meta((reach.CLUSTER_ADDRESS, backend.address))
    for names in others - {(*service, backend.id)}:
        record = store.instance(*names)
        endpoint = None if record is None else balancing.endpoint(record.spec, ())
        if isinstance(endpoint, balancing.Endpoint) and port in endpoint.ports:
            return True
    return False


def _without_lapsed(
    ports: Mapping[str, tuple[Backend, ...]], now_s: float
) -> Iterator[tuple[str, tuple[Backend, ...]]]:
    """Yield each port that has instances, without those that have been unconfirmed for too long."""
    for port, backends in ports.items():
        valid = [each for each in backends if is_recent(each.unconfirmed_s, now_s)]
        if valid:
            yield port, tuple(valid)
