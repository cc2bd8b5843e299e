"""Find the instances that pass the filters of a list, through an index of the store where one applies.

The iterators yield ``None`` where the caller may pause. Changes during a pause may or may not be included.
"""

from bisect import bisect_left
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Final

import msgspec

from discovery.api.request.context import Call
from discovery.api.request.pagination import SCAN_STEP, SLICE, names_after
from discovery.api.schema import codec, requests
from discovery.base.model import Instance, InstanceRecord
from discovery.base.naming import sites
from discovery.base.reserved_keys import catalog_names, service_addresses
from discovery.base.reserved_keys.agents import PERMISSION_TARGET
from discovery.base.traffic.reach import CLUSTER_ADDRESS, HOST_ADDRESS
from discovery.base.validation import address_rules, name_rules
from discovery.cluster.catalog import agent_membership
from discovery.cluster.store import Store
from discovery.cluster.store.tables.instance_index import INDEXED_META, Names

CANDIDATES_MAX: Final = 5_000  # sorting more would stall the event loop, and a scan soon fills a page with so many


class Filters(msgspec.Struct, frozen=True):
    """The conditions that a listed instance must meet.

    Args:
        host: the name or address of a host, in lower case.
        host_address: the address of the agent with that name, if the client may know it.
        address: a registered address, a cluster address, a service address, or the address of a container's host.
        addressed_service: the namespace and name of the service that has ``address`` as its service address.
    """

    status: str | None
    tags: frozenset[str]
    meta: tuple[str, str] | None
    host: str = ""
    host_address: str = ""
    only_impaired: bool = False
    address: str = ""
    addressed_service: tuple[str, str] | None = None

    def apply(self, records: Iterable[InstanceRecord | None]) -> Iterator[InstanceRecord | None]:
        """Yield the records that pass, and ``None`` after every :data:`SCAN_STEP` items."""
        status = self.status
        tags = self.tags
        meta = self.meta
        host = self.host
        address = self.address
        only_impaired = self.only_impaired
        for number, record in enumerate(records, 1):
            if number % SCAN_STEP == 0:
                yield None
            if record is None:
                continue
            spec = record.spec
            if status and spec.status != status:
                continue
            if only_impaired and not spec.is_impaired:
                continue
            if meta and meta not in spec.meta:
                continue
            if tags and not tags.issubset(spec.tags):
                continue
            if address and not self._is_at_address(spec):
                continue
            if not host or self._is_on_host(spec):
                yield record

    def _is_on_host(self, spec: Instance) -> bool:
        if self.host in spec.addresses or (HOST_ADDRESS, self.host) in spec.meta:
            return True
        if spec.agent:
            return spec.agent.lower() == self.host
        return self.host_address in spec.addresses

    def _is_at_address(self, spec: Instance) -> bool:
        if self.address in spec.addresses or (spec.namespace, spec.service) == self.addressed_service:
            return True
        return (CLUSTER_ADDRESS, self.address) in spec.meta or (HOST_ADDRESS, self.address) in spec.meta

    def _names_at_address(self, store: Store) -> set[Names]:
        found = store.names_at(self.address)
        found |= store.names_with_meta((CLUSTER_ADDRESS, self.address))
        found |= store.names_with_meta((HOST_ADDRESS, self.address))
        if self.addressed_service:
            found.update((*self.addressed_service, id) for id in store.instances(*self.addressed_service))
        return found

    def candidates(self, store: Store) -> Collection[Names] | None:
        """Return a small superset of the instances that pass, or ``None`` if no index has one."""
        sets: list[Collection[Names]] = []
        if self.host:
            sets.append(store.names_at(self.host, self.host_address) | store.names_with_meta((HOST_ADDRESS, self.host)))
        if self.address:
            sets.append(self._names_at_address(store))
        if self.meta:
            key, _ = self.meta
            if key in INDEXED_META:
                sets.append(store.names_with_meta(self.meta))
        if self.only_impaired or self.status not in (None, "ready"):
            sets.append(store.impaired)
        return min((names for names in sets if len(names) <= CANDIDATES_MAX), key=len, default=None)


def common_filters(call: Call) -> Filters:
    """Return ``?status=``, every ``?tag=`` and ``?meta=KEY=VALUE``. Raises InvalidInput."""
    status = call.option("status")
    if status is not None:
        requests.status(status)
    return Filters(status, frozenset(call.query.get("tag") or ()), _meta(call))


def list_filters(call: Call) -> Filters:
    """Return the :func:`common_filters` with ``?host=``, ``?address=`` and ``?impaired=``. Raises InvalidInput."""
    filters = msgspec.structs.replace(common_filters(call), only_impaired=call.flag("impaired"))
    if call.flag("service_address"):
        call.with_etag = False  # a service gets its address while the list's index stays the same
    if (address := _address(call)) is not None:
        call.with_etag = False
        filters = msgspec.structs.replace(filters, address=address, addressed_service=service_at(call.store, address))
    text = call.option("host")
    if text is None:
        return filters
    host = text.strip().lower()
    if not host:
        codec.reject("host", "must be the name or address of a host", text)
    call.with_etag = False  # the agent's address can change while the list's index does not
    agent = agent_membership.find(call.store, host) if can_read_agents(call) else None
    return msgspec.structs.replace(filters, host=host, host_address=agent.address if agent else "")


def _address(call: Call) -> str | None:
    text = call.option("address")
    if text is None:
        return None
    address = address_rules.canonical_host(text.strip())
    if not address:
        codec.reject("address", "must be an IP address or a host name", text)
    return address


def service_at(store: Store, address: str) -> tuple[str, str] | None:
    """Return the service that has a service address."""
    encoded = address.encode()
    for key, stored in store.keys(service_addresses.PREFIX):
        record = service_addresses.read(stored.value) if encoded in stored.value else None  # decoding all is slow
        if record is not None and record.address == address:
            return service_addresses.service_of(key)
    return None


def service_address(store: Store, namespace: str, service: str, wanted: str | None = None) -> str:
    """Return the service address with which DNS answers, or "". One that is ``wanted`` counts even if DNS does not."""
    record = service_addresses.find(store.key, namespace, service)
    if record is None or (record.obstacle and record.address != wanted):
        return ""
    return record.address


def can_read_agents(call: Call) -> bool:
    """Return whether the client may know the agents and their addresses."""
    return call.access.allows_any_in("read", catalog_names.NAMESPACE) or call.access.allows("read", PERMISSION_TARGET)


def _meta(call: Call) -> tuple[str, str] | None:
    text = call.option("meta")
    if text is None:
        return None
    key, equals, value = text.partition("=")
    if not equals or not key:
        codec.reject("meta", "must be KEY=VALUE", text)
    return key, value


def requested_namespaces(call: Call) -> list[str]:
    """Return the sorted namespaces that ``?namespace=`` and ``?site=`` allow. Raises InvalidInput."""
    namespace = call.name_option("namespace")
    site = call.option("site")
    namespaces = call.store.namespaces() if namespace is None else [namespace]
    if site is None:
        return namespaces
    site = codec.ascii_lower(site)
    codec.reject_all(name_rules.site(site))
    return [name for name in namespaces if sites.split(name)[1] == site]


def requested_ids(call: Call) -> list[str] | None:
    """Return the sorted IDs in ``?id=``, for the service in the path. Raises InvalidInput."""
    text = call.option("id")
    if text is None:
        return None
    namespace, service = call.service_in_path()
    return sorted({requests.names(namespace, service, id)[2] for id in text.split(",")})


def candidate_ids(store: Store, filters: Filters, namespace: str, service: str) -> Sequence[str]:
    """Return the sorted IDs of a service's instances that may pass the filters."""
    count = len(store.instances(namespace, service))
    candidates = filters.candidates(store) if count > SLICE else None
    if candidates is None or len(candidates) > count:
        return store.instance_ids(namespace, service)
    return sorted(id for parent, name, id in candidates if parent == namespace and name == service)


def in_namespaces(
    call: Call, filters: Filters, namespaces: Sequence[str], after: str | None = None
) -> Iterator[InstanceRecord | None]:
    """Yield the readable instances that pass the filters, in order.

    Args:
        namespaces: the namespaces to search, sorted.
        after: the ``namespace/service/id`` at which the previous page ended.
    """
    after_namespace, _, rest = (after or "").partition("/")
    after_service, _, after_id = rest.partition("/")
    start = (after_namespace, after_service, after_id)

    store = call.store
    candidates = filters.candidates(store)
    if candidates is None:
        return filters.apply(_scan(call, store, namespaces, start))
    wanted = set(namespaces)
    ordered = sorted(names for names in candidates if names > start and names[0] in wanted)
    readable = (
        store.instance(namespace, service, id) if call.can_read(namespace, service) else None
        for namespace, service, id in ordered
    )
    return filters.apply(readable)


def _scan(call: Call, store: Store, namespaces: Sequence[str], start: Names) -> Iterator[InstanceRecord | None]:
    """Yield the readable instances after ``start``. Each service yields ``None``, which counts as a scanned item."""
    start_namespace, start_service, start_id = start
    for namespace in namespaces[bisect_left(namespaces, start_namespace) :]:
        if not call.access.allows_any_in("read", namespace):
            yield None
            continue
        services = store.services(namespace)
        first = bisect_left(services, start_service) if namespace == start_namespace else 0
        for position in range(first, len(services)):
            service = services[position]
            yield None
            if not call.can_read(namespace, service):
                continue
            ids = store.instance_ids(namespace, service)
            is_first = namespace == start_namespace and service == start_service
            remaining = names_after(ids, start_id) if is_first else ids
            yield from map(store.instances(namespace, service).get, remaining)
