"""DNS over TCP with a real worker: framing, pipelining, half-close, timeouts and limits."""

import contextlib
import errno
import random
import socket
import struct
import time
from collections.abc import Iterator
from pathlib import Path

import dnslib
import pytest

from discovery.base import limits
from discovery.dns.transport.loop import Loop
from discovery.dns.transport.tcp import Connection, TcpServer
from harness.fakes.dns_case import instance, instance_record, query_packet
from harness.fakes.dns_worker import DnsWorker, FeedNode, framed, read_framed
from harness.waiting import eventually

WEB = "web.default.svc.cluster.local"


@pytest.fixture(name="worker", scope="module")
def _worker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DnsWorker]:
    node = FeedNode(Path(tmp_path_factory.mktemp("feed")) / "feed")
    with DnsWorker(node.path) as worker:
        node.accept()
        specs = [instance("web", f"web-{n}", f"10.0.{n >> 8}.{n & 255}", ports={"http": 80}) for n in range(200)]
        node.sync([instance_record(spec) for spec in specs])
        yield worker
    node.close()


def ids(sock: socket.socket, count: int) -> list[int]:
    return [int.from_bytes(read_framed(sock)[:2], "big") for _ in range(count)]


def wait_until_closed(sock: socket.socket) -> None:
    """Finish sending, and discard responses until the server closes or resets the connection."""
    try:
        sock.shutdown(socket.SHUT_WR)
        while sock.recv(65536):
            pass
    except OSError as error:
        if error.errno not in (errno.ECONNRESET, errno.ENOTCONN):
            raise


def test_response_too_large_for_udp_is_complete(worker: DnsWorker) -> None:
    with worker.tcp() as sock:
        sock.sendall(framed(query_packet(f"_http._tcp.{WEB}", "SRV")))
        reply = dnslib.DNSRecord.parse(read_framed(sock))
    assert not reply.header.tc
    assert len(reply.rr) == 100
    assert len(reply.ar) == 100


def test_pipelined_queries(worker: DnsWorker) -> None:
    with worker.tcp() as sock:
        sock.sendall(b"".join(framed(query_packet(WEB, ident=number)) for number in range(300)))
        assert ids(sock, 300) == list(range(300))


def test_queries_sent_byte_by_byte(worker: DnsWorker) -> None:
    with worker.tcp() as sock:
        for byte in framed(query_packet(WEB, ident=5)) + framed(query_packet(WEB, ident=6)):
            sock.sendall(bytes((byte,)))
        assert ids(sock, 2) == [5, 6]


def test_half_closed_client_gets_responses(worker: DnsWorker) -> None:
    with worker.tcp() as sock:
        sock.sendall(b"".join(framed(query_packet(WEB, ident=number)) for number in range(50)))
        sock.shutdown(socket.SHUT_WR)
        assert ids(sock, 50) == list(range(50))
        assert sock.recv(1) == b"", "the server must then close the connection"


@pytest.mark.long
def test_slow_reader_gets_all_responses(worker: DnsWorker) -> None:
    """2,000 responses of about 6 KB exceed the output limit, so the server pauses reading and resumes later."""
    with worker.tcp() as sock:
        sock.settimeout(0.5)
        sent = 0
        packets = b"".join(framed(query_packet(f"_http._tcp.{WEB}", "SRV", ident=number)) for number in range(2000))
        with contextlib.suppress(TimeoutError):
            while sent < len(packets):
                sent += sock.send(packets[sent : sent + 65536])
        sock.settimeout(10)
        complete = sent // (len(packets) // 2000)
        assert complete > 100
        assert ids(sock, complete) == list(range(complete))


NON_QUERIES = {
    "empty": b"\0\0",
    "short": b"\0\5hello",
    "a response": framed(query_packet(WEB)[:2] + b"\x80" + query_packet(WEB)[3:]),
}


@pytest.mark.parametrize("data", NON_QUERIES.values(), ids=NON_QUERIES)
def test_non_query_closes_connection(worker: DnsWorker, data: bytes) -> None:
    with worker.tcp() as sock:
        sock.sendall(data)
        assert sock.recv(10) == b""


def test_malformed_query_gets_formerr_and_keeps_connection(worker: DnsWorker) -> None:
    with worker.tcp() as sock:
        sock.sendall(framed(b"\0\7\0\0\0\1\0\0\0\0\0\0\xff") + framed(query_packet(WEB, ident=8)))
        first = read_framed(sock)
        assert first[:4] == b"\0\7\x80\1"
        assert ids(sock, 1) == [8]


def test_garbage_closes_only_its_connection(worker: DnsWorker) -> None:
    rng = random.Random(5)
    with worker.tcp() as good:
        for _ in range(100):
            with worker.tcp() as bad:
                bad.sendall(rng.randbytes(rng.randrange(1, 3000)))
                wait_until_closed(bad)  # otherwise a slow worker reaches the client's limit and evicts `good`
        good.sendall(framed(query_packet(WEB, ident=9)))
        assert ids(good, 1) == [9]


def test_client_at_its_limit_loses_its_longest_idle_connection(worker: DnsWorker) -> None:
    """Many hosts behind NAT share one address, so a new connection must be served."""
    limit = limits.DNS_TCP_CONNECTIONS_PER_CLIENT_MAX

    def is_served(sock: socket.socket) -> bool:
        try:
            sock.sendall(framed(query_packet(WEB, ident=1)))
            return ids(sock, 1) == [1]
        except OSError, EOFError:
            return False

    with contextlib.ExitStack() as stack:

        def connect(source: str) -> socket.socket:  # no other test uses these addresses
            sock = stack.enter_context(socket.create_connection((worker.host, worker.port), 30, (source, 0)))
            assert is_served(sock)
            return sock

        other = connect("127.0.0.9")
        socks = [connect("127.0.0.8") for _ in range(limit)]
        assert is_served(socks[0])
        socks += [connect("127.0.0.8") for _ in range(40)]
        assert [n for n, sock in enumerate(socks) if not is_served(sock)] == list(range(1, 41))
        assert is_served(other), "the limit is per client"


def test_incomplete_query_times_out(worker: DnsWorker) -> None:
    with worker.tcp() as slow:
        slow.sendall(b"\0")
        started = time.monotonic()
        slow.settimeout(limits.DNS_TCP_QUERY_S_MAX + 3)
        assert slow.recv(1) == b""
        assert time.monotonic() - started > limits.DNS_TCP_QUERY_S_MAX - 0.5


# The TCP server in this process, with a fake clock


class Rig:
    """A TCP echo server in this thread, with a manual clock."""

    def __init__(self) -> None:
        self.now = 0.0
        self.loop = Loop()
        self.server = TcpServer(self.loop, lambda message, client, idle_s: message, lambda: self.now)
        with socket.create_server(("127.0.0.1", 0)) as listener:
            self.address = listener.getsockname()
            self.server.listen(listener.detach())

    def connect(self, source: str = "127.0.0.1") -> socket.socket:
        sock = socket.create_connection(self.address, 2, source_address=(source, 0))
        self.poll()
        return sock

    def poll(self, times: int = 3) -> None:
        for _ in range(times):
            self.loop.poll(0.01)


@pytest.fixture(name="rig")
def _rig() -> Iterator[Rig]:
    rig = Rig()
    yield rig
    rig.server.close()


def test_idle_and_slow_connections_time_out(rig: Rig) -> None:
    idle, slow, busy = rig.connect(), rig.connect(), rig.connect()
    slow.sendall(b"\0")
    for _ in range(3):
        rig.poll()
        rig.now += 4
        busy.sendall(b"\0\3abc")
        slow.sendall(b"\x01") if rig.now < 5 else None
        rig.poll()
        rig.server.tick()
    assert len(rig.server) == 1
    assert idle.recv(1) == b""
    assert slow.recv(1) == b""
    busy.sendall(b"\0\1x")
    rig.poll()
    assert busy.recv(100) == b"\0\3abc" * 3 + b"\0\1x"
    for sock in (idle, slow, busy):
        sock.close()


def test_idle_timeout_is_zero_near_connection_limit(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "DNS_TCP_CONNECTIONS_MAX", 4)
    calls = []
    monkeypatch.setattr(rig.server, "handler", lambda message, client, idle_s: calls.append((client, idle_s)) or b"")
    connections = []
    for _ in range(4):
        connections.append(rig.connect())
        connections[-1].sendall(b"\0\1a")
        rig.poll()
    assert calls == [("127.0.0.1", limits.DNS_TCP_IDLE_S_MAX)] * 3 + [("127.0.0.1", 0.0)]
    for sock in connections:
        sock.close()


def test_idlest_connection_is_evicted_at_limit(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "DNS_TCP_CONNECTIONS_MAX", 3)
    first, second, third = (rig.connect() for _ in range(3))
    first.sendall(b"\0\1a")
    rig.poll()
    fourth = rig.connect()
    assert second.recv(1) == b"", "the first connection was active more recently"
    assert len(rig.server) == 3
    assert rig.server.refused == 1
    for sock in (first, second, third, fourth):
        sock.close()


def test_reset_after_eof_closes_connection_with_deferred_response(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise epoll keeps reporting the hangup, and the worker spins until the deferred response arrives."""
    deferred: list[Connection] = []

    def defer(message: bytes, connection: Connection) -> bool:
        deferred.append(connection)
        return True

    monkeypatch.setattr(rig.server, "handler", lambda message, client, idle_s: None)
    monkeypatch.setattr(rig.server, "defer", defer)
    sock = rig.connect()
    sock.sendall(b"\0\1a")
    sock.shutdown(socket.SHUT_WR)
    eventually(lambda: rig.poll(1) or (deferred and deferred[0]._eof))
    assert len(rig.server) == 1, "a half-closed client may still read its response"
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    sock.close()
    eventually(lambda: rig.poll(1) or len(rig.server) == 0)
    deferred[0].send_deferred(b"late")


def test_internal_error_closes_only_its_connection(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    """The error may occur in the handler, when queueing, in a deferred response, or while accepting."""
    deferred: list[Connection] = []

    def handle(message: bytes, client: str, idle_s: float | None) -> bytes | None:
        if message == b"raise":
            raise RuntimeError("injected error")
        return {b"later": None, b"too long": b"x" * 65_536}.get(message, message)

    def fail(*arguments: object) -> None:
        raise RuntimeError("injected error")

    def defer(message: bytes, connection: Connection) -> bool:
        deferred.append(connection)
        return True

    monkeypatch.setattr(rig.server, "handler", handle)
    monkeypatch.setattr(rig.server, "defer", defer)
    other = rig.connect()
    for number, message in enumerate((b"raise", b"too long", b"later"), 1):
        with rig.connect() as sock:
            sock.sendall(framed(message))
            rig.poll()
            if message == b"later":
                deferred[0].send_deferred(b"x" * 65_536)
            assert sock.recv(1) == b"", "closed"
        assert rig.server.errors == number
    monkeypatch.setattr(Connection, "__init__", fail)
    with rig.connect() as sock:
        assert sock.recv(1) == b""
    assert rig.server.errors == 4
    other.sendall(framed(b"whole"))
    rig.poll()
    assert read_framed(other) == b"whole"
    assert {client: len(open_) for client, open_ in rig.server._clients.items()} == {"127.0.0.1": 1}
    other.close()


def test_buffers_of_non_reading_client_are_bounded(rig: Rig) -> None:
    sock = rig.connect()
    sock.setblocking(False)
    message = b"\xff\xff" + b"x" * 65535
    sent = 0
    for _ in range(300):
        with contextlib.suppress(BlockingIOError):
            sent += sock.send(message[sent % len(message) :])
        rig.poll(1)
    connection = next(iter(rig.server._connections.values()))
    assert len(connection._out) <= limits.DNS_TCP_OUTSTANDING_BYTES_MAX + 65537
    assert len(connection._in) <= 2 * 65537
    sock.close()
    rig.poll()
    assert len(rig.server) == 0
    assert rig.server._clients == {}


def test_client_limit_spares_connections_with_an_unread_query(rig: Rig) -> None:
    """In a burst, the server accepts further connections before it reads the earlier ones."""
    with contextlib.ExitStack() as stack:
        count = 2 * limits.DNS_TCP_CONNECTIONS_PER_CLIENT_MAX - 1  # fits in the listen backlog
        socks = [stack.enter_context(socket.create_connection(rig.address, 30)) for _ in range(count)]
        for sock in socks:
            sock.sendall(framed(b"query"))
        while len(rig.server) + rig.server.refused < count:
            rig.poll(1)
        rig.poll()
        assert [read_framed(sock) for sock in socks] == [b"query"] * count


def test_client_limit_spares_connections_that_await_a_response() -> None:
    loop, channels = Loop(), []
    server = TcpServer(loop, lambda *_: None, time.monotonic)
    server.defer = lambda _, channel: channels.append(channel) is None
    with socket.create_server(("127.0.0.1", 0)) as listener, contextlib.ExitStack() as stack:
        server.listen(listener.dup().detach())
        stack.callback(server.close)

        def connect_and_query() -> socket.socket:
            sock = stack.enter_context(socket.create_connection(listener.getsockname(), 30))
            sock.sendall(framed(b"query"))
            before = len(channels) + server.refused
            while len(channels) + server.refused == before:
                loop.poll(1)
            return sock

        socks = [connect_and_query() for _ in range(limits.DNS_TCP_CONNECTIONS_PER_CLIENT_MAX)]
        channels[5].send_deferred(b"early")
        assert read_framed(socks[5]) == b"early"
        connect_and_query()
        assert socks[5].recv(1) == b"", "the only idle connection makes room"
        while len(channels) <= len(socks):
            loop.poll(1)
        connect_and_query()
        assert len(channels) == len(socks) + 1, "with no idle connection, the new one is refused"
        channels[0].send_deferred(b"late")
        assert read_framed(socks[0]) == b"late"
