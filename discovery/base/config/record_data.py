"""Convert the names and record data of zone files to the wire format. No I/O.

dnslib encodes most records. Each field is checked first, because dnslib ignores surplus fields, accepts malformed
addresses, reads escapes as octal and leaves some relative names incomplete (``docs/decisions/035-dns-codec.md``).
"""

import base64
import ipaddress
import re
import struct
from collections.abc import Callable, Sequence
from typing import Any, Final

import dnslib

from discovery.base import limits
from discovery.base.naming import name_text

DATA_BYTES_MAX: Final = limits.DNS_STATIC_RECORD_BYTES_MAX
NAME_CHARS_MAX: Final = 253
_LABEL_BYTES_MAX: Final = 63
_BROWSED_NAME: Final = re.compile(r"(?:[^.\\]|\\.)++\._[a-z0-9-]+\._(tcp|udp)(\..*)?", re.IGNORECASE | re.ASCII)
_PLAIN_NAME: Final = re.compile(r"[A-Za-z0-9_*-]{1,63}(?:\.[A-Za-z0-9_*-]{1,63})*")
_LOCATION: Final = re.compile(
    r"(\d{1,2})(?: (\d\d?)(?: (\d\d?(?:\.\d{1,3})?))?)? ([NS]) "
    r"(\d{1,3})(?: (\d\d?)(?: (\d\d?(?:\.\d{1,3})?))?)? ([EW]) "
    r"(-?\d{1,8}(?:\.\d\d?)?)m?((?: \d{1,8}(?:\.\d\d?)?m?){0,3})",
    re.ASCII,
)
_UNIT_S: Final = {"": 1, "s": 1, "m": 60, "h": 3600, "d": 86400, "w": 604800}
_DURATION: Final = re.compile(r"[0-9]{1,10}|([0-9]{1,10}[smhdw])+")
_GENERIC_TYPE: Final = re.compile(r"TYPE([0-9]{1,5})")
_NUMBERS: Final[dict[str, int]] = {**dnslib.QTYPE.reverse, "SMIMEA": 53, "SVCB": 64, "HTTPS": 65}
# DNAME and signatures change how a server must answer. OPT and 128 to 255 are not zone data (RFC 6895). In the
# obsolete mail types of RFC 1035, clients would take arbitrary data for compressed names.
_REFUSED_TYPES: Final = frozenset({0, 3, 4, 7, 8, 9, 14, 39, 41, 46, 47, 50, *range(128, 256)})
KEY_TYPES: Final = {43: "DS", 48: "DNSKEY", 51: "NSEC3PARAM"}
"""The DNSSEC types that also occur in unsigned zones, where they have no effect. Their data is not parsed."""
_SERVICE_KEYS: Final = ("mandatory", "alpn", "no-default-alpn", "port", "ipv4hint", "ech", "ipv6hint", "dohpath")
_MANDATORY, _ALPN, _NO_DEFAULT_ALPN = range(3)
_GENERIC_KEY: Final = re.compile(r"key([0-9]{1,5})")


class InvalidRecord(ValueError):
    """A record is malformed or unsupported. The message says why and what to do."""


class _UncompressedBuffer(dnslib.DNSBuffer):  # type: ignore[misc]
    """A buffer for data that is copied into many messages, where a compression pointer would be wrong."""

    encode_name = dnslib.DNSBuffer.encode_name_nocompress


def quoted(text: str) -> str:
    """Return text from a file in a form that is safe and short enough for a message."""
    return repr(text if len(text) <= 80 else f"{text[:80]}...")


def unquoted(text: str) -> str:
    """Return a field without its quotes, if it has any."""
    return text[1:-1] if text.startswith('"') else text


def domain(text: str, origin: str | None) -> str:
    """Return a name in lower case, as ``naming.name_text.join`` writes it. The root is the empty string.

    Args:
        origin: completes ``@`` and a name without a final dot. If it is ``None``, those are errors.
    """
    name = text[:-1] if text.endswith(".") else f"{text}.{origin or ''}"
    if len(name) <= NAME_CHARS_MAX and _PLAIN_NAME.fullmatch(name):  # most names need not be split into labels
        return name.lower()
    return name_text.join(_labels(text, origin)).lower()


def _labels(text: str, origin: str | None) -> list[bytes]:
    """Return the labels of a name. Only the name of a DNS-SD instance keeps its case, and may be in UTF-8."""
    text = unquoted(text)
    is_browsed = "._" in text and _BROWSED_NAME.fullmatch(text) is not None
    if not text.isascii() and not is_browsed:
        raise InvalidRecord(f"the name {quoted(text)} is not ASCII; replace any special spaces, or use its xn-- form")
    if text == ".":
        return []
    written = [] if text == "@" else name_text.split(text)
    labels = [label if is_browsed and not index else label.lower() for index, label in enumerate(written)]
    if len(labels) > 1 and not labels[-1]:
        labels.pop()
    elif origin is None:
        raise InvalidRecord(
            f"the name {quoted(text)} is relative, but there is no origin; add $ORIGIN, or give the file as ZONE=FILE"
        )
    elif origin:
        labels += name_text.split(origin)
    is_too_long = len(b".".join(labels)) > NAME_CHARS_MAX or max(map(len, labels), default=0) > _LABEL_BYTES_MAX
    if is_too_long or not all(labels) or not (is_browsed or text.isprintable()):
        raise InvalidRecord(
            f"invalid name {quoted(text)}: use labels of 1 to {_LABEL_BYTES_MAX} printable characters, "
            f"and at most {NAME_CHARS_MAX} characters in all"
        )
    return labels


def duration_s(text: str) -> int:
    """Parse a TTL, such as ``300`` or ``1h30m``."""
    if _DURATION.fullmatch(text.lower()):
        seconds = sum(int(count) * _UNIT_S[unit] for count, unit in re.findall(r"([0-9]+)(\D?)", text.lower()))
        if seconds <= limits.DNS_TTL_S_MAX:
            return seconds
    raise InvalidRecord(f"invalid time {quoted(text)}: use 0 to {limits.DNS_TTL_S_MAX} seconds, or a form like 1h30m")


def name_data(name: str) -> bytes:
    """Return the data of a record that points to a result of :func:`domain`."""
    return _wire(name_text.split(name))


def _wire(labels: Sequence[bytes]) -> bytes:
    return b"".join([bytes((len(label),)) + label for label in labels]) + b"\0"


def _pack(record: Any) -> bytes:
    if isinstance(record, bytes):
        return record
    buffer = _UncompressedBuffer()
    record.pack(buffer)
    return bytes(buffer.data)


class _Fields:
    """The data fields of one record. Each method consumes one or more, and names them ``what`` in an error."""

    def __init__(self, rtype: str, tokens: Sequence[str], origin: str | None) -> None:
        self._rtype = rtype
        self._origin = origin
        self.remaining = list(reversed(tokens))

    def take(self, what: str) -> str:
        """Return the next field as it was written."""
        if not self.remaining:
            raise InvalidRecord(f"the {self._rtype} record lacks its {what}")
        return self.remaining.pop()

    def number(self, what: str, bits: int = 16) -> int:
        """Return an unsigned integer."""
        text = self.take(what)
        if not (text.isascii() and text.isdecimal() and len(text) <= 20 and int(text) < 1 << bits):
            raise InvalidRecord(f"invalid {what} {quoted(text)}: use a number from 0 to {(1 << bits) - 1}")
        return int(text)

    def address(self, version: int) -> bytes:
        """Return the bytes of an IP address."""
        text = self.take("address")
        try:
            address = ipaddress.ip_address(text)
        except ValueError:
            address = None
        if address is None or address.version != version or "%" in text:
            raise InvalidRecord(
                f"invalid address {quoted(text)}: an {self._rtype} record needs an IPv{version} address"
            )
        return address.packed

    def name(self, what: str = "target") -> Any:
        """Return a name as a dnslib label."""
        return dnslib.DNSLabel(_labels(self.take(what), self._origin))

    def string(self, what: str, bytes_max: int = 255) -> bytes:
        """Return a character string, without its quotes and escapes (RFC 1035 section 5.1)."""
        data = name_text.unescape(unquoted(self.take(what)))
        if len(data) > bytes_max:
            remedy = "; split it into several quoted strings" if self._rtype == "TXT" else ""
            raise InvalidRecord(f"the {what} has {len(data)} bytes, but the limit is {bytes_max}{remedy}")
        return data

    def strings(self) -> list[bytes]:
        """Return all remaining fields, at least one, as character strings."""
        return [self.string("text") for _ in range(max(1, len(self.remaining)))]

    def joined(self, what: str, separator: str = "") -> str:
        """Return all remaining fields, at least one, as one."""
        return separator.join([self.take(what) for _ in range(max(1, len(self.remaining)))])

    def base64(self, what: str) -> bytes:
        """Return all remaining fields, at least one, as one Base64 string."""
        text = self.joined(what)
        try:
            return base64.b64decode(text, validate=True)
        except ValueError:
            raise InvalidRecord(f"invalid {what} {quoted(text)}: use Base64") from None

    def hexadecimal(self, what: str) -> bytes:
        """Return all remaining fields, at least one, as one hexadecimal string."""
        text = self.joined(what)
        try:
            return bytes.fromhex(text)
        except ValueError:
            raise InvalidRecord(f"invalid {what} {quoted(text)}: use pairs of hexadecimal digits") from None


def _soa(fields: _Fields) -> Any:
    server, mailbox, serial = fields.name("name server"), fields.name("mailbox"), fields.number("serial", 32)
    times = [duration_s(fields.take(f"{what} time")) for what in ("refresh", "retry", "expire", "minimum")]
    return dnslib.SOA(server, mailbox, (serial, *times))


def _naptr(fields: _Fields) -> Any:
    numbers = [fields.number(what) for what in ("order", "preference")]
    strings = [fields.string(what) for what in ("flags", "service", "regular expression")]
    return dnslib.NAPTR(*numbers, *strings, fields.name("replacement"))


def _caa(fields: _Fields) -> Any:
    flags, tag, value = fields.number("flags", 8), fields.string("tag"), fields.string("value", DATA_BYTES_MAX)
    if not tag.isalnum() or not value.isascii():
        raise InvalidRecord("a CAA record needs a tag of letters and digits, and an ASCII value")
    return dnslib.CAA(flags, tag.decode(), value.decode())


def _uri(fields: _Fields) -> Any:
    numbers = struct.pack("!HH", fields.number("priority"), fields.number("weight"))
    return dnslib.RD(numbers + fields.string("target", DATA_BYTES_MAX))


def _location(fields: _Fields) -> Any:
    """Parse a LOC record (RFC 1876 section 3)."""
    text = fields.joined("position", " ")
    if parts := _LOCATION.fullmatch(text):
        north, east = _angle(*parts.group(1, 2, 3, 4)), _angle(*parts.group(5, 6, 7, 8))
        altitude = round(float(parts[9]) * 100) + 10_000_000
        sizes = [str(round(float(size.rstrip("m")) * 100)) for size in parts[10].split()]
        sizes += ["100", "1000000", "1000"][len(sizes) :]
        if abs(north) <= 90 * 3_600_000 and abs(east) <= 180 * 3_600_000 and 0 <= altitude < 1 << 32:
            powers = [int(size[0]) << 4 | len(size) - 1 for size in sizes]
            return dnslib.RD(struct.pack("!4B3I", 0, *powers, (1 << 31) + north, (1 << 31) + east, altitude))
    raise InvalidRecord(f"invalid position {quoted(text)}: use a form like 52 22 23.0 N 4 53 32.0 E 2m")


def _angle(degrees: str, minutes: str | None, seconds: str | None, direction: str) -> int:
    """Return an angle in thousandths of a second of arc."""
    size = (int(degrees) * 60 + int(minutes or 0)) * 60_000 + round(float(seconds or 0) * 1000)
    return -size if direction in "SW" else size


def _certificate_association(fields: _Fields) -> Any:
    numbers = [fields.number(what, 8) for what in ("usage", "selector", "matching type")]
    return dnslib.TLSA(*numbers, fields.hexadecimal("data"))


def _preference_and_name(fields: _Fields) -> Any:
    return dnslib.MX(preference=fields.number("preference"), label=fields.name())


def _service_binding(fields: _Fields) -> Any:
    priority, target = fields.number("priority"), fields.name()
    params = [_service_param(fields.take("parameter")) for _ in range(len(fields.remaining))]
    values = dict(params)
    if len(values) < len(params):
        raise InvalidRecord("the record has the same parameter twice; remove one")
    if any(key == _MANDATORY or key not in values for (key,) in struct.iter_unpack("!H", values.get(_MANDATORY, b""))):
        raise InvalidRecord("mandatory must list only other parameters that the record has")
    if _NO_DEFAULT_ALPN in values and _ALPN not in values:
        raise InvalidRecord("a record with no-default-alpn needs alpn too")
    if sum(map(len, values.values())) > DATA_BYTES_MAX:
        raise InvalidRecord(f"the parameters may have at most {DATA_BYTES_MAX} bytes")
    return dnslib.HTTPS(priority, target.label, sorted(params))


def _service_param(text: str) -> tuple[int, bytes]:
    """Parse a parameter of SVCB or HTTPS (RFC 9460 section 7, RFC 9461 section 5)."""
    key, _, value = text.partition("=")
    try:
        return _service_key(key), _service_value(key, value.removeprefix('"').removesuffix('"'))
    except ValueError, OverflowError:
        raise InvalidRecord(
            f"invalid parameter {quoted(text)}: use {', '.join(_SERVICE_KEYS)} or key7 to key65534, with a valid value "
            "that has no escapes"
        ) from None


def _service_key(key: str) -> int:
    generic = _GENERIC_KEY.fullmatch(key)
    if generic is not None and 7 <= int(generic[1]) <= 65534:  # the values of the lower keys must be checked
        return int(generic[1])
    return _SERVICE_KEYS.index(key)


def _service_value(key: str, value: str) -> bytes:
    if "\\" in value or (key in _SERVICE_KEYS and bool(value) == (key == "no-default-alpn")):
        raise ValueError(value)
    items = value.split(",")
    match key:
        case "mandatory":
            return b"".join(number.to_bytes(2) for number in sorted(set(map(_service_key, items))))
        case "alpn" if all(items):
            return b"".join(len(item).to_bytes(1) + item.encode("ascii") for item in items)
        case "port" if value.isascii() and value.isdecimal():
            return int(value).to_bytes(2)
        case "alpn" | "port":
            raise ValueError(value)
        case "ipv4hint":
            return b"".join(ipaddress.IPv4Address(item).packed for item in items)
        case "ipv6hint":
            return b"".join(ipaddress.IPv6Address(item).packed for item in items)
        case "ech":
            return base64.b64decode(value, validate=True)
    return value.encode("ascii")


_PARSERS: Final[dict[str, Callable[[_Fields], Any]]] = {
    "A": lambda fields: fields.address(4),
    "AAAA": lambda fields: fields.address(6),
    "CAA": _caa,
    "CNAME": lambda fields: dnslib.CNAME(fields.name()),
    "HINFO": lambda fields: dnslib.TXT([fields.string("CPU"), fields.string("operating system")]),
    "HTTPS": _service_binding,
    "MX": _preference_and_name,
    "NAPTR": _naptr,
    "NS": lambda fields: dnslib.NS(fields.name()),
    "PTR": lambda fields: dnslib.PTR(fields.name()),
    "SOA": _soa,
    "SPF": lambda fields: dnslib.TXT(fields.strings()),
    "SRV": lambda fields: dnslib.SRV(*map(fields.number, ("priority", "weight", "port")), fields.name()),
    "SSHFP": lambda fields: dnslib.SSHFP(
        fields.number("algorithm", 8), fields.number("fingerprint type", 8), fields.hexadecimal("fingerprint")
    ),
    "SVCB": _service_binding,
    "TLSA": _certificate_association,
    "TXT": lambda fields: dnslib.TXT(fields.strings()),
    "URI": _uri,
}
_OPAQUE_PARSERS: Final[dict[str, Callable[[_Fields], Any]]] = {
    "AFSDB": _preference_and_name,
    "DHCID": lambda fields: dnslib.RD(fields.base64("identifier")),
    "KX": _preference_and_name,
    "LOC": _location,
    "OPENPGPKEY": lambda fields: dnslib.RD(fields.base64("key")),
    "RP": lambda fields: dnslib.RD(_wire(fields.name("mailbox").label) + _wire(fields.name().label)),
    "SMIMEA": _certificate_association,
}
"""The types whose data the server never decodes, so that the generic form is safe for them too."""
_NAMED_TYPES: Final = {_NUMBERS[text]: text for text in (*_PARSERS, *_OPAQUE_PARSERS)}


def _generic(fields: _Fields) -> Any:
    """Parse the generic form of record data (RFC 3597 section 5)."""
    fields.take("data")
    length = fields.number("length")
    data = fields.hexadecimal("data") if fields.remaining else b""
    if len(data) != length:
        raise InvalidRecord(f"the data has {len(data)} bytes, but its length says {length}")
    return dnslib.RD(data)


def parse(rtype: str, tokens: Sequence[str], origin: str | None) -> tuple[int, bytes]:
    """Return the number of a type and the RDATA of a record. Raises InvalidRecord, InvalidEscape.

    Args:
        tokens: the fields after the type, with their quotes and escapes.
    """
    text = rtype.upper()
    number = int(generic[1]) if (generic := _GENERIC_TYPE.fullmatch(text)) else _NUMBERS.get(text)
    if number is None or number >= 1 << 16:
        raise InvalidRecord(f"unknown type {quoted(rtype)}: write each record as NAME [TTL] [IN] TYPE DATA")
    if number in _REFUSED_TYPES:
        raise InvalidRecord(f"{text} records are not supported; remove them, or forward the zone with --dns-forward")
    if number in KEY_TYPES:
        return number, b""
    text, is_generic = _NAMED_TYPES.get(number, text), list(tokens[:1]) == ["\\#"]
    if is_generic == (text in _PARSERS) and text not in _OPAQUE_PARSERS:
        form = "its usual form, not as \\#" if is_generic else f"the generic form, TYPE{number} \\# LENGTH HEX"
        raise InvalidRecord(f"write the {text} record in {form}")
    fields = _Fields(text, tokens, origin)
    data = _pack((_generic if is_generic else _PARSERS.get(text) or _OPAQUE_PARSERS[text])(fields))
    if fields.remaining:
        raise InvalidRecord(f"unexpected {quoted(fields.take(''))} after the {text} record; a comment starts with ;")
    if len(data) > DATA_BYTES_MAX:
        raise InvalidRecord(f"the record has {len(data)} bytes, but the limit is {DATA_BYTES_MAX}")
    return number, data
