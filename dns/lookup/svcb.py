"""SVCB and HTTPS records (RFC 9460), built from ports and ``meta``. No I/O.

As with SRV, there is one record per instance and port. ``SvcPriority`` is 1 + the instance's priority. ``TargetName``
is the SRV target, or ``.`` for a virtual service. The parameters are ``alpn``, ``port`` and the address hints. The
ALPN list, such as ``h2,http/1.1``, comes from the ``meta`` key ``alpn.<port name>``, or else ``alpn``.

Only a port named ``https`` produces HTTPS records, because they stop browsers from using plain HTTP with the name
(section 9.5).
"""

import struct
from collections.abc import Iterable
from typing import Final

from discovery.dns.lookup.records import LookupResult, port_records
from discovery.dns.protocol import codes
from discovery.dns.protocol.sections import RRSet
from discovery.dns.zone.catalog import ADDRESS_SIZES, ADDRESS_TYPES
from discovery.dns.zone.instance import PublishedInstance, rdata
from discovery.dns.zone.service import ServiceRoster

HTTPS_PORT: Final = (b"tcp", b"https")
META_ALPN: Final = "alpn"
TYPES: Final = frozenset({codes.SVCB, codes.HTTPS})
_ALPN: Final = 1  # SvcParamKeys (section 14.3.2), written in this order (section 2.2)
_PORT: Final = 3
_IPV4_HINT: Final = 4
_IPV6_HINT: Final = 6
_PARAM: Final = struct.Struct("!HH")
_PRIORITY_MAX: Final = 65535
_ALPN_BYTES_MAX: Final = 255  # of one protocol (RFC 7301 section 3.1)
_OWN_NAME: Final = b"\0"  # the TargetName ".", which means the owner name (section 2.5.2)


def find(
    roster: ServiceRoster, rtype: int, key: tuple[bytes, bytes] | None, ttl_cap: int, count_max: int
) -> LookupResult:
    """Return the SVCB or HTTPS records of a service.

    Args:
        rtype: SVCB or HTTPS.
        key: protocol and name of one port, or ``None`` for all named ports. Ignored for HTTPS.
        ttl_cap: the maximum TTL in seconds.
        count_max: the maximum number of records.
    """
    if rtype == codes.HTTPS:
        key = HTTPS_PORT
    if roster.is_virtual():
        return _virtual(roster, rtype, key, ttl_cap, count_max)
    rotation = roster.with_named_ports if key is None else roster.ports.get(key[0], {}).get(key[1])
    if not rotation:
        return LookupResult(roster=roster)
    data, additional = port_records(roster, rotation.select_by_priority(count_max), key, ttl_cap, count_max, svcb_data)
    return LookupResult(rrset=RRSet(rtype, rotation.ttls.minimum(ttl_cap), data), additional=additional, roster=roster)


def svcb_data(instance: PublishedInstance, key: tuple[bytes, bytes] | None, target: bytes) -> dict[bytes, None]:
    """Return the distinct RDATA of an instance, for the port ``key`` or for all named ports."""
    data: dict[bytes, None] = {}
    meta = dict(instance.spec.meta)
    priority = min(1 + instance.spec.priority, _PRIORITY_MAX)
    for protocol, port, number in instance.ports:
        if key is None or key == (protocol, port):
            alpn = meta.get(f"{META_ALPN}.{port.decode()}", meta.get(META_ALPN, ""))
            data[encode(priority, target, _parse_alpn(alpn), number, instance.addresses)] = None
    return data


def _virtual(
    roster: ServiceRoster, rtype: int, key: tuple[bytes, bytes] | None, ttl_cap: int, count_max: int
) -> LookupResult:
    """Return the records of a virtual service. It is its own target and has no ``meta``, so there is no ``alpn``."""
    sets = [roster.virtual.of_type(rtype) for rtype in ADDRESS_TYPES]
    addresses = [data for rotation in sets if rotation for data in rotation]
    data = [encode(1, _OWN_NAME, (), number, addresses) for number in roster.virtual_ports(key)]
    return (
        LookupResult(rrset=RRSet(rtype, ttl_cap, data[:count_max]), roster=roster)
        if data
        else LookupResult(roster=roster)
    )


def _parse_alpn(text: str) -> tuple[bytes, ...]:
    """Parse a comma-separated ALPN list, skipping invalid protocol IDs."""
    parts = [part.strip() for part in text.split(",")]
    encoded = dict.fromkeys(part.encode() for part in parts if part.isascii() and part.isprintable())
    return tuple(part for part in encoded if 1 <= len(part) <= _ALPN_BYTES_MAX)


def encode(priority: int, target: bytes, alpn: Iterable[bytes], port: int, addresses: Iterable[bytes]) -> bytes:
    """Return length-prefixed RDATA in ServiceMode.

    Args:
        target: an uncompressed wire name.
        addresses: length-prefixed A and AAAA RDATA.
    """
    hints = list(addresses)
    values = (
        (_ALPN, b"".join([bytes((len(protocol),)) + protocol for protocol in alpn])),
        (_PORT, port.to_bytes(2, "big")),
        (_IPV4_HINT, b"".join([data[2:] for data in hints if len(data) == ADDRESS_SIZES[codes.A]])),
        (_IPV6_HINT, b"".join([data[2:] for data in hints if len(data) == ADDRESS_SIZES[codes.AAAA]])),
    )
    params = [_PARAM.pack(key, len(value)) + value for key, value in values if value]
    return rdata(b"".join((priority.to_bytes(2, "big"), target, *params)))
