"""A worker as a real process: startup, serving, shutdown, and the loss of its node."""

import contextlib
import os
import random
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import dnslib
import pytest

from discovery.base import limits
from discovery.base.model import InstanceRecord
from discovery.cluster.feed import frames
from discovery.dns.protocol import codes
from discovery.dns.worker import SYNC_S_MAX
from harness.bench.dns_load import Probe, on_cpu_s
from harness.cluster.measuring import also_measured
from harness.cluster.processes import alive
from harness.fakes.dns_case import instance, instance_record, query_packet
from harness.fakes.dns_worker import DnsWorker, FeedNode, framed, read_framed
from harness.scale import scaled
from harness.waiting import eventually, throughout

WEB = "web.default.svc.cluster.local"
SRV = f"_http._tcp.{WEB}"


@pytest.fixture
def feed(tmp_path: Path) -> Iterator[FeedNode]:
    node = FeedNode(tmp_path / "feed")
    yield node
    node.close()


@pytest.fixture(name="worker")
def _worker(feed: FeedNode) -> Iterator[DnsWorker]:
    with DnsWorker(feed.path, settings={"log_level": "warning"}) as worker:
        feed.accept()
        feed.sync(records(3))
        yield worker


def record(number: int, **fields: object) -> InstanceRecord:
    spec = instance("web", f"web-{number}", f"10.0.{number >> 8}.{number & 255}", ports={"http": 8080}, **fields)
    return instance_record(spec)


def records(count: int) -> list[InstanceRecord]:
    return [record(number) for number in range(count)]


def parsed(reply: bytes) -> dnslib.DNSRecord:
    return dnslib.DNSRecord.parse(reply)


def addresses(worker: DnsWorker, name: str = WEB) -> set[str]:
    return {str(rr.rdata) for rr in parsed(worker.query(query_packet(name, edns=1232))).rr}


def dig(worker: DnsWorker, *arguments: str) -> list[str]:
    command = ["dig", f"@{worker.host}", "-p", str(worker.port), "+tries=1", "+time=3", *arguments]
    process = subprocess.run(command, capture_output=True, text=True, timeout=20, check=False)
    assert process.returncode == 0, process.stdout + process.stderr
    return process.stdout.splitlines()


def test_dig_resolves_registered_instances(worker: DnsWorker, require_tool: Callable[[str, str], str]) -> None:
    require_tool("dig", "bind9-dnsutils")
    expected = {"10.0.0.0", "10.0.0.1", "10.0.0.2"}
    for transport in ("+notcp", "+tcp"):
        for edns in ("+edns", "+noedns", "+bufsize=512", "+cookie", "+dnssec", "+nsid"):
            assert set(dig(worker, transport, edns, "+short", WEB)) == expected
    assert sorted(dig(worker, "+short", SRV, "SRV")) == [f"0 1 8080 web-{number}.{WEB}." for number in range(3)]
    assert dig(worker, "+short", "-x", "10.0.0.1") == [f"web-1.{WEB}."]
    assert any("status: NXDOMAIN" in line for line in dig(worker, f"gone.{WEB}"))
    assert any("status: NOERROR" in line for line in dig(worker, WEB, "AAAA"))
    assert any("status: BADVERS" in line for line in dig(worker, "+edns=7", "+noednsneg", WEB))
    assert any("status: NOTIMP" in line for line in dig(worker, "+opcode=UPDATE", "+noedns", WEB))
    assert any("EDE: 20" in line for line in dig(worker, "example.com"))
    assert dig(worker, "+short", "CH", "TXT", "version.bind")[0].startswith('"discovery ')
    assert not [line for line in dig(worker, WEB) if "malformed" in line.lower() or "extra" in line.lower()]


def test_change_is_served_once_acknowledged(feed: FeedNode, worker: DnsWorker) -> None:
    for revision in range(2, scaled(102, 502), 2):
        number = revision + 1000
        feed.change(revision, frames.PutInstance(record(number)))
        assert parsed(worker.query(query_packet(f"web-{number}.{WEB}"))).header.rcode == codes.NOERROR
        feed.change(revision + 1, frames.DropInstance("default", "web", f"web-{number}"))
        assert parsed(worker.query(query_packet(f"web-{number}.{WEB}"))).header.rcode == codes.NXDOMAIN
        assert addresses(worker) == {"10.0.0.0", "10.0.0.1", "10.0.0.2"}


def test_changes_are_served_without_udp_batching(feed: FeedNode) -> None:
    with DnsWorker(feed.path, settings={"log_level": "warning", "udp_batches": False}) as worker:
        feed.accept()
        feed.sync(records(3))
        for revision in range(2, 20):
            feed.change(revision, frames.PutInstance(record(revision + 1000)))
            assert parsed(worker.query(query_packet(f"web-{revision + 1000}.{WEB}"))).header.rcode == codes.NOERROR
            assert len(addresses(worker)) == revision + 2


def test_port_is_closed_until_first_sync(feed: FeedNode) -> None:
    """Some clients give up after SERVFAIL, but they retry or fail over if the port is closed."""
    with DnsWorker(feed.path) as worker:
        assert feed.accept().bound, "writes must wait for this worker"
        with pytest.raises(ConnectionRefusedError):
            worker.query(query_packet(WEB))
        feed.sync(records(1))
        assert addresses(worker) == {"10.0.0.0"}


def test_slow_first_sync_gives_servfail_not_nxdomain(feed: FeedNode) -> None:
    with DnsWorker(feed.path) as worker:
        feed.accept()
        reply = parsed(worker.query_until(query_packet(WEB, edns=1232), bool))
        assert reply.header.rcode == codes.SERVFAIL
        assert reply.ar[0].rdata[0].data == codes.EDE_NOT_READY.to_bytes(2, "big")
        feed.sync(records(1))
        assert addresses(worker) == {"10.0.0.0"}


def test_port_stays_closed_while_the_node_process_starts(tmp_path: Path) -> None:
    """On a busy host, the node process needs several seconds before it opens the feed."""
    with DnsWorker(tmp_path / "feed") as worker:

        def is_closed() -> bool:
            try:
                worker.query(query_packet(WEB))
            except ConnectionRefusedError:
                return True
            return False

        throughout(is_closed, SYNC_S_MAX + 2, "the closed port")
        with contextlib.closing(FeedNode(tmp_path / "feed")) as feed:
            feed.accept()
            feed.sync(records(1))
            assert addresses(worker) == {"10.0.0.0"}


@pytest.mark.long
def test_port_opens_if_the_node_process_never_starts(tmp_path: Path) -> None:
    with DnsWorker(tmp_path / "feed") as worker:
        reply = eventually(lambda: worker.query(query_packet(WEB)), 60, "the listening port")

        assert parsed(reply).header.rcode == codes.SERVFAIL


def test_replacement_listens_only_once_node_awaits_it(feed: FeedNode) -> None:
    with DnsWorker(feed.path, join="synced") as worker:
        assert not feed.accept().bound
        with pytest.raises(ConnectionRefusedError):
            worker.query(query_packet(WEB))
        feed.sync(records(1))
        # Until the node has read that acknowledgment, it may acknowledge a write without waiting for this worker.
        feed.send(frames.State(leader=True, stale_ms=0, revision=1))
        feed.change(2, frames.PutInstance(record(1)))
        with pytest.raises(ConnectionRefusedError):
            worker.query(query_packet(WEB))
        feed.send(frames.State(leader=True, stale_ms=0, revision=2, counted=True))
        feed.receive(frames.Bound)
        assert addresses(worker) == {"10.0.0.0", "10.0.0.1"}
        with worker.tcp() as sock:
            sock.sendall(framed(query_packet(WEB)))
            assert len(parsed(read_framed(sock)).rr) == 2


def test_worker_keeps_serving_and_reports_stale_when_node_dies(feed: FeedNode, worker: DnsWorker) -> None:
    feed.close()
    packet = query_packet(WEB, edns=1232)
    started = time.monotonic()
    assert parsed(worker.query(packet)).ar[0].rdata == []
    reply = parsed(worker.query_until(packet, lambda data: bool(parsed(data).ar[0].rdata)))
    assert 1.0 < time.monotonic() - started < 20.0
    assert reply.ar[0].rdata[0].data == codes.EDE_STALE.to_bytes(2, "big")
    assert len(reply.rr) == 3
    restarted = FeedNode(feed.path)
    hello = restarted.accept()
    assert (hello.history, hello.revision, hello.bound) == ("h1", 1, True)
    restarted.send(frames.State(leader=True, stale_ms=0), frames.Resume("h1", 1))
    assert restarted.receive(frames.Ack).revision == 1
    assert parsed(worker.query(packet)).ar[0].rdata == []
    restarted.change(2, frames.PutInstance(record(7)))
    assert "10.0.0.7" in addresses(worker)
    restarted.close()


@also_measured
def test_large_full_sync_does_not_block_queries(feed: FeedNode, worker: DnsWorker, measured: bool) -> None:
    """While thousands of instances are applied, the slowest response takes only a fraction of that time."""
    waits = []

    def measure() -> None:
        """Record one latency, capped at the worker's CPU time so that other load on the machine does not count."""
        with contextlib.closing(Probe(worker.port, [query_packet(WEB)])) as probe:
            used, end = on_cpu_s([worker.process.pid]), time.monotonic() + 30
            probe.send()
            while probe.lost:
                assert time.monotonic() < end, "no response"
                time.sleep(0.001)
                probe.receive()
            waits.append(min(probe.times[0], on_cpu_s([worker.process.pid]) - used))

    for frame in frames.full_copy(frames.Begin("h1", 50, 50), records(30_000 if measured else 5_000), ()):
        feed.send_bytes(frame)
        measure()
    while not feed.has_acknowledged(50):
        measure()
    if measured:
        assert max(waits) < 0.2
    assert len(addresses(worker)) == 73


def test_stale_gauge_is_reported_as_soon_as_it_changes(feed: FeedNode, worker: DnsWorker) -> None:
    """`discovery status` reads this gauge, and would fail on a ready cluster if it lagged."""
    feed.send(frames.State(leader=False, stale_ms=60_000))
    while frames.Sample("dns_stale", (), 1) not in feed.receive(frames.Stats).samples:
        pass
    feed.send(frames.State(leader=True, stale_ms=0))
    worker.query_until(query_packet(WEB, edns=1232), lambda data: not parsed(data).ar[0].rdata)
    worker.query(query_packet(WEB))  # the loop iteration that cleared the flag has now ended
    worker.process.kill()
    while frames.Sample("dns_stale", (), 0) not in feed.receive(frames.Stats).samples:
        pass


def test_metrics_are_reported_periodically(feed: FeedNode, worker: DnsWorker) -> None:
    for _ in range(10):
        worker.query(query_packet(WEB))
    worker.query(query_packet("example.com"))

    def samples() -> dict[tuple[str, ...], float]:
        stats = feed.receive(frames.Stats).samples
        return {(sample.name, *(text for pair in sample.labels for text in pair)): sample.value for sample in stats}

    metrics = samples()
    while metrics["dns_queries_total",] < 11:
        metrics = samples()
    assert metrics["dns_responses_total", "rcode", "NOERROR"] == 10
    assert metrics["dns_responses_total", "rcode", "REFUSED"] == 1
    assert metrics["dns_cache_hits_total",] == 8, "one miss creates the template, one fills the cache"
    assert metrics["dns_revision",] == 1


def test_sigterm_responds_to_queued_queries_then_exits(worker: DnsWorker) -> None:
    socks = [worker.udp() for _ in range(50)]
    os.kill(worker.process.pid, signal.SIGSTOP)
    for number, sock in enumerate(socks):
        sock.send(query_packet(WEB, ident=number))
    os.kill(worker.process.pid, signal.SIGTERM)
    os.kill(worker.process.pid, signal.SIGCONT)
    assert worker.process.wait(30) == 0
    for number, sock in enumerate(socks):
        sock.settimeout(30)
        assert int.from_bytes(sock.recv(4096)[:2], "big") == number
        sock.close()


def test_sigterm_waits_for_the_query_of_an_accepted_connection(worker: DnsWorker) -> None:
    with worker.tcp() as silent:
        with worker.tcp() as later:  # connections are accepted in order
            later.sendall(framed(query_packet(WEB)))
            read_framed(later)
        os.kill(worker.process.pid, signal.SIGTERM)
        with pytest.raises(subprocess.TimeoutExpired):
            worker.process.wait(0.2)
        silent.sendall(framed(query_packet(WEB, ident=7)))
        assert int.from_bytes(read_framed(silent)[:2], "big") == 7
        assert worker.process.wait(30) == 0


def test_sigint_is_ignored(worker: DnsWorker) -> None:
    worker.process.send_signal(signal.SIGINT)
    assert addresses(worker) == {"10.0.0.0", "10.0.0.1", "10.0.0.2"}
    assert worker.stop() == 0


PARENT = """
import signal, subprocess, sys
child = subprocess.Popen([sys.executable, "-P", "-m", "discovery.dns.worker", *sys.argv[1:]])
print(child.pid, flush=True)
signal.pause()
"""


def test_worker_exits_when_parent_is_killed(feed: FeedNode) -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    arguments = ["--index", "0", "--feed", str(feed.path), "--listen", f"127.0.0.1:{port}", "--zone", "cluster.local"]
    command = [sys.executable, "-c", PARENT, *arguments]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as parent:
        assert parent.stdout is not None
        pid = int(parent.stdout.readline())
        assert feed.accept().pid == pid
        parent.kill()
    eventually(lambda: not alive(pid), what="the worker to exit")


def test_workers_share_a_port(feed: FeedNode, tmp_path: Path) -> None:
    other = FeedNode(tmp_path / "other")
    with DnsWorker(feed.path) as first, DnsWorker(other.path, index=1, listener=first.listener.dup()) as second:
        for each in (feed, other):
            each.accept()
        feed.sync([record(1)])
        other.sync([record(2)])
        assert first.port == second.port
        seen = set()
        for _ in range(200):
            seen |= addresses(first)
        assert seen == {"10.0.0.1", "10.0.0.2"}
        seen = set()
        for _ in range(60):
            with first.tcp() as sock:
                sock.sendall(framed(query_packet(WEB)))
                seen.add(str(parsed(read_framed(sock)).rr[0].rdata))
        assert seen <= {"10.0.0.1", "10.0.0.2"}
    other.close()


def test_loopback_is_rate_limited_unless_exempt(feed: FeedNode) -> None:
    """The same client is unlimited if ``rate_exempt`` includes loopback, and limited if it does not."""
    settings: dict[str, object] = {"log_level": "warning", "rate_limit": 20, "rate_slip": 0}
    for exempt, fewest, most in ((["127.0.0.0/8"], 200, 200), (["10.0.0.0/8"], 20, 150)):
        with DnsWorker(feed.path, settings={**settings, "rate_exempt": exempt}) as worker:
            feed.accept()
            feed.sync(records(3))
            with worker.udp() as sock:
                for number in range(200):
                    sock.send(query_packet(WEB, ident=number))
                sock.settimeout(30)
                replies = len([sock.recv(4096) for _ in range(fewest)])
                sock.settimeout(0.2)
                with contextlib.suppress(TimeoutError):
                    while sock.recv(4096):
                        replies += 1
            assert fewest <= replies <= most


def test_ipv6(feed: FeedNode) -> None:
    with DnsWorker(feed.path, host="::1") as worker:
        feed.accept()
        feed.sync(records(2))
        assert addresses(worker) == {"10.0.0.0", "10.0.0.1"}


@pytest.mark.parametrize(("wildcard", "address"), [("0.0.0.0", "127.0.0.5"), ("0.0.0.0", "127.0.0.1"), ("::", "::1")])
def test_wildcard_response_comes_from_queried_address(feed: FeedNode, wildcard: str, address: str) -> None:
    """A connected socket accepts responses only from the address that it sent to."""
    with DnsWorker(feed.path, host=wildcard) as worker:
        feed.accept()
        feed.sync(records(2))
        worker.host = address
        assert addresses(worker) == {"10.0.0.0", "10.0.0.1"}
        with worker.tcp() as sock:
            sock.sendall(framed(query_packet(WEB)))
            assert len(parsed(read_framed(sock)).rr) == 2


def test_random_packets_do_not_crash_worker(feed: FeedNode, worker: DnsWorker) -> None:
    rng = random.Random(3)
    with worker.udp() as sock:
        sock.setblocking(False)
        for number in range(scaled(4_000, 20_000)):
            seed = query_packet(WEB if number % 2 else SRV, rng.choice(["A", "SRV", "ANY"]), edns=1232)
            data = rng.randbytes(rng.randrange(60)) if number % 3 else seed[: rng.randrange(len(seed))]
            try:
                sock.send(data)
            except OSError:  # the send buffer is full, or the datagram is empty
                continue
            if number % 64 == 0:
                assert addresses(worker) == {"10.0.0.0", "10.0.0.1", "10.0.0.2"}
    assert worker.process.poll() is None


def test_oversized_datagram_is_dropped(worker: DnsWorker) -> None:
    with worker.udp() as sock:
        sock.settimeout(0.2)
        sock.send(query_packet(WEB) + bytes(limits.DNS_UDP_BYTES_MAX))
        with pytest.raises(TimeoutError):
            sock.recv(4096)
    assert len(addresses(worker)) == 3


def test_send_failure_does_not_affect_rest_of_batch(worker: DnsWorker, require_root) -> None:
    """A query from source port 0 cannot get a response. The other responses of its batch must still be sent."""
    require_root()
    raw = socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_UDP)
    data = query_packet(WEB)
    with raw, worker.udp() as sock:
        os.kill(worker.process.pid, signal.SIGSTOP)
        for _ in range(5):
            header = b"\0\0" + worker.port.to_bytes(2, "big") + (8 + len(data)).to_bytes(2, "big") + b"\0\0"
            raw.sendto(header + data, ("127.0.0.1", 0))
            sock.send(data)
        os.kill(worker.process.pid, signal.SIGCONT)
        sock.settimeout(30)
        for _ in range(5):
            assert len(parsed(sock.recv(4096)).rr) == 3


def test_receive_buffer_holds_thousands_of_queries(worker: DnsWorker) -> None:
    """The default of 212,992 bytes holds 256 queries. A worker that is briefly busy must not lose the rest."""
    os.kill(worker.process.pid, signal.SIGSTOP)
    with worker.udp() as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4 * 1024 * 1024)
        for number in range(2000):
            sock.send(query_packet(WEB, ident=number))
        os.kill(worker.process.pid, signal.SIGCONT)
        sock.settimeout(30)
        got = {int.from_bytes(sock.recv(4096)[:2], "big") for _ in range(600)}
    assert len(got) == 600


@pytest.mark.parametrize("options", [{}, {"udp_batches": False}, {"forward": ["other.test=127.0.0.1:9"]}])
def test_queries_that_wait_for_an_index_are_answered_after_later_ones(feed: FeedNode, options: dict) -> None:
    with DnsWorker(feed.path, settings={"consul_zone": "consul", **options}) as worker:
        feed.accept()
        feed.sync([record(number, tags=(f"t{number}",)) for number in range(2000)])
        tagged, plain = query_packet(f"t7._tag.{WEB}", ident=1), query_packet(f"web-8.{WEB}", ident=2)
        with worker.tcp() as sock:
            sock.sendall(framed(tagged) + framed(plain))
            replies = [parsed(read_framed(sock)) for _ in range(2)]
        assert [(reply.header.id, str(reply.a.rdata)) for reply in replies] == [(2, "10.0.0.8"), (1, "10.0.0.7")]
        assert addresses(worker, "t9.web.service.consul") == {"10.0.0.9"}
        feed.discard_frames()
        while (counts := {each.name: each.value for each in feed.receive(frames.Stats).samples})[
            "dns_queries_total"
        ] < 3:
            pass
        assert (counts["dns_queries_total"], counts["dns_dropped_total"], counts["dns_errors_total"]) == (3, 0, 0)
