"""Run an operator's program with a time limit, so that neither it nor its children outlast the call or the daemon."""

import contextlib
import fcntl
import os
import select
import signal
import subprocess
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

POLL_S: Final = 0.05
EXIT_POLL_S: Final = 0.005
_READ_BYTES: Final = 65_536  # the capacity of a pipe


class Ending(NamedTuple):
    """How a program has ended.

    Args:
        code: its exit code, which is negative for a signal; ``None`` if it has timed out or was canceled.
        output: the kept part of its stdout and stderr.
    """

    code: int | None
    output: bytes


def run(
    args: Sequence[str], environment: Mapping[str, str], timeout_s: float, canceled: threading.Event, kept: slice
) -> Ending:
    """Run a program in a process group of its own, and kill what remains of it. It blocks. Raises OSError.

    Args:
        kept: the part of the output to return: its start or its end.
    """
    with (
        subprocess.Popen(  # noqa: S603
            args,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            cwd="/",
            env=environment,
            start_new_session=True,
        ) as child,
        _killed_afterward(child.pid),
    ):
        assert child.stdout is not None
        output, has_exited = _collect(child.pid, child.stdout.fileno(), time.monotonic() + timeout_s, canceled, kept)
    return Ending(child.returncode if has_exited else None, output)


@contextlib.contextmanager
def _killed_afterward(group: int) -> Iterator[None]:
    """Kill a process group at the end of the block, or when this process dies, even from SIGKILL.

    A parent-death signal would reach only the group's leader. Instead, both ends of an unused pipe are set to send
    SIGKILL to the group when the other end closes (``O_ASYNC`` in fcntl(2)). The kernel closes them one at a time.
    """
    ends: tuple[int, ...] = ()
    try:
        ends = os.pipe()
        for end in ends:
            fcntl.fcntl(end, fcntl.F_SETOWN, -group)
            fcntl.fcntl(end, fcntl.F_SETSIG, signal.SIGKILL)
            fcntl.fcntl(end, fcntl.F_SETFL, os.O_ASYNC)
        yield
    finally:
        with contextlib.suppress(OSError):
            os.killpg(group, signal.SIGKILL)
        for end in ends:
            os.close(end)


def _collect(pid: int, pipe: int, deadline_s: float, canceled: threading.Event, kept: slice) -> tuple[bytes, bool]:
    """Return a part of a child's output, and whether it exited in time. It is not reaped, so its ID stays in use."""
    output, is_open = b"", True
    poller = select.poll()
    poller.register(pipe, select.POLLIN)
    while True:
        has_exited = os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None
        if is_open and poller.poll(0 if has_exited else POLL_S * 1000):
            data = os.read(pipe, _READ_BYTES)
            output, is_open = (output + data)[kept], bool(data)
        elif not (is_open or has_exited):
            canceled.wait(EXIT_POLL_S)
        if has_exited or canceled.is_set() or time.monotonic() >= deadline_s:
            return output, has_exited
