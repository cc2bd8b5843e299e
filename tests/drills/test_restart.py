"""A node with many instances answers DNS queries within seconds of a restart."""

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

PrintResult = Callable[[str], None]
GOAL_S = 3.0


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("times", [1, 4], ids=["from the log", "from a snapshot"])
async def test_dns_answers_soon_after_a_restart_with_100_000_instances(
    tmp_path: Path, times: int, print_result: PrintResult
) -> None:
    count = 100_000
    await asyncio.to_thread(populate, tmp_path / "n1", count, times=times)
    files = sorted((tmp_path / "n1" / "raft").iterdir())
    assert any(file.name.startswith("snapshot-") for file in files) or times == 1
    size = sum(file.stat().st_size for file in files) / 2**20
    measured = [await asyncio.to_thread(_time_to_first_answer, Node("n1", tmp_path)) for _ in range(3)]
    wall_s, cpu_s = map(min, zip(*measured, strict=True))
    print_result(
        f"{count} instances, {len(files)} files of {size:.0f} MiB: DNS after {wall_s:.2f} s, {cpu_s:.2f} s of CPU"
    )
    # Start-up is almost entirely serial and does not wait for the disk, so on an idle host it takes its CPU time. On a
    # busy host the elapsed time also includes other work.
    assert cpu_s < GOAL_S
    assert wall_s < 10 * GOAL_S


def _time_to_first_answer(node: Node) -> tuple[float, float]:
    """Start a node, measure the elapsed and CPU seconds until its first correct DNS answer, and kill it."""
    number = random.randrange(100_000)
    started = time.monotonic()
    node.start()
    try:
        eventually(lambda: _resolves(node, number), 60, "a DNS answer")
        elapsed_s = time.monotonic() - started
        return elapsed_s, node_cpu_s(node)
    finally:
        node.close()


def _resolves(node: Node, number: int) -> bool:
    with contextlib.suppress(OSError):
        return address_of(number) in node.query(f"{service_of(number)}.default", timeout_s=0.1).addresses
    return False
