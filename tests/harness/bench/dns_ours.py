"""Our own worker among the contenders of a benchmark: its settings, its zone, its changes."""

from __future__ import annotations

import random
import socket
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

from discovery.feed import frames
from harness.bench.dns_peers import Server
from harness.bench.dns_sample import INSTANCES, SERVICES, SUFFIX, record, records
from harness.fakes.dns_case import query_packet
from harness.fakes.dns_worker import DnsWorker, FeedNode

_NOERROR, _NXDOMAIN = 0, 3
_PAUSE_S: Final = 0.3
_RATE_LIMIT: Final = 5000  # of one client network; each open question comes from one of its own, far below
ALL_FEATURES: Final[dict[str, object]] = {
    "log_level": "warning",
    "node": "n1",
    "rate_limit": _RATE_LIMIT,
    "rate_exempt": ["10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "169.254.0.0/16", "fc00::/7", "fe80::/10"],
    "forward": ["192.0.2.53", "corp.example=192.0.2.54"],
}
"""Settings of a worker with every feature at work: the clients of the generator are counted, none is refused."""
MINIMAL: Final[dict[str, object]] = {"log_level": "warning", "rate_limit": 0}


class ChangeGenerator:
    """Moves one instance after another, so many times a second; the worker's acknowledgements are read."""

    def __init__(self, node: FeedNode, per_s: int) -> None:
        self._node = node
        self._revision = 1
        self._due = self._called = 0.0
        self.sent = 0
        self._per_s = per_s
        draw = random.Random(2)  # noqa: S311 -- no secrets
        places = [(draw.randrange(SERVICES), draw.randrange(INSTANCES)) for _ in range(2000)]
        self._moves = [(frames.PutInstance(record(*place, moved)),) for moved in (1, 2) for place in places]

    def __call__(self) -> None:
        """Send what is due by now."""
        now = time.monotonic()
        if now - self._called > _PAUSE_S:  # between two rounds nothing was due
            self._due = now
        self._called = now
        while self._due <= now:
            self._due += 1 / self._per_s
            self._send()

    def _send(self) -> None:
        self._revision += 1
        self.sent += 1
        moved = self._moves[self._revision % len(self._moves)]
        self._node.send(frames.Changes(self._revision, self._revision, moved))
        if self._node.has_acknowledged(self._revision - 8):
            self._node.discard_frames()


def check_zone(server: Server) -> None:
    """All serve the zone that is meant. Raises ``OSError`` while there is no answer."""
    asked = {
        query_packet(f"svc7.{SUFFIX}"): (_NOERROR, 5),
        query_packet(f"svc7.{SUFFIX}", "AAAA"): (_NOERROR, 0),
        query_packet(f"_http._tcp.svc7.{SUFFIX}", "SRV"): (_NOERROR, 5),
        query_packet(f"i3.svc7.{SUFFIX}"): (_NOERROR, 1),
        query_packet(f"nobody.{SUFFIX}"): (_NXDOMAIN, 0),
    }
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.connect(("127.0.0.1", server.port))
        sock.settimeout(1)
        for packet, expected in asked.items():
            sock.send(packet)
            reply = sock.recv(4096)
            found = (reply[3] & 15, int.from_bytes(reply[6:8], "big"))
            if found[0] in (2, 5):  # SERVFAIL, REFUSED: it still loads
                raise BlockingIOError(f"{server.name} has no zone yet")
            if found != expected:
                raise RuntimeError(f"{server.name} answers {reply.hex()} to {packet.hex()}")


@contextmanager
def running_workers(
    folder: Path, services: int = SERVICES, workers: int = 1, settings: dict[str, object] = ALL_FEATURES
) -> Iterator[tuple[Server, FeedNode]]:
    """Workers of one port, fed by this process; the feed of the first."""
    with ExitStack() as stack:
        started: list[DnsWorker] = []
        feeds: list[FeedNode] = []
        for index in range(workers):
            node = FeedNode(folder / f"feed{services}-{workers}-{len(settings)}-{index}")
            stack.callback(node.close)
            shared = started[0].listener.dup() if index else None
            worker = DnsWorker(node.path, settings=settings, index=index, listener=shared)
            stack.enter_context(worker)
            node.accept()
            node.sync(records(services))
            started.append(worker)
            feeds.append(node)
        pids = tuple(worker.process.pid for worker in started)
        yield Server("ours", started[0].port, pids), feeds[0]
