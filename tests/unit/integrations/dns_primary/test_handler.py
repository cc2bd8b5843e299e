"""The TSIG handler: robustness against any packet, and authorization of updates."""

import base64
import socket
import struct
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import dns.update
import pytest

from discovery.base.credentials.tsig_keyfile import Key
from discovery.dns.protocol import codes, tsig
from discovery.dns.server.deferred import DeferringServer
from discovery.dns.transport.loop import Loop
from discovery.dns.transport.tcp import TcpServer
from discovery.dns.zone.origin import Origin
from discovery.dns.zone.settings import DnsSettings
from discovery.integrations.dns_primary.handler import KeyFiles, TsigHandler
from discovery.integrations.dns_primary.journal import JournaledZone
from harness.fakes.dns_case import Registry, instance, query_packet, responder
from harness.fakes.dns_worker import framed
from tests.unit.dns.test_fuzz import Mutator

ZONE = "cluster.local"
SETTINGS = DnsSettings(ns_addresses=("10.0.0.1",))
KEYS = {name: Key(name, "hmac-sha256", name.encode() * 8) for name in ("reader", "writer")}
CLIENT = ("192.0.2.1", 53)
HEADER_BYTES = 12


class Rig:
    """A worker's UDP and TCP paths in this process. Updates are recorded instead of applied."""

    def __init__(self) -> None:
        self.zone = JournaledZone(Origin(ZONE, SETTINGS))
        self.zone.start_journal()
        for number in range(3):
            self.zone.put_instance(instance("web", f"w{number}", f"10.0.0.{number}", ports={"http": 80}))
            self.zone.serial += 1
        self.responder = responder(Registry(), SETTINGS)
        self.responder.install(self.zone)
        self.updates: list[str] = []
        self.handler = TsigHandler(
            self.responder, KEYS, ZONE, lambda: self.zone, time.monotonic, time.time, None, self.update, ["writer"]
        )
        self.udp_server = DeferringServer(self.handler)
        self.loop = Loop()
        self.tcp = TcpServer(self.loop, self.responder.handle_message, time.monotonic)
        self.tcp.defer = self.handler.handle_stream
        listener = socket.create_server(("127.0.0.1", 0))
        self.address = listener.getsockname()
        self.tcp.listen(listener.detach())

    def update(self, message: bytes, mac: bytes, key: str, callback: Callable[[int], None]) -> None:
        self.updates.append(key)
        callback(codes.NOERROR)

    def udp(self, packet: bytes) -> bytes | None:
        replies = self.udp_server.serve([(packet, CLIENT)])
        return replies[0][0] if replies else None

    def over_tcp(self, packet: bytes) -> bytes:
        """Send a message over TCP and return all bytes received until the server closes."""
        with socket.create_connection(self.address) as sock:
            sock.sendall(framed(packet))
            sock.shutdown(socket.SHUT_WR)
            sock.setblocking(False)
            data = b""
            while True:
                self.loop.poll(0.001)
                self.handler.work()
                try:
                    part = sock.recv(65536)
                except BlockingIOError:
                    continue
                except ConnectionResetError:
                    return data
                if not part:
                    return data
                data += part


@pytest.fixture(name="rig")
def _rig() -> Iterator[Rig]:
    rig = Rig()
    yield rig
    rig.tcp.close()


def signed(packet: bytes, key: str) -> bytes:
    return tsig.sign_request(packet, KEYS[key], int(time.time()))


def update_packet() -> bytes:
    packet = dns.update.UpdateMessage(ZONE)
    packet.add("web-0.web.default.svc", 5, "A", "10.0.0.7")
    return packet.to_wire()


def ixfr_packet(serial: int) -> bytes:
    """Return an IXFR query (RFC 1995 section 3)."""
    packet = query_packet(ZONE, "IXFR")
    numbers = struct.pack("!IIIII", serial, 0, 0, 0, 0)
    return packet[:8] + b"\0\1" + packet[10:] + b"\xc0\x0c\0\6\0\1\0\0\0\0\0\x16\0\0" + numbers


@pytest.mark.parametrize("packet", [b"", b"a", b"ab", b"ab\x28", b"ab\x28" + b"\0" * 8, b"ab\xa8" + b"\0" * 9])
def test_short_packets_and_responses_are_dropped(packet: bytes, rig: Rig) -> None:
    """Reading the opcode of an incomplete header must not crash the worker."""
    assert rig.udp(packet) is None
    assert rig.over_tcp(packet) == b""


def test_only_write_key_can_submit_updates_with_any_flags(rig: Rig) -> None:
    for flags in range(0, 256, 8):  # QR and every opcode
        packet = update_packet()
        packet = packet[:2] + bytes((flags,)) + packet[3:]
        for message in (packet, signed(packet, "reader")):
            rig.udp(message)
            rig.over_tcp(message)
    assert rig.updates == []
    assert (rig.udp(signed(update_packet(), "writer")) or b"")[3] == codes.NOERROR
    assert rig.over_tcp(signed(update_packet(), "writer"))[2 + 3] == codes.NOERROR
    assert rig.updates == ["writer", "writer"]


def test_fuzzed_signed_packets_cause_no_errors(rig: Rig) -> None:
    """A client with a valid key can still send anything, including malformed updates and transfer requests."""
    mutator = Mutator(7)
    mutator.corpus += [update_packet(), query_packet(ZONE, "AXFR"), ixfr_packet(2)]
    for number in range(4000):
        plain = mutator.packet()
        # TSIG must be able to increment ARCOUNT
        can_be_signed = len(plain) >= HEADER_BYTES and plain[10:12] != b"\xff\xff"
        packet = signed(plain, "reader" if number % 2 else "writer") if can_be_signed else plain
        reply = rig.udp(packet)
        mutator.record_result(plain, (reply is None, *(reply or b"")[2:HEADER_BYTES]))
        if number % 20 == 0:
            rig.over_tcp(packet)
    assert rig.responder.errors == 0


class Broken(JournaledZone):
    """A zone that raises an exception during a transfer."""

    def keys(self) -> list[tuple[str, str]]:
        raise KeyError("web")


def test_internal_error_aborts_only_that_transfer(rig: Rig, caplog: pytest.LogCaptureFixture) -> None:
    transfer = signed(query_packet(ZONE, "AXFR"), "reader")
    healthy, rig.zone = rig.zone, Broken(Origin(ZONE, SETTINGS))
    assert rig.over_tcp(transfer) == b""
    assert "internal error during a zone transfer" in caplog.text
    rig.zone = healthy
    assert len(rig.over_tcp(transfer)) > 500


def text(fill: int) -> str:
    return base64.b64encode(bytes([fill]) * 32).decode()


def test_changed_file_is_reloaded_and_invalid_file_keeps_key(tmp_path: Path) -> None:
    file = tmp_path / "key"
    file.write_text(text(1))
    files = KeyFiles({"Transfer.Example.": str(file), "lost": str(tmp_path / "lost")})
    assert {name: key.secret for name, key in files.keys.items()} == {"transfer.example": b"\1" * 32}
    assert not files.reload()
    (tmp_path / "new").write_text(text(2))
    (tmp_path / "new").replace(file)
    assert files.reload()
    assert files.keys["transfer.example"].secret == b"\2" * 32
    file.unlink()
    assert not files.reload()
    (tmp_path / "lost").write_text(text(3))
    assert files.reload()
    assert {name: key.secret[:1] for name, key in files.keys.items()} == {"transfer.example": b"\2", "lost": b"\3"}
