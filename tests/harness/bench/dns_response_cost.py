"""Measure the CPU time per response in the worker's own code, in this process and without the kernel."""

import random
import socket
import struct
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice, repeat
from typing import Final

from discovery.dns.server.rate_limit import DEFERRED_MAX, RateLimitedServer, RateLimiter
from discovery.dns.transport.mmsg import BUFFER_COUNT, Buffers
from harness.bench.dns_sample import INSTANCES, SUFFIX, random_case, record
from harness.fakes.dns_case import Registry, query_packet, responder

_BATCHES: Final = 400
Serve = Callable[[Buffers, int], int]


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
        buffers = Buffers(sock, control=False)
        _set_source_addresses(buffers)
        for kind, packets in kinds.items():
            for _ in range(16):  # cache every rotation
                for packet in packets:
                    server.handle_datagram(packet)
            yield kind, _cost_us(repeat(packets), buffers, server.serve_buffers)
        flood = ([query_packet(f"x{rng.getrandbits(40):x}.{SUFFIX}") for _ in names] for _ in range(_BATCHES))
        yield "NXDOMAIN, a new name each time", _cost_us(flood, buffers, server.serve_buffers)
        packets = kinds["cache hit"]
        limiter = RateLimiter(1, 0, ("10.0.0.0/8",), lambda: 0.0)
        limiter._rate = 10**9
        limiter.is_busy = lambda count: True  # type: ignore[method-assign]
        limited = RateLimitedServer(server, server, limiter).serve_buffers
        yield "cache hit with rate limiting", _cost_us(repeat(packets), buffers, limited, DEFERRED_MAX // BUFFER_COUNT)
        server._cache.put_all = lambda *rest: None  # type: ignore[method-assign]
        server._cache.clear()
        yield "cache miss, 5 A records in all 5 rotations", _cost_us(repeat(packets), buffers, server.serve_buffers)


def _set_source_addresses(buffers: Buffers) -> None:
    """Give each buffer a source address in a different network."""
    stride = len(buffers._names) // BUFFER_COUNT
    for index in range(BUFFER_COUNT):
        address = struct.pack("=H", socket.AF_INET) + bytes((0, 7, 127, 1, index, 1))
        buffers._names[index * stride : index * stride + len(address)] = address  # type: ignore[call-overload]


def _cost_us(batches: Iterable[Sequence[bytes]], buffers: Buffers, serve: Serve, period: int = 1) -> float:
    """Return microseconds per response in the fastest batch, excluding the time to fill the buffers.

    If some work is done only once in ``period`` batches, return the cost in the fastest run of that many.
    """
    times = []
    for packets in islice(batches, _BATCHES):
        buffers.sizes = [len(packet) for packet in packets]
        for start, packet in zip(buffers.starts, packets, strict=True):
            buffers.memory[start - 2 : start - 2 + len(packet)] = packet
        started = time.perf_counter()
        serve(buffers, BUFFER_COUNT)
        times.append(time.perf_counter() - started)
    return 1e6 * min(sum(times[at : at + period]) for at in range(len(times) - period + 1)) / period / BUFFER_COUNT
