"""Questions to other servers and their answers, as bytes: what is sent so that an answer can be told from a forgery.

Pure. An answer counts only when it has our id, our question bit by bit (the letter case was drawn at random:
draft-vixie-dnsext-dns0x20) and comes from the address and to the port that we asked from, which the shell sees to
(RFC 5452). Everything in it is read with suspicion: offsets are checked, names end, pointers only lead back.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Final

import msgspec

from discovery.dns.protocol import codes, message, name
from discovery.dns.protocol import edns as edns_record
from discovery.dns.protocol.name import Labels
from discovery.dns.protocol.sections import RRSet
from discovery.dns.zone.instance import rdata

UDP_PAYLOAD_SIZE: Final = 1232  # of an answer that we take by UDP: no fragments, nowhere
PATH_OPTION: Final = 65313  # for local use (RFC 6891 section 9): the servers of ours that a question came through
PATH_ID_BYTES: Final = 8
PATH_MAX: Final = 4
_RR_HEADER: Final = struct.Struct("!HHIH")  # TYPE, CLASS, TTL, RDLENGTH
_OPTION: Final = struct.Struct("!HH")
_RECORDS_MAX: Final = 4096
_POINTER: Final = 0xC0

# Types whose data may hold compressed names (RFC 1035, RFC 3597 section 4): bytes before the names, how many names.
_COMPRESSIBLE: Final[dict[int, tuple[int, int]]] = {
    codes.NS: (0, 1), 3: (0, 1), 4: (0, 1), codes.CNAME: (0, 1), codes.SOA: (0, 2), 7: (0, 1), 8: (0, 1), 9: (0, 1),
    codes.PTR: (0, 1), 14: (0, 2), 15: (2, 1), 17: (0, 2), 18: (2, 1), 21: (2, 1), 26: (2, 2), 36: (2, 1),
    codes.SRV: (6, 1), 39: (0, 1),
}  # fmt: skip
_ADDRESS_SIZES: Final = {codes.A: 4, codes.AAAA: 16}


class MalformedResponse(ValueError):
    """Not a message, or one that ends too early."""


class UpstreamResponse(msgspec.Struct):
    """An answer of another server. ``ttl``: how many seconds all of it holds; 0: not to be kept."""

    rcode: int
    truncated: bool
    lame: bool  # neither an answer nor a denial: the server does not resolve for us
    edns: bool
    sections: tuple[list[RRSet], list[RRSet], list[RRSet]]
    ttl: int


class UpstreamQuery(msgspec.Struct, frozen=True):
    """A question on its way. ``question``: its bytes with the letter case that the answer must repeat."""

    ident: int
    question: bytes
    packet: bytes
    edns: bool


def randomize_case(wire_name: bytes, bits: int) -> bytes:
    """A lower-case wire name with each letter in upper case where the next of ``bits`` is set.

    Lengths are below 64, so that no length looks like a letter.
    """
    out = bytearray(wire_name)
    for at, byte in enumerate(out):
        if 0x61 <= byte <= 0x7A:
            if bits & 1:
                out[at] = byte - 0x20
            bits >>= 1
    return bytes(out)


def is_mixed_case(question: bytes) -> bool:
    """Whether the name of a question, type and class behind it, has letters of both cases."""
    wire_name = question[:-4]
    return wire_name not in (wire_name.lower(), wire_name.upper())


def build_query(
    labels: Labels, rtype: int, *, dnssec_ok: bool, checking_disabled: bool, edns: bool, path: Sequence[bytes], bits: int
) -> UpstreamQuery:
    """What another server is asked.

    Args:
        dnssec_ok, checking_off: DO and CD as the client set them.
        edns: whether with an OPT record; some old servers know none.
        path: ids of our servers that the question came through, ourselves last.
        bits: random, at least 272 of them: id and letter case.
    """
    ident = bits & 0xFFFF
    asked = randomize_case(name.to_wire(labels), bits >> 16) + struct.pack("!HH", rtype, codes.IN)
    flags = message.RD | (message.CD if checking_disabled else 0)
    header = message.HEADER.pack(ident, flags, 1, 0, 0, 1 if edns else 0)
    opt = b""
    if edns:
        ids = b"".join(path)
        opt = edns_record.write(UDP_PAYLOAD_SIZE, 0, dnssec_ok, None, edns_record.option(PATH_OPTION, ids) if ids else b"")
    return UpstreamQuery(ident, asked, header + asked + opt, edns)


def matches(sent: UpstreamQuery, packet: bytes) -> bool:
    """Whether a message is an answer to the question ``sent``, but for the letter case of the name."""
    if len(packet) < message.HEADER_BYTES:
        return False
    ident, flags, questions, *_ = message.HEADER.unpack_from(packet)
    if ident != sent.ident or not flags & message.QR or flags & message.OPCODE:
        return False
    end = message.HEADER_BYTES + len(sent.question)
    return questions == 1 and _lowercase(packet[message.HEADER_BYTES : end]) == _lowercase(sent.question)


def case_matches(sent: UpstreamQuery, packet: bytes) -> bool:
    """Whether the question of a matching answer has the letters that were sent."""
    return packet[message.HEADER_BYTES : message.HEADER_BYTES + len(sent.question)] == sent.question


def _lowercase(question: bytes) -> bytes:
    return question[:-4].lower() + question[-4:]


def parse_response(sent: UpstreamQuery, packet: bytes) -> UpstreamResponse:
    """Read an answer that matches. Raises :class:`MalformedResponse`.

    The question is put back in lower case first, so that names that point into it come out without the letters that
    only we drew.
    """
    at = message.HEADER_BYTES + len(sent.question)
    packet = packet[: message.HEADER_BYTES] + sent.question[:-4].lower() + packet[at - 4 :]
    _, flags, _, *counts = message.HEADER.unpack_from(packet)
    if sum(counts) > _RECORDS_MAX:
        raise MalformedResponse("more records than a message holds")
    sections: tuple[list[RRSet], list[RRSet], list[RRSet]] = ([], [], [])
    opt_ttl = None
    truncated = bool(flags & message.TC)
    try:
        for section, count in zip(sections, counts, strict=True):
            for _ in range(count):
                at, found = _read_record(packet, at, section, sent.question[:-4].lower())
                opt_ttl = found if found is not None else opt_ttl
    except MalformedResponse:
        if not truncated:  # some cut inside a record
            raise
    rcode = flags & 0xF | (opt_ttl or 0) >> 20 & 0xFF0
    unhelpful = not flags & (message.AA | message.RA) and rcode == codes.NOERROR and not sections[0] and not truncated
    rtype = int.from_bytes(sent.question[-4:-2], "big")
    return UpstreamResponse(rcode, truncated, unhelpful, opt_ttl is not None, sections, _cache_ttl(rtype, rcode, sections))


def _read_record(packet: bytes, at: int, section: list[RRSet], asked: bytes) -> tuple[int, int | None]:
    """Read one record into ``section``; the offset behind it, and the TTL of an OPT, which is kept out."""
    owner, at = _read_name(packet, at)
    try:
        rtype, rclass, ttl, length = _RR_HEADER.unpack_from(packet, at)
    except struct.error:
        raise MalformedResponse("cut off inside a record") from None
    at += _RR_HEADER.size
    end = at + length
    if end > len(packet):
        raise MalformedResponse("cut off inside a record's data")
    if rtype == codes.OPT:
        return end, ttl
    if rclass != codes.IN or rtype == codes.TSIG:
        return end, None
    data = rdata(_read_rdata(packet, at, end, rtype))
    ttl = ttl if ttl < 0x80000000 else 0  # RFC 2181 section 8
    place = None if owner.lower() == asked else owner
    last = section[-1] if section else None
    if last is not None and (last.owner, last.rtype, last.ttl) == (place, rtype, ttl):
        last.data.append(data)
    else:
        section.append(RRSet(rtype, ttl, [data], place))
    return end, None


def _read_rdata(packet: bytes, at: int, end: int, rtype: int) -> bytes:
    """Record data with its names written out."""
    before, names = _COMPRESSIBLE.get(rtype, (0, 0))
    if not names:
        if end - at != _ADDRESS_SIZES.get(rtype, end - at):
            raise MalformedResponse("an address of another size than addresses have")
        return packet[at:end]
    parts = [packet[at : at + before]]
    at += before
    for _ in range(names):
        one, at = _read_name(packet, at)
        parts.append(one)
    if at > end:
        raise MalformedResponse("a name runs past its record")
    return b"".join((*parts, packet[at:end]))


def _read_name(packet: bytes, at: int) -> tuple[bytes, int]:
    """A name written out, and the offset behind it. Every pointer must lead further back, so that there is an end."""
    parts = []
    behind = -1
    size = 1
    limit = at
    try:
        while length := packet[at]:
            if length >= _POINTER:
                place = (length & 0x3F) << 8 | packet[at + 1]
                behind = at + 2 if behind < 0 else behind
                if place >= limit:
                    raise MalformedResponse("a pointer that does not lead back")
                at = limit = place
                continue
            if length > name.LABEL_BYTES_MAX:
                raise MalformedResponse("an unknown label type")
            size += 1 + length
            label = packet[at : at + 1 + length]
            if size > name.NAME_BYTES_MAX or len(label) <= length:
                raise MalformedResponse("a name that is too long")
            parts.append(label)
            at += 1 + length
    except IndexError:
        raise MalformedResponse("cut off inside a name") from None
    return b"".join((*parts, b"\0")), at + 1 if behind < 0 else behind


def is_negative(rtype: int, rcode: int, answers: Sequence[RRSet]) -> bool:
    """Whether an answer holds nothing of the type asked for: an alias, and its signature, may stand before a denial."""
    return rcode != codes.NOERROR or not any(rtype in (rrset.rtype, codes.ANY) for rrset in answers)


def _cache_ttl(rtype: int, rcode: int, sections: tuple[list[RRSet], list[RRSet], list[RRSet]]) -> int:
    """How long an answer holds: its least TTL; a denial as long as its SOA says (RFC 2308 section 5), else not."""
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
    """The ids in the path option of a question that :func:`discovery.dns.protocol.message.read` has accepted."""
    try:
        at = name.skip(packet, message.HEADER_BYTES) + 4
        for _ in range(sum(message.HEADER.unpack_from(packet)[3:])):
            at = name.skip(packet, at)
            rtype, _, _, length = _RR_HEADER.unpack_from(packet, at)
            at += _RR_HEADER.size + length
            if rtype == codes.OPT:
                return _parse_path_option(packet[at - length : at])
    except (name.BadName, struct.error):
        pass
    return []


def _parse_path_option(options: bytes) -> list[bytes]:
    at = 0
    while at + _OPTION.size <= len(options):
        code, length = _OPTION.unpack_from(options, at)
        at += _OPTION.size
        if code == PATH_OPTION:
            data = options[at : at + length]
            if len(data) % PATH_ID_BYTES:  # made up by a client: no server of ours wrote it
                return []
            return [data[start : start + PATH_ID_BYTES] for start in range(0, len(data), PATH_ID_BYTES)]
        at += length
    return []
