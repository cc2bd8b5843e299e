"""A node with two workers under load, each paused in turn: no response is older than an acknowledged write."""

import contextlib
import os
import random
import signal
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from harness.bench.dns_load import Generator
from harness.cluster.nodes import Node
from harness.fakes.dns_case import query_packet

SERVICES = 4
WRITES, QUERIES = 300, 600
TIMEOUT_S = 180.0
PAUSE_S = 0.02  # far below the lag at which a worker is replaced
DELETE_EVERY = 5  # every Nth version of an instance is a deletion


pytestmark = pytest.mark.serve(workers=2)


class History:
    """The versions of one instance: the last one started and the last one acknowledged."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.started = self.acknowledged = 0

    @property
    def name(self) -> str:
        return f"fresh{self.number}"

    def address(self, version: int) -> str:
        return f"10.{self.number}.{version >> 8}.{version & 255}"

    def write(self, node: Node) -> bool:
        """Write the next version. Return whether it was acknowledged as visible."""
        self.started += 1
        if self.started % DELETE_EVERY == 0:
            response = node.request("DELETE", f"namespaces/default/services/{self.name}/instances/one")
        else:
            response = node.register(self.name, "one", self.address(self.started), ttl=None)
        assert response.status in (200, 201, 204)
        if response.headers["x-registry-visible"] == "true":  # otherwise a worker was too slow and is being replaced
            self.acknowledged = self.started
        return self.acknowledged == self.started

    def check(self, node: Node) -> bool:
        """Check that DNS returns the last acknowledged version or a later one. Return whether it responded."""
        first = self.acknowledged
        try:
            response = node.query(f"{self.name}.default", timeout_s=5)
        except OSError:  # the worker was replaced before it responded
            return False
        versions = range(first, self.started + 1)
        allowed = {() if version % DELETE_EVERY == 0 else (self.address(version),) for version in versions}
        assert tuple(response.addresses) in allowed, f"{response}, but version {first} was acknowledged"
        return True


def test_responses_under_load_are_never_older_than_acknowledged_writes(node: Node) -> None:
    histories = [History(number) for number in range(SERVICES)]
    for history in histories:
        history.write(node)
    done = {"written": 0, "queried": 0}
    lock, failed = threading.Lock(), threading.Event()
    until = time.monotonic() + TIMEOUT_S

    def should_continue() -> bool:
        more = done["written"] < WRITES or done["queried"] < QUERIES
        return more and not failed.is_set() and time.monotonic() < until

    def repeat(counter: str, step: Callable[[], bool]) -> None:
        while should_continue():
            try:
                succeeded = step()
            except BaseException:
                failed.set()
                raise
            with lock:
                done[counter] += succeeded

    def flood() -> None:
        packets = [query_packet(f"{history.name}.default.svc.cluster.local") for history in histories]
        generator = Generator(node.dns_port, packets * 16, 0)
        try:
            while should_continue():
                generator.run(0.1, lambda: None)
        finally:
            generator.close()

    def pause_workers() -> None:
        """Make each worker lag in turn."""
        while should_continue():
            for pid in node.worker_processes():
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGSTOP)
                    time.sleep(PAUSE_S)
                    os.kill(pid, signal.SIGCONT)
                time.sleep(PAUSE_S)

    rng = random.Random(20261124)
    with ThreadPoolExecutor(SERVICES + 4) as pool:
        futures = [pool.submit(repeat, "written", partial(history.write, node)) for history in histories]
        futures += [pool.submit(repeat, "queried", lambda: rng.choice(histories).check(node)) for _ in range(2)]
        futures += [pool.submit(flood), pool.submit(pause_workers)]
        for future in futures:
            future.result()
    assert done["written"] >= WRITES
    assert done["queried"] >= QUERIES
