"""What an answer costs in a worker's own code, without the kernel: measured in this process."""

from __future__ import annotations

import random
import socket
import struct
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Final

from discovery.dns.server.rate_limit import RateLimitedServer, RateLimiter
from discovery.dns.transport.mmsg import SLOTS, Slots
from harness.bench.dns_sample import INSTANCES, SUFFIX, random_case, record
from harness.fakes.dns_case import Registry, query_packet, responder

_BATCHES: Final = 400
Serve = Callable[[Slots, int], int]


def response_costs() -> Iterator[tuple[str, float]]:
    """Kinds of answers, and the microseconds that each takes: the least of many batches of 64."""
    registry = Registry().put(*(record(service, n).spec for service in range(64) for n in range(INSTANCES)))
    server = responder(registry)
    names = [f"svc{service}.{SUFFIX}" for service in range(64)]
    draw = random.Random(3)  # noqa: S311 -- questions, no secrets
    kinds = {
        "ready, question as asked": [query_packet(name) for name in names],
        "ready, no such type (the SOA takes its serial when used)": [query_packet(name, "AAAA") for name in names],
        "ready, random letter case": [random_case(query_packet(name), draw) for name in names],
        "no such name, composed": [query_packet(f"x{name}") for name in names],
        "outside the zone, in the general way": [query_packet(f"svc{number}.example.com") for number in range(64)],
    }
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        slots = Slots(sock, control=False)
        _set_source_addresses(slots)
        for kind, packets in kinds.items():
            for _ in range(16):  # every rotation is ready
                for packet in packets:
                    server.handle_datagram(packet)
            yield kind, _cost_us(packets, slots, server.serve_slots)
        packets = kinds["ready, question as asked"]
        limiter = RateLimiter(1, 0, ("10.0.0.0/8",), lambda: 0.0)
        limiter._rate = 10**9
        limiter.is_busy = lambda count: True  # type: ignore[method-assign]
        yield (
            "the first, with its client counted",
            _cost_us(packets, slots, RateLimitedServer(server, server, limiter).serve_slots),
        )
        server._cache.put_all = lambda *rest: None  # type: ignore[method-assign]
        server._cache.clear()
        yield "A of 5, composed in all 5 orders", _cost_us(packets, slots, server.serve_slots)


def _set_source_addresses(slots: Slots) -> None:
    """As if each datagram had come from a network of its own."""
    stride = len(slots._names) // SLOTS
    for slot in range(SLOTS):
        address = struct.pack("=H", socket.AF_INET) + bytes((0, 7, 127, 1, slot, 1))
        slots._names[slot * stride : slot * stride + len(address)] = address  # type: ignore[call-overload]


def _cost_us(packets: Sequence[bytes], slots: Slots, serve: Serve) -> float:
    """The least of many batches, without the time it takes to lay the questions out."""
    slots.sizes = [len(packet) for packet in packets]
    times = []
    for _ in range(_BATCHES):
        for start, packet in zip(slots.starts, packets, strict=True):
            slots.memory[start - 2 : start - 2 + len(packet)] = packet
        began = time.perf_counter()
        serve(slots, SLOTS)
        times.append(time.perf_counter() - began)
    return 1e6 * min(times) / SLOTS
