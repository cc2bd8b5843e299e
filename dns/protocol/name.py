"""Domain names: the wire format (RFC 1035 section 3.1), the grammar of the zone, and instance labels. No I/O.

Internally a name is a tuple of lower-case labels, leftmost first, without the root. The zone suffix must be compared
label by label. A label may contain any byte, even a dot or an encoded name, so comparing the ends of encoded names can
give false matches.
"""

import hashlib
import ipaddress
from collections.abc import Container, Iterable
from enum import Enum
from typing import Final

import msgspec

from discovery.base import model
from discovery.base.naming import name_text

Labels = tuple[bytes, ...]
TagReadings = frozenset[frozenset[bytes]]
"""The sets of tags that the labels of a tag query can stand for. An instance matches if it has one of the sets."""

NAME_BYTES_MAX: Final = 255  # RFC 1035 section 2.3.4; includes the length octets and the root
LABEL_BYTES_MAX: Final = 63
_POINTERS_MAX: Final = 127  # one for each label of the longest name
UNIQUE_PREFIX: Final = "i-"
UNIQUE_HEX_CHARS: Final = 8

NS_LABELS: Final = (b"ns", b"dns")
CONSUL_NS_LABELS: Final = (b"ns",)  # in the Consul zone
TAG_LABEL: Final = b"_tag"
SITE_LABEL: Final = b"_site"
DOTTED_TAG_LABELS_MAX: Final = 8  # in a query with more tag labels, each label is a tag
_BRANCH_LABELS: Final = frozenset({TAG_LABEL, SITE_LABEL})
_PROTOCOL_LABELS: Final = frozenset({f"_{protocol}".encode() for protocol in model.PROTOCOLS})


class BadName(ValueError):
    """An invalid domain name: an empty or overlong label, more than 255 octets, or an unexpected pointer."""


def read(packet: bytes, offset: int) -> tuple[Labels, int]:
    """Return an uncompressed name in lower case, and the offset after it. Raise :class:`BadName` if it is invalid.

    The name in the question section is the first name of its message, so it cannot be compressed.
    """
    labels: list[bytes] = []
    start = offset
    try:
        while length := packet[offset]:
            if length > LABEL_BYTES_MAX:
                raise BadName("unexpected compression pointer or unknown label type (RFC 1035 section 4.1.4)")
            labels.append(packet[offset + 1 : offset + 1 + length].lower())
            offset += 1 + length
    except IndexError:
        raise BadName("truncated name") from None
    offset += 1
    if offset - start > NAME_BYTES_MAX:
        raise BadName("longer than 255 octets")
    return tuple(labels), offset


def decompress(packet: bytes, offset: int) -> tuple[bytes, int]:
    """Return the uncompressed wire form of a name, and the offset after it. Raise :class:`BadName` if it is invalid.

    Pointers must point backward and their number is limited, so a hostile message is cheap to reject.
    """
    parts = []
    size, pointers, lowest, end = 1, 0, offset, 0
    try:
        while length := packet[offset]:
            if length >= 0xC0:
                end = end or offset + 2
                offset = (length & 0x3F) << 8 | packet[offset + 1]
                pointers += 1
                if offset >= lowest:
                    raise BadName("compression pointer does not point backward")
                if pointers > _POINTERS_MAX:
                    raise BadName("too many compression pointers")
                lowest = offset
                continue
            size += 1 + length
            if length > LABEL_BYTES_MAX or size > NAME_BYTES_MAX:
                raise BadName("unknown label type, or name longer than 255 octets")
            parts.append(packet[offset : offset + 1 + length])
            offset += 1 + length
    except IndexError:
        raise BadName("truncated name") from None
    return b"".join((*parts, b"\0")), end or offset + 1


def skip(packet: bytes, offset: int) -> int:
    """Return the offset after a name, without following a final pointer. Raise :class:`BadName` if it is invalid."""
    start = offset
    try:
        while length := packet[offset]:
            if length >= 0xC0:
                packet[offset + 1]
                return offset + 2
            if length > LABEL_BYTES_MAX or offset - start > NAME_BYTES_MAX:
                raise BadName("unknown label type, or name longer than 255 octets")
            offset += 1 + length
    except IndexError:
        raise BadName("truncated name") from None
    return offset + 1


def to_wire(labels: Labels) -> bytes:
    """Return the uncompressed wire form of a name."""
    return b"".join([bytes((len(label),)) + label for label in labels]) + b"\0"


def from_wire(name: bytes) -> Labels:
    """Return the labels of an uncompressed wire name."""
    return read(name, 0)[0]


def from_text(text: str) -> Labels:
    """Parse a name with or without its final dot; ``.`` is the root. Raise :class:`BadName` if it is invalid."""
    if not text.isascii():
        raise BadName("not ASCII; write an internationalized name in its xn-- form")
    try:
        written = name_text.split(text) if text != "." else [b""]
    except name_text.InvalidEscape as error:
        raise BadName(str(error)) from None
    labels = tuple(label.lower() for label in (written if written[-1] else written[:-1]))
    if any(not 1 <= len(label) <= LABEL_BYTES_MAX for label in labels):
        raise BadName("every label must have 1 to 63 characters")
    if sum(map(len, labels)) + len(labels) + 1 > NAME_BYTES_MAX:
        raise BadName("longer than 255 octets")
    return labels


def to_text(labels: Labels) -> str:
    """Return a name in presentation format, with its final dot. Special bytes get decimal escapes (RFC 4343)."""
    return name_text.join(labels) + "."


class Kind(Enum):
    """The kinds of name in the zone."""

    APEX = "apex"
    VERSION = "version"
    NAME_SERVER = "name server"
    EMPTY_NON_TERMINAL = "permanent empty non-terminal"
    NAMESPACE = "namespace"
    SERVICE = "service"
    HOST = "host"
    PROTOCOL = "protocol"
    PORT = "port"
    TAG_ROOT = "parent of tag queries"
    TAGGED_SERVICE = "service with tags"
    TAGGED_PROTOCOL = "protocol with tags"
    TAGGED_PORT = "port with tags"
    SITE_ROOT = "parent of failover sites"
    SITE = "failover site"
    SITE_HOST = "host at a failover site"
    BROWSE_PROTOCOL = "DNS-SD protocol"
    BROWSE_TYPE = "DNS-SD service type"
    BROWSE_META = "DNS-SD enumeration"
    BROWSE_INSTANCE = "DNS-SD service instance"
    NONEXISTENT = "nonexistent"


class ParsedName(msgspec.Struct, frozen=True, gc=False):
    """A name split according to the zone's grammar. ``protocol`` and ``port`` have no leading underscore."""

    kind: Kind
    namespace: bytes = b""
    service: bytes = b""
    host: bytes = b""
    protocol: bytes = b""
    port: bytes = b""
    tags: Labels = ()
    site: bytes = b""


_APEX: Final = ParsedName(Kind.APEX)
_VERSION: Final = ParsedName(Kind.VERSION)
_NAME_SERVER: Final = ParsedName(Kind.NAME_SERVER)
_EMPTY_NON_TERMINAL: Final = ParsedName(Kind.EMPTY_NON_TERMINAL)
NONEXISTENT: Final = ParsedName(Kind.NONEXISTENT)


def parse(relative: Labels) -> ParsedName:
    """Classify a name, given its labels relative to the apex.

    The grammar follows Kubernetes DNS-Based Service Discovery 1.1.0, section 2:

    1. no labels: the apex
    2. ``dns-version``: section 2.2
    3. ``ns.dns``: the name server; ``dns`` and ``svc`` are empty non-terminals that always exist
    4. ``<namespace>.svc``: an empty non-terminal
    5. ``<service>.<namespace>.svc``: sections 2.3.1, 2.4.1 and 2.5
    6. ``_<protocol>.<service>.<namespace>.svc``: an empty non-terminal
    7. ``<host>.<service>.<namespace>.svc``: an instance, by hostname or unique label
    8. ``_<port>._<protocol>.<service>.<namespace>.svc``: SRV, sections 2.3.2 and 2.4.2
    9. DNS-SD names (RFC 6763): a protocol in place of the service, or an instance label in front of form 8
    10. tag queries: forms 5, 6 and 8 with ``<tag>[.<tag>...]._tag`` in front of the service
    11. failover sites: forms 5 and 7 with ``<site>._site`` in front of the service
    12. any other name does not exist
    """
    if len(relative) > 3 and relative[-4] in _BRANCH_LABELS and not relative[-3].startswith(b"_"):  # 10, 11
        return (_parse_tagged if relative[-4] == TAG_LABEL else _parse_site)(relative[:-4], *relative[-3:])
    if len(relative) >= 3 and (
        len(relative) > 5 or relative[-3].startswith(b"_")
    ):  # 9; a service name never starts with "_"
        return _parse_dnssd(relative)
    match relative:
        case (service, namespace, b"svc"):  # 5
            return ParsedName(Kind.SERVICE, namespace, service)
        case (first, service, namespace, b"svc"):
            if first.startswith(b"_"):  # 6
                return ParsedName(Kind.PROTOCOL, namespace, service, protocol=first[1:])
            return ParsedName(Kind.HOST, namespace, service, host=first)  # 7
        case (port, protocol, service, namespace, b"svc"):
            if port.startswith(b"_") and protocol.startswith(b"_"):  # 8
                return ParsedName(Kind.PORT, namespace, service, protocol=protocol[1:], port=port[1:])
            return NONEXISTENT
        case (namespace, b"svc"):  # 4
            return ParsedName(Kind.NAMESPACE, namespace)
        case ():  # 1
            return _APEX
        case (b"dns-version",):  # 2
            return _VERSION
        case (b"ns", b"dns"):  # 3
            return _NAME_SERVER
        case (b"dns",) | (b"svc",):
            return _EMPTY_NON_TERMINAL
    return NONEXISTENT  # 12


def _parse_site(labels: Labels, service: bytes, namespace: bytes, last: bytes) -> ParsedName:
    """Classify a name, given the labels in front of ``_site``."""
    if last != b"svc" or len(labels) > 2:
        return NONEXISTENT
    if len(labels) == 2:
        return ParsedName(Kind.SITE_HOST, namespace, service, labels[0], site=labels[1])
    return (
        ParsedName(Kind.SITE, namespace, service, site=labels[0])
        if labels
        else ParsedName(Kind.SITE_ROOT, namespace, service)
    )


def _parse_tagged(labels: Labels, service: bytes, namespace: bytes, last: bytes) -> ParsedName:
    """Classify a name, given the labels in front of ``_tag``. The label of a protocol is never a tag."""
    if last != b"svc":
        return NONEXISTENT
    if _PROTOCOL_LABELS.isdisjoint(labels):
        return ParsedName(Kind.TAGGED_SERVICE if labels else Kind.TAG_ROOT, namespace, service, tags=labels)
    if len(labels) > 1 and _PROTOCOL_LABELS.isdisjoint(labels[1:]):
        return ParsedName(Kind.TAGGED_PROTOCOL, namespace, service, protocol=labels[0][1:], tags=labels[1:])
    tags = labels[2:]
    if tags and labels[0].startswith(b"_") and _PROTOCOL_LABELS.isdisjoint(tags):
        return ParsedName(Kind.TAGGED_PORT, namespace, service, b"", labels[1][1:], labels[0][1:], tags)
    return NONEXISTENT


def tag_readings(labels: Labels, known: Container[bytes]) -> TagReadings:
    """Return the ways to read the labels of a tag query as ``known`` tags, all in lower case.

    Each label is a tag, or a part of a tag that contains dots: ``1.2`` means the tag ``1.2``, or ``1`` and ``2``.
    """
    if not 1 < len(labels) <= DOTTED_TAG_LABELS_MAX:
        return frozenset([frozenset(labels)] if all(label in known for label in labels) else ())
    readings: list[set[frozenset[bytes]]] = [{frozenset()}]  # of each prefix of the labels
    for end in range(1, len(labels) + 1):
        readings.append(set())
        for start in range(end):
            if readings[start] and (tag := b".".join(labels[start:end])) in known:
                readings[end].update([before | {tag} for before in readings[start]])
    return frozenset(readings[-1])


def has_tags(labels: Labels, tags: Iterable[str]) -> bool:
    """Return whether an instance with these tags matches the lower-case labels of a tag query."""
    return bool(tag_readings(labels, {tag.encode().lower() for tag in tags}))


def _parse_dnssd(relative: Labels) -> ParsedName:
    """Classify a name that only DNS-SD uses (RFC 6763 sections 4, 9 and 11)."""
    match relative:
        case (protocol, namespace, b"svc"):
            return ParsedName(Kind.BROWSE_PROTOCOL, namespace, protocol=protocol[1:])
        case (port, protocol, namespace, b"svc") if port.startswith(b"_"):
            return ParsedName(Kind.BROWSE_TYPE, namespace, protocol=protocol[1:], port=port[1:])
        case (first, b"_dns-sd", b"_udp", namespace, b"svc"):
            return ParsedName(Kind.BROWSE_META, namespace, host=first)
        case (host, port, protocol, service, namespace, b"svc"):
            if port.startswith(b"_") and protocol.startswith(b"_") and not service.startswith(b"_"):
                return ParsedName(Kind.BROWSE_INSTANCE, namespace, service, host, protocol[1:], port[1:])
    return NONEXISTENT


def hostname(instance: model.Instance) -> str:
    """Return an instance's label: its hostname, else its ID if that is a valid label, else its first address.

    An address is written with dashes. An IPv6 address has 8 full groups (``fd00-0000-…-0001``). If the address is a
    host name, the instance's unique label is used instead.
    """
    if instance.hostname:
        return instance.hostname
    label = instance.id.lower()
    if model.is_label(label):
        return label
    address = instance.addresses[0]
    if model.is_host_name(address):
        return unique_label(instance.id).decode()
    return ipaddress.IPv6Address(address).exploded.replace(":", "-") if ":" in address else address.replace(".", "-")


def unique_label(instance_id: str) -> bytes:
    """Return the label that is unique to an instance: ``i-`` and 8 hex digits of the SHA-256 of its ID."""
    return (UNIQUE_PREFIX + hashlib.sha256(instance_id.encode()).hexdigest()[:UNIQUE_HEX_CHARS]).encode()
