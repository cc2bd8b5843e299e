"""Measure the CPU time per response in the worker's own code, in this process and without the kernel."""

from __future__ import annotations

import random
import socket
import struct
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice, repeat
from typing import Final

from discovery.dns.server.rate_limit import DEFERRED_MAX, RateLimitedServer, RateLimiter
from discovery.dns.transport.mmsg import SLOTS, Slots
from harness.bench.dns_sample import INSTANCES, SUFFIX, random_case, record
from harness.fakes.dns_case import Registry, query_packet, responder

_BATCHES: Final = 400
Serve = Callable[[Slots, int], int]


def response_costs() -> Iterator[tuple[str, float]]:
    """Yield each kind of response with its cost in microseconds, taken from the fastest of many batches of 64."""
    registry = Registry().put(*(record(service, n).spec for service in range(64) for n in range(INSTANCES)))
    server = responder(registry)
    names = [f"svc{service}.{SUFFIX}" for service in range(64)]
    rng = random.Random(3)  # noqa: S311 -- not used for secrets
    kinds = {
        "cache hit": [query_packet(name) for name in names],
        "cache hit, NODATA (SOA serial inserted per response)": [query_packet(name, "AAAA") for name in names],
        "cache hit, random letter case": [random_case(query_packet(name), rng) for name in names],
        "cache hit, NXDOMAIN": [query_packet(f"www.x{name}") for name in names],
        "name outside the zone (general path)": [query_packet(f"svc{number}.example.com") for number in range(64)],
    }
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        slots = Slots(sock, control=False)
        _set_source_addresses(slots)
        for kind, packets in kinds.items():
            for _ in range(16):  # cache every rotation
                for packet in packets:
                    server.handle_datagram(packet)
            yield kind, _cost_us(repeat(packets), slots, server.serve_slots)
        flood = ([query_packet(f"x{rng.getrandbits(40):x}.{SUFFIX}") for _ in names] for _ in range(_BATCHES))
        yield "NXDOMAIN, a new name each time", _cost_us(flood, slots, server.serve_slots)
        packets = kinds["cache hit"]
        limiter = RateLimiter(1, 0, ("10.0.0.0/8",), lambda: 0.0)
        limiter._rate = 10**9
        limiter.is_busy = lambda count: True  # type: ignore[method-assign]
        limited = RateLimitedServer(server, server, limiter).serve_slots
        yield "cache hit with rate limiting", _cost_us(repeat(packets), slots, limited, DEFERRED_MAX // SLOTS)
        server._cache.put_all = lambda *rest: None  # type: ignore[method-assign]
        server._cache.clear()
        yield "cache miss, 5 A records in all 5 rotations", _cost_us(repeat(packets), slots, server.serve_slots)


def _set_source_addresses(slots: Slots) -> None:
    """Give each slot a source address in a different network."""
    stride = len(slots._names) // SLOTS
    for slot in range(SLOTS):
        address = struct.pack("=H", socket.AF_INET) + bytes((0, 7, 127, 1, slot, 1))
        slots._names[slot * stride : slot * stride + len(address)] = address  # type: ignore[call-overload]


def _cost_us(batches: Iterable[Sequence[bytes]], slots: Slots, serve: Serve, period: int = 1) -> float:
    """Return microseconds per response in the fastest batch, excluding the time to fill the slots.

    If some work is done only once in ``period`` batches, return the cost in the fastest run of that many.
    """
    times = []
    for packets in islice(batches, _BATCHES):
        slots.sizes = [len(packet) for packet in packets]
        for start, packet in zip(slots.starts, packets, strict=True):
            slots.memory[start - 2 : start - 2 + len(packet)] = packet
        started = time.perf_counter()
        serve(slots, SLOTS)
        times.append(time.perf_counter() - started)
    return 1e6 * min(sum(times[at : at + period]) for at in range(len(times) - period + 1)) / period / SLOTS
