"""Run the commands of script checks.

A command comes only from this agent's files, and exists only in this process's memory. A stored check merely selects
one by its ID, so no client and no other agent can decide what runs here.
"""

import asyncio
import os
import re
import threading
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from msgspec.structs import replace

from discovery.base.system import programs
from discovery.base.system.resources import raise_if_shortage
from discovery.cluster.catalog.checks.results import SCRIPT_OUTPUT_BYTES_MAX, ConsulCheck, Outcome, Script, Status

RUNNING_MAX: Final = 16
DISABLED: Final = "This check is not run: script checks are disabled. Start the agent with --checks-scripts."
UNDEFINED: Final = "This check is not run: no valid file in the agent's --services-dir defines its command."
_VARIABLES: Final = ("PATH", "HOME", "USER", "LOGNAME", "LANG", "LC_ALL", "TZ", "TMPDIR")
_STATUSES: Final[dict[int, Status]] = {0: "passing", 1: "warning"}
_CONTROL_CHARS: Final = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f]")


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
    """Run the command of a check. It blocks. Raises Shortage."""
    environment = {name: os.environ[name] for name in _VARIABLES if name in os.environ}
    try:
        code, output = programs.run(args, environment, timeout_s, canceled, slice(SCRIPT_OUTPUT_BYTES_MAX))
    except OSError as error:
        raise_if_shortage(error)
        return Outcome("critical", _text(f"Cannot run {args[0]}: {error.strerror}".encode()))
    if code is None:
        return Outcome("critical", _text(f"Timed out ({timeout_s:g}s) running check\n\n".encode() + output))
    summary = f"Killed by signal {-code}" if code < 0 else f"Exit code {code}"
    return Outcome(_STATUSES.get(code, "critical"), _text(output) or summary)


def _text(output: bytes) -> str:
    """Decode output within the limit, without the control characters that a terminal would interpret."""
    text = _CONTROL_CHARS.sub("\ufffd", output.decode(errors="replace"))
    return text.encode()[:SCRIPT_OUTPUT_BYTES_MAX].decode(errors="ignore")
