"""The wire codec of the query path: parses queries and encodes responses (RFC 1035 section 4). No I/O.

Input is untrusted, so every offset is checked and every loop is bounded by the packet length. A response contains only
complete records. TC is set only if answer records are missing (RFC 2181 section 9). ``docs/decisions/035-dns-codec.md``
explains why this path does not use dnslib.
"""

import struct
from collections.abc import Iterator
from typing import Final, NamedTuple

import msgspec

from discovery.dns.protocol import codes, edns, name
from discovery.dns.protocol.edns import Edns
from discovery.dns.protocol.name import Labels
from discovery.dns.protocol.sections import Response, RRSet

HEADER: Final = struct.Struct("!HHHHHH")
HEADER_BYTES: Final = HEADER.size
_QUESTION: Final = struct.Struct("!HH")
RR_HEADER: Final = struct.Struct("!HHIH")  # TYPE, CLASS, TTL, RDLENGTH
_TYPE_CLASS_TTL: Final = struct.Struct("!HHI")
_POINTER: Final = struct.Struct("!H")

QR: Final = 0x8000
OPCODE: Final = 0x7800
AA: Final = 0x0400
TC: Final = 0x0200
RD: Final = 0x0100
RA: Final = 0x0080
AD: Final = 0x0020
CD: Final = 0x0010
ADDITIONAL_MAX: Final = 4  # OPT, TSIG and two spare
_QUESTION_POINTER: Final = b"\xc0\x0c"
_POINTERS_END: Final = 0x4000
TCP_BYTES_MAX: Final = 65535


class QueryRejected(Exception):
    """The message gets only an error response with ``rcode``."""

    def __init__(self, rcode: int) -> None:
        super().__init__(rcode)
        self.rcode = rcode


class Query(msgspec.Struct, gc=False):
    """A parsed query.

    Args:
        question: the question section in its original letter case (draft-vixie-dnsext-dns0x20). Empty if the query only
            requests a cookie.
        client: the client's address, 4 or 16 bytes. Set only when it is needed.
        idle_s: the idle timeout of the TCP connection, or ``None`` for UDP.
        ra_flag: ``RA`` if forwarding is enabled, else 0.
    """

    ident: int
    flags: int
    labels: Labels
    rtype: int
    rclass: int
    question: bytes
    edns: Edns | None = None
    client: bytes = b""
    idle_s: float | None = None
    ra_flag: int = 0


def parse_query(packet: bytes) -> Query | None:
    """Parse a message from the network.

    1. Return ``None`` for an incomplete header or a response. Responding to a response could cause a loop.
    2. An opcode other than QUERY gets NOTIMP.
    3. There must be exactly one question and no answer or authority records. The exceptions are the SOA of an IXFR
    query (RFC 1995 section 3) and a cookie request without a question (RFC 7873 section 5.4).
    4. There may be one OPT record, owned by the root. Nothing may follow the last record.

    Raises:
        QueryRejected: with FORMERR or NOTIMP, or with NOTAUTH for a TSIG record (RFC 8945 section 5.2.1).
    """
    if len(packet) < HEADER_BYTES:  # 1
        return None
    ident, flags, questions, answers, authorities, additional = HEADER.unpack_from(packet)
    if flags & QR:
        return None
    if flags & OPCODE:  # 2
        raise QueryRejected(codes.NOTIMP)
    if not questions and not answers and not authorities and additional == 1:  # 3
        return _read_cookie(packet, ident, flags)
    if questions != 1 or answers or additional > ADDITIONAL_MAX:
        raise QueryRejected(codes.FORMERR)
    try:
        labels, offset = name.read(packet, HEADER_BYTES)
        rtype, rclass = _QUESTION.unpack_from(packet, offset)
    except name.BadName, struct.error:
        raise QueryRejected(codes.FORMERR) from None
    offset += _QUESTION.size
    rclass = codes.IN if rclass == codes.ANY else rclass  # RFC 1035 section 3.2.5; only IN has records
    query = Query(ident, flags, labels, rtype, rclass, packet[HEADER_BYTES:offset])
    if authorities and not (authorities == 1 and rtype == codes.IXFR):
        raise QueryRejected(codes.FORMERR)
    if authorities or additional:
        _read_records(packet, offset, authorities, additional, query)
    elif offset != len(packet):  # 4
        raise QueryRejected(codes.FORMERR)
    return query


def valid_query(packet: bytes) -> Query | None:
    """Like :func:`parse_query`, but return ``None`` instead of raising an error."""
    try:
        return parse_query(packet)
    except QueryRejected:
        return None


def _read_cookie(packet: bytes, ident: int, flags: int) -> Query:
    query = Query(ident, flags, (), 0, codes.IN, b"")
    _read_records(packet, HEADER_BYTES, 0, 1, query)
    if query.edns is None or query.edns.cookie is None:
        raise QueryRejected(codes.FORMERR)
    return query


def _read_records(packet: bytes, offset: int, authorities: int, additional: int, query: Query) -> None:
    """Validate the records after the question, and store the OPT record in ``query``."""
    signed = False
    for index in range(authorities + additional):
        start = offset
        try:
            offset = name.skip(packet, offset)
            rtype, rclass, ttl, length = RR_HEADER.unpack_from(packet, offset)
        except name.BadName, struct.error:
            raise QueryRejected(codes.FORMERR) from None
        offset += RR_HEADER.size + length
        if offset > len(packet):
            raise QueryRejected(codes.FORMERR)
        if rtype == codes.OPT:
            if index < authorities or query.edns is not None or packet[start]:
                raise QueryRejected(codes.FORMERR)
            try:
                query.edns = edns.read(rclass, ttl, packet[offset - length : offset])
            except edns.BadOptions:
                raise QueryRejected(codes.FORMERR) from None
        signed = signed or rtype == codes.TSIG
    if offset != len(packet):
        raise QueryRejected(codes.FORMERR)
    if signed:
        raise QueryRejected(codes.NOTAUTH)


def error_response(packet: bytes, rcode: int, opt: bytes = b"") -> bytes:
    """Return a response with only a header and ``opt``. It repeats the ID, opcode, RD and CD of ``packet``.

    ``packet`` must have a complete header.
    """
    ident, flags = struct.unpack_from("!HH", packet)
    return HEADER.pack(ident, QR | flags & (OPCODE | RD | CD) | rcode & 0xF, 0, 0, 0, 1 if opt else 0) + opt


class RecordSpan(NamedTuple):
    """The position of one record in a message. ``section`` counts from 0 for the answer section."""

    section: int
    rtype: int
    ttl: int
    data_at: int
    end: int


def records(packet: bytes) -> Iterator[RecordSpan]:
    """Yield the records of a message. Raise ``BadName`` or ``struct.error`` if it is malformed."""
    _, _, questions, *counts = HEADER.unpack_from(packet)
    offset = HEADER_BYTES
    for _ in range(questions):
        offset = name.skip(packet, offset) + _QUESTION.size
    for section, count in enumerate(counts):
        for _ in range(count):
            offset = name.skip(packet, offset)
            rtype, _, ttl, length = RR_HEADER.unpack_from(packet, offset)
            data_at = offset + RR_HEADER.size
            offset = data_at + length
            yield RecordSpan(section, rtype, ttl, data_at, offset)


def find_opt(packet: bytes) -> Edns | None:
    """Return the OPT record of any message, or ``None`` if it has none that can be parsed.

    An error response needs an OPT record if the request had one (RFC 6891 section 6.1.1). Records have the same format
    for all opcodes; UPDATE only renames the sections (RFC 2136 section 2).
    """
    _, _, questions, *others = HEADER.unpack_from(packet)
    if questions > 1 or sum(others) > ADDITIONAL_MAX:
        return None
    offset = HEADER_BYTES
    try:
        for _ in range(questions):
            offset = name.skip(packet, offset) + _QUESTION.size
        for _ in range(sum(others)):
            start = offset
            offset = name.skip(packet, offset)
            rtype, rclass, ttl, length = RR_HEADER.unpack_from(packet, offset)
            offset += RR_HEADER.size + length
            if rtype == codes.OPT and not packet[start] and offset <= len(packet):
                return edns.read(rclass, ttl, packet[offset - length : offset])
    except name.BadName, struct.error, edns.BadOptions:
        return None
    return None


class _NameCompressor:
    """Compresses owner names (RFC 1035 section 4.1.4) by remembering the offset of each suffix."""

    def __init__(self, query: Query) -> None:
        self._offsets: dict[bytes, int] = {}
        self.write(query.question[: -_QUESTION.size].lower(), HEADER_BYTES)

    def write(self, owner: bytes, offset: int) -> bytes:
        """Return the compressed form of ``owner``, which will be written at ``offset``, and remember its suffixes."""
        start = 0
        while length := owner[start]:
            suffix = owner[start:]
            target = self._offsets.get(suffix)
            if target is not None:
                return owner[:start] + _POINTER.pack(0xC000 | target)
            if offset + start < _POINTERS_END:
                self._offsets[suffix] = offset + start
            start += 1 + length
        return owner


class _RecordWriter:
    """Encodes the records of one response, up to a size limit."""

    def __init__(self, query: Query, bytes_max: int) -> None:
        self._query = query
        self._offset = HEADER_BYTES + len(query.question)
        self._end = bytes_max
        self._compressor: _NameCompressor | None = None
        self.parts: list[bytes] = []

    def add(self, rrset: RRSet, *, atomic: bool = False) -> tuple[int, bool]:
        """Append the records that fit, or with ``atomic`` all or none. Return their count and whether all fit."""
        if not rrset.data:
            return 0, True
        owner = self._owner(rrset.owner)
        head = _TYPE_CLASS_TTL.pack(rrset.rtype, self._query.rclass, rrset.ttl)
        first, repeated = owner + head, self._repeated_owner(owner) + head
        size = len(first) + len(repeated) * (len(rrset.data) - 1) + sum(map(len, rrset.data))
        if self._offset + size <= self._end:
            # Under a split, all groups get TC if one does. Otherwise the retries would favor the groups that fit.
            fits = self._offset + rrset.planned_bytes <= self._end
            self._append(first, repeated, rrset.data)
            return len(rrset.data), fits
        if atomic:
            return 0, False
        data = rrset.by_priority(len(rrset.data)) if rrset.by_priority else rrset.data
        return self._append_partial(first, repeated, data), False

    def _append(self, first: bytes, repeated: bytes, data: list[bytes]) -> None:
        encoded = first + repeated.join(data)
        self.parts.append(encoded)
        self._offset += len(encoded)

    def _append_partial(self, first: bytes, repeated: bytes, data: list[bytes]) -> int:
        head = first
        for count, item in enumerate(data):
            if self._offset + len(head) + len(item) > self._end:
                return count
            self.parts.append(head + item)
            self._offset += len(head) + len(item)
            head = repeated
        return len(data)

    def _owner(self, owner: bytes | None) -> bytes:
        if owner is None:
            return _QUESTION_POINTER
        if self._compressor is None:
            self._compressor = _NameCompressor(self._query)
        return self._compressor.write(owner, self._offset)

    def _repeated_owner(self, first: bytes) -> bytes:
        """Return the owner for the later records of an RRset: a pointer to the first, if a pointer can reach it."""
        return first if len(first) == 2 or self._offset >= _POINTERS_END else _POINTER.pack(0xC000 | self._offset)


def encode_response(query: Query, response: Response, bytes_max: int, opt: bytes = b"") -> bytes:
    """Encode a response in at most ``bytes_max`` bytes.

    1. The answer section comes first. If records are missing from it, only OPT follows. TC is then set, unless
    authoritative records fill an entire TCP message.
    2. The authority section is written in complete RRsets.
    3. Additional RRsets are written while they fit completely. The rest are omitted without setting TC.
    4. The OPT record, if any, comes last.
    """
    writer = _RecordWriter(query, bytes_max - len(opt))
    counts = [0, 0, 0]
    complete = _add_answers(writer, response.answer, counts) and not response.truncated  # 1
    if complete:
        _add_authority_and_additional(writer, response, counts)  # 2, 3
    elif query.idle_s is not None and response.authoritative and counts[0] and not response.truncated:
        complete = True  # no transport carries more, and resolvers treat TC over TCP as a failure
    flags = (
        QR | query.ra_flag | query.flags & (RD | CD) | (AA if response.authoritative else 0) | (0 if complete else TC)
    )
    arcount = counts[2] + (1 if opt else 0)  # 4
    questions = 1 if query.question else 0
    header = HEADER.pack(query.ident, flags | response.rcode & 0xF, questions, counts[0], counts[1], arcount)
    return b"".join((header, query.question, *writer.parts, opt))


def _add_answers(writer: _RecordWriter, sets: list[RRSet], counts: list[int]) -> bool:
    for rrset in sets:
        count, fits = writer.add(rrset)
        counts[0] += count
        if not fits:
            return False
    return True


def _add_authority_and_additional(writer: _RecordWriter, response: Response, counts: list[int]) -> None:
    for section, sets in ((1, response.authority), (2, response.additional)):
        for rrset in sets:
            count, fits = writer.add(rrset, atomic=True)
            counts[section] += count
            if not fits:
                return
