"""Run our DNS worker for a benchmark: its settings, its zone and a stream of changes."""

import itertools
import random
import socket
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

from discovery.base.model import InstanceRecord, ServiceRecord
from discovery.cluster.feed import frames
from harness.bench.dns_peers import Server
from harness.bench.dns_sample import INSTANCES, SERVICES, SUFFIX, record, records
from harness.fakes.dns_case import query_packet
from harness.fakes.dns_worker import DnsWorker, FeedNode

_NOERROR, _NXDOMAIN = 0, 3
_PAUSE_S: Final = 0.3
_RATE_LIMIT: Final = 5000  # per client network; each outstanding query has its own network and stays far below
MINIMAL: Final[dict[str, object]] = {"log_level": "warning", "rate_limit": 0}
_feed_numbers: Final = itertools.count()


def forwarding(upstream: int) -> dict[str, object]:
    """Return the default worker settings, with forwarding to the loopback port ``upstream``."""
    address = f"127.0.0.1:{upstream}"
    return {"log_level": "warning", "node": "n1", "forward": [address, f"corp.example={address}"]}


def all_features(upstream: int) -> dict[str, object]:
    """Return worker settings with every feature on. The rate limiter counts the generator's queries but drops none."""
    exempt = ["10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "169.254.0.0/16", "fc00::/7", "fe80::/10"]
    return forwarding(upstream) | {"rate_limit": _RATE_LIMIT, "rate_exempt": exempt}


class ChangeGenerator:
    """A callable that changes instance addresses ``per_s`` times per second and reads the worker's acknowledgements."""

    def __init__(self, node: FeedNode, per_s: int) -> None:
        self._node = node
        self._revision = 1
        self._due = self._called = 0.0
        self.sent = 0
        self._per_s = per_s
        rng = random.Random(2)  # noqa: S311 -- no secrets
        targets = [(rng.randrange(SERVICES), rng.randrange(INSTANCES)) for _ in range(2000)]
        self._moves = [(frames.PutInstance(record(*target, moved)),) for moved in (1, 2) for target in targets]

    def __call__(self) -> None:
        """Send the changes that are due."""
        now = time.monotonic()
        if now - self._called > _PAUSE_S:  # do not catch up on the pause between two rounds
            self._due = now
        self._called = now
        while self._due <= now:
            self._due += 1 / self._per_s
            self._send()

    def _send(self) -> None:
        self._revision += 1
        self.sent += 1
        change = self._moves[self._revision % len(self._moves)]
        self._node.send(frames.Changes(self._revision, self._revision, change))
        if self._node.has_acknowledged(self._revision - 8):
            self._node.discard_frames()


def check_zone(server: Server) -> None:
    """Check that a server serves the benchmark zone. Raises ``OSError`` if it does not respond yet."""
    expectations = {
        query_packet(f"svc7.{SUFFIX}"): (_NOERROR, 5),
        query_packet(f"svc7.{SUFFIX}", "AAAA"): (_NOERROR, 0),
        query_packet(f"_http._tcp.svc7.{SUFFIX}", "SRV"): (_NOERROR, 5),
        query_packet(f"i3.svc7.{SUFFIX}"): (_NOERROR, 1),
        query_packet(f"missing.{SUFFIX}"): (_NXDOMAIN, 0),
    }
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.connect(("127.0.0.1", server.port))
        sock.settimeout(1)
        for packet, expected in expectations.items():
            sock.send(packet)
            reply = sock.recv(4096)
            actual = (reply[3] & 15, int.from_bytes(reply[6:8], "big"))
            if actual[0] in (2, 5):  # SERVFAIL or REFUSED: the zone is still loading
                raise BlockingIOError(f"{server.name} has not loaded the zone yet")
            if actual != expected:
                raise RuntimeError(f"{server.name} sent the unexpected response {reply.hex()} to {packet.hex()}")


@contextmanager
def running_workers(
    folder: Path,
    settings: dict[str, object],
    services: int = SERVICES,
    workers: int = 1,
    contents: tuple[Sequence[InstanceRecord], Sequence[ServiceRecord]] | None = None,
) -> Iterator[tuple[Server, FeedNode]]:
    """Run DNS workers that share one port and are fed by this process. Yield the server and the first worker's feed.

    Args:
        contents: the instances and service settings to serve instead of the benchmark zone.
    """
    with ExitStack() as stack:
        started: list[DnsWorker] = []
        feeds: list[FeedNode] = []
        for index in range(workers):
            node = FeedNode(folder / f"feed{next(_feed_numbers)}")
            stack.callback(node.close)
            shared = started[0].listener.dup() if index else None
            worker = DnsWorker(node.path, settings=settings, index=index, listener=shared)
            stack.enter_context(worker)
            node.accept()
            node.sync(*contents or (records(services), ()))
            started.append(worker)
            feeds.append(node)
        pids = tuple(worker.process.pid for worker in started)
        yield Server("discovery", started[0].port, pids), feeds[0]
