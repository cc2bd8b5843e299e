"""Compare the CPU time of DNS answers with the overlay and one suspect host against that of plain answers.

    python -m harness.bench.dns_overlay [PYTHON]

``PYTHON`` is the interpreter of another release, which then gives the plain answers. Two workers get the same queries
in alternating rounds. Their CPU time includes the kernel's.
"""

import os
import random
import socket
import statistics
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from msgspec.structs import replace

from discovery.base.model import Instance
from discovery.base.traffic import reach
from discovery.base.traffic.hosts import HostNetwork, NetworkedHost
from discovery.cluster.feed import catalog_keys, frames
from discovery.dns.transport.mmsg import BUFFER_COUNT
from harness.bench.dns_load import on_cpu_s
from harness.bench.dns_sample import INSTANCES, SUFFIX, random_case, record
from harness.cluster.requirements import PROGRAM_PYTHON
from harness.fakes.dns_case import instance_record, query_packet
from harness.fakes.dns_worker import WAIT_S_MAX, DnsWorker, FeedNode

ROUNDS: Final = 30
ON_HOST: Final = "127.0.0.1"
IN_CONTAINER: Final = "127.17.0.2"
OWN_HOST: Final = catalog_keys.own_host_instance(
    NetworkedHost("n1", "192.0.2.1", HostNetwork(bridges=("127.17.0.0/16",), has_overlay=True, tracks_containers=True))
)
_SERVICES: Final = range(ROUNDS * BUFFER_COUNT)
_HEALTHY, _WITH_SUSPECT = _SERVICES[::2], _SERVICES[1::2]


def plain(service: int, number: int) -> Instance:
    """Return an instance that every client sees as it was registered."""
    return record(service, number).spec


def container(service: int, number: int) -> Instance:
    """Return an instance in the overlay. Each service with an odd number has one on the suspect host."""
    meta = (
        (reach.CLUSTER_ADDRESS, f"100.{64 + number}.{service >> 8}.{service & 255}"),
        (reach.CONTAINER_ID, f"{service:032x}{number:032x}"),
    )
    if service % 2 and not number:
        return replace(plain(service, number), meta=meta, host="silent", marks=("host",))
    return replace(plain(service, number), meta=meta, host=f"n{number}")


class Cost(NamedTuple):
    """The medians of one case: microseconds per answer, and the ratio within a round."""

    case: str
    plain_us: float
    overlay_us: float
    ratio: float


class _Side:
    """A worker, its feed and its clients."""

    def __init__(self, stack: ExitStack, python: Path, instance: Callable[[int, int], Instance]) -> None:
        self._instance = instance
        self._revision = 1
        self._feed = FeedNode(Path(stack.enter_context(tempfile.TemporaryDirectory())) / "feed")
        stack.callback(self._feed.close)
        worker = DnsWorker(self._feed.path, settings={"log_level": "warning", "node": "n1"}, python=python)
        self._worker = stack.enter_context(worker)
        self._feed.accept()
        specs = [instance(service, number) for service in _SERVICES for number in range(INSTANCES)]
        self._feed.sync(list(map(instance_record, specs)))
        worker.query_until(query_packet(f"missing.{SUFFIX}"), bool)
        # On the client's CPU, such a process runs only once the client waits. So both workers get the same batches.
        os.sched_setscheduler(worker.process.pid, os.SCHED_BATCH, os.sched_param(0))

    def put(self, *specs: Instance) -> None:
        """Change instances, and keep the worker from becoming stale, which would end the marks."""
        self._revision += 1
        self._feed.send(frames.State(leader=True, stale_ms=0))
        self._feed.change(self._revision, *[frames.PutInstance(instance_record(spec)) for spec in specs])

    def change(self, services: Sequence[int]) -> None:
        """Change an instance of each service, so that its answers leave the cache."""
        self.put(*[replace(self._instance(service, 1), weight=self._revision) for service in services])

    def check(self, service: int) -> None:
        """Raise ``RuntimeError`` unless the answer has exactly the expected addresses."""
        reply = self._worker.query(_queries([service])[0])
        for number in range(INSTANCES):
            spec = self._instance(service, number)
            address = dict(spec.meta).get(reach.CLUSTER_ADDRESS, spec.addresses[0])
            if (socket.inet_aton(address) in reply) == spec.is_suspect:
                raise RuntimeError(f"unexpected response {reply.hex()} for {spec}")

    def cost_us(self, packets: Sequence[bytes], client: str, burst: int) -> float:
        """Send the queries in bursts, and return the CPU time per answer."""
        pids = [self._worker.process.pid]
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
            sock.bind((client, 0))
            sock.connect((self._worker.host, self._worker.port))
            sock.settimeout(WAIT_S_MAX)
            before_s = on_cpu_s(pids)
            for start in range(0, len(packets), burst):
                sent = [sock.send(packet) for packet in packets[start : start + burst]]
                for _ in sent:
                    sock.recv(4096)
            return 1e6 * (on_cpu_s(pids) - before_s) / len(packets)


def _queries(services: Sequence[int], prefix: str = "", rtype: str = "A") -> list[bytes]:
    return [query_packet(f"{prefix}svc{service}.{SUFFIX}", rtype) for service in services]


def _hit(packets: list[bytes], client: str, burst: int, side: _Side, turn: int) -> float:
    side.put()
    return side.cost_us(packets[: 2 * BUFFER_COUNT] if burst == 1 else packets, client, burst)


def _miss(services: Sequence[int], side: _Side, turn: int) -> float:
    changed = services[turn::ROUNDS]
    side.change(changed)
    return side.cost_us(_queries(changed), IN_CONTAINER, BUFFER_COUNT)


def _cases() -> Iterator[tuple[str, Callable[[_Side, int], float]]]:
    for label, services in (("no suspect instance", _HEALTHY), ("a suspect instance", _WITH_SUSPECT)):
        packets = _queries(services)
        yield f"{label}: first query for the service", partial(_miss, services)
        yield f"{label}: first query after a change", partial(_miss, services)
        yield f"{label}: from a container", partial(_hit, packets, IN_CONTAINER, BUFFER_COUNT)
        yield f"{label}: from the host", partial(_hit, packets, ON_HOST, BUFFER_COUNT)
        yield f"{label}: lone query", partial(_hit, packets, IN_CONTAINER, 1)
    rng = random.Random(1)  # noqa: S311 -- not used for secrets
    mixed = _SERVICES[: len(_HEALTHY)]
    others = {
        "SRV": _queries(mixed, "_http._tcp.", "SRV"),
        "NODATA": _queries(mixed, rtype="AAAA"),
        "NXDOMAIN": _queries(mixed, "x"),
        "random letter case": [random_case(packet, rng) for packet in _queries(mixed)],
    }
    for label, packets in others.items():
        yield label, partial(_hit, packets, IN_CONTAINER, BUFFER_COUNT)


def overlay_costs(plain_python: Path = PROGRAM_PYTHON) -> Iterator[Cost]:
    """Yield the cost of each case."""
    with ExitStack() as stack:
        cpus = os.sched_getaffinity(0)
        stack.callback(os.sched_setaffinity, 0, cpus)
        os.sched_setaffinity(0, {max(cpus)})  # the workers inherit it
        reference = _Side(stack, plain_python, plain)
        overlay = _Side(stack, PROGRAM_PYTHON, container)
        overlay.put(OWN_HOST)
        for case, measure in _cases():
            rounds = [(measure(reference, turn), measure(overlay, turn)) for turn in range(ROUNDS)]
            for side in (reference, overlay):
                side.check(_HEALTHY[0])
                side.check(_WITH_SUSPECT[0])
            plain_us, overlay_us = map(statistics.median, zip(*rounds, strict=True))
            yield Cost(case, plain_us, overlay_us, statistics.median(new / old for old, new in rounds))


if __name__ == "__main__":
    for cost in overlay_costs(*map(Path, sys.argv[1:])):
        print(f"{cost.case}: {cost.plain_us:.1f} us plain, {cost.overlay_us:.1f} us overlay, ratio {cost.ratio:.2f}")
