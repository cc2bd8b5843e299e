"""A node that holds much is soon back: its DNS answers within seconds of the start of its processes."""

from __future__ import annotations

import asyncio
import contextlib
import random
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from harness.bench.cpu import node_cpu_s
from harness.bench.dataset import address_of, populate, service_of
from harness.cluster.nodes import Node, eventually

Say = Callable[[str], None]
GOAL_S = 3.0


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("times", [1, 4], ids=["from the log", "from a snapshot"])
async def test_dns_answers_soon_after_the_start_with_100_000_instances(
    tmp_path: Path, times: int, print_result: Say
) -> None:
    count = 100_000
    await populate(tmp_path / "n1", "n1", count, times)
    files = sorted((tmp_path / "n1" / "raft").iterdir())
    assert any(file.name.startswith("snapshot-") for file in files) or times == 1
    size = sum(file.stat().st_size for file in files) / 2**20
    measured = [await asyncio.to_thread(_until_answered, Node("n1", tmp_path)) for _ in range(3)]
    wall_s, cpu_s = map(min, zip(*measured, strict=True))
    print_result(
        f"{count} instances, {len(files)} files of {size:.0f} MiB: DNS after {wall_s:.2f} s, {cpu_s:.2f} s of them CPU"
    )
    # Next to nothing of it runs in parallel or waits for the disk: on a host with nothing else to do it takes the CPU's
    # time. On a busy one the clock also measures the others.
    assert cpu_s < GOAL_S
    assert wall_s < 10 * GOAL_S


def _until_answered(node: Node) -> tuple[float, float]:
    """Seconds from the start of a daemon to its first right DNS answer, by the clock and of CPU; then it is killed."""
    number = random.randrange(100_000)
    began = time.monotonic()
    node.start()
    try:
        eventually(lambda: _answers(node, number), 60, "a DNS answer")
        took = time.monotonic() - began
        return took, node_cpu_s(node)
    finally:
        node.close()


def _answers(node: Node, number: int) -> bool:
    with contextlib.suppress(OSError):
        return address_of(number) in node.query(f"{service_of(number)}.default", timeout_s=0.1).addresses
    return False
