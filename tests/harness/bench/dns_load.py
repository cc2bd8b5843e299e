"""Questions by the hundred thousand and what they cost: a generator, a probe of latency, the CPU time of a server."""

from __future__ import annotations

import os
import select
import socket
import struct
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final

from discovery.dns.transport.mmsg import SLOTS, Slots

_SO_TIMESTAMPNS: Final = 35  # asm-generic/socket.h
_IP_PKTINFO: Final = 8  # linux/in.h
_PKTINFO: Final = struct.Struct("=I4s4s")  # interface, the local address, that of the header
_TIMESPEC: Final = struct.Struct("@qq")
_RESPONSE_TIMEOUT_S: Final = 5.0  # an answer that takes longer is lost
_PACE_S: Final = 0.0005
_BACKGROUND_SOCKETS: Final = 16  # a network each: of 60,000 questions a second none asks so much that it is limited


class Generator:
    """Keeps questions open on each of its sockets; an answer is written over with the next one.

    Args:
        port: of a name server on loopback.
        questions: packets, asked in turn.
        start: index of the first.
        sockets, outstanding: how many, and how many questions are open on each.
        networks: whether each open question comes from a network (/24) of its own, as of so many clients: a question
            is sent from the address that the answer before it came to. Otherwise each socket has one.
    """

    def __init__(
        self,
        port: int,
        queries: Sequence[bytes],
        start: int,
        *,
        sockets: int = 8,
        outstanding: int = 16,
        networks: bool = False,
    ) -> None:
        self._socks = [socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) for _ in range(sockets)]
        self._outstanding = outstanding
        self._networks = networks
        self._address = ("127.0.0.1", port)
        self._slots = []
        self._queries, self._position = queries, start
        self._poll = select.poll()
        for number, sock in enumerate(self._socks, 1):
            sock.bind(("0.0.0.0" if networks else f"127.{number}.0.1", 0))  # noqa: S104 -- answers to all of 127/8
            if networks:
                sock.setsockopt(socket.IPPROTO_IP, _IP_PKTINFO, 1)
            self._slots.append(self._make_slots(sock, port, networks))
            self._poll.register(sock, select.POLLIN)

    @staticmethod
    def _make_slots(sock: socket.socket, port: int, networks: bool) -> Slots:
        """Slots whose datagrams go to the server also before anything was received into them."""
        slots = Slots(sock, control=networks)
        address = struct.pack("=H", socket.AF_INET) + struct.pack("!H", port) + socket.inet_aton("127.0.0.1") + bytes(8)
        stride = len(slots._names) // SLOTS
        for slot in range(SLOTS):
            slots._names[slot * stride : slot * stride + len(address)] = address  # type: ignore[call-overload]
        return slots

    def _next(self, count: int) -> Sequence[bytes]:
        if self._position + count > len(self._queries):
            self._position = 0
        self._position += count
        return self._queries[self._position - count : self._position]

    def _prime(self) -> None:
        for number, sock in enumerate(self._socks, 1):
            for place, packet in enumerate(self._next(self._outstanding)):
                own = _PKTINFO.pack(0, bytes((127, number, place, 1)), bytes(4))
                control = [(socket.IPPROTO_IP, _IP_PKTINFO, own)] if self._networks else []
                sock.sendmsg([packet], control, 0, self._address)

    def run(self, seconds: float, meanwhile: Callable[[], None]) -> int:
        """Ask for that long; how many answers came. What is lost is replaced when all falls silent."""
        self._prime()
        answers = 0
        until = time.monotonic() + seconds
        while time.monotonic() < until:
            meanwhile()
            got = sum(map(self._exchange, self._slots))
            answers += got
            if not got and not self._poll.poll(100):
                self._prime()
        return answers + self._drain()

    def _exchange(self, slots: Slots) -> int:
        count = slots.receive()
        self._fill_slots(slots, self._next(count))
        if count:
            slots.send(count, gaps=False)
        return count

    def _fill_slots(self, slots: Slots, packets: Sequence[bytes]) -> None:
        memory = slots.memory
        for slot, packet in enumerate(packets):
            start = slots.starts[slot] - 2
            memory[start : start + len(packet)] = packet
            slots.lengths[slot] = len(packet)

    def _drain(self) -> int:
        """Take what is still on its way, so that the next round begins clean."""
        answers = 0
        while self._poll.poll(20):
            answers += sum(slots.receive() for slots in self._slots)
        return answers

    def burst(self, count: int) -> None:
        """Send ``count`` questions, spread over the sockets; take the answers that are there."""
        for slots in self._slots:
            slots.receive()
        share = min(SLOTS, -(-count // len(self._slots)))
        for slots in self._slots[: -(-count // share)]:
            self._fill_slots(slots, self._next(share))
            slots.send(share, gaps=False)

    def close(self) -> None:
        """Close its sockets."""
        for sock in self._socks:
            sock.close()


class Probe:
    """Measures single answers: sent by our clock, received by the kernel's, so that a busy prober adds nothing."""

    def __init__(self, port: int, queries: Sequence[bytes]) -> None:
        self._sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        self._sock.setsockopt(socket.SOL_SOCKET, _SO_TIMESTAMPNS, 1)
        self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 2**22)  # after a pause all answers come at once
        self._sock.connect(("127.0.0.1", port))
        self._queries = queries
        self._sent: dict[int, float] = {}
        self._number = 0
        self.times: list[float] = []

    def send(self) -> None:
        """Ask one question."""
        self._number += 1
        ident = self._number & 0xFFFF
        packet = self._queries[self._number % len(self._queries)]
        self._sent[ident] = time.clock_gettime(time.CLOCK_REALTIME)
        self._sock.send(ident.to_bytes(2, "big") + packet[2:])

    def receive(self) -> None:
        """Take the answers that are there."""
        while True:
            try:
                reply, control, _, _ = self._sock.recvmsg(4096, 128)
            except BlockingIOError:
                return
            sent = self._sent.pop(int.from_bytes(reply[:2], "big"), None)
            if sent is not None and control:
                seconds, nanoseconds = _TIMESPEC.unpack(control[0][2][: _TIMESPEC.size])
                self.times.append(seconds + nanoseconds / 1e9 - sent)

    @property
    def lost(self) -> int:
        """Questions without an answer, so far."""
        return len(self._sent)

    def close(self) -> None:
        """Close its socket."""
        self._sock.close()


def measure_latencies(
    port: int, questions: Sequence[bytes], seconds: float, *, background_per_s: int = 0, probes_per_s: int = 1000
) -> tuple[list[float], int]:
    """Ask single questions, and so many others a second besides.

    Returns:
        Seconds that the single answers took, in order, and how many were lost.
    """
    probe, generator = Probe(port, questions), Generator(port, questions, 0, sockets=_BACKGROUND_SOCKETS)
    began = now = time.monotonic()
    asked = probed = 0
    try:
        while now - began < seconds:
            due = int((now - began) * background_per_s) - asked
            if due > 0:
                generator.burst(min(due, 64))
                asked += due
            if probed < (now - began) * probes_per_s:
                probe.send()
                probed += 1
            probe.receive()
            time.sleep(_PACE_S)
            now = time.monotonic()
        while probe.lost and time.monotonic() < now + _RESPONSE_TIMEOUT_S:
            probe.receive()
            time.sleep(_PACE_S)
    finally:
        generator.close()
        probe.close()
    return sorted(probe.times), probe.lost


def median_round_latencies(port: int, questions: Sequence[bytes]) -> tuple[list[float], int]:
    """Of three seconds the one with the middle p99, and what was lost in all: a pause of the machine spoils one."""
    rounds = [measure_latencies(port, questions, 1.0, probes_per_s=500) for _ in range(3)]
    ranked = sorted(
        (times for times, _ in rounds), key=lambda one: quantile(one, 0.99) if len(one) > 100 else _RESPONSE_TIMEOUT_S
    )
    return ranked[1], sum(lost for _, lost in rounds)


def quantile(ordered: Sequence[float], share: float) -> float:
    """The value below which ``share`` of ``ordered`` lies."""
    return ordered[min(len(ordered) - 1, int(share * len(ordered)))] if ordered else float("nan")


def process_tree(pid: int) -> Iterator[int]:
    """A process and all below it."""
    yield pid
    for thread in Path(f"/proc/{pid}/task").iterdir():
        for child in (thread / "children").read_text().split():
            yield from process_tree(int(child))


def _threads(pids: Sequence[int]) -> Iterator[Path]:
    for pid in pids:
        for process in process_tree(pid):
            yield from Path(f"/proc/{process}/task").iterdir()


def on_cpu_s(pids: Sequence[int]) -> float:
    """Seconds on a CPU so far, of all threads of the process trees, by the scheduler's own count."""
    return sum(int((thread / "schedstat").read_text().split()[0]) for thread in _threads(pids)) / 1e9


def user_system_s(pids: Sequence[int]) -> tuple[float, float]:
    """User and system seconds, by ticks: rough, for their proportion."""
    stats = [Path(f"/proc/{process}/stat").read_text() for pid in pids for process in process_tree(pid)]
    fields = [text.rpartition(")")[2].split() for text in stats]
    ticks = os.sysconf("SC_CLK_TCK")
    return sum(int(f[11]) for f in fields) / ticks, sum(int(f[12]) for f in fields) / ticks


def rss_mib(pids: Sequence[int]) -> float:
    """Resident memory of the process trees; what processes share counts once a process."""
    processes = [process for pid in pids for process in process_tree(pid)]
    pages = sum(int(Path(f"/proc/{process}/statm").read_text().split()[1]) for process in processes)
    return pages * os.sysconf("SC_PAGE_SIZE") / 2**20


def pin(pids: Sequence[int], cpu: int) -> None:
    """Keep all threads of the process trees on one CPU."""
    for thread in _threads(pids):
        os.sched_setaffinity(int(thread.name), {cpu})
