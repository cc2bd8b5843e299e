"""Encoding of upstream queries and parsing of upstream responses. No I/O.

To resist forgery (RFC 5452), a response must repeat the ID and the exact question, whose letter case is random
(draft-vixie-dnsext-dns0x20). The transport checks the address and the port. The parser treats all input as untrusted:
it checks every offset, and compression pointers must point backward.
"""

import struct
from collections.abc import Sequence
from typing import Final

import msgspec

from discovery.dns.protocol import codes, message, name
from discovery.dns.protocol import edns as edns_record
from discovery.dns.protocol.name import Labels
from discovery.dns.protocol.sections import RRSet
from discovery.dns.zone.instance import rdata

UDP_PAYLOAD_SIZE: Final = 1232  # the advertised EDNS size; avoids fragmentation
# The path option, for loop detection: IDs of the discovery servers that a query passed through. Its code is in the
# local-use range (RFC 6891 section 9).
PATH_OPTION: Final = 65313
PATH_ID_BYTES: Final = 8
PATH_MAX: Final = 4
_RECORDS_MAX: Final = 4096

# Types whose RDATA may hold compressed names (RFC 1035, RFC 3597 section 4): (offset of the names, their count).
_COMPRESSIBLE: Final[dict[int, tuple[int, int]]] = {
    codes.NS: (0, 1), 3: (0, 1), 4: (0, 1), codes.CNAME: (0, 1), codes.SOA: (0, 2), 7: (0, 1), 8: (0, 1), 9: (0, 1),
    codes.PTR: (0, 1), 14: (0, 2), 15: (2, 1), 17: (0, 2), 18: (2, 1), 21: (2, 1), 26: (2, 2), 36: (2, 1),
    codes.SRV: (6, 1), 39: (0, 1),
}  # fmt: skip
_ADDRESS_SIZES: Final = {codes.A: 4, codes.AAAA: 16}


class MalformedResponse(ValueError):
    """The response is invalid or incomplete."""


class UpstreamResponse(msgspec.Struct):
    """A parsed upstream response. ``ttl`` is how many seconds it may be cached; 0 means not at all."""

    rcode: int
    truncated: bool
    lame: bool  # neither an answer nor a negative response: the upstream does not offer recursion
    edns: bool
    sections: tuple[list[RRSet], list[RRSet], list[RRSet]]
    ttl: int


class UpstreamQuery(msgspec.Struct, frozen=True):
    """An encoded upstream query. ``question`` is its question section, in the case that the response must repeat."""

    ident: int
    question: bytes
    packet: bytes
    edns: bool


def randomize_case(wire_name: bytes, bits: int) -> bytes:
    """Upper-case each letter of a lower-case wire name if the next bit of ``bits`` is set.

    Length octets are below 64, so they are never mistaken for letters.
    """
    out = bytearray(wire_name)
    for index, byte in enumerate(out):
        if 0x61 <= byte <= 0x7A:
            if bits & 1:
                out[index] = byte - 0x20
            bits >>= 1
    return bytes(out)


def is_mixed_case(question: bytes) -> bool:
    """Return whether the name in a question section has both upper-case and lower-case letters."""
    wire_name = question[:-4]
    return wire_name not in (wire_name.lower(), wire_name.upper())


def build_query(
    labels: Labels,
    rtype: int,
    *,
    dnssec_ok: bool,
    checking_disabled: bool,
    edns: bool,
    path: Sequence[bytes],
    bits: int,
) -> UpstreamQuery:
    """Build a query for an upstream.

    Args:
        dnssec_ok, checking_disabled: the client's DO and CD bits.
        edns: whether to add an OPT record, which some old servers reject.
        path: IDs of the discovery servers that the query passed through, this one last.
        bits: at least 272 random bits, for the ID and the letter case.
    """
    ident = bits & 0xFFFF
    question = randomize_case(name.to_wire(labels), bits >> 16) + struct.pack("!HH", rtype, codes.IN)
    flags = message.RD | (message.CD if checking_disabled else 0)
    header = message.HEADER.pack(ident, flags, 1, 0, 0, 1 if edns else 0)
    opt = b""
    if edns:
        ids = b"".join(path)
        opt = edns_record.write(
            UDP_PAYLOAD_SIZE, 0, dnssec_ok, None, edns_record.option(PATH_OPTION, ids) if ids else b""
        )
    return UpstreamQuery(ident, question, header + question + opt, edns)


def matches(query: UpstreamQuery, packet: bytes) -> bool:
    """Return whether ``packet`` is a response to ``query``, ignoring the letter case of the name."""
    if len(packet) < message.HEADER_BYTES:
        return False
    ident, flags, questions, *_ = message.HEADER.unpack_from(packet)
    if ident != query.ident or not flags & message.QR or flags & message.OPCODE:
        return False
    end = message.HEADER_BYTES + len(query.question)
    return questions == 1 and _lowercase(packet[message.HEADER_BYTES : end]) == _lowercase(query.question)


def case_matches(query: UpstreamQuery, packet: bytes) -> bool:
    """Return whether a matching response repeats the exact letter case of the query."""
    return packet[message.HEADER_BYTES : message.HEADER_BYTES + len(query.question)] == query.question


def _lowercase(question: bytes) -> bytes:
    return question[:-4].lower() + question[-4:]


def parse_response(query: UpstreamQuery, packet: bytes) -> UpstreamResponse:
    """Parse a response that matches ``query``.

    The question is converted to lower case first, so that names that point into it do not inherit the random case.

    Raises:
        MalformedResponse: if the response is invalid.
    """
    offset = message.HEADER_BYTES + len(query.question)
    packet = packet[: message.HEADER_BYTES] + query.question[:-4].lower() + packet[offset - 4 :]
    _, flags, _, *counts = message.HEADER.unpack_from(packet)
    if sum(counts) > _RECORDS_MAX:
        raise MalformedResponse("too many records")
    sections: tuple[list[RRSet], list[RRSet], list[RRSet]] = ([], [], [])
    opt_ttl = None
    truncated = bool(flags & message.TC)
    try:
        for section, count in zip(sections, counts, strict=True):
            for _ in range(count):
                offset, record_opt_ttl = _read_record(packet, offset, section, query.question[:-4].lower())
                opt_ttl = record_opt_ttl if record_opt_ttl is not None else opt_ttl
    except MalformedResponse:
        if not truncated:  # some servers truncate in the middle of a record
            raise
    rcode = flags & 0xF | (opt_ttl or 0) >> 20 & 0xFF0
    lame = not flags & (message.AA | message.RA) and rcode == codes.NOERROR and not sections[0] and not truncated
    rtype = int.from_bytes(query.question[-4:-2], "big")
    return UpstreamResponse(rcode, truncated, lame, opt_ttl is not None, sections, _cache_ttl(rtype, rcode, sections))


def _read_record(packet: bytes, offset: int, section: list[RRSet], qname: bytes) -> tuple[int, int | None]:
    """Append one record to ``section``, unless it is OPT. Return the next offset, and the TTL field of an OPT."""
    owner, offset = _read_name(packet, offset)
    try:
        rtype, rclass, ttl, length = message.RR_HEADER.unpack_from(packet, offset)
    except struct.error:
        raise MalformedResponse("truncated record header") from None
    offset += message.RR_HEADER.size
    end = offset + length
    if end > len(packet):
        raise MalformedResponse("truncated RDATA")
    if rtype == codes.OPT:
        return end, ttl
    if rclass != codes.IN or rtype == codes.TSIG:
        return end, None
    data = rdata(_read_rdata(packet, offset, end, rtype))
    ttl = ttl if ttl < 0x80000000 else 0  # RFC 2181 section 8
    stored_owner = None if owner.lower() == qname else owner
    last = section[-1] if section else None
    if last is not None and (last.owner, last.rtype, last.ttl) == (stored_owner, rtype, ttl):
        last.data.append(data)
    else:
        section.append(RRSet(rtype, ttl, [data], stored_owner))
    return end, None


def _read_rdata(packet: bytes, offset: int, end: int, rtype: int) -> bytes:
    """Return the RDATA with its names decompressed."""
    prefix_bytes, names = _COMPRESSIBLE.get(rtype, (0, 0))
    if not names:
        if end - offset != _ADDRESS_SIZES.get(rtype, end - offset):
            raise MalformedResponse("address record has the wrong length")
        return packet[offset:end]
    parts = [packet[offset : offset + prefix_bytes]]
    offset += prefix_bytes
    for _ in range(names):
        wire_name, offset = _read_name(packet, offset)
        parts.append(wire_name)
    if offset > end:
        raise MalformedResponse("name extends past the end of the RDATA")
    return b"".join((*parts, packet[offset:end]))


def _read_name(packet: bytes, offset: int) -> tuple[bytes, int]:
    try:
        return name.decompress(packet, offset)
    except name.BadName as error:
        raise MalformedResponse(str(error)) from None


def is_negative(rtype: int, rcode: int, answers: Sequence[RRSet]) -> bool:
    """Return whether a response has no records of the queried type. It may still hold a CNAME and its signature."""
    return rcode != codes.NOERROR or not any(rtype in (rrset.rtype, codes.ANY) for rrset in answers)


def _cache_ttl(rtype: int, rcode: int, sections: tuple[list[RRSet], list[RRSet], list[RRSet]]) -> int:
    """Return how long a response may be cached: its lowest TTL.

    A negative response is cached for as long as its SOA allows, and not at all without one (RFC 2308 section 5).
    """
    answers, authorities, _ = sections
    if rcode not in (codes.NOERROR, codes.NXDOMAIN):
        return 0
    ttls = [rrset.ttl for rrset in answers]
    if is_negative(rtype, rcode, answers):
        soas = [min(rrset.ttl, _soa_minimum(rrset)) for rrset in authorities if rrset.rtype == codes.SOA]
        if soas or not answers or rcode == codes.NXDOMAIN:
            ttls.append(min(soas, default=0))
    return min(ttls, default=0)


def _soa_minimum(soa: RRSet) -> int:
    return int.from_bytes(soa.data[0][-4:], "big")


def read_path(packet: bytes) -> list[bytes]:
    """Return the server IDs in the path option of a query."""
    try:
        opt = next((record for record in message.records(packet) if record.rtype == codes.OPT), None)
        options = {} if opt is None else edns_record.read_options(packet[opt.data_at : opt.end])
    except name.BadName, struct.error, edns_record.BadOptions:
        return []
    data = options.get(PATH_OPTION, b"")
    if len(data) % PATH_ID_BYTES:  # not written by a discovery server
        return []
    return [data[start : start + PATH_ID_BYTES] for start in range(0, len(data), PATH_ID_BYTES)]
