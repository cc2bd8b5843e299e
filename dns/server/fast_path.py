"""The fast path: builds the most common uncached responses by joining byte slices. No I/O.

A *template* holds everything about a query except its name: flags, type, class and EDNS. It is created after the
general path (:mod:`discovery.dns.lookup.answer`, :mod:`discovery.dns.protocol.message`) has parsed and validated one
such query. For later queries with the same template, this module splits the name and builds NXDOMAIN, NODATA, A, AAAA
and SRV responses. For anything else it returns ``None``, and the general path takes over. Both paths must produce the
same bytes, except that each advances the rotation of a plan (:mod:`discovery.dns.zone.plan`) in its own way.

The end of the name is found by searching for the first zero byte. A label may also contain a zero byte, so the result
is accepted only if the label lengths lead exactly to the zone's suffix.

A *roster* is one service, indexed for lookups. A *rotation* is one round-robin order of its records.
"""

import struct
from collections.abc import Callable, Sequence
from itertools import accumulate
from typing import Final, NamedTuple

from discovery.dns import mounted
from discovery.dns.protocol import codes, message
from discovery.dns.protocol.message import Query
from discovery.dns.protocol.name import LABEL_BYTES_MAX, NAME_BYTES_MAX, NS_LABELS, TAG_LABEL, Kind, parse
from discovery.dns.server.cache import ROTATIONS_MAX, TAGGED, ResponseCache, cookie_reserve, set_size
from discovery.dns.server.nxdomain_cache import NxdomainCache
from discovery.dns.zone.catalog import ADDRESS_SIZES, Catalog, has_namespace
from discovery.dns.zone.instance import ENTIRE_SERVICE, Addresses, Dependency, PublishedInstance
from discovery.dns.zone.origin import NEGATIVE_TTL_S, Origin
from discovery.dns.zone.plan import AnswerPlan, Group
from discovery.dns.zone.selector import Pool
from discovery.dns.zone.service import ServiceRoster
from discovery.dns.zone.service_addresses import NO_OFFER
from discovery.dns.zone.settings import DnsSettings

TEMPLATES_MAX: Final = 4096
NAMESPACES_MAX: Final = 4096
_UNDERSCORE: Final = ord("_")
_AFTER_ID: Final = struct.Struct("!HHHHH")  # flags and four counts
_TYPE_CLASS_TTL: Final = struct.Struct("!HHI")
_NAME_AT: Final = message.HEADER_BYTES - 2  # offsets in this module are relative to the end of the ID
_FIRST_LABEL_END_MAX: Final = _NAME_AT + 1 + LABEL_BYTES_MAX
_TYPE_BYTES: Final = 4
_QUESTION_POINTER: Final = b"\xc0\x0c"
_RECORD_HEAD_BYTES: Final = 10  # a pointer, type, class, TTL
_TYPE_BY_SIZE: Final = {size: rtype for rtype, size in ADDRESS_SIZES.items()}
_RECORD_BYTES: Final = {codes.A: 12 + 4, codes.AAAA: 12 + 16}
_BELOW_ZONE: Final = frozenset({b"dns-version", b"dns", b"svc"})  # the labels that exist directly below the apex


class Template(NamedTuple):
    """The precomputed parts of the responses to queries that differ only in their name."""

    rtype: int
    flags: int
    nxdomain_header: bytes  # without the ID
    nodata_header: bytes
    opt: bytes
    bytes_max: int  # the size limit of a response without its ID


class _Apex:
    """A zone's wire name, and its SOA record for negative responses, cached per length of the query name."""

    __slots__ = ("_soa", "_soas", "origin", "suffix")

    def __init__(self, origin: Origin, serial: int) -> None:
        self.origin = origin
        self.suffix = origin.wire
        self._soa = _TYPE_CLASS_TTL.pack(codes.SOA, codes.IN, NEGATIVE_TTL_S) + origin.soa(serial)
        self._soas: dict[int, bytes] = {}

    def record(self, end: int) -> bytes:
        """Return the SOA for a query name that ends at ``end``. Its owner is a pointer to the apex within that name."""
        soa = self._soas.get(end)
        if soa is None:
            apex = 0xC000 | end + 2 - len(self.suffix)
            soa = self._soas[end] = apex.to_bytes(2, "big") + self._soa
        return soa


class _Request(NamedTuple):
    """The state of one query in the fast path."""

    key: bytes  # the key in the response cache
    body: bytes  # the query without its ID
    end: int  # the offset in ``body`` after the name
    template: Template
    labels: list[bytes]  # relative to the apex
    roster: ServiceRoster
    settings: DnsSettings


class FastPath:
    """Builds common responses and stores them in the response cache.

    Args:
        cache: receives every response for a name that exists.

    Attributes:
        noerror_count: NOERROR responses built.
        nxdomain_cache: NXDOMAIN responses, reused for names with another first label.
    """

    def __init__(self, cache: ResponseCache) -> None:
        self._nxdomain_count = 0
        self.noerror_count = 0
        self.nxdomain_cache: Final = NxdomainCache(cache)
        self._cache = cache
        self._templates: dict[bytes, Template] = {}
        self._origin: Origin | None = None
        self._suffix = b""
        self._serial = -1
        self._apex: _Apex | None = None
        self._consul: list[_Apex] = []  # for each name of the Consul zone
        self._namespaces: dict[bytes, bytes] = {}  # keyed by the wire name after the service label

    @property
    def nxdomain_count(self) -> int:
        """The number of NXDOMAIN responses served, except those from the response cache."""
        return self._nxdomain_count + self.nxdomain_cache.hits

    def clear(self) -> None:
        """Discard the templates and cached NXDOMAIN responses, because their OPT record has changed."""
        self._templates.clear()
        self.nxdomain_cache.clear()

    def refresh(self, catalog: Catalog) -> None:
        """Update the SOA records after a change of the serial or the zone. Cheap if nothing has changed."""
        serial = catalog.serial
        if serial == self._serial and catalog.origin is self._origin:
            return
        if catalog.origin is not self._origin:
            self.nxdomain_cache.clear()
        origin = self._origin = catalog.origin
        self._serial = serial
        self._suffix = origin.wire
        self._apex = _Apex(origin, serial)
        self._consul = [_Apex(consul_zone, serial) for consul_zone in origin.consul]
        self._cache.serial[:] = self.nxdomain_cache.serial = (serial & 0xFFFFFFFF).to_bytes(4, "big")

    def add_template(self, body: bytes, query: Query, opt: bytes, bytes_max: int) -> None:
        """Create the template for a query in its :func:`discovery.dns.server.cache.common_form`.

        Args:
            body: the encoded query without its ID.
            opt: the OPT record of the response, or ``b""``.
            bytes_max: the size limit of the response, including its ID.
        """
        if len(self._templates) >= TEMPLATES_MAX:
            self._templates.clear()
        flags = message.QR | message.AA | query.ra_flag | query.flags & (message.RD | message.CD)
        additional = 1 if opt else 0
        nxdomain_header = _AFTER_ID.pack(flags | codes.NXDOMAIN, 1, 0, 1, additional)
        nodata_header = _AFTER_ID.pack(flags, 1, 0, 1, additional)
        key = body[:_NAME_AT] + body[_NAME_AT + len(query.question) - _TYPE_BYTES :]
        self._templates[key] = Template(query.rtype, flags, nxdomain_header, nodata_header, opt, bytes_max - 2)

    def respond(self, catalog: Catalog, body: bytes, end: int, tag: bytes = b"") -> bytes | None:
        """Return the response without its ID, or ``None`` if the general path must handle the query.

        Args:
            catalog: the catalog for the client's network.
            body: the query without its ID, with the name in lower case.
            end: the offset in ``body`` after the first zero byte of the name.
            tag: the network tag that prefixes the cache key, see :mod:`discovery.dns.server.cache`.
        """
        template = self._templates.get(body[:_NAME_AT] + body[end:])
        stop = end - len(self._suffix)
        if template is None or end - _NAME_AT > NAME_BYTES_MAX:
            return None
        if stop < _NAME_AT or body[stop:end] != self._suffix:
            for apex in self._consul:
                if body.endswith(apex.suffix, _NAME_AT + 1, end):
                    return self._consul_nxdomain(catalog, apex, template, body, end)
            return None
        label_end = _NAME_AT + 1 + body[_NAME_AT]
        namespace = self._namespaces.get(body[label_end:end])
        if namespace is not None and label_end <= _FIRST_LABEL_END_MAX:
            labels = [body[_NAME_AT + 1 : label_end], namespace, b"svc"]
            roster = catalog.find(namespace, labels[0])
            is_absent = roster is None and _UNDERSCORE not in labels[0]
        else:
            roster = None
            split = self._split_labels(body, stop)
            if split is None:
                return None
            labels = split
            if len(labels) > 4 and labels[-4] == TAG_LABEL and (roster := catalog.find(labels[-2], labels[-3])):
                request = _Request(tag + body, body, end, template, labels, roster, catalog.origin.settings)
                return self._tagged(catalog, request)
            if labels and labels[-1] != b"svc" and labels[-1] in catalog.aliases.top_labels:
                return None  # an alias or a static record may match
            is_absent = is_nxdomain(catalog, labels)
            if len(labels) == 3 and labels[2] == b"svc" and catalog.has_namespace(labels[1]):
                self._remember_namespace(body[label_end:end], labels[1])
        offers = catalog.offers
        if offers is not None and len(labels) == 3 and offers.find(labels[1], labels[0]) is not NO_OFFER:
            return None
        if is_absent:
            return self._nxdomain(catalog, labels, template, body, end)
        build = _BY_LABEL_COUNT.get(len(labels))
        if roster is None and build is not None:
            roster = catalog.find(labels[-2], labels[-3])
        if build is None or roster is None or roster.external_name() is not None:
            return None
        request = _Request(tag + body, body, end, template, labels, roster, catalog.origin.settings)
        if roster.selects() and len(labels) != 4:  # HOST.SERVICE.NAMESPACE.svc involves no selection
            if len(labels) > 3 and roster.failover:  # the port may exist only at another site
                return None
            reply = build(self, request) if roster.is_virtual() else self._with_policy(catalog, request)
        else:
            reply = build(self, request)
        self.noerror_count += reply is not None
        return reply

    def _with_policy(self, catalog: Catalog, request: _Request) -> bytes | None:
        """Build the response for the name of a headless service with a policy or suspects, or for that of its port."""
        labels, pool = request.labels, request.roster.selector(catalog.origin).pool(())
        key = (labels[1][1:], labels[0][1:]) if len(labels) > 3 else None
        return None if pool is None else self._selected(request, pool, key, ENTIRE_SERVICE)

    def _tagged(self, catalog: Catalog, request: _Request) -> bytes | None:
        """Build the response to a tag query for a service that exists."""
        parsed = parse(tuple(request.labels))
        if parsed.kind not in (Kind.TAGGED_SERVICE, Kind.TAGGED_PORT):
            return None
        selector = request.roster.selector(catalog.origin)
        pool = selector.pool(parsed.tags)
        key = (parsed.protocol, parsed.port) if parsed.kind is Kind.TAGGED_PORT else None
        if pool is not None and (key is None or key in pool.ports()):
            reply = self._selected(request, pool, key, TAGGED)
            self.noerror_count += reply is not None
            return reply
        if request.roster.failover or (key is None and selector.has_name_below(parsed.tags)):
            return None
        return self._nxdomain(catalog, request.labels, request.template, request.body, request.end)

    def _selected(
        self, request: _Request, pool: Pool, key: tuple[bytes, bytes] | None, dependency: Dependency
    ) -> bytes | None:
        """Build the response from the plan of a pool. ``key`` is the port in the name, if it has one.

        No group is drawn before it is certain that all can be served here. Otherwise the general path would draw again,
        which favors the groups that are short enough.
        """
        rtype = request.template.rtype
        if rtype in _RECORD_BYTES:
            if key is None and (addresses := pool.addresses(rtype)) is not None:
                return self._planned_addresses(request, addresses, dependency)
            return self._nodata(request, dependency) if key or pool.addresses(codes.CNAME) is None else None
        plan = pool.instances(rtype, key) if rtype == codes.SRV and key is not None else None
        if plan is None:
            return None
        ttl = plan.ttl_below(request.roster.ttl_cap(request.settings))
        head, template = _QUESTION_POINTER + _TYPE_CLASS_TTL.pack(rtype, codes.IN, ttl), request.template
        bytes_max = template.bytes_max - cookie_reserve(plan, template.opt)

        encoded: dict[Group[PublishedInstance], tuple[dict[PublishedInstance, bytes], bytes, int]] = {}

        def encode(group: Group[PublishedInstance], instances: list[PublishedInstance]) -> bytes | None:
            if not group.is_small or group not in encoded:  # the rotations of a small group have the same records
                records = self._srv_records(request, instances)
                if records is None:
                    return None
                encoded[group] = (dict(zip(instances, records[0], strict=True)), records[1], records[2])
            by_instance, additional, count = encoded[group]
            data = [by_instance[instance] for instance in instances]
            reply = b"".join((_start(request, len(data), count), head, head.join(data), additional, template.opt))
            return reply if len(reply) <= bytes_max else None

        entry = self._cache.put_plan(request.key, request.roster, plan, encode, dependency)
        return None if entry is None else entry()

    def _planned_addresses(self, request: _Request, plan: AnswerPlan[bytes], dependency: Dependency) -> bytes | None:
        template = request.template
        records_bytes = max([group.size for group in plan.groups]) * _RECORD_BYTES[template.rtype]
        size = request.end + _TYPE_BYTES + records_bytes + len(template.opt) + cookie_reserve(plan, template.opt)
        if size > template.bytes_max:
            return None
        ttl = plan.ttl_below(request.roster.ttl_cap(request.settings))
        head = _QUESTION_POINTER + _TYPE_CLASS_TTL.pack(template.rtype, codes.IN, ttl)

        starts: dict[int, bytes] = {}  # by the number of records

        def encode(group: Group[bytes], data: list[bytes]) -> bytes:
            start = starts.get(len(data)) or starts.setdefault(len(data), _start(request, len(data), 0))
            return head.join((start, *data)) + template.opt

        entry = self._cache.put_plan(request.key, request.roster, plan, encode, dependency)
        if entry is not None:
            return entry()
        group = plan.pick()
        return encode(group, group.select())

    def _nxdomain(
        self, catalog: Catalog, labels: list[bytes], template: Template, body: bytes, end: int
    ) -> bytes | None:
        """Build NXDOMAIN for a name in the main zone, and cache it unless the name is below an existing service."""
        reply = self._negative(self._apex, template, template.nxdomain_header, body, end)
        if reply is not None:
            self._nxdomain_count += 1
            if len(labels) <= 3 or labels[-1] != b"svc" or catalog.find(labels[-2], labels[-3]) is None:
                self.nxdomain_cache.put(labels, body, reply, len(template.opt))
        return reply

    def _consul_nxdomain(
        self, catalog: Catalog, apex: _Apex, template: Template, body: bytes, end: int
    ) -> bytes | None:
        """Return NXDOMAIN for a nonexistent name in the Consul zone, or ``None`` to use the general path."""
        labels = self._split_labels(body, end - len(apex.suffix))
        if not labels or not _is_consul_nxdomain(catalog, apex.origin, tuple(labels)):
            return None
        reply = self._negative(apex, template, template.nxdomain_header, body, end)
        self._nxdomain_count += reply is not None
        return reply

    @staticmethod
    def _split_labels(body: bytes, stop: int) -> list[bytes] | None:
        """Return the labels up to offset ``stop``, or ``None`` if no label ends exactly there."""
        labels = []
        offset = _NAME_AT
        while offset < stop:
            size = body[offset]
            label_end = offset + 1 + size
            labels.append(body[offset + 1 : label_end])
            offset = label_end
            if size > LABEL_BYTES_MAX:
                return None
        return labels if offset == stop else None

    def _remember_namespace(self, suffix: bytes, namespace: bytes) -> None:
        """Remember the suffix after a service label. Most names share one, including those that do not exist."""
        if len(self._namespaces) >= NAMESPACES_MAX:
            self._namespaces.clear()
        self._namespaces[suffix] = namespace

    @staticmethod
    def _negative(apex: _Apex | None, template: Template, header: bytes, body: bytes, end: int) -> bytes | None:
        assert apex is not None
        reply = b"".join((header, body[_NAME_AT : end + _TYPE_BYTES], apex.record(end), template.opt))
        return reply if len(reply) <= template.bytes_max else None

    def _nodata(self, request: _Request, dependency: Dependency) -> bytes | None:
        """Build and cache a NODATA response."""
        reply = self._negative(self._apex, request.template, request.template.nodata_header, request.body, request.end)
        if reply is not None:
            self._cache.put_negative(request.key, request.roster, reply, len(request.template.opt), dependency)
        return reply

    def _service(self, request: _Request) -> bytes | None:
        """Build the A or AAAA response for a service."""
        if request.template.rtype not in _RECORD_BYTES:
            return None
        roster = request.roster
        return self._addresses(
            request, roster.virtual if roster.is_virtual() else roster.addresses, request.template.rtype
        )

    def _host(self, request: _Request) -> bytes | None:
        """Build the A or AAAA response for an instance, or for all instances that share a hostname."""
        label = request.labels[0]
        host = request.roster.hosts.get(label)
        rtype = request.template.rtype
        if host is None or rtype not in _RECORD_BYTES:
            return None
        if not isinstance(host, PublishedInstance):
            return self._addresses(request, host.addresses, label)
        size = ADDRESS_SIZES[rtype]
        data = [address for address in host.addresses if len(address) == size]
        instance_ttl = host.spec.dns_ttl
        ttl = request.roster.ttl_cap(request.settings)
        if not data:
            return self._nodata(request, label)
        return self._positive(request, data, ttl if instance_ttl is None else min(instance_ttl, ttl), label)

    def _addresses(self, request: _Request, addresses: Addresses, dependency: Dependency) -> bytes | None:
        rtype = request.template.rtype
        rotation = addresses.of_type(rtype)
        count = min(len(rotation), request.settings.max_answers) if rotation is not None else 0
        if rotation is None or not count:
            return None if addresses.is_alias() else self._nodata(request, dependency)
        size = request.end + _TYPE_BYTES + count * _RECORD_BYTES[rtype] + len(request.template.opt)
        if size > request.template.bytes_max:
            return None  # needs TC, so leave it to the general path
        ttl = rotation.ttls.minimum(request.roster.ttl_cap(request.settings))
        return self._positive(request, rotation.select(count), ttl, dependency)

    def _positive(
        self,
        request: _Request,
        data: list[bytes],
        ttl: int,
        dependency: Dependency,
        additional: bytes = b"",
        additional_count: int = 0,
        in_priority_order: bool = False,
    ) -> bytes:
        """Build and cache a positive response.

        Args:
            data: the RDATA of the answer RRset.
            additional: the encoded additional section, which has ``additional_count`` records.
            in_priority_order: the records are sorted by priority, so other rotations cannot be derived from them.
        """
        template = request.template
        head = _QUESTION_POINTER + _TYPE_CLASS_TTL.pack(template.rtype, codes.IN, ttl)
        start = _start(request, len(data), additional_count)
        records = head + head.join(data)
        additional += template.opt
        reply = b"".join((start, records, additional))
        size = set_size(len(data), request.settings.max_answers)
        if size > ROTATIONS_MAX or in_priority_order:
            self._cache.put(request.key, request.roster, size, reply, dependency)
        else:  # cache all rotations at once, with the current one last
            rotations = _rotations(start, records, additional, [len(head) + len(item) for item in data[:-1]])
            self._cache.put_all(request.key, request.roster, [*rotations, reply], dependency)
        return reply

    def _port(self, request: _Request) -> bytes | None:
        """Build the SRV response for a named port of a headless service, with the addresses of its targets."""
        roster, labels, template = request.roster, request.labels, request.template
        if roster.is_virtual():
            return None
        if template.rtype in _RECORD_BYTES:
            return self._nodata(request, ENTIRE_SERVICE)
        if template.rtype != codes.SRV:
            return None
        rotation = roster.ports[labels[1][1:]][labels[0][1:]]
        records = self._srv_records(request, rotation.select_by_priority(request.settings.max_answers))
        # The response needs TC, or an instance has an alias or has this port name twice. Leave it to the general path,
        # which advances the round-robin order itself.
        if records is None:
            rotation.undo_select()
            return None
        data, additional, additional_count = records
        ttl = rotation.ttls.minimum(roster.ttl_cap(request.settings))
        return self._positive(
            request, data, ttl, ENTIRE_SERVICE, additional, additional_count, rotation.has_mixed_priorities
        )

    def _srv_records(
        self, request: _Request, instances: list[PublishedInstance]
    ) -> tuple[list[bytes], bytes, int] | None:
        """Return the SRV RDATA, the additional section and its record count, or ``None`` if they do not all fit."""
        roster, labels = request.roster, request.labels
        ttl_cap = roster.ttl_cap(request.settings)
        protocol, port = labels[1][1:], labels[0][1:]
        service = (request.end + 2 - len(roster.wire) | 0xC000).to_bytes(2, "big")
        size = request.end + _TYPE_BYTES + len(request.template.opt)
        data, glue = [], []
        for instance in instances:
            numbers = list(instance.port_numbers(protocol, port))
            if len(numbers) != 1 or instance.alias:
                return None
            target = roster.target(instance)
            owner = bytes((len(target),)) + target
            spec = instance.spec
            data.append(roster.srv_record(spec, spec.priority, numbers[0], owner + roster.wire))
            ttl = ttl_cap if spec.dns_ttl is None else min(spec.dns_ttl, ttl_cap)
            glue.append((owner + service, ttl, instance.addresses))
            size += _RECORD_HEAD_BYTES + len(data[-1])
            if size > request.template.bytes_max:
                return None
        additional = _additional(glue, size - len(request.template.opt) + 2)
        size += sum(map(len, additional))
        return (data, b"".join(additional), len(additional)) if size <= request.template.bytes_max else None


def _start(request: _Request, answers: int, additional: int) -> bytes:
    """Return the header without the ID, and the question, of a positive response."""
    template = request.template
    header = _AFTER_ID.pack(template.flags, 1, answers, 0, additional + (1 if template.opt else 0))
    return header + request.body[_NAME_AT : request.end + _TYPE_BYTES]


def _rotations(start: bytes, records: bytes, additional: bytes, sizes: list[int]) -> list[bytes]:
    """Return a response for each other rotation of ``records``. ``sizes`` has the size of each record but the last."""
    twice, length = records + records, len(records)
    return [b"".join((start, twice[offset : offset + length], additional)) for offset in accumulate(sizes)]


def _additional(glue: list[tuple[bytes, int, tuple[bytes, ...]]], offset: int) -> list[bytes]:
    """Encode address records from (owner, TTL, RDATA), with A before AAAA. The first starts at ``offset``.

    The later records of an owner use a pointer to its first.
    """
    records = []
    for owner, ttl, addresses in glue:
        for address in addresses if len(addresses) == 1 else sorted(addresses, key=len):  # the sort is stable
            records.append(owner + _TYPE_CLASS_TTL.pack(_TYPE_BY_SIZE[len(address)], codes.IN, ttl) + address)
            if len(owner) > 2:
                owner = (0xC000 | offset).to_bytes(2, "big")
            offset += len(records[-1])
    return records


_BY_LABEL_COUNT: Final[dict[int, Callable[[FastPath, _Request], bytes | None]]] = {
    3: FastPath._service,
    4: FastPath._host,
    5: FastPath._port,
}


def _denies_nothing(catalog: Catalog, zone: Origin, relative: tuple[bytes, ...]) -> bool:
    return False


_is_consul_nxdomain: Final = mounted.function("is_consul_nxdomain", _denies_nothing)


def is_nxdomain(catalog: Catalog, labels: Sequence[bytes]) -> bool:
    """Return whether a name certainly does not exist, in O(1). ``False`` means that the general path must decide.

    This mirrors the grammar of :func:`discovery.dns.protocol.name.parse`.

    Args:
        labels: lower-case labels relative to the apex. The last is not a top label of the catalog's aliases.
    """
    count = len(labels)
    if count < 3:
        return _is_nxdomain_near_apex(catalog, labels)
    if labels[-1] != b"svc" or (count > 6 and labels[-4] != TAG_LABEL):
        return True
    roster = catalog.find(labels[-2], labels[-3])
    if roster is None:
        return _UNDERSCORE not in labels[-3]  # else a DNS-SD name or a Consul service may exist there
    if count == 3 or labels[-4] == TAG_LABEL or (roster.settings is not None and _may_fail_over(roster, labels)):
        return False
    first = labels[0]
    if count == 4 and not first.startswith(b"_"):
        return first not in roster.hosts
    if count == 6:  # only DNS-SD instance names have six labels
        return not (labels[1].startswith(b"_") and labels[2].startswith(b"_"))
    if roster.is_virtual():
        return False
    if count == 4:
        return first[1:] not in roster.ports
    protocol = labels[1]
    underscores = first.startswith(b"_") and protocol.startswith(b"_")
    return not underscores or first[1:] not in roster.ports.get(protocol[1:], ())


def _may_fail_over(roster: ServiceRoster, labels: Sequence[bytes]) -> bool:
    """Return whether another site may provide a name below a service: a port name, or a name below ``_site``."""
    return bool(roster.failover) and labels[-4].startswith(b"_")


def _is_nxdomain_near_apex(catalog: Catalog, labels: Sequence[bytes]) -> bool:
    """Like :func:`is_nxdomain`, for at most two labels."""
    if len(labels) < 2:
        return bool(labels) and labels[0] not in _BELOW_ZONE
    if labels[1] != b"svc":
        return tuple(labels) != NS_LABELS
    return not has_namespace(catalog, labels[0])
