"""Record data in presentation format (RFC 1035 section 5.1), for the HTTP API and the CLI. No I/O.

The input is RDATA that this server encoded itself: it is well-formed and uncompressed.
dnslib splits some types into fields, but its text is not the text that the API specifies
(``docs/decisions/035-dns-codec.md``).
"""

import base64
import ipaddress
import struct
from collections.abc import Callable
from typing import Any, Final

lazy import dnslib  # most edges and DNS workers never need it

from discovery.dns.protocol import codes, name


def _parse(record_class: str, data: bytes) -> Any:
    return getattr(dnslib, record_class).parse(dnslib.DNSBuffer(data), len(data))


def _names(data: bytes) -> str:
    """Format one or more names, and keep their case. dnslib rejects some bytes, and does not escape a dot."""
    texts, labels, offset = [], [], 0
    while offset < len(data):
        if size := data[offset]:
            labels.append(data[offset + 1 : offset + 1 + size])
        else:
            texts.append(name.to_text(tuple(labels)))
            labels.clear()
        offset += 1 + size
    return " ".join(texts)


def _numbers(layout: str, data: bytes) -> str:
    return " ".join(map(str, struct.unpack(layout, data)))


def _address(data: bytes) -> str:
    """Format an address. dnslib shortens the first run of zeros in IPv6, but RFC 5952 requires the longest."""
    return str(ipaddress.ip_address(data))


def _character_strings(data: bytes) -> list[str]:
    return [item.decode("utf-8", "surrogateescape") for item in _parse("TXT", data).data]


def _quoted_strings(data: bytes) -> str:
    """Format TXT or HINFO so that a zone file parser reads the same bytes. dnslib lacks HINFO and escapes in octal."""
    return " ".join(map(_quoted, _parse("TXT", data).data))


def _quoted(data: bytes) -> str:
    return '"' + "".join(map(_escape, data.decode("utf-8", "surrogateescape"))) + '"'


def _authorization(data: bytes) -> str:
    """Format CAA (RFC 8659 section 4.1.1). dnslib does not escape the value."""
    tag_end = 2 + data[1]
    return f"{data[0]} {data[2:tag_end].decode()} {_quoted(data[tag_end:])}"


def _escape(char: str) -> str:
    """Return a character of a quoted string. Unprintable characters and invalid UTF-8 become decimal escapes."""
    if char in '"\\':
        return "\\" + char
    return char if char.isprintable() else "".join(f"\\{byte:03d}" for byte in char.encode("utf-8", "surrogateescape"))


def _service_binding(data: bytes) -> str:
    """Format SVCB or HTTPS (RFC 9460 sections 2.1 and 7). dnslib's text differs in ``ipv6hint`` and ``alpn``."""
    record = _parse("HTTPS", data)
    target = name.to_text(tuple(map(bytes, record.target)))
    return " ".join([str(record.priority), target, *(_param(key, bytes(value)) for key, value in record.params)])


def _param(key: int, value: bytes) -> str:
    param_name, formatter = _PARAMS.get(key, (f"key{key}", _quoted))
    return f"{param_name}={formatter(value)}" if value else param_name


def _keys(value: bytes) -> str:
    keys = [int.from_bytes(value[offset : offset + 2]) for offset in range(0, len(value), 2)]
    return ",".join(_PARAMS[key][0] if key in _PARAMS else f"key{key}" for key in keys)


def _hints(value: bytes, size: int) -> str:
    return ",".join(_address(value[offset : offset + size]) for offset in range(0, len(value), size))


_PARAMS: Final[dict[int, tuple[str, Callable[[bytes], str]]]] = {
    0: ("mandatory", _keys),
    1: ("alpn", lambda value: ",".join(_character_strings(value))),
    2: ("no-default-alpn", _quoted),
    3: ("port", lambda value: str(int.from_bytes(value, "big"))),
    4: ("ipv4hint", lambda value: _hints(value, 4)),
    5: ("ech", lambda value: base64.b64encode(value).decode()),
    6: ("ipv6hint", lambda value: _hints(value, 16)),
}

_FORMATTERS: Final[dict[int, Callable[[bytes], str]]] = {
    **dict.fromkeys((codes.A, codes.AAAA), _address),
    **dict.fromkeys((codes.CNAME, codes.NS, codes.PTR), _names),
    codes.TYPES["MX"]: lambda data: f"{_numbers('!H', data[:2])} {_names(data[2:])}",
    codes.SRV: lambda data: f"{_numbers('!3H', data[:6])} {_names(data[6:])}",
    codes.SOA: lambda data: f"{_names(data[:-20])} {_numbers('!5I', data[-20:])}",
    codes.TXT: _quoted_strings,
    codes.HINFO: _quoted_strings,
    codes.TYPES["CAA"]: _authorization,
    codes.SVCB: _service_binding,
    codes.HTTPS: _service_binding,
}


def rdata(rtype: int, data: bytes) -> str:
    """Format RDATA, given without its length prefix. Unknown types use the generic form of RFC 3597 section 5."""
    if rtype in _FORMATTERS:
        return _FORMATTERS[rtype](data)
    return str(_parse("RD", data)).lower()


def rtype(number: int) -> str:
    """Return a type's mnemonic, or ``TYPE<n>`` if it is not in ``codes.TYPES`` (RFC 3597 section 5)."""
    return codes.TYPE_TEXT.get(number, f"TYPE{number}")
