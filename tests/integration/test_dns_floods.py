"""A worker under floods: memory stays bounded, and many TCP connections do not delay UDP queries."""

import contextlib
import random
import resource
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from discovery.base import limits
from discovery.dns.protocol import edns
from harness.bench.dns_load import Generator, measure_latencies, median_round_latencies, quantile, rss_mib
from harness.cluster.measuring import also_measured
from harness.fakes.dns_case import instance, instance_record, query_packet
from harness.fakes.dns_worker import DnsWorker, FeedNode, framed, read_framed
from harness.waiting import eventually

WEB = "web.default.svc.cluster.local"
SERVICES = 300
SUFFIX = (b"default", b"svc", b"cluster", b"local")
MANY = [query_packet(f"svc{number}.default.svc.cluster.local") for number in range(SERVICES)]
UNCACHEABLE_MIB_MAX = 8
CACHED_MIB_MAX = 60  # the cache stops at 48 MiB
TCP_MIB_MAX = 64
CONNECTIONS, CLIENTS = 2000, 40
SLOWDOWN_MAX, EXTRA_LATENCY_S_MAX = 30, 0.1


@pytest.fixture(name="worker", scope="module")
def _worker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DnsWorker]:
    node = FeedNode(Path(tmp_path_factory.mktemp("feed")) / "feed")
    with DnsWorker(node.path, settings={"log_level": "warning"}) as worker:
        node.accept()
        specs = [instance("web", f"web-{n}", f"10.0.0.{n}", ports={"http": 80}) for n in range(5)]
        specs += [instance(f"svc{n}", "only", f"10.1.{n >> 8}.{n & 255}") for n in range(SERVICES)]
        node.sync([instance_record(spec) for spec in specs])
        yield worker
    node.close()


def send_all(worker: DnsWorker, packets: list[bytes]) -> int:
    """Send every packet at least once, and return the number of responses."""
    generator = Generator(worker.port, packets, 0)
    total = 0
    try:
        while total < len(packets):
            total += generator.run(0.2, lambda: None)
    finally:
        generator.close()
    return total


def flood(rng: random.Random, count: int) -> list[bytes]:
    """Return queries with random case, nonexistent names, random EDNS sizes and flags, or cookies."""
    plain = [query_packet(f"svc{number}.default.svc.cluster.local", edns=1232) for number in range(SERVICES)]
    packets = []
    for number in range(count):
        packet = bytearray(plain[number % SERVICES])
        end = packet.index(0, 12)
        kind = rng.randrange(4)
        if kind == 0:
            packet[12:end] = bytes(b ^ 0x20 if 97 <= b <= 122 and rng.random() < 0.5 else b for b in packet[12:end])
        elif kind == 1:
            packet[12:12] = b"\x08" + rng.randbytes(8)
        elif kind == 2:
            packet[-8:-6] = rng.randbytes(2)  # EDNS size
            packet[2:4] = rng.choice([b"\0\0", b"\1\0", b"\1\x20", b"\1\x10", b"\0\x40"])
        else:
            packet[-2:] = b"\0\x0c" + b"\0\x0a\0\x08" + rng.randbytes(8)  # a cookie
        packets.append(bytes(packet))
    return packets


@also_measured
def test_uncacheable_query_flood_does_not_grow_memory(worker: DnsWorker, measured: bool) -> None:
    rng = random.Random(5)
    pid = (worker.process.pid,)
    send_all(worker, flood(rng, 5000) + MANY)
    before = rss_mib(pid)
    packets = flood(rng, 60_000 if measured else 5000)
    assert send_all(worker, packets) >= len(packets)
    if measured:
        assert rss_mib(pid) - before < UNCACHEABLE_MIB_MAX


@also_measured
def test_cacheable_query_flood_stays_within_cache_limit(worker: DnsWorker, measured: bool) -> None:
    """When memory is measured, existing names with common types, sizes and flags add up to twice the cache's limit."""
    pid = (worker.process.pid,)
    before = rss_mib(pid)
    packets = []
    types = ("A", "AAAA", "TXT", "HTTPS", "SRV", "NS", "SOA", "PTR", "MX", "CNAME")
    for size in (None, *sorted(edns.COMMON_SIZES)) if measured else (None, 1232):
        for rtype in types:
            sample = query_packet("x", rtype, edns=size)
            for number in range(SERVICES):
                name = b"".join(bytes((len(label),)) + label for label in (b"svc%d" % number, *SUFFIX)) + b"\0"
                for flags in (b"\0\0", b"\1\0", b"\1\x20", b"\1\x10", b"\0\x10"):
                    packets.append(sample[:2] + flags + sample[4:12] + name + sample[15:])
    assert send_all(worker, packets) >= len(packets)
    if measured:
        assert rss_mib(pid) - before < CACHED_MIB_MAX


@contextlib.contextmanager
def connections(worker: DnsWorker, count: int) -> Iterator[list[socket.socket]]:
    """Open TCP connections from many loopback addresses. Every second one sends a partial query and stalls."""
    with contextlib.ExitStack() as stack:
        socks = []
        for number in range(count):
            source = (f"127.0.2.{number % CLIENTS + 1}", 0)
            sock = stack.enter_context(socket.create_connection((worker.host, worker.port), 30, source))
            if number % 2:
                sock.send(framed(query_packet(WEB))[: 1 + number % 20])
            socks.append(sock)
        yield socks


@pytest.fixture(name="many_files")
def _many_files() -> Iterator[None]:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    needed = CONNECTIONS + 500
    if hard != resource.RLIM_INFINITY and hard < needed:
        pytest.skip(f"needs {needed} open files, but only {hard} are allowed")
    if soft < needed:
        resource.setrlimit(resource.RLIMIT_NOFILE, (needed, hard))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


@pytest.mark.usefixtures("many_files")
@also_measured
def test_idle_and_slow_tcp_connections_do_not_delay_udp(worker: DnsWorker, measured: bool) -> None:
    pid = worker.process.pid
    baseline, lost = measure_latencies(worker.port, MANY, 1.0 if measured else 0.1, probes_per_s=500)
    assert lost == 0
    before = rss_mib((pid,))
    with connections(worker, CONNECTIONS):
        for packet in MANY:
            assert worker.query(packet, timeout_s=30)[6:8] == b"\0\1", "UDP queries must still get their answer"
        if measured:
            loaded, lost = median_round_latencies(worker.port, MANY)
            assert (lost, len(baseline) > 100) == (0, True)
            bound = max(SLOWDOWN_MAX * quantile(baseline, 0.99), quantile(baseline, 0.99) + EXTRA_LATENCY_S_MAX)
            assert quantile(loaded, 0.99) < bound
        open_files = len(list(Path(f"/proc/{pid}/fd").iterdir()))
        assert open_files <= limits.DNS_TCP_CONNECTIONS_MAX + 50
        if measured:
            assert rss_mib((pid,)) - before < TCP_MIB_MAX
        with worker.tcp() as good:
            good.sendall(framed(query_packet(WEB, ident=8)))
            assert read_framed(good)[:2] == b"\0\x08", "a new client must still be served"
    eventually(lambda: len(list(Path(f"/proc/{pid}/fd").iterdir())) < 50, 30, "all connections to close")
