"""Run the commands of script checks.

A command comes only from this agent's files, and exists only in this process's memory. A stored check merely selects
one by its ID, so no client and no other agent can decide what runs here.
"""

import asyncio
import contextlib
import fcntl
import os
import re
import select
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from msgspec.structs import replace

from discovery.base.system.resources import raise_if_shortage
from discovery.cluster.catalog.checks.results import SCRIPT_OUTPUT_BYTES_MAX, ConsulCheck, Outcome, Script, Status

RUNNING_MAX: Final = 16
POLL_S: Final = 0.05
EXIT_POLL_S: Final = 0.005
DISABLED: Final = "This check is not run: script checks are disabled. Start the agent with --checks-scripts."
UNDEFINED: Final = "This check is not run: no valid file in the agent's --services-dir defines its command."
_VARIABLES: Final = ("PATH", "HOME", "USER", "LOGNAME", "LANG", "LC_ALL", "TZ", "TMPDIR")
_STATUSES: Final[dict[int, Status]] = {0: "passing", 1: "warning"}
_CONTROL_CHARS: Final = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f]")
_READ_BYTES: Final = 65_536  # the capacity of a pipe


class Scripts:
    """The commands of one agent.

    Attributes:
        complete: false while stored checks may be about to gain a command or to be removed. Those have no result.
        on_change: called after :meth:`replace`.
    """

    def __init__(self, *, enabled: bool = False) -> None:
        self._enabled: Final = enabled
        self._scripts: Mapping[str, Script] = {}
        self._threads: Final = ThreadPoolExecutor(RUNNING_MAX, "check-script")
        self.complete = True
        self.on_change: Callable[[], None] = lambda: None

    def replace(self, scripts: Mapping[str, Script]) -> None:
        """Set the commands, by check ID."""
        self._scripts = scripts
        self.on_change()

    def bind(self, check: ConsulCheck) -> ConsulCheck:
        """Return a stored check with the command, times and thresholds from its file, if it has any."""
        script = self._scripts.get(check.script_id)
        if script is None:
            return check
        return replace(
            check, check=script.check, failures_before_warning=script.failures_before_warning, args=script.args
        )

    async def run(self, check: ConsulCheck) -> Outcome | None:
        """Run a bound check. The time that it waits for a thread does not count toward its timeout."""
        if not check.args:
            return Outcome("critical", UNDEFINED) if self.complete else None
        if not self._enabled:
            return Outcome("critical", DISABLED)
        canceled = threading.Event()
        try:
            loop = asyncio.get_running_loop()
            return await loop.run_in_executor(self._threads, self._run_if_defined, check, canceled)
        finally:
            canceled.set()

    def _run_if_defined(self, check: ConsulCheck, canceled: threading.Event) -> Outcome | None:
        script = self._scripts.get(check.script_id)  # a reload may have come in between
        if script is None or script.args != check.args:
            return None
        return execute(script.args, script.check.timeout_ms / 1000, canceled)


def execute(args: tuple[str, ...], timeout_s: float, canceled: threading.Event) -> Outcome:
    """Run a command in a process group of its own, and kill what remains of it. It blocks. Raises Shortage."""
    environment = {name: os.environ[name] for name in _VARIABLES if name in os.environ}
    try:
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
            output, has_exited = _collect(child.pid, child.stdout.fileno(), time.monotonic() + timeout_s, canceled)
    except OSError as error:
        raise_if_shortage(error)
        return Outcome("critical", _text(f"Cannot run {args[0]}: {error.strerror}".encode()))
    if not has_exited:
        return Outcome("critical", _text(f"Timed out ({timeout_s:g}s) running check\n\n".encode() + output))
    code = child.returncode
    summary = f"Killed by signal {-code}" if code < 0 else f"Exit code {code}"
    return Outcome(_STATUSES.get(code, "critical"), _text(output) or summary)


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


def _collect(pid: int, pipe: int, deadline_s: float, canceled: threading.Event) -> tuple[bytes, bool]:
    """Return the start of a child's output, and whether it exited in time. It is not reaped, so its ID stays in use."""
    output, is_open = b"", True
    poller = select.poll()
    poller.register(pipe, select.POLLIN)
    while True:
        has_exited = os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None
        if is_open and poller.poll(0 if has_exited else POLL_S * 1000):
            data = os.read(pipe, _READ_BYTES)
            output, is_open = (output + data)[:SCRIPT_OUTPUT_BYTES_MAX], bool(data)
        elif not (is_open or has_exited):
            canceled.wait(EXIT_POLL_S)
        if has_exited or canceled.is_set() or time.monotonic() >= deadline_s:
            return output, has_exited


def _text(output: bytes) -> str:
    """Decode output within the limit, without the control characters that a terminal would interpret."""
    text = _CONTROL_CHARS.sub("\ufffd", output.decode(errors="replace"))
    return text.encode()[:SCRIPT_OUTPUT_BYTES_MAX].decode(errors="ignore")
