"""Batched and plain UDP I/O on real loopback sockets."""

import ctypes
import errno
import mmap
import socket
import struct
import sys
from collections.abc import Iterator
from typing import Any

import pytest

from discovery.base import limits
from discovery.dns.protocol.cookies import Cookies
from discovery.dns.server.responder import Responder
from discovery.dns.transport import mmsg, udp
from discovery.dns.transport.loop import READ, Loop
from discovery.dns.transport.mmsg import BUFFER_BYTES, Buffers
from discovery.dns.transport.udp import BatchedExchange, PlainExchange, UdpSocket
from discovery.dns.zone.settings import DnsSettings
from harness.fakes.dns_case import Registry, instance, query_packet, responder

WEB = "web.default.svc.cluster.local"
COOKIE_QUESTION = query_packet(WEB, edns=1232)[:-2] + b"\0\x0c\0\x0a\0\x08abcdefgh"
BOTH_MODES = pytest.mark.parametrize("batched", [True, False], ids=["batched", "plain"])


def server() -> Responder:
    return responder(Registry().put(*(instance("web", f"w{n}", f"10.0.0.{n}") for n in range(3))))


class Client:
    """A UDP socket that sends queries to one address."""

    def __init__(self, host: str, port: int) -> None:
        self.sock = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM)
        self.sock.settimeout(2)
        self.address = (host, port)

    def send(self, *packets: bytes) -> None:
        for packet in packets:
            self.sock.sendto(packet, self.address)

    def receive(self) -> tuple[bytes, Any]:
        reply, address = self.sock.recvfrom(65535)
        return reply, address[:2]

    def received_nothing(self) -> bool:
        self.sock.setblocking(False)
        try:
            self.sock.recv(65535)
        except BlockingIOError:
            return True
        finally:
            self.sock.settimeout(2)
        return False


@pytest.fixture(name="opened")
def _opened() -> Iterator[list[Any]]:
    opened: list[Any] = []
    yield opened
    for resource in opened:
        resource.close()


def listen(opened: list[Any], host: str, batched: bool, custom: Responder | None = None) -> UdpSocket:
    sock = UdpSocket(Loop(), host, 0, custom or server(), batched=batched)
    opened.append(sock)
    assert isinstance(sock.exchange, BatchedExchange if batched else PlainExchange)
    return sock


def client(opened: list[Any], sock: UdpSocket, host: str = "127.0.0.1") -> Client:
    result = Client(host, sock.sock.getsockname()[1])
    opened.append(result.sock)
    return result


def test_batched_io_is_supported() -> None:
    assert mmsg.is_supported(), "expected on every 64-bit Linux"


@BOTH_MODES
@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
def test_responses_go_to_their_senders(opened: list[Any], host: str, batched: bool) -> None:
    sock = listen(opened, host, batched)
    clients = [client(opened, sock, host) for _ in range(5)]
    for number, peer in enumerate(clients):
        peer.send(*(query_packet(WEB, ident=100 * number + again) for again in range(4)))
    assert sock.exchange.run_batch() == 20
    for number, peer in enumerate(clients):
        idents = [struct.unpack_from("!H", peer.receive()[0])[0] for _ in range(4)]
        assert idents == [100 * number + again for again in range(4)]


@BOTH_MODES
def test_internal_error_loses_only_its_batch(opened: list[Any], batched: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*arguments: object) -> None:
        raise RuntimeError("injected error")

    sock = listen(opened, "127.0.0.1", batched)
    peer = client(opened, sock)
    with monkeypatch.context() as patch:
        patch.setattr(sock.exchange, "_serve", fail)
        peer.send(query_packet(WEB, ident=1))
        sock._on_event(READ)
    assert sock.errors == 1
    peer.send(query_packet(WEB, ident=2))
    sock._on_event(READ)
    assert peer.receive()[0][:2] == b"\0\2"


@pytest.mark.parametrize(("host", "prefix"), [("127.0.0.1", b"\x7f\0\0\1"), ("::1", bytes(8))])
def test_address_prefixes(opened: list[Any], host: str, prefix: bytes) -> None:
    sock = listen(opened, host, batched=True)
    client(opened, sock, host).send(*[query_packet(WEB)] * 3)
    assert sock.exchange.run_batch() == 3
    assert isinstance(sock.exchange, BatchedExchange)
    buffers = sock.exchange._buffers
    assert buffers.address_prefixes(3) == [int.from_bytes(prefix, sys.byteorder)] * 3
    assert buffers.client(2).startswith(prefix)
    assert len(buffers.client(2)) == buffers.address_bytes


@BOTH_MODES
@pytest.mark.parametrize(("wildcard", "address"), [("0.0.0.0", "127.0.0.7"), ("::", "::1")])
def test_wildcard_responds_from_queried_address(opened: list[Any], wildcard: str, address: str, batched: bool) -> None:
    """Test several batches, because the kernel overwrites the address and control lengths on each receive."""
    sock = listen(opened, wildcard, batched)
    peer = client(opened, sock, address)
    for _ in range(3):
        peer.send(query_packet(WEB), query_packet(WEB))
        assert sock.exchange.run_batch() == 2
        assert [peer.receive()[1] for _ in range(2)] == [(address, sock.sock.getsockname()[1])] * 2


@BOTH_MODES
def test_dropped_datagrams_do_not_affect_batch(opened: list[Any], batched: bool) -> None:
    sock = listen(opened, "127.0.0.1", batched)
    peer = client(opened, sock)
    dropped = [b"", b"\0", query_packet(WEB)[:11], b"\0\1\x80\0" + query_packet(WEB)[4:], bytes(BUFFER_BYTES + 1)]
    for position in range(5):
        packets = [
            *dropped[:position],
            query_packet(WEB, ident=position),
            *dropped[position:],
            query_packet(WEB, ident=99),
        ]
        peer.send(*packets)
        assert sock.exchange.run_batch() == 7
        assert [peer.receive()[0][1] for _ in range(2)] == [position, 99]
        assert peer.received_nothing()


@BOTH_MODES
def test_oversized_datagram_is_dropped_and_full_buffer_is_read(opened: list[Any], batched: bool) -> None:
    """The first 4,096 bytes of the oversized datagram form a valid query."""
    dns_server = server()
    sock = listen(opened, "127.0.0.1", batched, dns_server)
    peer = client(opened, sock)
    padding = limits.DNS_UDP_BYTES_MAX - len(query_packet(WEB, edns=1232)) - 4
    padded = query_packet(WEB, edns=1232)[:-2] + struct.pack("!HHH", padding + 4, 12, padding) + bytes(padding)
    peer.send(padded + b"x", padded)
    assert sock.exchange.run_batch() == 2
    assert peer.receive()[0][3] & 15 == 0
    assert peer.received_nothing()


@BOTH_MODES
def test_backlog_is_read_in_batches(opened: list[Any], batched: bool) -> None:
    sock = listen(opened, "127.0.0.1", batched)
    peer = client(opened, sock)
    peer.send(*[query_packet(WEB)] * 150)
    assert [sock.exchange.run_batch() for _ in range(4)] == [64, 64, 22, 0]
    assert len([peer.receive() for _ in range(150)]) == 150


@BOTH_MODES
def test_close_responds_to_queued_queries(opened: list[Any], batched: bool) -> None:
    sock = listen(opened, "127.0.0.1", batched)
    peer = client(opened, sock)
    peer.send(*[query_packet(WEB)] * 200)
    sock.close()
    assert len([peer.receive() for _ in range(200)]) == 200


@BOTH_MODES
@pytest.mark.parametrize(
    ("bound", "address"), [("127.0.0.1",) * 2, ("0.0.0.0", "127.0.0.5"), ("::1",) * 2, ("::", "::1")]
)
def test_queries_during_close_go_to_remaining_socket(
    opened: list[Any], bound: str, address: str, batched: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    closing = listen(opened, bound, batched)
    remaining = UdpSocket(Loop(), bound, closing.sock.getsockname()[1], server(), batched=batched)
    opened.append(remaining)
    clients, run_batch = [client(opened, closing, address) for _ in range(30)], closing.exchange.run_batch

    def send_all() -> int:
        for peer in clients:
            peer.send(query_packet(WEB))
        return 0

    send_all()
    monkeypatch.setattr(closing.exchange, "run_batch", lambda: run_batch() or send_all())
    closing.close()
    while remaining.exchange.run_batch():
        pass
    assert {peer.receive()[1][0] for peer in clients * 2} == {address}


def test_send_failure_loses_only_that_response(opened: list[Any]) -> None:
    """Port 0 represents any send error. ``sendmmsg`` stops there, and sending must continue after it."""
    sock = listen(opened, "127.0.0.1", True)
    buffers: Buffers = sock.exchange._buffers  # type: ignore[attr-defined]
    peer = client(opened, sock)
    for bad in ({0}, {3}, {7}, {2, 3, 5}, set(range(8))):
        peer.send(*[query_packet(WEB, ident=number) for number in range(8)])
        assert buffers.receive() == 8
        for index in bad:
            buffers._names[index * 32 + 2 : index * 32 + 4] = b"\0\0"  # type: ignore[assignment]
        lost = buffers.lost
        buffers.send(8, gaps=server().serve_buffers(buffers, 8) > 0)
        assert [peer.receive()[0][1] for _ in range(8 - len(bad))] == [n for n in range(8) if n not in bad]
        assert buffers.lost == lost + len(bad)
        assert peer.received_nothing()


@pytest.mark.parametrize("error", [errno.EAGAIN, errno.ENOBUFS, errno.EPERM])
def test_full_send_queue_loses_responses_without_looping(opened: list[Any], error: int) -> None:
    sock = listen(opened, "127.0.0.1", True)
    buffers: Buffers = sock.exchange._buffers  # type: ignore[attr-defined]
    peer = client(opened, sock)
    calls = []

    def full(*rest: Any) -> int:
        calls.append(rest)
        ctypes.set_errno(error)
        return -1

    buffers._sendmmsg = full
    peer.send(*[query_packet(WEB)] * 8)
    assert sock.exchange.run_batch() == 8
    assert (len(calls), sock.lost) == (8, 8)


def test_empty_socket_gives_empty_batch(opened: list[Any]) -> None:
    sock = listen(opened, "127.0.0.1", True)
    assert [sock.exchange.run_batch() for _ in range(3)] == [0, 0, 0]


def test_address_and_control_lengths_are_reset_on_receive(opened: list[Any]) -> None:
    sock = listen(opened, "0.0.0.0", True)
    buffers: Buffers = sock.exchange._buffers  # type: ignore[attr-defined]
    peer = client(opened, sock)
    for _ in range(2):
        buffers._namelens[0], buffers._controllens[0] = 0, 0
        peer.send(query_packet(WEB))
        assert buffers.receive() == 1
        assert (buffers._namelens[0], buffers._controllens[0]) == (16, 32)


@pytest.mark.parametrize("field", list(mmsg._LAYOUT))
def test_unexpected_struct_layout_falls_back_to_plain(
    opened: list[Any], field: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This simulates a 32-bit machine."""
    monkeypatch.setitem(mmsg._LAYOUT, field, (mmsg._LAYOUT[field][0] - 4, mmsg._LAYOUT[field][1]))
    with pytest.raises(mmsg.Unsupported):
        mmsg.check_layout()
    mmsg.is_supported.cache_clear()
    try:
        sock = UdpSocket(Loop(), "127.0.0.1", 0, server())
        opened.append(sock)
        assert isinstance(sock.exchange, PlainExchange)
    finally:
        mmsg.is_supported.cache_clear()


def test_libc_without_mmsg_falls_back_to_plain(opened: list[Any], monkeypatch: pytest.MonkeyPatch) -> None:
    mmsg._libc.cache_clear()
    mmsg.is_supported.cache_clear()
    try:
        with monkeypatch.context() as patch:
            patch.setattr(mmsg.ctypes, "CDLL", lambda name: object())
            sock = UdpSocket(Loop(), "127.0.0.1", 0, server())
            opened.append(sock)
            assert isinstance(sock.exchange, PlainExchange)
    finally:
        mmsg._libc.cache_clear()
        mmsg.is_supported.cache_clear()


def test_self_test_detects_wrong_behavior(monkeypatch: pytest.MonkeyPatch) -> None:
    mmsg.is_supported.cache_clear()
    try:
        with monkeypatch.context() as patch:
            patch.setattr(Buffers, "receive", lambda self: 2)
            assert not mmsg.is_supported()
    finally:
        mmsg.is_supported.cache_clear()


def test_buffers_cannot_be_freed_or_moved(opened: list[Any]) -> None:
    """The kernel gets raw pointers to the buffers, so Python must not free or move them."""
    sock = listen(opened, "127.0.0.1", True)
    buffers: Buffers = sock.exchange._buffers  # type: ignore[attr-defined]
    with pytest.raises(BufferError):
        buffers.memory.close()
    for buffer in (buffers._received, buffers._sent, buffers._receive_iovecs, buffers._send_iovecs):
        with pytest.raises(BufferError):
            buffer.append(0)
    assert isinstance(buffers.memory, mmap.mmap)


def test_many_batches_do_not_grow_memory(opened: list[Any]) -> None:
    sock = listen(opened, "127.0.0.1", True)
    peer = client(opened, sock)
    for _ in range(udp.DRAIN_BATCHES_MAX):
        peer.send(*[query_packet(WEB)] * 4)
        assert sock.exchange.run_batch() == 4
        assert len([peer.receive() for _ in range(4)]) == 4
    assert len(sock.exchange._buffers.sizes) == 4  # type: ignore[attr-defined]


@BOTH_MODES
@pytest.mark.parametrize("host", ["127.0.0.1", "0.0.0.0", "::1", "::"])
def test_cookie_is_bound_to_source_address(opened: list[Any], host: str, batched: bool) -> None:
    cookies = Cookies(b"secret")
    dns_server = Responder(DnsSettings(), "", cookies, lambda: 1_700_000_000)
    dns_server.install(Registry().zone())
    sock = listen(opened, host, batched, dns_server)
    loopback = "::1" if ":" in host else "127.0.0.1"
    peer = client(opened, sock, loopback)
    peer.send(COOKIE_QUESTION, COOKIE_QUESTION)
    sock._run_batch()
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    for _ in range(2):
        cookie = peer.receive()[0][-24:]
        assert cookies.is_valid(cookie, socket.inet_pton(family, loopback), 1_700_000_000)
