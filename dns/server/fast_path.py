"""Level 2: the answers that make up nearly all misses, in a few slices of bytes each.

Pure. A question that differs from one seen before only in its name has a *shape* that is known: flags, type, class and
EDNS, all read and judged by :mod:`discovery.dns.protocol.message` the first time. For such a question this module walks the labels
and answers three things: no such name, no such type, A and AAAA of a service. For anything else it says ``None``, and
the general way (:mod:`discovery.dns.lookup.answer`, :mod:`discovery.dns.protocol.message`) answers the same, slower.

Where a name ends is guessed by its first zero byte; a label may hold one too. The walk shows: only when the labels end
exactly where the zone's begin is the guess right, and then all that follows is too.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Sequence
from itertools import accumulate
from typing import Final, NamedTuple

from discovery.dns.lookup import consul
from discovery.dns.protocol import codes, message
from discovery.dns.protocol.message import Query
from discovery.dns.protocol.name import LABEL_BYTES_MAX, NAME_BYTES_MAX, NS_LABELS
from discovery.dns.server.cache import ROTATIONS_MAX, ResponseCache, set_size
from discovery.dns.server.nxdomain_cache import NxdomainCache
from discovery.dns.zone import catalog
from discovery.dns.zone.catalog import Catalog, Origin
from discovery.dns.zone.instance import ENTIRE_SERVICE, Addresses, Dependency, PublishedInstance, srv_rdata
from discovery.dns.zone.service import ServiceView
from discovery.dns.zone.settings import Settings

TEMPLATES_MAX: Final = 4096
NAMESPACES_MAX: Final = 4096
_UNDERSCORE: Final = ord("_")
_AFTER_ID: Final = struct.Struct("!HHHHH")  # flags and four counts
_TYPE_CLASS_TTL: Final = struct.Struct("!HHI")
_NAME_AT: Final = message.HEADER_BYTES - 2  # offsets here count from behind the id
_FIRST_LABEL_END_MAX: Final = _NAME_AT + 1 + LABEL_BYTES_MAX
_TYPE_BYTES: Final = 4
_QUESTION_POINTER: Final = b"\xc0\x0c"
_RECORD_HEAD_BYTES: Final = 10  # a pointer, type, class, TTL
_TYPE_BY_SIZE: Final = {size: rtype for rtype, size in catalog.ADDRESS_SIZES.items()}
_RECORD_BYTES: Final = {codes.A: 12 + 4, codes.AAAA: 12 + 16}
_BELOW_ZONE: Final = frozenset({b"dns-version", b"dns", b"svc"})


class Template(NamedTuple):
    """All of a question but its name, and what an answer to it has of it."""

    rtype: int
    flags: int
    nxdomain_header: bytes  # header behind the id of "no such name"
    nodata_header: bytes  # of "no such type"
    opt: bytes
    bytes_max: int  # of a reply without its id


class _Apex:
    """A zone as denials name it: its SOA behind each length of a question, and the end of its names."""

    __slots__ = ("_soa", "_soas", "suffix")

    def __init__(self, origin: Origin, serial: int) -> None:
        self.suffix = origin.wire
        self._soa = _TYPE_CLASS_TTL.pack(codes.SOA, codes.IN, catalog.NEGATIVE_TTL_S) + origin.soa(serial)
        self._soas: dict[int, bytes] = {}

    def record(self, end: int) -> bytes:
        """The SOA for a question whose name ends at ``end``: its owner, the apex, is a pointer into it."""
        soa = self._soas.get(end)
        if soa is None:
            apex = 0xC000 | end + 2 - len(self.suffix)
            soa = self._soas[end] = apex.to_bytes(2, "big") + self._soa
        return soa


class _Request(NamedTuple):
    """One question on its way through this module."""

    key: bytes  # of its replies in the cache
    body: bytes
    end: int
    template: Template
    labels: list[bytes]  # below the zone
    view: ServiceView
    settings: Settings


class FastPath:
    """Composes what it can, and tells the cache.

    Args:
        cache: takes every answer that belongs to a name that exists.

    Attributes:
        answered: how many answers said anything but "no such name".
        denials: what was said of services that do not exist, for all that are like them.
    """

    def __init__(self, cache: ResponseCache) -> None:
        self._nxdomain_count = 0
        self.noerror_count = 0
        self.nxdomain_cache: Final = NxdomainCache()
        self._cache = cache
        self._templates: dict[bytes, Template] = {}
        self._origin: Origin | None = None
        self._suffix = b""
        self._serial = -1
        self._apex: _Apex | None = None
        self._consul: _Apex | None = None  # of the zone with names in Consul's form
        self._namespaces: dict[bytes, bytes] = {}  # by what stands behind the service's label, zone included

    @property
    def nxdomain_count(self) -> int:
        """How many answers said "no such name"."""
        return self._nxdomain_count + self.nxdomain_cache.hits

    def clear(self) -> None:
        """Forget shapes: what is told in an OPT has changed."""
        self._templates.clear()
        self.nxdomain_cache.clear()

    def refresh(self, catalogue: Catalog) -> None:
        """Answer from ``catalogue`` as it is now. Cheap when nothing has changed."""
        serial = catalogue.serial
        if serial == self._serial and catalogue.origin is self._origin:
            return
        origin = self._origin = catalogue.origin
        self._serial = serial
        self.nxdomain_cache.clear()  # they hold the SOA
        self._suffix = origin.wire
        self._apex = _Apex(origin, serial)
        self._consul = None if origin.consul is None else _Apex(origin.consul, serial)
        self._cache.serial = (serial & 0xFFFFFFFF).to_bytes(4, "big")

    def add_template(self, packet: bytes, query: Query, opt: bytes, bytes_max: int) -> None:
        """Remember the shape of a question that was read and is common (:func:`discovery.dns.server.cache.is_cacheable`).

        Args:
            packet: the question with its id.
            opt: record of ours for such a question, ``b""`` for none.
            bytes_max: largest reply, id included.
        """
        if len(self._templates) >= TEMPLATES_MAX:
            self._templates.clear()
        flags = message.QR | message.AA | query.ra_flag | query.flags & (message.RD | message.CD)
        additional = 1 if opt else 0
        denied = _AFTER_ID.pack(flags | codes.NXDOMAIN, 1, 0, 1, additional)
        empty = _AFTER_ID.pack(flags, 1, 0, 1, additional)
        behind_name = message.HEADER_BYTES + len(query.question) - _TYPE_BYTES
        key = packet[2 : message.HEADER_BYTES] + packet[behind_name:]
        self._templates[key] = Template(query.rtype, flags, denied, empty, opt, bytes_max - 2)

    def respond(self, catalogue: Catalog, rest: bytes, end: int, tag: bytes = b"") -> bytes | None:
        """The reply behind its id, or ``None``: ask the general way.

        Args:
            catalogue: as the client sees it.
            rest: a question behind its id, in lower case.
            end: in ``rest``, behind the first zero byte of the name.
            tag: before ``rest`` in the key of the reply, see :mod:`discovery.dns.server.cache`.
        """
        shape = self._templates.get(rest[:_NAME_AT] + rest[end:])
        stop = end - len(self._suffix)
        if shape is None or end - _NAME_AT > NAME_BYTES_MAX:
            return None
        if stop < _NAME_AT or rest[stop:end] != self._suffix:
            return None if self._consul is None else self._consul_nxdomain(catalogue, self._consul, shape, rest, end)
        behind = _NAME_AT + 1 + rest[_NAME_AT]
        namespace = self._namespaces.get(rest[behind:end])
        if namespace is not None and behind <= _FIRST_LABEL_END_MAX:
            labels = [rest[_NAME_AT + 1 : behind], namespace, b"svc"]
            absent = catalogue.find(namespace, labels[0]) is None and labels[0][0] != _UNDERSCORE
        else:
            walked = self._split_labels(rest, stop)
            if walked is None:
                return None
            labels = walked
            absent = is_nxdomain(catalogue, labels)
            if len(labels) == 3 and labels[2] == b"svc" and catalogue.has_namespace(labels[1]):
                self._remember_namespace(rest[behind:end], labels[1])
        if absent:
            reply = self._negative(self._apex, shape, shape.nxdomain_header, rest, end)
            self._nxdomain_count += reply is not None
            if reply is not None and namespace is not None:
                self.nxdomain_cache.put(namespace, rest, reply)
            return reply
        compose = _BY_LABEL_COUNT.get(len(labels))
        view = catalogue.find(labels[-2], labels[-3]) if compose is not None else None
        if compose is None or view is None or view.external_name() is not None:
            return None
        reply = compose(self, _Request(tag + rest, rest, end, shape, labels, view, catalogue.origin.settings))
        self.noerror_count += reply is not None
        return reply

    def _consul_nxdomain(self, catalogue: Catalog, apex: _Apex, shape: Template, rest: bytes, end: int) -> bytes | None:
        """No such name in Consul's form; whatever exists there is asked for the general way, once until it is ready."""
        stop = end - len(apex.suffix)
        labels = self._split_labels(rest, stop) if stop > _NAME_AT and rest[stop:end] == apex.suffix else None
        if not labels or not consul.is_nxdomain(catalogue, tuple(labels)):
            return None
        reply = self._negative(apex, shape, shape.nxdomain_header, rest, end)
        self._nxdomain_count += reply is not None
        return reply

    @staticmethod
    def _split_labels(rest: bytes, stop: int) -> list[bytes] | None:
        """The labels of the name up to ``stop``, when they end exactly there."""
        labels = []
        at = _NAME_AT
        while at < stop:
            size = rest[at]
            past = at + 1 + size
            labels.append(rest[at + 1 : past])
            at = past
            if size > LABEL_BYTES_MAX:
                return None
        return labels if at == stop else None

    def _remember_namespace(self, behind: bytes, namespace: bytes) -> None:
        """Remember what stands behind a service's label: most names, and most that do not exist, end as others do."""
        if len(self._namespaces) >= NAMESPACES_MAX:
            self._namespaces.clear()
        self._namespaces[behind] = namespace

    @staticmethod
    def _negative(apex: _Apex | None, shape: Template, header: bytes, rest: bytes, end: int) -> bytes | None:
        assert apex is not None
        reply = b"".join((header, rest[_NAME_AT : end + _TYPE_BYTES], apex.record(end), shape.opt))
        return reply if len(reply) <= shape.bytes_max else None

    def _nodata(self, asked: _Request, facet: Dependency) -> bytes | None:
        """No such type."""
        reply = self._negative(self._apex, asked.template, asked.template.nodata_header, asked.body, asked.end)
        if reply is not None:
            self._cache.put_negative(asked.key, asked.view, reply, len(asked.template.opt), facet)
        return reply

    def _service(self, asked: _Request) -> bytes | None:
        """A and AAAA of a service."""
        if asked.template.rtype not in _RECORD_BYTES:
            return None
        view = asked.view
        return self._addresses(asked, view.virtual if view.is_virtual() else view.addresses, asked.template.rtype)

    def _host(self, asked: _Request) -> bytes | None:
        """A and AAAA of one instance, or of those that share its hostname."""
        label = asked.labels[0]
        there = asked.view.hosts.get(label)
        rtype = asked.template.rtype
        if there is None or rtype not in _RECORD_BYTES:
            return None
        if not isinstance(there, PublishedInstance):
            return self._addresses(asked, there.addresses, label)
        size = catalog.ADDRESS_SIZES[rtype]
        data = [one for one in there.addresses if len(one) == size]
        own = there.spec.dns_ttl
        ttl = asked.view.ttl_cap(asked.settings.ttl)
        if not data:
            return self._nodata(asked, label)
        return self._positive(asked, data, ttl if own is None else min(own, ttl), label)

    def _addresses(self, asked: _Request, addresses: Addresses, facet: Dependency) -> bytes | None:
        rtype = asked.template.rtype
        rotor = addresses.of_type(rtype)
        count = min(len(rotor), asked.settings.max_answers) if rotor is not None else 0
        if rotor is None or not count:
            return self._nodata(asked, facet)
        size = asked.end + _TYPE_BYTES + count * _RECORD_BYTES[rtype] + len(asked.template.opt)
        if size > asked.template.bytes_max:
            return None  # TC: the general way deals its own
        ttl = rotor.ttls.minimum(asked.view.ttl_cap(asked.settings.ttl))
        return self._positive(asked, rotor.select(count), ttl, facet)

    def _positive(
        self,
        asked: _Request,
        data: list[bytes],
        ttl: int,
        facet: Dependency,
        more: bytes = b"",
        others: int = 0,
        ranked: bool = False,
    ) -> bytes:
        """``data``: of one set, that of the question; ``more``: ``others`` additional records.

        ``ranked``: the records are in priority order, so rotating the reply does not give the next one.
        """
        rest, end, shape = asked.body, asked.end, asked.template
        head = _QUESTION_POINTER + _TYPE_CLASS_TTL.pack(shape.rtype, codes.IN, ttl)
        header = _AFTER_ID.pack(shape.flags, 1, len(data), 0, others + (1 if shape.opt else 0))
        start = header + rest[_NAME_AT : end + _TYPE_BYTES]
        records = head + head.join(data)
        more += shape.opt
        reply = b"".join((start, records, more))
        size = set_size(len(data), asked.settings.max_answers)
        if size > ROTATIONS_MAX or ranked:
            self._cache.put(asked.key, asked.view, size, reply, facet)
        else:  # every order at once, the one that is given now last
            turned = _rotations(start, records, more, [len(head) + len(one) for one in data[:-1]])
            self._cache.put_all(asked.key, asked.view, [*turned, reply], facet)
        return reply

    def _port(self, asked: _Request) -> bytes | None:
        """SRV of a named port of a headless service (section 2.4.2), with the addresses of its targets."""
        view, labels, shape = asked.view, asked.labels, asked.template
        if view.is_virtual():
            return None
        if shape.rtype in _RECORD_BYTES:
            return self._nodata(asked, ENTIRE_SERVICE)
        if shape.rtype != codes.SRV:
            return None
        rotor = view.ports[labels[1][1:]][labels[0][1:]]
        made = self._srv_records(asked, rotor.select_by_priority(asked.settings.max_answers))
        if made is None:  # TC, or an instance with that name twice: the general way deals its own
            rotor.undo_select()
            return None
        data, more, others = made
        ttl = rotor.ttls.minimum(view.ttl_cap(asked.settings.ttl))
        return self._positive(asked, data, ttl, ENTIRE_SERVICE, more, others, rotor.has_mixed_priorities)

    def _srv_records(self, asked: _Request, members: list[PublishedInstance]) -> tuple[list[bytes], bytes, int] | None:
        """Record data, additional records and their number, when all of it fits."""
        view, labels = asked.view, asked.labels
        ttl_cap = view.ttl_cap(asked.settings.ttl)
        protocol, port = labels[1][1:], labels[0][1:]
        service = (_NAME_AT + 2 + len(labels[0]) + len(labels[1]) + 2 | 0xC000).to_bytes(2, "big")
        size = asked.end + _TYPE_BYTES + len(asked.template.opt)
        data, glue = [], []
        for member in members:
            numbers = list(member.port_numbers(protocol, port))
            if len(numbers) != 1:
                return None
            target = view.target(member)
            owner = bytes((len(target),)) + target
            spec = member.spec
            data.append(srv_rdata(spec.priority, spec.weight, numbers[0], owner + view.wire))
            ttl = ttl_cap if spec.dns_ttl is None else min(spec.dns_ttl, ttl_cap)
            glue.append((owner + service, ttl, member.addresses))
            size += _RECORD_HEAD_BYTES + len(data[-1])
            if size > asked.template.bytes_max:
                return None
        more = _additional(glue, size - len(asked.template.opt) + 2)
        size += sum(map(len, more))
        return (data, b"".join(more), len(more)) if size <= asked.template.bytes_max else None


def _rotations(start: bytes, records: bytes, more: bytes, sizes: list[int]) -> list[bytes]:
    """Replies with ``records`` in every other order; ``sizes``: of each record but the last."""
    twice, length = records + records, len(records)
    return [b"".join((start, twice[at : at + length], more)) for at in accumulate(sizes)]


def _additional(glue: list[tuple[bytes, int, tuple[bytes, ...]]], at: int) -> list[bytes]:
    """Address records by owner, TTL and data, A before AAAA; the first is at offset ``at`` of the message.

    An owner's later records point to its first.
    """
    records = []
    for owner, ttl, addresses in glue:
        for one in addresses if len(addresses) == 1 else sorted(addresses, key=len):  # stable: as they were given
            records.append(owner + _TYPE_CLASS_TTL.pack(_TYPE_BY_SIZE[len(one)], codes.IN, ttl) + one)
            if len(owner) > 2:
                owner = (0xC000 | at).to_bytes(2, "big")
            at += len(records[-1])
    return records


_BY_LABEL_COUNT: Final[dict[int, Callable[[FastPath, _Request], bytes | None]]] = {
    3: FastPath._service,
    4: FastPath._host,
    5: FastPath._port,
}


def is_nxdomain(catalogue: Catalog, labels: Sequence[bytes]) -> bool:
    """Whether a name surely does not exist, by the grammar of :func:`discovery.dns.protocol.name.parse`, in O(1).

    Args:
        labels: below the zone, lower case.

    ``False`` is no answer: ask the general way.
    """
    count = len(labels)
    if count < 3 or count > 6:
        return count > 6 or _is_nxdomain_near_apex(catalogue, labels)
    if labels[-1] != b"svc":
        return True
    view = catalogue.find(labels[-2], labels[-3])
    if view is None:
        return labels[-3][0] != _UNDERSCORE  # a name to browse may be there
    if count == 3:
        return False
    first = labels[0]
    if count == 4 and not first.startswith(b"_"):
        return first not in view.hosts
    if count == 6:  # to browse, or nothing
        return not (labels[1].startswith(b"_") and labels[2].startswith(b"_"))
    if view.is_virtual():
        return False
    if count == 4:
        return first[1:] not in view.ports
    protocol = labels[1]
    underscores = first.startswith(b"_") and protocol.startswith(b"_")
    return not underscores or first[1:] not in view.ports.get(protocol[1:], ())


def _is_nxdomain_near_apex(catalogue: Catalog, labels: Sequence[bytes]) -> bool:
    """The same for at most two labels."""
    if len(labels) < 2:
        return bool(labels) and labels[0] not in _BELOW_ZONE
    if labels[1] != b"svc":
        return tuple(labels) != NS_LABELS
    return not catalogue.has_namespace(labels[0])
