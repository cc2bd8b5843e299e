"""The fleet test tells a process that spins from one that waits."""

import os
import subprocess

from harness.cluster import processes
from harness.waiting import eventually


def test_only_a_spinning_process_is_busy():
    with subprocess.Popen(["sh", "-c", "while :; do :; done"]) as spinning, subprocess.Popen(["sleep", "600"]) as idle:
        try:
            pids = {spinning.pid, idle.pid}
            assert pids <= set(processes.descendants(os.getpid()))
            assert eventually(lambda: processes.busy(pids) == {spinning.pid})
        finally:
            spinning.kill()
            idle.kill()
