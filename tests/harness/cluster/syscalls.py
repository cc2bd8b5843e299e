"""Inject faults into the system calls of a running process, using strace."""

import contextlib
import os
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

from harness.cluster.processes import traced
from harness.waiting import eventually


@contextlib.contextmanager
def injected(strace: str, pid: int, call: str, fault: str, *files: Path) -> Iterator[None]:
    """Make a system call of a process fail or take longer, for these files or, if none are given, for all."""
    argv = [strace, "-f", "-qq", "-p", str(pid), "-o", os.devnull, "-e", f"trace={call}"]
    argv += [argument for file in files for argument in ("-P", str(file))]
    tracer = subprocess.Popen([*argv, "-e", f"inject={call}:{fault}"], stderr=subprocess.DEVNULL)  # noqa: S603
    try:
        eventually(lambda: traced(pid), what="strace to attach")
        yield
    finally:
        tracer.send_signal(signal.SIGINT)
        tracer.wait(20)
