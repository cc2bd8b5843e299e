"""All hosts lose power at once, so only fsynced data survives.

The data directories are on an ext4 image on tmpfs. The nodes are frozen and the image is copied while it is mounted, so
the copy lacks whatever the kernel had not written back. The cluster then restarts from the copy.
"""

import asyncio
import contextlib
import shutil
import signal
from collections.abc import Callable
from pathlib import Path

import pytest

from discovery.cli.drill.workload import Writers, running, session
from harness.checkers.guarantees import missing_writes
from harness.cluster.disks import make_ext4_image, mounted, ram_disk
from harness.cluster.nodes import running_cluster
from harness.waiting import eventually, until

PrintResult = Callable[[str], None]


@pytest.mark.parametrize("rounds", [1, pytest.param(10, marks=pytest.mark.long)])
async def test_acknowledged_writes_survive_power_loss(tmp_path: Path, rounds: int, print_result: PrintResult) -> None:
    counts = []
    with ram_disk(tmp_path / "ram", 512) as memory:
        for number in range(rounds):
            counts.append(await _lose_power(memory, tmp_path / f"round{number}"))
    print_result(f"{sum(counts)} acknowledged writes over {rounds} power losses, none lost")


async def _lose_power(memory: Path, folder: Path) -> int:
    before, after = memory / "before.img", memory / "after.img"
    make_ext4_image(before, 160)
    with mounted(folder / "before", "-o", "loop,commit=600", str(before)) as disk, running_cluster(disk) as cluster:
        writers = Writers(cluster.urls, per_second=300)
        async with session() as http, running(writers.run(http)):
            await until(lambda: len(writers.acknowledged()) >= 400, what="400 writes")
            for node in cluster:
                node.signal_processes(signal.SIGSTOP)
            await asyncio.to_thread(shutil.copyfile, before, after)
            for node in cluster:
                node.kill()

    with mounted(folder / "after", "-o", "loop", str(after)) as disk, contextlib.closing(cluster):
        for node in cluster:
            node.folder = disk
        async with session() as http:
            for node in cluster.start():
                eventually(lambda node=node: node.request("GET", "namespaces?consistency=strong").status == 200)
                assert await missing_writes(http, node, writers) == [], node.id
    before.unlink()
    after.unlink()
    return len(writers.acknowledged())
