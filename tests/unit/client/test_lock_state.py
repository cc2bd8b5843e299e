"""Lock logic in a seeded simulation with lost requests, lost responses, delays and pauses."""

import base64
import heapq
import itertools
import json
import random
from collections.abc import Iterator
from typing import Any
from urllib.parse import parse_qsl, unquote, urlsplit

import pytest

from discovery.client.lock_state import LockState
from discovery.client.operations import Operations
from discovery.client.protocol import Operation, Request, Response, Sleep, Unreachable

TTL_S = 3.0


class Simulation:
    """A registry that expires leases as early as it may, and a scheduler of operations in virtual time."""

    def __init__(self, seed: int, loss: float) -> None:
        self.rng = random.Random(seed)
        self.loss = loss
        self.now = 0.0
        self.numbers = itertools.count(1)
        self.expiry: dict[str, float] = {}
        self.keys: dict[str, tuple[int, str]] = {}
        self.queue: list[tuple[float, int, Iterator[float]]] = []

    def serve(self, request: Request) -> tuple[int, Any]:
        self.expiry = {lease: end for lease, end in self.expiry.items() if end > self.now}
        self.keys = {key: record for key, record in self.keys.items() if record[1] in self.expiry}
        parts = urlsplit(request.path.removeprefix("/api/v1/"))
        (kind, _, name), query = unquote(parts.path).partition("/"), dict(parse_qsl(parts.query))
        if kind == "leases":
            name = name or str(next(self.numbers))
            if request.method != "POST" and name not in self.expiry:
                return 404, {}
            self.expiry[name] = self.now + (0 if request.method == "DELETE" else TTL_S)
            return 200, {"id": name}
        if request.method == "PUT":
            if name in self.keys or query["lease"] not in self.expiry:
                return 412 if name in self.keys else 404, {}
            self.keys[name] = (next(self.numbers), query["lease"])
        if "prefix" not in query:
            return 200 if name in self.keys else 404, {}
        item = {"value_base64": base64.b64encode(b"").decode(), "version": 1}
        return 200, {
            "items": [{**item, "key": k, "revision": r, "create_revision": r} for k, (r, _) in self.keys.items()]
        }

    def delay(self) -> float:
        return self.rng.uniform(0, 2 * TTL_S if self.rng.random() < self.loss / 3 else 0.05)

    def process(self, operation: Operation[None]) -> Iterator[float]:
        """Run an operation, and yield the times to wait."""
        result: Response | Unreachable | None = None
        while True:
            try:
                step = operation.throw(result) if isinstance(result, Unreachable) else operation.send(result)
            except StopIteration:
                return
            result = None
            if isinstance(step, Sleep):
                yield max(step.seconds, 0.001)
                continue
            assert isinstance(step, Request)
            yield self.delay() + (0.3 if "wait=" in step.path else 0)
            result = Unreachable("lost")
            if self.rng.random() >= self.loss:
                status, body = self.serve(step)
                if self.rng.random() >= self.loss:
                    result = Response(status, {}, json.dumps(body).encode(), "http://n1")
            yield self.delay()

    def spawn(self, process: Iterator[float], delay_s: float = 0.0) -> None:
        heapq.heappush(self.queue, (self.now + delay_s, next(self.numbers), process))

    def step(self) -> None:
        self.now, _, process = heapq.heappop(self.queue)
        if (delay_s := next(process, None)) is not None:
            self.spawn(process, delay_s)


def simulate(seed: int, loss: float) -> list[LockState]:
    """Let three contenders take turns, check mutual exclusion after each step, and return the acquisitions."""
    simulation = Simulation(seed, loss)
    acquired: list[LockState] = []

    def contend() -> Operation[None]:
        while True:
            state = LockState(Operations(lambda: simulation.now, 2.0), "a", TTL_S, "")
            simulation.spawn(simulation.process(state.keep()))
            yield from state.acquire(None)
            if state.held:
                acquired.append(state)
            yield Sleep(simulation.rng.uniform(0, 3 * TTL_S))
            state.stop()
            yield from state.revoke()

    for _ in range(3):
        simulation.spawn(simulation.process(contend()))
    while len(acquired) < 12:
        assert simulation.now < 10_000
        simulation.step()
        assert not any(state.held for state in acquired[:-1])
    return acquired


@pytest.mark.parametrize("seed", range(20))
def test_lock_has_one_holder_and_increasing_tokens_under_faults(seed: int) -> None:
    tokens = [state.token for state in simulate(seed, loss=0.25)]
    assert tokens == sorted(set(tokens))


def test_lock_is_lost_only_under_faults() -> None:
    assert not any(state.loss for state in simulate(0, loss=0))
    assert any(state.loss for state in simulate(0, loss=0.25))
