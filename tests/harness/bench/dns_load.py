"""DNS load generator, latency probe, and measurement of a server's CPU time and memory."""

import os
import select
import socket
import struct
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final

from discovery.dns.transport.mmsg import BUFFER_COUNT, Buffers

_SO_TIMESTAMPNS: Final = 35  # asm-generic/socket.h
_IP_PKTINFO: Final = 8  # linux/in.h
_PKTINFO: Final = struct.Struct("=I4s4s")  # interface, local address, header destination address
_TIMESPEC: Final = struct.Struct("@qq")
_RESPONSE_TIMEOUT_S: Final = 5.0  # a query without a response by then counts as lost
_PACE_S: Final = 0.0005
# Each socket uses its own client network, so that 60,000 queries per second stay below the rate limit.
_BACKGROUND_SOCKETS: Final = 16


class Generator:
    """A load generator that keeps queries outstanding. Each response is overwritten in place with the next query.

    Args:
        port: the port of a DNS server on loopback.
        queries: packets to send in rotation.
        start: index of the first packet.
        sockets: number of sockets.
        outstanding: number of outstanding queries per socket.
        networks: give each outstanding query its own /24 source network, to simulate that many clients. A query is then
            sent from the address that received the previous response. Otherwise each socket has one address.
        source: the address of all sockets, for queries that are valid from only one address. Excludes ``networks``.
        lost_after_s: the silence after which queries count as lost. Replacing those that a slow server still works on
            would overload it.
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
        source: str = "",
        lost_after_s: float = 0.1,
    ) -> None:
        self._socks = [socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) for _ in range(sockets)]
        self._outstanding = outstanding
        self._networks = networks
        self._lost_after_ms = 1000 * lost_after_s
        self._address = ("127.0.0.1", port)
        self._buffers = []
        self._queries, self._position = queries, start
        self._poll = select.poll()
        for number, sock in enumerate(self._socks, 1):
            sock.bind(("0.0.0.0" if networks else source or f"127.{number}.0.1", 0))  # noqa: S104 -- receives responses to all of 127/8
            if networks:
                sock.setsockopt(socket.IPPROTO_IP, _IP_PKTINFO, 1)
            self._buffers.append(self._make_buffers(sock, port, networks))
            self._poll.register(sock, select.POLLIN)

    @staticmethod
    def _make_buffers(sock: socket.socket, port: int, networks: bool) -> Buffers:
        """Return buffers that are addressed to the server even before they have received anything."""
        buffers = Buffers(sock, control=networks)
        address = struct.pack("=H", socket.AF_INET) + struct.pack("!H", port) + socket.inet_aton("127.0.0.1") + bytes(8)
        stride = len(buffers._names) // BUFFER_COUNT
        for index in range(BUFFER_COUNT):
            buffers._names[index * stride : index * stride + len(address)] = address  # type: ignore[call-overload]
        return buffers

    def _next(self, count: int) -> Sequence[bytes]:
        if self._position + count > len(self._queries):
            self._position = 0
        self._position += count
        return self._queries[self._position - count : self._position]

    def _prime(self) -> None:
        for number, sock in enumerate(self._socks, 1):
            for index, packet in enumerate(self._next(self._outstanding)):
                pktinfo = _PKTINFO.pack(0, bytes((127, number, index, 1)), bytes(4))
                control = [(socket.IPPROTO_IP, _IP_PKTINFO, pktinfo)] if self._networks else []
                sock.sendmsg([packet], control, 0, self._address)

    def run(self, seconds: float, background: Callable[[], None]) -> int:
        """Send queries for ``seconds`` and return the number of responses.

        Lost queries are replaced after a silence.
        """
        self._prime()
        responses = 0
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            background()
            received = sum(map(self._exchange, self._buffers))
            responses += received
            if not received and not self._poll.poll(self._lost_after_ms):
                self._prime()
        return responses + self._drain()

    def _exchange(self, buffers: Buffers) -> int:
        count = buffers.receive()
        self._fill_buffers(buffers, self._next(count))
        if count:
            buffers.send(count, gaps=False)
        return count

    def _fill_buffers(self, buffers: Buffers, packets: Sequence[bytes]) -> None:
        memory = buffers.memory
        for index, packet in enumerate(packets):
            start = buffers.starts[index] - 2
            memory[start : start + len(packet)] = packet
            buffers.lengths[index] = len(packet)

    def _drain(self) -> int:
        """Read the responses still in flight, so that they do not count in the next round."""
        responses = 0
        while responses < len(self._socks) * self._outstanding and self._poll.poll(self._lost_after_ms):
            responses += sum(buffers.receive() for buffers in self._buffers)
        return responses

    def burst(self, count: int) -> None:
        """Discard pending responses and send ``count`` queries, spread over the sockets."""
        for buffers in self._buffers:
            buffers.receive()
        share = min(BUFFER_COUNT, -(-count // len(self._buffers)))
        for buffers in self._buffers[: -(-count // share)]:
            self._fill_buffers(buffers, self._next(share))
            buffers.send(share, gaps=False)

    def close(self) -> None:
        for sock in self._socks:
            sock.close()


class Probe:
    """A latency probe. The kernel timestamps each response, so delays in this process do not add to the result."""

    def __init__(self, port: int, queries: Sequence[bytes]) -> None:
        self._sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        self._sock.setsockopt(socket.SOL_SOCKET, _SO_TIMESTAMPNS, 1)
        self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 2**22)  # after a pause, all responses arrive at once
        self._sock.connect(("127.0.0.1", port))
        self._queries = queries
        self._sent: dict[int, float] = {}
        self._number = 0
        self.times: list[float] = []

    def send(self) -> None:
        """Send one query."""
        self._number += 1
        ident = self._number & 0xFFFF
        packet = self._queries[self._number % len(self._queries)]
        self._sent[ident] = time.clock_gettime(time.CLOCK_REALTIME)
        self._sock.send(ident.to_bytes(2, "big") + packet[2:])

    def receive(self) -> None:
        """Read the pending responses and record their latencies."""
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
        """The number of queries without a response so far."""
        return len(self._sent)

    def close(self) -> None:
        self._sock.close()


def measure_latencies(
    port: int, queries: Sequence[bytes], seconds: float, *, background_per_s: int = 0, probes_per_s: int = 1000
) -> tuple[list[float], int]:
    """Measure query latency under a background load of ``background_per_s`` queries per second.

    Returns:
        The sorted latencies in seconds, and the number of lost probes.
    """
    probe, generator = Probe(port, queries), Generator(port, queries, 0, sockets=_BACKGROUND_SOCKETS)
    started = now = time.monotonic()
    background_sent = probes_sent = 0
    try:
        while now - started < seconds:
            due = int((now - started) * background_per_s) - background_sent
            if due > 0:
                generator.burst(min(due, 64))
                background_sent += due
            if probes_sent < (now - started) * probes_per_s:
                probe.send()
                probes_sent += 1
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


def median_round_latencies(port: int, queries: Sequence[bytes]) -> tuple[list[float], int]:
    """Run three one-second rounds and return the one with the median p99, and the total of lost probes.

    This tolerates a machine pause that spoils one round.
    """
    rounds = [measure_latencies(port, queries, 1.0, probes_per_s=500) for _ in range(3)]
    ranked = sorted(
        (times for times, _ in rounds),
        key=lambda times: quantile(times, 0.99) if len(times) > 100 else _RESPONSE_TIMEOUT_S,
    )
    return ranked[1], sum(lost for _, lost in rounds)


def quantile(ordered: Sequence[float], share: float) -> float:
    """Return the value below which ``share`` of the sorted values lie."""
    return ordered[min(len(ordered) - 1, int(share * len(ordered)))] if ordered else float("nan")


def process_tree(pid: int) -> Iterator[int]:
    """Yield a process and all its descendants."""
    yield pid
    for thread in Path(f"/proc/{pid}/task").iterdir():
        for child in (thread / "children").read_text().split():
            yield from process_tree(int(child))


def _threads(pids: Sequence[int]) -> Iterator[Path]:
    for pid in pids:
        for process in process_tree(pid):
            yield from Path(f"/proc/{process}/task").iterdir()


def on_cpu_s(pids: Sequence[int]) -> float:
    """Return the CPU seconds of all threads of the process trees, as counted by the scheduler."""
    return sum(int((thread / "schedstat").read_text().split()[0]) for thread in _threads(pids)) / 1e9


def user_system_s(pids: Sequence[int]) -> tuple[float, float]:
    """Return user and system seconds. They are counted in clock ticks, so only their ratio is useful."""
    stats = [Path(f"/proc/{process}/stat").read_text() for pid in pids for process in process_tree(pid)]
    fields = [text.rpartition(")")[2].split() for text in stats]
    ticks = os.sysconf("SC_CLK_TCK")
    return sum(int(f[11]) for f in fields) / ticks, sum(int(f[12]) for f in fields) / ticks


def rss_mib(pids: Sequence[int]) -> float:
    """Return the resident memory of the process trees. Shared pages count once per process."""
    processes = [process for pid in pids for process in process_tree(pid)]
    pages = sum(int(Path(f"/proc/{process}/statm").read_text().split()[1]) for process in processes)
    return pages * os.sysconf("SC_PAGE_SIZE") / 2**20


def pin(pids: Sequence[int], cpu: int) -> None:
    """Pin all threads of the process trees to one CPU."""
    for thread in _threads(pids):
        os.sched_setaffinity(int(thread.name), {cpu})
