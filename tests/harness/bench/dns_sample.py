"""The zone and queries of the DNS benchmark: services of five instances, with SRV records and instance names."""

import random
from collections.abc import Callable
from typing import Final

from discovery.base.model import InstanceRecord
from harness.fakes.dns_case import instance, instance_record, query_packet

SERVICES: Final = 1000
INSTANCES: Final = 5
QUERIES: Final = 30_000
SUFFIX: Final = "default.svc.cluster.local"
ZONE_HEAD: Final = """$ORIGIN cluster.local.
$TTL 5
@ SOA ns.dns hostmaster 1 7200 1800 86400 1
@ NS ns.dns
ns.dns A 127.0.0.1
"""


def address(service: int, number: int, moved: int = 0) -> str:
    """Return the address of an instance. ``moved`` is the number of times it has changed."""
    return f"10.{service >> 8}.{service & 255}.{number + 1 + 8 * (moved % 30)}"


def record(service: int, number: int, moved: int = 0) -> InstanceRecord:
    """Return one instance of a service."""
    return instance_record(
        instance(f"svc{service}", f"i{number}", address(service, number, moved), ports={"http": 8080})
    )


def records(services: int = SERVICES) -> list[InstanceRecord]:
    """Return all instances of the first ``services`` services."""
    return [record(service, number) for service in range(services) for number in range(INSTANCES)]


def zone_file(services: int = SERVICES) -> str:
    """Return the same records as a zone file, for third-party servers."""
    lines = [ZONE_HEAD]
    for service in range(services):
        for number in range(INSTANCES):
            host = f"i{number}.svc{service}.default.svc"
            data = address(service, number)
            lines.append(f"svc{service}.default.svc A {data}\n{host} A {data}\n")
            lines.append(f"_http._tcp.svc{service}.default.svc SRV 0 1 8080 {host}\n")
    return "".join(lines)


def query_mixes(services: int = SERVICES, seed: int = 1) -> dict[str, list[bytes]]:
    """Return lists of query packets by name. They come from a seed, so every run and every server gets the same."""
    rng = random.Random(seed)  # noqa: S311 -- not used for secrets

    def name() -> str:
        return f"svc{rng.randrange(services)}.{SUFFIX}"

    kinds: dict[str, Callable[[], bytes]] = {
        "A": lambda: query_packet(name()),
        "AAAA": lambda: query_packet(name(), "AAAA"),
        "SRV": lambda: query_packet(f"_http._tcp.{name()}", "SRV"),
        "instance": lambda: query_packet(f"i{rng.randrange(INSTANCES)}.{name()}"),
        "nxdomain": lambda: query_packet(f"x{rng.getrandbits(40):x}.{SUFFIX}"),
    }
    a_queries = [kinds["A"]() for _ in range(QUERIES)]
    shares = [("A", 60), ("AAAA", 20), ("SRV", 10), ("instance", 5), ("nxdomain", 5)]
    chosen_kinds = rng.choices([kind for kind, _ in shares], [share for _, share in shares], k=QUERIES)
    return {
        "A": a_queries,
        "mixed": [kinds[kind]() for kind in chosen_kinds],
        "random case": [random_case(packet, rng) for packet in a_queries],
        "NXDOMAIN flood": [kinds["nxdomain"]() for _ in range(QUERIES)],
    }


def random_case(packet: bytes, rng: random.Random) -> bytes:
    """Randomize the letter case of the query name, as resolvers do to detect forged responses (DNS 0x20)."""
    name = bytes(byte ^ 0x20 if 97 <= byte <= 122 and rng.random() < 0.5 else byte for byte in packet[12:-4])
    return packet[:12] + name + packet[-4:]
