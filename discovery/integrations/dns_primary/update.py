"""Translates a dynamic update (RFC 2136) into a registry command. No I/O.

A message changes exactly one instance, which the owner names determine:

- ``web-0.web.default.svc`` A, AAAA: the addresses of the instance ``web-0``.
- ``web.default.svc`` A, AAAA: the addresses of the instance :data:`SERVICE_INSTANCE_ID`.
- ``_http._tcp.web.default.svc`` SRV, with one of these names as its target: a port of that instance.
- ``web.default.svc`` SRV, with such a target: the unnamed port of an instance that has no named one.

Such an instance is permanent, and is deregistered with its last address. Derived records (DNS-SD lists, PTR, TXT and so
on) cannot be written. An instance that has a lease, health checks or a host name as its address cannot be changed by an
update.
"""

import functools
import heapq
import ipaddress
from collections.abc import Callable, Iterable
from typing import Final, cast, get_args

import dnslib
import msgspec
from msgspec.structs import replace

from discovery.base import limits
from discovery.base.command import Deregister, Register
from discovery.base.model import OWN_SERVICE, Instance, InstanceRecord, Port, Protocol, host_name, is_host_name
from discovery.base.naming import sites
from discovery.dns.lookup import free_names
from discovery.dns.lookup.answer import resolve
from discovery.dns.lookup.resolver import StoreCatalog
from discovery.dns.protocol import codes, name, presentation
from discovery.dns.protocol.name import Kind, Labels, ParsedName
from discovery.dns.zone.catalog import stored_label
from discovery.dns.zone.instance import packed
from discovery.dns.zone.origin import Origin
lazy from discovery.cluster.store import Store

SERVICE_INSTANCE_ID: Final = "dns"
_ADDRESS_SIZES: Final = {codes.A: 4, codes.AAAA: 16}
_CLASS_NONE: Final = 254  # these classes have a special meaning in updates (sections 2.4 and 2.5)
_CLASS_ANY: Final = 255
_OLDEST_MAX: Final = 64  # instances searched for one that satisfies an "exists" prerequisite
_DYNAMIC_KINDS: Final = frozenset(
    (
        Kind.SERVICE,
        Kind.HOST,
        Kind.PORT,
        Kind.TAGGED_SERVICE,
        Kind.TAGGED_PORT,
        Kind.BROWSE_TYPE,
        Kind.BROWSE_META,
        Kind.BROWSE_INSTANCE,
    )
)
"""Names whose records depend on registrations. All other names have constant records or none."""
_META_TYPES: Final = range(128, 256)  # not zone data (RFC 6895 section 3.1)


class UpdateRejected(Exception):
    """The update was not applied. ``rcode`` gives the reason."""

    def __init__(self, rcode: int) -> None:
        super().__init__(codes.RCODE_TEXT[rcode])
        self.rcode = rcode


class UpdateRefused(UpdateRejected):
    """A valid update that is not allowed. The client sees only REFUSED, so the node logs ``reason``."""

    def __init__(self, reason: str) -> None:
        super().__init__(codes.REFUSED)
        self.reason = reason


class Record(msgspec.Struct, frozen=True, gc=False):
    """A record of an update. ``data`` is the raw RDATA. ``srv`` is set for an SRV record that has RDATA."""

    labels: Labels
    rtype: int
    rclass: int
    ttl: int
    data: bytes
    srv: dnslib.SRV = None

    @property
    def target(self) -> Labels:
        """The decompressed target of an SRV record, else ``()``."""
        return () if self.srv is None else cast(Labels, self.srv.target.label)


class Request(msgspec.Struct, frozen=True):
    """The prerequisite and update sections of a message."""

    prerequisites: tuple[Record, ...]
    updates: tuple[Record, ...]


class _BoundedBuffer(dnslib.DNSBuffer):  # type: ignore[misc]
    """A dnslib buffer that is safe for input from the network.

    dnslib's own ``decode_name`` recurses on every compression pointer and does not limit the length of a name.
    """

    def __init__(self, message: bytes) -> None:
        super().__init__(message)
        self.offset = 0
        self._message = message

    def decode_name(self, last: int = -1) -> dnslib.DNSLabel:
        """Decode the name at the current offset, in lower case."""
        wire_name, self.offset = name.decompress(self._message, self.offset)
        labels, _ = name.read(wire_name, 0)
        return dnslib.DNSLabel(labels)


def read(message: bytes, zone: Labels) -> Request:
    """Parse an update whose TSIG record has been verified and removed.

    Raises:
        UpdateRejected: with FORMERR, NOTAUTH (wrong zone), NOTZONE, or REFUSED (too many records).
    """
    buffer = _BoundedBuffer(message)
    try:
        header = dnslib.DNSHeader.parse(buffer)
        zone_section = dnslib.DNSQuestion.parse(buffer)
        zones, prerequisites, updates = header.q, header.a, header.auth  # UPDATE renames the sections (section 2.2)
        if zones != 1 or zone_section.qtype != codes.SOA:
            raise UpdateRejected(codes.FORMERR)
        if zone_section.qname.label != zone or zone_section.qclass != codes.IN:
            raise UpdateRejected(codes.NOTAUTH)
        if prerequisites + updates > limits.DNS_UPDATE_RECORDS_MAX:
            raise UpdateRefused(f"it has more than {limits.DNS_UPDATE_RECORDS_MAX} records")
        records = [_read_record(buffer) for _ in range(prerequisites + updates)]
    except dnslib.DNSError, dnslib.BufferError, IndexError, name.BadName:
        raise UpdateRejected(codes.FORMERR) from None
    if any(record.labels[-len(zone) :] != zone for record in records):
        raise UpdateRejected(codes.NOTZONE)
    return Request(tuple(records[:prerequisites]), tuple(records[prerequisites:]))


def _read_record(buffer: _BoundedBuffer) -> Record:
    """Parse one record. ``dnslib.RR.parse`` would reject empty RDATA, and would decode types that are never used."""
    owner = buffer.decode_name()
    rtype, rclass, ttl, length = buffer.unpack("!HHIH")
    data = buffer.get(length)
    srv = None
    if rtype == codes.SRV and data:
        end = buffer.offset
        buffer.offset -= length
        srv = dnslib.SRV.parse(buffer, length)
        if buffer.offset != end:
            raise UpdateRejected(codes.FORMERR)
    return Record(owner.label, rtype, rclass, ttl, data, srv)


Command = Register | Deregister


def plan(request: Request, origin: Origin, source: Store, has_checks: Callable[[Instance], bool]) -> Command:
    """Return the command that applies an update to ``source``. It is conditional on the instance's revision.

    Args:
        has_checks: returns whether an instance has health checks. ``source`` lacks those of the Consul API.

    Raises:
        UpdateRejected: if a prerequisite fails (section 3.2), the update is malformed (section 3.4.1), or the change is
            not allowed.
    """
    catalog = StoreCatalog(origin, source, has_policies=False)
    for prerequisite in request.prerequisites:
        _check_prerequisite(prerequisite, request.prerequisites, catalog)
    for update in request.updates:
        _prescan(update)
    return _command(_target_instance(request.updates, origin), request.updates, source, has_checks)


def dependencies(request: Request, origin: Origin, source: Store) -> tuple[_InstanceKey, ...]:
    """Return the other instances that the update's prerequisites depend on.

    The caller makes the command conditional on them, so that a concurrent change cannot invalidate a prerequisite. Each
    entry is (namespace, service, instance ID), where an empty part means "all".

    A prerequisite on a hostname depends only on the instance with that ID. Changes to other instances with the same
    hostname can be treated as having happened after the update. An "exists" prerequisite depends on a single instance
    that satisfies it. The least recently changed one is chosen, because it is the least likely to change again.
    """
    oldest = functools.cache(functools.partial(_oldest_instances, source))
    keys = {
        _dependency(prerequisite, origin, oldest)
        for prerequisite in request.prerequisites
        if not _is_static(prerequisite, origin)
    }
    # A name with an underscore can be answered by the Consul service of that name, while it has no service of its own.
    for namespace, service, _ in [key for key in keys if "_" in key[1]]:
        label = stored_label(namespace.encode("latin-1"), service.encode("latin-1")).decode("latin-1")
        if label != service and source.instances(namespace, label):
            keys |= {(namespace, label, ""), (namespace, service, "")}
    return tuple(sorted(keys - {_target_instance(request.updates, origin)}))


_InstanceKey = tuple[str, str, str]


def _is_static(prerequisite: Record, origin: Origin) -> bool:
    """Return whether no registration can affect a prerequisite. Every registration changes the SOA serial."""
    kind = name.parse(prerequisite.labels[: -origin.label_count]).kind
    return kind not in _DYNAMIC_KINDS and (prerequisite.rclass != codes.IN or prerequisite.rtype != codes.SOA)


def _dependency(prerequisite: Record, origin: Origin, oldest: Callable[[str, str], list[Instance]]) -> _InstanceKey:
    parsed = name.parse(prerequisite.labels[: -origin.label_count])
    namespace, service, host = (item.decode("latin-1") for item in (parsed.namespace, parsed.service, parsed.host))
    if parsed.kind is Kind.HOST and not host.startswith(name.UNIQUE_PREFIX):
        return namespace, service, host
    if prerequisite.rclass == _CLASS_ANY and service:
        providers = (item.id for item in oldest(namespace, service) if _provides(item, parsed, prerequisite.rtype))
        return namespace, service, next(providers, "")
    return namespace, service, ""


def _oldest_instances(source: Store, namespace: str, service: str) -> list[Instance]:
    """Return up to ``_OLDEST_MAX`` ready instances of a service, least recently changed first."""
    ready = (record for record in source.instances(namespace, service).values() if record.spec.status == "ready")
    specs = [record.spec for record in heapq.nsmallest(_OLDEST_MAX, ready, key=lambda record: record.mod_revision)]
    settings = source.service(namespace, service)
    if settings is None or settings.spec.type == "headless":
        return specs
    # A virtual service answers with its own addresses and ports, so evaluate prerequisites against those.
    return [replace(spec, addresses=settings.spec.virtual_ips, ports=settings.spec.ports) for spec in specs]


def _provides(spec: Instance, parsed: ParsedName, rtype: int) -> bool:
    """Return whether this instance alone guarantees that the name has a record of type ``rtype``."""
    if parsed.kind is Kind.PORT:
        named = {(port.protocol.encode(), port.name.encode()) for port in spec.ports if port.name}
        return rtype in (codes.SRV, codes.ANY) and (parsed.protocol, parsed.port) in named
    if parsed.kind is not Kind.SERVICE:
        return False
    if host_name(spec) is not None:  # another instance's address would replace the CNAME
        return rtype == codes.ANY
    return rtype == codes.ANY or any(_ADDRESS_SIZES.get(rtype) == len(packed(address)) for address in spec.addresses)


def _command(
    key: _InstanceKey, updates: tuple[Record, ...], source: Store, has_checks: Callable[[Instance], bool]
) -> Command:
    record = source.instances(key[0], key[1]).get(key[2])
    if record is not None and (record.lease or has_checks(record.spec) or host_name(record.spec) is not None):
        raise UpdateRefused("the instance has a lease, checks or a host name as its address; change it over HTTP")
    _check_conflicts(key, updates, source)
    if record is not None and not _has_name(record.spec, key[2]):
        if any(update.rclass == codes.IN for update in updates):
            raise UpdateRefused("the instance has another hostname than its ID; change it over HTTP")
        updates = ()  # the name has no records, and deleting absent records is not an error (section 3.4.2)
    spec = _apply_updates(record, key, updates)
    expected_revision = 0 if record is None else record.mod_revision
    if not spec.addresses:
        _check_no_orphan_port(spec, updates)
        return Deregister(*key, if_revision=expected_revision)
    return Register(spec, True, None, True, 0, 0, 0, expected_revision)


def _has_name(spec: Instance, id: str) -> bool:
    """Return whether the label ``id`` refers to this instance. It does not if the instance has another hostname."""
    return spec.id == id and name.hostname(spec) == id


def _check_prerequisite(prerequisite: Record, prerequisites: Iterable[Record], catalog: StoreCatalog) -> None:
    """Check one prerequisite (section 3.2.5)."""
    if prerequisite.ttl or (prerequisite.rclass in (_CLASS_ANY, _CLASS_NONE) and prerequisite.data):
        raise UpdateRejected(codes.FORMERR)
    if free_names.locate(catalog, prerequisite.labels) is not None:  # no command can be conditional on an alias
        raise UpdateRefused("a prerequisite is about an alias; use the name of the service")
    first = resolve(catalog, prerequisite.labels, prerequisite.rtype).answer[:1]
    rrsets = [rrset for rrset in first if prerequisite.rtype in (codes.ANY, rrset.rtype)]
    if prerequisite.rclass == _CLASS_ANY and not rrsets:
        raise UpdateRejected(codes.NXDOMAIN if prerequisite.rtype == codes.ANY else codes.NXRRSET)
    if prerequisite.rclass == _CLASS_NONE and rrsets:
        raise UpdateRejected(codes.YXDOMAIN if prerequisite.rtype == codes.ANY else codes.YXRRSET)
    if prerequisite.rclass == codes.IN:
        siblings = [
            other for other in prerequisites if (other.labels, other.rtype) == (prerequisite.labels, prerequisite.rtype)
        ]
        expected = {_canonical(other) for other in siblings if other.rclass == codes.IN}
        if expected != {data[2:] for rrset in rrsets for data in rrset.data}:
            raise UpdateRejected(codes.NXRRSET)
    elif prerequisite.rclass not in (_CLASS_ANY, _CLASS_NONE):
        raise UpdateRejected(codes.FORMERR)


def _canonical(record: Record) -> bytes:
    """Return the RDATA with its target name decompressed."""
    if record.srv is None:
        return record.data
    buffer = dnslib.DNSBuffer()
    record.srv.pack(buffer)
    return bytes(buffer.data)


def _prescan(update: Record) -> None:
    """Validate the form of one update record (section 3.4.1.2)."""
    is_malformed = {
        codes.IN: update.rtype in _META_TYPES,
        _CLASS_ANY: update.ttl or update.data or (update.rtype in _META_TYPES and update.rtype != codes.ANY),
        _CLASS_NONE: update.ttl or update.rtype in _META_TYPES,
    }.get(update.rclass, True)
    size = _ADDRESS_SIZES.get(update.rtype)
    if is_malformed or (size is not None and update.rclass != _CLASS_ANY and len(update.data) != size):
        raise UpdateRejected(codes.FORMERR)
    if update.rtype == codes.SRV and update.rclass != _CLASS_ANY and not update.target:
        raise UpdateRejected(codes.FORMERR)


def _target_instance(updates: tuple[Record, ...], origin: Origin) -> _InstanceKey:
    """Return the single instance that the updates refer to. Raise :class:`UpdateRejected` if there is none."""
    keys = {_instance_of(update, origin) for update in updates}
    keys = {key for key in keys if key is not None} or keys
    owners = (name.parse(update.labels[: -origin.label_count]) for update in updates)
    if len(keys) != 1 or None in keys or len({(parsed.namespace, parsed.service) for parsed in owners}) != 1:
        raise UpdateRefused("it must change exactly one instance; send a message for each")
    return cast("set[_InstanceKey]", keys).pop()


def _instance_of(update: Record, origin: Origin) -> _InstanceKey | None:
    """Return the instance that a record refers to, or ``None`` if the other records determine it.

    Raises:
        UpdateRejected: if the record cannot be written.
    """
    parsed = name.parse(update.labels[: -origin.label_count])
    if update.rtype == codes.SRV:
        if parsed.kind not in (Kind.PORT, Kind.SERVICE):
            raise UpdateRefused("an SRV record must be at the name of a service or of a port")
        if not update.target:
            return None
        target = name.parse(update.target[: -origin.label_count])
        in_zone = update.target[-origin.label_count :] == origin.labels
        if not in_zone or (target.namespace, target.service) != (parsed.namespace, parsed.service):
            raise UpdateRefused("the target of an SRV record must be in the same service")
        parsed = target
    if parsed.kind not in (Kind.HOST, Kind.SERVICE) or update.rtype not in (*_ADDRESS_SIZES, codes.ANY, codes.SRV):
        raise UpdateRefused("only the A, AAAA and SRV records of services and instances, below svc, can be changed")
    if sites.SEPARATOR.encode() in parsed.namespace:  # a mirror namespace has no names
        raise UpdateRefused("the namespace is the mirror of another site")
    id = parsed.host if parsed.kind is Kind.HOST else SERVICE_INSTANCE_ID.encode()
    return parsed.namespace.decode("latin-1"), parsed.service.decode("latin-1"), id.decode("latin-1")


def _apply_updates(record: InstanceRecord | None, key: _InstanceKey, updates: Iterable[Record]) -> Instance:
    """Return the instance after applying all updates in order (section 3.4.2)."""
    hostname = key[2] if "_" in key[2] else None  # no label is derived from an ID with underscores
    spec = Instance(*key, (), hostname=hostname) if record is None else record.spec
    for update in updates:
        if update.rtype == codes.SRV and _port(update)[0] is None and any(port.name for port in spec.ports):
            raise UpdateRefused("the instance has named ports; change the SRV records at their names")
        spec = _apply_srv(spec, update) if update.rtype == codes.SRV else _apply_address(spec, update)
    return spec


def _apply_address(spec: Instance, update: Record) -> Instance:
    if update.rclass == _CLASS_ANY:
        size = _ADDRESS_SIZES.get(update.rtype)
        remaining = [
            existing
            for existing in spec.addresses
            if size is not None and len(ipaddress.ip_address(existing).packed) != size
        ]
        return replace(spec, addresses=tuple(remaining), networks=())
    address = presentation.rdata(update.rtype, update.data)
    others = tuple(existing for existing in spec.addresses if existing != address)
    if update.rclass == _CLASS_NONE:
        return replace(spec, addresses=others, networks=())
    added = spec.addresses if address in spec.addresses else (*spec.addresses, address)
    return replace(spec, addresses=added, networks=(), dns_ttl=min(update.ttl, limits.DNS_TTL_S_MAX))


def _port(update: Record) -> tuple[str | None, Protocol]:
    """Return the port name and protocol from the owner of an SRV record. The service's name is an unnamed TCP port."""
    if not update.labels[0].startswith(b"_"):
        return None, "tcp"
    port, protocol = (label[1:].decode("latin-1") for label in update.labels[:2])
    if protocol not in get_args(Protocol):
        raise UpdateRefused(f"the protocol of a port must be one of {', '.join(get_args(Protocol))}")
    return port, cast(Protocol, protocol)


def _is_at_owner(port: Port, update: Record) -> bool:
    """Return whether the owner of an SRV record refers to this port. Unnamed ports of all protocols share one."""
    port_name, protocol = _port(update)
    return port.name == port_name and (port_name is None or port.protocol == protocol)


def _apply_srv(spec: Instance, update: Record) -> Instance:
    """Delete or set a port. A port has one number, so a new record replaces any previous one."""
    srv = update.srv
    if update.rclass == _CLASS_NONE:
        remaining = [port for port in spec.ports if not _is_at_owner(port, update) or port.port != srv.port]
        return replace(spec, ports=tuple(remaining))
    others = tuple(port for port in spec.ports if not _is_at_owner(port, update))
    if update.rclass == _CLASS_ANY:
        return replace(spec, ports=others)
    port_name, protocol = _port(update)
    return replace(spec, ports=(*others, Port(port_name, srv.port, protocol)), priority=srv.priority, weight=srv.weight)


def _check_no_orphan_port(spec: Instance, updates: Iterable[Record]) -> None:
    """Reject adding a port to an instance without addresses. No such instance can exist, so the port would be lost."""
    added = {_port(update) for update in updates if update.rtype == codes.SRV and update.rclass == codes.IN}
    if any((port.name, port.protocol) in added for port in spec.ports):
        raise UpdateRefused("it adds a port to an instance without an address; add an A or AAAA record too")


def _check_conflicts(key: _InstanceKey, updates: Iterable[Record], source: Store) -> None:
    """Reject an update that could not take effect.

    Examples are deleting another instance's records, or writing to the name of a virtual service.
    """
    namespace, service, id = key
    settings = source.service(namespace, service)
    others = [other.spec for other in source.instances(namespace, service).values() if not _has_name(other.spec, id)]
    matches_generated_label = id.startswith(name.UNIQUE_PREFIX) and any(
        name.unique_label(spec.id) == id.encode() for spec in others
    )
    if (namespace, service) == OWN_SERVICE or matches_generated_label:
        raise UpdateRefused("the cluster generates this name")
    at_service = id == SERVICE_INSTANCE_ID or any(
        update.labels[0] == service.encode("latin-1") and update.rtype == codes.SRV for update in updates
    )
    if at_service and settings is not None and settings.spec.type != "headless":
        raise UpdateRefused("the service is not headless, so the records at its name come from its settings")
    removals = [update for update in updates if update.rclass != codes.IN and update.rtype != codes.SRV]
    if removals:
        addresses = {
            other
            for spec in others
            if id == SERVICE_INSTANCE_ID or name.hostname(spec) == id
            for other in spec.addresses
        }
        types = {codes.AAAA if ":" in address else codes.A for address in addresses if not is_host_name(address)}
        if any(_removes(update, addresses, types) for update in removals):
            raise UpdateRefused("it would delete the address of another instance; use that instance's own name")


def _removes(update: Record, addresses: set[str], types: set[int]) -> bool:
    """Return whether an update would delete an address that another instance has at the same name."""
    if update.rclass == _CLASS_NONE:
        return presentation.rdata(update.rtype, update.data) in addresses
    return update.rtype in types or (update.rtype == codes.ANY and bool(addresses))
