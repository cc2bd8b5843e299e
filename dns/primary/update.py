"""Dynamic update (RFC 2136): what a message of a DNS client means for the registry.

Pure. One message is about one instance, that of the name it changes:

- ``web-0.web.default.svc`` A, AAAA: the addresses of the instance ``web-0``;
- ``web.default.svc`` A, AAAA: those of the instance :data:`SERVICE_INSTANCE_ID`, which DNS clients have at the service's name;
- ``_http._tcp.web.default.svc`` SRV, pointing to one of these names: a port of that instance.

Such instances are permanent, and gone with their last address. Lists to browse (PTR), reverse names, TXT and the rest
follow from them and cannot be written. Who heartbeats, or has an instance checked, holds it: others' messages do not
change it.
"""

from __future__ import annotations

import functools
import heapq
import ipaddress
import struct
from collections.abc import Callable, Iterable
from typing import Final, cast, get_args

import msgspec
from msgspec.structs import replace

from discovery import limits
from discovery.command import Deregister, Register
from discovery.dns.lookup import answer
from discovery.dns.lookup.resolver import Source, StoreCatalog
from discovery.dns.protocol import codes, name
from discovery.dns.protocol.name import Kind, Labels, ParsedName
from discovery.dns.zone.catalog import Origin
from discovery.dns.zone.instance import packed
from discovery.model import OWN_SERVICE, Instance, InstanceRecord, Port, Protocol

SERVICE_INSTANCE_ID: Final = "dns"
_ADDRESS_SIZES: Final = {codes.A: 4, codes.AAAA: 16}
_CLASS_NONE: Final = 254  # classes with a meaning of their own here (section 2.4 and 2.5)
_CLASS_ANY: Final = 255
_OLDEST_MAX: Final = 64
_DYNAMIC_KINDS: Final = frozenset(
    (Kind.SERVICE, Kind.HOST, Kind.PORT, Kind.BROWSE_TYPE, Kind.BROWSE_META, Kind.BROWSE_INSTANCE)
)
"""Names whose records come from registrations; others have always the same, or none."""
_META_TYPES: Final = range(128, 256)  # no data of a zone (RFC 6895 section 3.1)
_RR_HEADER: Final = struct.Struct("!HHIH")
_ZONE: Final = struct.Struct("!HH")
_SRV: Final = struct.Struct("!HHH")


class UpdateRejected(Exception):
    """The message changes nothing; ``rcode`` says why."""

    def __init__(self, rcode: int) -> None:
        super().__init__(codes.RCODE_TEXT[rcode])
        self.rcode = rcode


class Record(msgspec.Struct, frozen=True, gc=False):
    """A record of a message. ``data``: whole, with names in it as they came, which only :attr:`target` reads."""

    labels: Labels
    rtype: int
    rclass: int
    ttl: int
    data: bytes
    target: Labels = ()


class Request(msgspec.Struct, frozen=True):
    """An update: what must hold, what is to be done."""

    prerequisites: tuple[Record, ...]
    updates: tuple[Record, ...]


def read(message: bytes, zone: Labels) -> Request:
    """Read a message without its signature.

    Raises:
        Refused: FORMERR, NOTAUTH (another zone), NOTZONE, or REFUSED: it has too many records.
    """
    try:
        _, _, zones, conditions, changes, _ = struct.unpack_from("!HHHHHH", message)
        labels, at = _read_name(message, 12)
        rtype, rclass = _ZONE.unpack_from(message, at)
        at += _ZONE.size
        if zones != 1 or rtype != codes.SOA:
            raise UpdateRejected(codes.FORMERR)
        if labels != zone or rclass != codes.IN:
            raise UpdateRejected(codes.NOTAUTH)
        if conditions + changes > limits.DNS_UPDATE_RECORDS_MAX:
            raise UpdateRejected(codes.REFUSED)
        found = []
        for _ in range(conditions + changes):
            record, at = _read_record(message, at)
            found.append(record)
    except (struct.error, IndexError, name.BadName):
        raise UpdateRejected(codes.FORMERR) from None
    if any(record.labels[-len(zone) :] != zone for record in found):
        raise UpdateRejected(codes.NOTZONE)
    return Request(tuple(found[:conditions]), tuple(found[conditions:]))


def _read_record(message: bytes, at: int) -> tuple[Record, int]:
    labels, at = _read_name(message, at)
    rtype, rclass, ttl, length = _RR_HEADER.unpack_from(message, at)
    at += _RR_HEADER.size
    data = message[at : at + length]
    if len(data) != length:
        raise UpdateRejected(codes.FORMERR)
    target: Labels = ()
    if rtype == codes.SRV and data:
        target, end = _read_name(message, at + _SRV.size)
        if end != at + length:
            raise UpdateRejected(codes.FORMERR)
    return Record(labels, rtype, rclass, ttl, data, target), at + length


def _read_name(message: bytes, at: int) -> tuple[Labels, int]:
    """A name that may end in a pointer, and the offset behind it; pointers lead further back, so there is an end."""
    labels: list[bytes] = []
    after, lowest = 0, at
    while length := message[at]:
        if length >= 0xC0:
            after = after or at + 2
            at = (length & 0x3F) << 8 | message[at + 1]
            if at >= lowest:
                raise name.BadName("a pointer that leads forward")
            lowest = at
            continue
        label = message[at + 1 : at + 1 + length]
        if length > name.LABEL_BYTES_MAX or len(label) != length:
            raise name.BadName("no label")
        labels.append(label.lower())
        at += 1 + length
    if sum(map(len, labels)) + len(labels) + 1 > name.NAME_BYTES_MAX:
        raise name.BadName("longer than 255 octets")
    return tuple(labels), after or at + 1


Command = Register | Deregister


def plan(request: Request, origin: Origin, source: Source) -> Command:
    """The command that an update comes to, in a state; it holds only as long as the instance stays as it is there.

    Raises:
        Refused: a condition does not hold (section 3.2), the form is wrong (3.4.1), or it is not for us to do so.
    """
    catalogue = StoreCatalog(origin, source)
    for condition in request.prerequisites:
        _check_prerequisite(condition, request.prerequisites, catalogue)
    for change in request.updates:
        _prescan(change)
    return _command(_target_instance(request.updates, origin), request.updates, source)


def dependencies(request: Request, origin: Origin, source: Source) -> tuple[_InstanceKey, ...]:
    """What the conditions of a message that has a plan rest on, besides the instance that it changes.

    (Namespace, service, instance id), empty from where on it is all of them. The name of a host stands for the instance
    that messages change by it: what others do that chose the same name might as well have come after. That something
    exists rests on one instance that gives it, the one that was left alone for longest: others may come and go.
    """
    oldest = functools.cache(functools.partial(_oldest_instances, source))
    places = {_dependency(one, origin, oldest) for one in request.prerequisites if not _is_static(one, origin)}
    return tuple(sorted(places - {_target_instance(request.updates, origin)}))


_InstanceKey = tuple[str, str, str]


def _is_static(condition: Record, origin: Origin) -> bool:
    """Whether no registration can change what stands at a name; but each does change the zone's serial."""
    kind = name.parse(condition.labels[: -origin.label_count]).kind
    return kind not in _DYNAMIC_KINDS and (condition.rclass != codes.IN or condition.rtype != codes.SOA)


def _dependency(condition: Record, origin: Origin, oldest: Callable[[str, str], list[Instance]]) -> _InstanceKey:
    place = name.parse(condition.labels[: -origin.label_count])
    namespace, service, host = (one.decode("latin-1") for one in (place.namespace, place.service, place.host))
    if place.kind is Kind.HOST and not host.startswith(name.UNIQUE_PREFIX):
        return namespace, service, host
    if condition.rclass == _CLASS_ANY and service:
        giving = (one.id for one in oldest(namespace, service) if _provides(one, place, condition.rtype))
        return namespace, service, next(giving, "")
    return namespace, service, ""


def _oldest_instances(source: Source, namespace: str, service: str) -> list[Instance]:
    """Some instances that are in the answers of a service, those that changed last at the end."""
    ready = (record for record in source.instances(namespace, service).values() if record.spec.status == "ready")
    found = [record.spec for record in heapq.nsmallest(_OLDEST_MAX, ready, key=lambda record: record.mod_revision)]
    settings = source.service(namespace, service)
    if settings is None or settings.spec.type == "headless":
        return found
    # Its own addresses and ports answer: what is said of an instance holds for them while the settings stay.
    return [replace(one, addresses=settings.spec.virtual_ips, ports=settings.spec.ports) for one in found]


def _provides(spec: Instance, place: ParsedName, rtype: int) -> bool:
    """Whether an instance alone makes it true that there is such a record."""
    if place.kind is Kind.PORT:
        named = {(port.protocol.encode(), port.name.encode()) for port in spec.ports if port.name}
        return rtype in (codes.SRV, codes.ANY) and (place.protocol, place.port) in named
    if place.kind is not Kind.SERVICE:
        return False
    return rtype == codes.ANY or any(_ADDRESS_SIZES.get(rtype) == len(packed(one)) for one in spec.addresses)


def _command(key: _InstanceKey, changes: tuple[Record, ...], source: Source) -> Command:
    record = source.instances(key[0], key[1]).get(key[2])
    if record is not None and (record.lease or record.spec.checks is not None):
        raise UpdateRejected(codes.REFUSED)
    _check_conflicts(key, changes, source)
    if record is not None and not _has_name(record.spec, key[2]):
        if any(change.rclass == codes.IN for change in changes):
            raise UpdateRejected(codes.REFUSED)
        changes = ()  # the name has no records, and to remove what is not there is no error (section 3.4.2)
    spec = _apply_updates(record, key, changes)
    guard = 0 if record is None else record.mod_revision
    if not spec.addresses:
        _check_no_orphan_port(spec, changes)
        return Deregister(*key, if_revision=guard)
    return Register(spec, True, None, True, 0, 0, 0, guard)


def _has_name(spec: Instance, id: str) -> bool:
    """Whether it is the instance that DNS clients mean by ``id``: one of that id with another hostname is not."""
    return spec.id == id and name.hostname(spec) == id


def _check_prerequisite(condition: Record, all_of_them: Iterable[Record], catalogue: StoreCatalog) -> None:
    """One prerequisite (section 3.2.5)."""
    if condition.ttl or (condition.rclass in (_CLASS_ANY, _CLASS_NONE) and condition.data):
        raise UpdateRejected(codes.FORMERR)
    found = answer.resolve(catalogue, condition.labels, condition.rtype).answer[:1]
    held = [rrset for rrset in found if condition.rtype in (codes.ANY, rrset.rtype)]
    if condition.rclass == _CLASS_ANY and not held:
        raise UpdateRejected(codes.NXDOMAIN if condition.rtype == codes.ANY else codes.NXRRSET)
    if condition.rclass == _CLASS_NONE and held:
        raise UpdateRejected(codes.YXDOMAIN if condition.rtype == codes.ANY else codes.YXRRSET)
    if condition.rclass == codes.IN:
        same = [one for one in all_of_them if (one.labels, one.rtype) == (condition.labels, condition.rtype)]
        wanted = {_canonical(one) for one in same if one.rclass == codes.IN}
        if wanted != {data[2:] for rrset in held for data in rrset.data}:
            raise UpdateRejected(codes.NXRRSET)
    elif condition.rclass not in (_CLASS_ANY, _CLASS_NONE):
        raise UpdateRejected(codes.FORMERR)


def _canonical(record: Record) -> bytes:
    """Record data with its names whole."""
    return record.data[: _SRV.size] + name.to_wire(record.target) if record.target else record.data


def _prescan(change: Record) -> None:
    """The form of one change (section 3.4.1.2)."""
    bad = {
        codes.IN: change.rtype in _META_TYPES,
        _CLASS_ANY: change.ttl or change.data or (change.rtype in _META_TYPES and change.rtype != codes.ANY),
        _CLASS_NONE: change.ttl or change.rtype in _META_TYPES,
    }.get(change.rclass, True)
    size = _ADDRESS_SIZES.get(change.rtype)
    if bad or (size is not None and change.rclass != _CLASS_ANY and len(change.data) != size):
        raise UpdateRejected(codes.FORMERR)
    if change.rtype == codes.SRV and change.rclass != _CLASS_ANY and not change.target:
        raise UpdateRejected(codes.FORMERR)


def _target_instance(changes: tuple[Record, ...], origin: Origin) -> _InstanceKey:
    """The one instance that the changes are about. Raises :class:`UpdateRejected`."""
    names = {_instance_of(change, origin) for change in changes}
    names = {one for one in names if one is not None} or names
    places = (name.parse(change.labels[: -origin.label_count]) for change in changes)
    if len(names) != 1 or None in names or len({(place.namespace, place.service) for place in places}) != 1:
        raise UpdateRejected(codes.REFUSED)
    return cast("set[_InstanceKey]", names).pop()


def _instance_of(change: Record, origin: Origin) -> _InstanceKey | None:
    """Whose record it is; ``None``: that is told by the other records. Raises :class:`UpdateRejected`."""
    place = name.parse(change.labels[: -origin.label_count])
    if (place.kind is Kind.PORT) != (change.rtype == codes.SRV):
        raise UpdateRejected(codes.REFUSED)
    if place.kind is Kind.PORT:
        if not change.target:
            return None
        target = name.parse(change.target[: -origin.label_count])
        is_near = change.target[-origin.label_count :] == origin.labels
        if is_near and (target.namespace, target.service) == (place.namespace, place.service):
            place = target
    if place.kind not in (Kind.HOST, Kind.SERVICE) or change.rtype not in (*_ADDRESS_SIZES, codes.ANY, codes.SRV):
        raise UpdateRejected(codes.REFUSED)
    id = place.host if place.kind is Kind.HOST else SERVICE_INSTANCE_ID.encode()
    return place.namespace.decode("latin-1"), place.service.decode("latin-1"), id.decode("latin-1")


def _apply_updates(record: InstanceRecord | None, key: _InstanceKey, changes: Iterable[Record]) -> Instance:
    """The instance after all changes, in their order (section 3.4.2)."""
    spec = Instance(*key, ()) if record is None else record.spec
    for change in changes:
        spec = _SRV_OPERATIONS[change.rclass](spec, change) if change.rtype == codes.SRV else _apply_address(spec, change)
    return spec


def _apply_address(spec: Instance, change: Record) -> Instance:
    if change.rclass == _CLASS_ANY:
        size = _ADDRESS_SIZES.get(change.rtype)
        kept = [one for one in spec.addresses if size is not None and len(ipaddress.ip_address(one).packed) != size]
        return replace(spec, addresses=tuple(kept), networks=())
    address = str(ipaddress.ip_address(change.data))
    others = tuple(one for one in spec.addresses if one != address)
    if change.rclass == _CLASS_NONE:
        return replace(spec, addresses=others, networks=())
    added = spec.addresses if address in spec.addresses else (*spec.addresses, address)
    return replace(spec, addresses=added, networks=(), dns_ttl=min(change.ttl, limits.DNS_TTL_S_MAX))


def _port(change: Record) -> tuple[str, Protocol]:
    """Name and protocol of a port."""
    port, protocol = (label[1:].decode("latin-1") for label in change.labels[:2])
    if protocol not in get_args(Protocol):
        raise UpdateRejected(codes.REFUSED)
    return port, cast(Protocol, protocol)


def _delete_srv_rrset(spec: Instance, change: Record) -> Instance:
    kept = [one for one in spec.ports if (one.name, one.protocol) != _port(change)]
    return replace(spec, ports=tuple(kept))


def _delete_srv_record(spec: Instance, change: Record) -> Instance:
    port, protocol = _port(change)
    number = _SRV.unpack_from(change.data)[2]
    kept = [one for one in spec.ports if one != Port(port, number, protocol)]
    return replace(spec, ports=tuple(kept))


def _add_srv_record(spec: Instance, change: Record) -> Instance:
    """One port has one number, so a record takes the place of that before it."""
    priority, weight, number = _SRV.unpack_from(change.data)
    port, protocol = _port(change)
    ports = (*_delete_srv_rrset(spec, change).ports, Port(port, number, protocol))
    return replace(spec, ports=ports, priority=priority, weight=weight)


_SRV_OPERATIONS: Final = {codes.IN: _add_srv_record, _CLASS_ANY: _delete_srv_rrset, _CLASS_NONE: _delete_srv_record}


def _check_no_orphan_port(spec: Instance, changes: Iterable[Record]) -> None:
    """Refuse a port for an instance without an address: there is no such instance, so the port would be forgotten."""
    added = {_port(change) for change in changes if change.rtype == codes.SRV and change.rclass == codes.IN}
    if any((port.name, port.protocol) in added for port in spec.ports):
        raise UpdateRejected(codes.REFUSED)


def _check_conflicts(key: _InstanceKey, changes: Iterable[Record], source: Source) -> None:
    """Refuse what would not come true: records that another instance gives, names of a virtual service."""
    namespace, service, id = key
    settings = source.service(namespace, service)
    others = [one.spec for one in source.instances(namespace, service).values() if not _has_name(one.spec, id)]
    is_unique = id.startswith(name.UNIQUE_PREFIX) and any(name.unique_label(spec.id) == id.encode() for spec in others)
    if (namespace, service) == OWN_SERVICE or is_unique:
        raise UpdateRejected(codes.REFUSED)
    if id == SERVICE_INSTANCE_ID and settings is not None and settings.spec.type != "headless":
        raise UpdateRejected(codes.REFUSED)
    removals = [change for change in changes if change.rclass != codes.IN and change.rtype != codes.SRV]
    if removals:
        held = {one for spec in others if id == SERVICE_INSTANCE_ID or name.hostname(spec) == id for one in spec.addresses}
        types = {codes.AAAA if ":" in address else codes.A for address in held}
        if any(_removes(change, held, types) for change in removals):
            raise UpdateRejected(codes.REFUSED)


def _removes(change: Record, held: set[str], types: set[int]) -> bool:
    """Whether an address that others have at the name would have to go."""
    if change.rclass == _CLASS_NONE:
        return str(ipaddress.ip_address(change.data)) in held
    return change.rtype in types or (change.rtype == codes.ANY and bool(held))
