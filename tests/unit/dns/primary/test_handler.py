"""Whatever comes to a worker that has keys: it is answered or left, and only who may write is heard."""

from __future__ import annotations

import socket
import struct
import time
from collections.abc import Callable, Iterator

import dns.update
import pytest

from discovery.dns.forward.handler import DeferringServer
from discovery.dns.primary.handler import TsigHandler
from discovery.dns.primary.journal import JournaledZone
from discovery.dns.protocol import codes, tsig
from discovery.dns.transport.loop import Loop
from discovery.dns.transport.tcp import TcpServer
from discovery.dns.zone.catalog import Origin
from discovery.dns.zone.settings import Settings
from discovery.security.tsig_keyfile import Key
from harness.fakes.dns_case import Registry, instance, query_packet, responder
from harness.fakes.dns_worker import framed
from tests.unit.dns.test_fuzz import Breeder

ZONE = "cluster.local"
SETTINGS = Settings(ns_addresses=("10.0.0.1",))
KEYS = {name: Key(name, "hmac-sha256", name.encode() * 8) for name in ("reader", "writer")}
CLIENT = ("192.0.2.1", 53)
HEADER_BYTES = 12


class Bench:
    """A worker's way from bytes to bytes; updates are taken down instead of applied."""

    def __init__(self) -> None:
        self.zone = JournaledZone(Origin(ZONE, SETTINGS))
        self.zone.start_journal()
        for number in range(3):
            self.zone.put_instance(instance("web", f"w{number}", f"10.0.0.{number}", ports={"http": 80}))
            self.zone.serial += 1
        self.responder = responder(Registry(), SETTINGS)
        self.responder.install(self.zone)
        self.updates: list[str] = []
        self.signed = TsigHandler(
            self.responder, KEYS, ZONE, lambda: self.zone, time.monotonic, time.time, None, self.update, ["writer"]
        )
        self.front = DeferringServer(self.signed)
        self.loop = Loop()
        self.tcp = TcpServer(self.loop, self.responder.handle_message, time.monotonic)
        self.tcp.defer = self.signed.handle_stream
        listener = socket.create_server(("127.0.0.1", 0))
        self.place = listener.getsockname()
        self.tcp.listen(listener.detach())

    def update(self, message: bytes, mac: bytes, key: str, told: Callable[[int], None]) -> None:
        self.updates.append(key)
        told(codes.NOERROR)

    def udp(self, packet: bytes) -> bytes | None:
        replies = self.front.serve([(packet, CLIENT)])
        return replies[0][0] if replies else None

    def over_tcp(self, packet: bytes) -> bytes:
        """All that comes until the worker has nothing left to say."""
        with socket.create_connection(self.place) as sock:
            sock.sendall(framed(packet))
            sock.shutdown(socket.SHUT_WR)
            sock.setblocking(False)
            data = b""
            while True:
                self.loop.poll(0.001)
                self.signed.work()
                try:
                    part = sock.recv(65536)
                except BlockingIOError:
                    continue
                except ConnectionResetError:
                    return data
                if not part:
                    return data
                data += part


@pytest.fixture(name="bench")
def _bench() -> Iterator[Bench]:
    bench = Bench()
    yield bench
    bench.tcp.close()


def signed(packet: bytes, key: str) -> bytes:
    return tsig.sign_request(packet, KEYS[key], int(time.time()))


def added() -> bytes:
    asked = dns.update.UpdateMessage(ZONE)
    asked.add("web-0.web.default.svc", 5, "A", "10.0.0.7")
    return asked.to_wire()


def since(serial: int) -> bytes:
    """An IXFR (RFC 1995 section 3)."""
    packet = query_packet(ZONE, "IXFR")
    numbers = struct.pack("!IIIII", serial, 0, 0, 0, 0)
    return packet[:8] + b"\0\1" + packet[10:] + b"\xc0\x0c\0\6\0\1\0\0\0\0\0\x16\0\0" + numbers


@pytest.mark.parametrize("packet", [b"", b"a", b"ab", b"ab\x28", b"ab\x28" + b"\0" * 8, b"ab\xa8" + b"\0" * 9])
def test_less_than_a_header_and_answers_to_nobody_get_none(packet: bytes, bench: Bench) -> None:
    assert bench.udp(packet) is None
    assert bench.over_tcp(packet) == b""


def test_only_who_may_write_is_heard_however_he_dresses_it(bench: Bench) -> None:
    for flags in range(0, 256, 8):  # QR and every opcode
        packet = added()
        packet = packet[:2] + bytes((flags,)) + packet[3:]
        for message in (packet, signed(packet, "reader")):
            bench.udp(message)
            bench.over_tcp(message)
    assert bench.updates == []
    assert (bench.udp(signed(added(), "writer")) or b"")[3] == codes.NOERROR
    assert bench.over_tcp(signed(added(), "writer"))[2 + 3] == codes.NOERROR
    assert bench.updates == ["writer", "writer"]


def test_no_packet_with_a_good_signature_is_too_much(bench: Bench) -> None:
    """Whoever has a key may still send anything: bred packets, updates and transfers among them."""
    breeder = Breeder(7)
    breeder.kept += [added(), query_packet(ZONE, "AXFR"), since(2)]
    for number in range(4000):
        plain = breeder.packet()
        can_be_signed = len(plain) >= HEADER_BYTES and plain[10:12] != b"\xff\xff"  # one record more is to be counted
        packet = signed(plain, "reader" if number % 2 else "writer") if can_be_signed else plain
        reply = bench.udp(packet)
        breeder.learn(plain, (reply is None, *(reply or b"")[2:HEADER_BYTES]))
        if number % 20 == 0:
            bench.over_tcp(packet)
    assert bench.responder.errors == 0


class Broken(JournaledZone):
    """A zone with a defect."""

    def keys(self) -> list[tuple[str, str]]:
        raise KeyError("web")


def test_a_defect_in_a_transfer_costs_that_transfer_only(bench: Bench, caplog: pytest.LogCaptureFixture) -> None:
    transfer = signed(query_packet(ZONE, "AXFR"), "reader")
    whole, bench.zone = bench.zone, Broken(Origin(ZONE, SETTINGS))
    assert bench.over_tcp(transfer) == b""
    assert "a zone transfer failed" in caplog.text
    bench.zone = whole
    assert len(bench.over_tcp(transfer)) > 500
