"""The soak test's measure of the heap in use."""

import subprocess
import sys

import pytest

from harness.soak.heap import HeapReports
from harness.waiting import eventually


@pytest.mark.parametrize("leak", ["bytearray(32 << 20)", "[(number,) for number in range(400_000)]"])
def test_report_follows_what_a_node_process_holds(tmp_path, leak):
    heaps = HeapReports(tmp_path / "heaps")
    program = f"input(); held = {leak}; input(); del held; input()"
    command = [*heaps.prefix, sys.executable, "-c", program, "discovery.node"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, bufsize=0) as process:
        before = eventually(lambda: heaps.mib(process.pid), what="the first report")

        process.stdin.write(b"\n")
        eventually(lambda: heaps.mib(process.pid) > before + 30, what="the leak to show")

        process.stdin.write(b"\n")
        eventually(lambda: heaps.mib(process.pid) < before + 5, what="the freed memory to show")

        process.stdin.write(b"\n")
    assert process.returncode == 0
