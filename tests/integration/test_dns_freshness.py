"""A node with two workers under load, each stopped now and then: no answer is older than what was acknowledged."""

from __future__ import annotations

import contextlib
import os
import random
import signal
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from harness.bench.dns_load import Generator
from harness.cluster.nodes import Node
from harness.fakes.dns_case import query_packet

SERVICES = 4
WRITES, ANSWERS = 300, 600
PATIENCE_S = 60.0
JOLT_S = 0.02  # much less than a worker may be behind before it is replaced
GONE_EACH = 5  # of the versions of an instance, each so manieth is that it is not there


@pytest.fixture(name="node")
def _node(tmp_path: Path) -> Iterator[Node]:
    node = Node("n1", tmp_path, workers=2)
    try:
        yield node.start().wait_ready()
    finally:
        node.close()


class History:
    """The versions of one instance: which was begun last, which was acknowledged last."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.begun = self.acknowledged = 0

    @property
    def name(self) -> str:
        return f"fresh{self.number}"

    def address(self, version: int) -> str:
        return f"10.{self.number}.{version >> 8}.{version & 255}"

    def write(self, node: Node) -> bool:
        """The next version; whether it counts."""
        self.begun += 1
        if self.begun % GONE_EACH == 0:
            answer = node.request("DELETE", f"namespaces/default/services/{self.name}/instances/one")
        else:
            answer = node.register(self.name, "one", self.address(self.begun), ttl=None)
        assert answer.status in (200, 201, 204)
        if answer.headers["x-registry-visible"] == "true":  # else a worker was too slow, and is replaced
            self.acknowledged = self.begun
        return self.acknowledged == self.begun

    def ask(self, node: Node) -> bool:
        """Any version since the one that was acknowledged before the question may be the answer; whether one came."""
        first = self.acknowledged
        try:
            answer = node.query(f"{self.name}.default", timeout_s=5)
        except OSError:  # the worker was replaced before it answered
            return False
        versions = range(first, self.begun + 1)
        allowed = {() if version % GONE_EACH == 0 else (self.address(version),) for version in versions}
        assert tuple(answer.addresses) in allowed, f"{answer}, acknowledged was version {first}"
        return True


def test_under_load_no_answer_is_older_than_the_last_acknowledged_change(node: Node) -> None:
    histories = [History(number) for number in range(SERVICES)]
    for history in histories:
        history.write(node)
    done = {"written": 0, "asked": 0}
    lock, failed = threading.Lock(), threading.Event()
    until = time.monotonic() + PATIENCE_S

    def wanted() -> bool:
        more = done["written"] < WRITES or done["asked"] < ANSWERS
        return more and not failed.is_set() and time.monotonic() < until

    def repeat(what: str, step: Callable[[], bool]) -> None:
        while wanted():
            try:
                counts = step()
            except BaseException:
                failed.set()
                raise
            with lock:
                done[what] += counts

    def flood() -> None:
        packets = [query_packet(f"{history.name}.default.svc.cluster.local") for history in histories]
        generator = Generator(node.dns_port, packets * 16, 0)
        try:
            while wanted():
                generator.run(0.1, lambda: None)
        finally:
            generator.close()

    def jolt() -> None:
        """Now one worker is behind, now the other: also his answers must not be older."""
        while wanted():
            for pid in node.worker_processes():
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGSTOP)
                    time.sleep(JOLT_S)
                    os.kill(pid, signal.SIGCONT)
                time.sleep(JOLT_S)

    draw = random.Random(20261124)
    with ThreadPoolExecutor(SERVICES + 4) as pool:
        running = [pool.submit(repeat, "written", partial(history.write, node)) for history in histories]
        running += [pool.submit(repeat, "asked", lambda: draw.choice(histories).ask(node)) for _ in range(2)]
        running += [pool.submit(flood), pool.submit(jolt)]
        for one in running:
            one.result()
    assert done["written"] >= WRITES
    assert done["asked"] >= ANSWERS
