"""The EDNS OPT record (RFC 6891) and its options. No I/O.

The supported options are NSID (RFC 5001), cookies (RFC 7873), TCP keepalive (RFC 7828), padding (RFC 7830) and extended
errors (RFC 8914). Other options are ignored (RFC 6891 section 6.1.2) but must be well-formed.
"""

import struct
from typing import Final

import msgspec

from discovery.dns.protocol import codes, cookies

SIZE_MIN: Final = 512  # RFC 6891 section 6.2.3: smaller values are treated as 512
COMMON_SIZES: Final = frozenset({512, 1220, 1232, 1280, 1400, 1410, 1432, 1452, 1472, 4096, 8192})
NSID: Final = 3  # option codes
COOKIE: Final = 10
KEEPALIVE: Final = 11
PADDING: Final = 12
EDE: Final = 15
_TTL_DO: Final = 0x8000
_OPTION: Final = struct.Struct("!HH")
_OPT: Final = struct.Struct("!BHHIH")  # root name, type, class = size, TTL = flags, RDLENGTH
_EDE_OPTION: Final = struct.Struct("!HHH")
COOKIE_OPTION_BYTES: Final = _OPTION.size + cookies.FULL_BYTES  # in a response
_NO_OPTIONS: Final = b"\0\0"  # the RDLENGTH that ends an OPT record without options
_HEAD: Final = struct.Struct("!HHH")  # RDLENGTH, and the code and length of the first option
_CLIENT_COOKIE_HEAD: Final = _HEAD.pack(_OPTION.size + cookies.CLIENT_BYTES, COOKIE, cookies.CLIENT_BYTES)
_FULL_COOKIE_HEAD: Final = _HEAD.pack(COOKIE_OPTION_BYTES, COOKIE, cookies.FULL_BYTES)
_COOKIE_AND_EDE_HEAD: Final = _HEAD.pack(COOKIE_OPTION_BYTES + _EDE_OPTION.size, COOKIE, cookies.FULL_BYTES)


class Edns(msgspec.Struct, frozen=True, gc=False):
    """The OPT record of a query.

    Args:
        size: the client's UDP payload size.
        has_unused_bits: whether any bit other than DO is set in the TTL field (RFC 6891 section 6.1.3).
        nsid: whether the client requests the server's ID.
        cookie: the client cookie, followed by the server cookie if the client has one.
        keepalive: whether the client requests the TCP idle timeout.
        padded: whether the query has a padding option (RFC 7830).
    """

    size: int
    version: int
    dnssec_ok: bool
    has_options: bool
    has_unused_bits: bool = False
    nsid: bool = False
    cookie: bytes | None = None
    keepalive: bool = False
    padded: bool = False


class BadOptions(ValueError):
    """An option extends past the end of the OPT record or has an invalid length."""


def read(rclass: int, ttl: int, options: bytes) -> Edns:
    """Parse the fields of an OPT record. Raise :class:`BadOptions` if its options are malformed."""
    version, dnssec_ok, has_unused_bits = ttl >> 16 & 0xFF, bool(ttl & _TTL_DO), bool(ttl & ~_TTL_DO)
    if not options:
        return Edns(rclass, version, dnssec_ok, has_options=False, has_unused_bits=has_unused_bits)
    by_code = read_options(options)
    cookie = by_code.get(COOKIE)
    if cookie is not None and len(cookie) not in cookies.LENGTHS:
        raise BadOptions("invalid cookie length (RFC 7873 section 5.2.2)")
    return Edns(
        rclass,
        version,
        dnssec_ok,
        True,
        has_unused_bits,
        NSID in by_code,
        cookie,
        KEEPALIVE in by_code,
        PADDING in by_code,
    )


def read_options(options: bytes) -> dict[int, bytes]:
    """Return the options by code. If a code is repeated, the first one counts (RFC 7873 section 5.2)."""
    by_code: dict[int, bytes] = {}
    offset = 0
    while offset < len(options):
        if offset + _OPTION.size > len(options):
            raise BadOptions("truncated option")
        code, length = _OPTION.unpack_from(options, offset)
        offset += _OPTION.size + length
        by_code.setdefault(code, options[offset - length : offset])
    if offset != len(options):
        raise BadOptions("option extends past the end of the OPT record")
    return by_code


def trailing_cookie(packet: bytes) -> bytes:
    """Return the cookie if the message seems to end with an OPT record that has no other option, else ``b""``.

    This does not parse the message. It finds client cookies, and server cookies of the size that this server issues.
    """
    if packet[-30:-24] == _FULL_COOKIE_HEAD:
        return packet[-24:]
    return packet[-8:] if packet[-14:-8] == _CLIENT_COOKIE_HEAD else b""


def without_cookie(packet: bytes, cookie: bytes) -> bytes:
    """Remove the cookie that :func:`trailing_cookie` found."""
    return packet[: -_HEAD.size - len(cookie)] + _NO_OPTIONS


def with_cookie(packet: bytes, cookie: bytes) -> bytes:
    """Add a cookie of 24 bytes to a message that ends with an OPT record.

    The record must have no options, or only an extended error other than 0.
    """
    if packet[-1]:
        return packet[: -2 - _EDE_OPTION.size] + _COOKIE_AND_EDE_HEAD + cookie + packet[-_EDE_OPTION.size :]
    return packet[:-2] + _FULL_COOKIE_HEAD + cookie


def option(code: int, data: bytes) -> bytes:
    """Encode one option."""
    return _OPTION.pack(code, len(data)) + data


def write(size: int, rcode: int, dnssec_ok: bool, ede: int | None, options: bytes = b"") -> bytes:
    """Encode an OPT record.

    Args:
        size: this server's UDP payload size.
        rcode: the full RCODE, whose upper bits go into the record.
        ede: an extended error code, or ``None``.
        options: other options, see :func:`option`.
    """
    if ede is not None:
        options += _EDE_OPTION.pack(EDE, 2, ede)
    ttl = rcode >> 4 << 24 | (_TTL_DO if dnssec_ok else 0)
    return _OPT.pack(0, codes.OPT, size, ttl, len(options)) + options
