"""The DNS traffic of containers: search lists, outside names and cookies, with the responses that they must get."""

import random
import socket
import struct
from collections.abc import Iterable, Iterator, Sequence
from functools import cache
from typing import Final, NamedTuple

from discovery.dns.protocol import codes, edns, message, name
from harness.bench.dns_peers import Server
from harness.bench.dns_sample import INSTANCES, SERVICES, SUFFIX, address
from harness.fakes.dns_upstream import Upstream

OUTSIDE_NAMES: Final = 1000
SEARCH_LIST: Final = (SUFFIX, "svc.cluster.local", "cluster.local")  # of a Kubernetes pod, which also has ndots:5
CLIENT: Final = "127.0.0.1"
_TTL_S: Final = 3600
_WINDOW: Final = 32  # queries in flight while responses are checked
_TIMEOUT_S: Final = 10.0
_RECORD: Final = struct.Struct("!HHHIH")  # a pointer to the owner, type, class, TTL and RDLENGTH
_SOA: Final = b"\0\0" + struct.pack("!5I", 1, *[_TTL_S] * 4)


class Exchange(NamedTuple):
    """A query, and the RCODE and addresses of a correct response."""

    packet: bytes
    rcode: int
    addresses: tuple[bytes, ...] = ()


def _query(text: str, rtype: int) -> bytes:
    """Encode a query as glibc and musl do: with RD and without EDNS."""
    question = name.to_wire(name.from_text(text)) + struct.pack("!HH", rtype, codes.IN)
    return message.HEADER.pack(0, message.RD, 1, 0, 0, 0) + question


def _outside_addresses(site: int, rtype: int) -> tuple[bytes, ...]:
    """Return the records of an outside name. Each has two IPv4 addresses, and every second one an IPv6 address."""
    if rtype == codes.A:
        return tuple(bytes((198, 18 + number, site >> 8, site & 255)) for number in range(2))
    return (socket.inet_pton(socket.AF_INET6, f"2001:db8::{site:x}"),) if rtype == codes.AAAA and site % 2 else ()


def answer_outside_names(server: Upstream, packet: bytes, tcp: bool) -> list[bytes]:
    """Respond as a recursive resolver that knows the names ``api.siteN.example.com``."""
    labels, end = name.read(packet, message.HEADER_BYTES)
    rtype = int.from_bytes(packet[end : end + 2], "big")
    exists = len(labels) == 4 and labels[1].startswith(b"site")
    addresses = _outside_addresses(int(labels[1][4:]), rtype) if exists else ()
    records = [_RECORD.pack(0xC00C, rtype, codes.IN, _TTL_S, len(data)) + data for data in addresses]
    soa = _RECORD.pack(0xC00C, codes.SOA, codes.IN, _TTL_S, len(_SOA)) + _SOA
    flags = message.QR | message.RD | message.RA | (codes.NOERROR if exists else codes.NXDOMAIN)
    header = message.HEADER.pack(0, flags, 1, len(records), 0 if records else 1, 0)
    return [b"".join((packet[:2], header[2:], packet[message.HEADER_BYTES : end + 4], *(records or [soa])))]


def _service(service: int, rtype: int = codes.A) -> Exchange:
    addresses = [socket.inet_aton(address(service, number)) for number in range(INSTANCES) if rtype == codes.A]
    return Exchange(_query(f"svc{service}.{SUFFIX}", rtype), codes.NOERROR, tuple(addresses))


def _outside(site: int, rtype: int = codes.A) -> Exchange:
    return Exchange(_query(f"api.site{site}.example.com", rtype), codes.NOERROR, _outside_addresses(site, rtype))


def _misses(text: str, domains: Iterable[str]) -> list[Exchange]:
    types = (codes.A, codes.AAAA)
    return [Exchange(_query(f"{text}.{domain}", rtype), codes.NXDOMAIN) for domain in domains for rtype in types]


def _service_lookup(service: int) -> list[Exchange]:
    """Return the queries of one lookup. Of ten services, one is called by ``NAME.default`` and one by its full name."""
    text, misses = {0: (f"svc{service}.default", 1), 1: (f"svc{service}.{SUFFIX}", 3)}.get(service % 10, ("", 0))
    return [*_misses(text, SEARCH_LIST[:misses]), _service(service), _service(service, codes.AAAA)]


@cache
def _outside_lookup(site: int) -> list[Exchange]:
    return [*_misses(f"api.site{site}.example.com", SEARCH_LIST), _outside(site), _outside(site, codes.AAAA)]


def container_mix(services: int) -> list[Exchange]:
    """Return the A and AAAA queries of one lookup of each service and as many of outside names, in random order."""
    lookups = [_service_lookup(service) for service in range(services)]
    lookups += [_outside_lookup(number % OUTSIDE_NAMES) for number in range(services)]
    random.Random(4).shuffle(lookups)  # noqa: S311 -- not used for secrets
    return [exchange for lookup in lookups for exchange in lookup]


def service_queries() -> list[Exchange]:
    """Return an A query for each service of the small zone."""
    return [_service(service) for service in range(SERVICES)]


def outside_queries() -> list[Exchange]:
    """Return an A query for each outside name."""
    return [_outside(site) for site in range(OUTSIDE_NAMES)]


def with_cookies(exchanges: Iterable[Exchange], cookies: Iterable[bytes]) -> list[Exchange]:
    """Add an OPT record with one of the cookies to each query."""
    result = []
    for exchange, cookie in zip(exchanges, cookies, strict=True):
        opt = edns.write(1232, 0, False, None, edns.option(edns.COOKIE, cookie))
        result.append(exchange._replace(packet=exchange.packet[:11] + b"\1" + exchange.packet[12:] + opt))
    return result


def check_responses(server: Server, exchanges: Iterable[Exchange]) -> list[bytes]:
    """Send each distinct query once, and return the responses in that order.

    Raises:
        OSError: the server does not respond.
        RuntimeError: a response is wrong.
    """
    distinct = list(dict.fromkeys(exchanges))
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.bind((CLIENT, 0))
        sock.connect(("127.0.0.1", server.port))
        sock.settimeout(_TIMEOUT_S)
        windows = (distinct[start : start + _WINDOW] for start in range(0, len(distinct), _WINDOW))
        return [reply for window in windows for reply in _check_window(server, sock, window)]


def _check_window(server: Server, sock: socket.socket, window: Sequence[Exchange]) -> Iterator[bytes]:
    for ident, exchange in enumerate(window):
        sock.send(ident.to_bytes(2, "big") + exchange.packet[2:])
    for exchange, reply in zip(window, sorted(sock.recv(4096) for _ in window), strict=True):  # sorted by ID
        _, flags, _, answers, *_ = message.HEADER.unpack_from(reply)
        has_addresses = answers == len(exchange.addresses) and all(data in reply for data in exchange.addresses)
        if flags & 0xF != exchange.rcode or not has_addresses:
            raise RuntimeError(f"{server.name} sent the unexpected response {reply.hex()} to {exchange.packet.hex()}")
        yield reply


def local_data(resolver: str, services: int) -> str:
    """Return the address records of the services and their instances, in the format of Unbound or dnsmasq."""
    records = [
        (f"{host}svc{service}.{SUFFIX}", address(service, number))
        for service in range(services)
        for number in range(INSTANCES)
        for host in ("", f"i{number}.")
    ]
    if resolver == "dnsmasq":
        return "".join(f"{data} {owner}\n" for owner, data in records)
    soa = "cluster.local. 5 SOA ns.dns.cluster.local. hostmaster.cluster.local. 1 7200 1800 86400 1"
    lines = [soa, *(f"{owner}. 5 A {data}" for owner, data in records)]
    return 'local-zone: "cluster.local." static\n' + "".join(f'local-data: "{line}"\n' for line in lines)
