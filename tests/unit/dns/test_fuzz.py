"""Mutation fuzzing of the responder: every packet gets a valid response or none, and all paths agree.

A packet that produces a new kind of response (RCODE, flags, counts, code path) joins the corpus, which lets the fuzzer
get past the first checks. The catalog changes during the run. The seed corpus is ``packets.txt``.
"""

import random
import struct
from pathlib import Path

import dns.message
import dnslib
import pytest

from discovery.base import limits
from discovery.base.model import Service
from discovery.dns.protocol import codes
from discovery.dns.server.responder import Responder
from discovery.dns.zone.settings import DnsSettings
from discovery.dns.zone.zone import Zone
from harness.fakes.dns_case import Registry, content, instance, responder

ZONE = b"\7cluster\5local\0"
NAMES = [
    b"\3web\7default\3svc" + ZONE, b"\2w0\3web\7default\3svc" + ZONE, b"\4same\3web\7default\3svc" + ZONE,
    b"\5_http\4_tcp\3web\7default\3svc" + ZONE, b"\4_tcp\3web\7default\3svc" + ZONE, b"\3big\7default\3svc" + ZONE,
    b"\3vip\7default\3svc" + ZONE, b"\5alias\7default\3svc" + ZONE, b"\2ns\3dns" + ZONE, ZONE, b"\5local\0", b"\0",
    b"\0011\0010\0010\00210\7in-addr\4arpa\0", b"\7version\4bind\0", b"\3www\7example\3com\0", b"\4nope" + ZONE,
]  # fmt: skip
CORPUS_MAX = 3000
PARSE_EVERY = 20  # responses of known kinds are parsed by dnspython and dnslib only this often
CHANGE_EVERY = 50  # packets between catalog changes
CLIENT = ("192.0.2.1", 53)
Kind = tuple[object, ...]


class Mutator:
    """Generates packets by applying one to four mutations to a corpus entry."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        lines = Path(__file__).with_name("packets.txt").read_text().splitlines()
        self.corpus = [bytes.fromhex(text) for line in lines if (text := line.partition("#")[0].strip())]
        self.seen: set[Kind] = set()

    def packet(self) -> bytes:
        data = bytearray(self.rng.choice(self.corpus))
        for _ in range(self.rng.randint(1, 4)):
            self.rng.choice(MUTATIONS)(self, data)
        return bytes(data[:4096])

    def record_result(self, packet: bytes, kind: Kind) -> bool:
        """Add a packet to the corpus if its response is of a new kind. Return whether it is."""
        if kind in self.seen:
            return False
        self.seen.add(kind)
        if len(self.corpus) < CORPUS_MAX:
            self.corpus.append(packet)
        return True

    def byte(self, data: bytearray) -> None:
        if data:
            data[self.rng.randrange(len(data))] = self.rng.randrange(256)

    def bit(self, data: bytearray) -> None:
        if data:
            data[self.rng.randrange(len(data))] ^= 1 << self.rng.randrange(8)

    def cut(self, data: bytearray) -> None:
        offset = self.rng.randrange(len(data) + 1)
        del data[offset : offset + self.rng.randint(1, 6)]

    def insert(self, data: bytearray) -> None:
        offset = self.rng.randrange(len(data) + 1)
        data[offset:offset] = self.rng.randbytes(self.rng.randint(1, 6))

    def splice(self, data: bytearray) -> None:
        other = self.rng.choice(self.corpus)
        data[self.rng.randrange(len(data) + 1) :] = other[self.rng.randrange(len(other) + 1) :]

    def header(self, data: bytearray) -> None:
        """Replace the flags or a count with an interesting value."""
        if len(data) >= 12:
            offset = self.rng.choice([2, 4, 6, 8, 10])
            values = [0, 1, 2, 0xFFFF] if offset > 2 else [0, 0x100, 0x120, 0x130, 0x8000, 0x2800, 0x2000, 0x40, 0x7FFF]
            data[offset : offset + 2] = struct.pack("!H", self.rng.choice(values))

    def question(self, data: bytearray) -> None:
        """Replace the packet with a valid query for an interesting name, sometimes with random case or OPT."""
        name = self.rng.choice(NAMES)
        if self.rng.random() < 0.3:
            name = bytes(b ^ 0x20 if 97 <= b <= 122 and self.rng.random() < 0.5 else b for b in name)
        if self.rng.random() < 0.2:
            label = self.rng.randbytes(self.rng.randint(1, 63))
            name = bytes((len(label),)) + label + name
        rtype, rclass = (
            self.rng.choice([*codes.TYPE_TEXT, 41, 250, 251, 252, 65000]),
            self.rng.choice([1] * 9 + [3, 255]),
        )
        flags = self.rng.choice([0, 0x100, 0x120, 0x110])
        data[:] = struct.pack("!HHHHHH", self.rng.randrange(65536), flags, 1, 0, 0, 0) + name
        data += struct.pack("!HH", rtype, rclass)
        if self.rng.random() < 0.5:
            self.opt(data)

    def opt(self, data: bytearray) -> None:
        """Append an OPT record with known and unknown options of valid and invalid lengths."""
        if len(data) < 12:
            return
        options = b""
        for _ in range(self.rng.choice([0, 0, 0, 1, 1, 3])):
            code, size = self.rng.choice([3, 8, 10, 11, 12, 15, 65001]), self.rng.choice([0, 2, 8, 8, 16, 24, 40])
            options += struct.pack("!HH", code, size) + self.rng.randbytes(size)
        size = self.rng.choice([0, 512, 1232, 4096, 0x4141, 65535, self.rng.randrange(65536)])
        ttl = self.rng.choice([0, 0, 0, 0x8000, 0x10000, 0x4000, 1 << 24])
        data += b"\0" + struct.pack("!HHIH", 41, size, ttl, len(options)) + options
        data[10:12] = struct.pack("!H", (int.from_bytes(data[10:12], "big") + 1) & 0xFFFF)


MUTATIONS = [
    Mutator.byte, Mutator.bit, Mutator.cut, Mutator.insert, Mutator.splice, Mutator.header, Mutator.opt,
    Mutator.question, Mutator.question,
]  # fmt: skip


def sample_registry() -> Registry:
    registry = Registry().put(
        *(instance("web", f"w{n}", f"10.0.0.{n}", ports={"http": 80, "dns/udp": 53}) for n in range(1, 4)),
        instance("web", "both", "10.0.0.9", "fd00::9", ports={"https": 443}, hostname="same", dns_ttl=2),
        *(instance("big", f"b{n}", f"10.2.{n >> 8}.{n & 255}", ports={"http": 80}) for n in range(120)),
        Service("default", "vip", type="virtual", virtual_ips=("10.9.0.1", "fd00::9")),
        Service("default", "alias", type="external", external_name="web.default.svc.cluster.local"),
    )
    return registry


class Rig:
    """Three responders with the same catalog: one with all paths, one without the cache, one with neither."""

    def __init__(self) -> None:
        registry, settings = sample_registry(), DnsSettings(node="n1")
        self.cached, self.fast, self.slow = (responder(registry, settings) for _ in range(3))
        self.fast._cache.put = lambda *rest: None  # type: ignore[method-assign]
        self.fast._cache.put_all = lambda *rest: None  # type: ignore[method-assign]
        self.fast._cache.put_negative = lambda *rest: None  # type: ignore[method-assign]
        self.all = (self.cached, self.fast, self.slow)

    def change(self, number: int) -> None:
        """Add, move or remove one instance in every catalog."""
        for server in self.all:
            zone = server.catalog
            assert isinstance(zone, Zone)
            zone.serial += 1
            if number % 3 == 2:
                zone.drop_instance("default", "web", f"w{number % 5}")
            else:
                host = "same" if number % 7 == 0 else None
                zone.put_instance(
                    instance("web", f"w{number % 5}", f"10.0.1.{number % 250}", ports={"http": 80}, hostname=host)
                )

    def query(self, packet: bytes) -> tuple[bytes | None, Kind]:
        """Assert that all responders agree. Return the response and its kind."""
        before = (self.fast.general_queries, self.fast._fast_path.nxdomain_count, self.fast._fast_path.noerror_count)
        fast, slow, cached = (send(server, packet, all_paths=server is not self.slow) for server in self.responders())
        assert fast == slow, f"fast path: {fast!r}, general path: {slow!r}"
        assert (cached is None) == (fast is None)
        if fast is None or cached is None:
            return None, (None, len(packet) < 12)
        compared = 8 if is_complete(fast) else 4  # compare through ANCOUNT, or only the flags
        assert cached[:compared] == fast[:compared], f"cached: {cached!r}, uncached: {fast!r}"
        after = (self.fast.general_queries, self.fast._fast_path.nxdomain_count, self.fast._fast_path.noerror_count)
        path = tuple(a - b for a, b in zip(after, before, strict=True))
        return fast, (fast[2:4], fast[4:12], len(fast) // 100, path)

    def responders(self) -> tuple[Responder, Responder, Responder]:
        return self.fast, self.slow, self.cached

    def check_cached(self, packet: bytes, reply: bytes) -> None:
        """Assert that the cached response has the same records, unless each response holds a different subset."""
        if not is_complete(reply):
            return
        cached = send(self.cached, packet, all_paths=True)
        assert records(cached) == records(reply)


def is_complete(reply: bytes) -> bool:
    """Return whether the response holds the complete RRset."""
    return not reply[2] & 2 and int.from_bytes(reply[6:8], "big") < limits.DNS_ANSWERS_DEFAULT


def records(reply: bytes | None) -> object:
    """Return the RCODE, answer and authority. The additional section may depend on the rotation."""
    rcode, answer, authority, _ = content(reply)
    return rcode, answer, authority


def send(server: Responder, packet: bytes, *, all_paths: bool) -> bytes | None:
    if all_paths:
        return next((reply for reply, _ in server.serve([(packet, CLIENT)])), None)
    server.serve([])  # resets the client-address function, so that cookies match
    server._sender = CLIENT
    return server._general_path_guarded(packet)


def check_invariants(packet: bytes, reply: bytes | None) -> None:
    """Assert the invariants of every response."""
    is_question = len(packet) >= 12 and not packet[2] & 0x80
    assert (reply is not None) == is_question, "exactly the queries must get a response"
    if reply is None:
        return
    assert reply[:2] == packet[:2]
    assert reply[2] & 0xF9 == packet[2] & 0x79 | 0x80, "QR must be set, and opcode and RD copied"
    assert reply[3] & 0xE0 == 0, "no RA, no Z, no AD"
    assert len(reply) <= 1232


def parse_with_libraries(reply: bytes) -> bool:
    """Parse a response with dnspython and dnslib. Return false if a label is not UTF-8, which dnslib rejects."""
    message = dns.message.from_wire(reply)
    labels = [label for question in message.question for label in question.name.labels]
    try:
        b".".join(labels).decode()
    except UnicodeDecodeError:
        return False
    dnslib.DNSRecord.parse(reply)
    return True


def fuzz(packets: int, seed: int) -> Mutator:
    rig, mutator = Rig(), Mutator(seed)
    for number in range(packets):
        if number % CHANGE_EVERY == 0:
            rig.change(number // CHANGE_EVERY)
        packet = mutator.packet()
        try:
            reply, kind = rig.query(packet)
            check_invariants(packet, reply)
            is_new = mutator.record_result(packet, kind)
            if reply is not None and (is_new or number % PARSE_EVERY == 0) and parse_with_libraries(reply):
                rig.check_cached(packet, reply)
        except Exception as error:
            raise AssertionError(f"seed {seed}, packet {number}: {packet.hex()}") from error
    assert not any(server.errors for server in rig.all)
    return mutator


def test_fuzzed_packets_get_same_valid_response_on_all_paths() -> None:
    mutator = fuzz(6000, seed=20261124)
    assert len(mutator.seen) > 100, "the fuzzer must get past the first checks"


@pytest.mark.long
@pytest.mark.timeout(1800)  # 85 s on a quiet machine
def test_million_fuzzed_packets_get_same_response_on_all_paths() -> None:
    for seed in range(10):
        fuzz(100_000, seed)
