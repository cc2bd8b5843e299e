"""Run the processes of a Procfile in the foreground.

Unlike honcho or foreman, it keeps the other processes running when one exits, so that a failover can be observed. It
reports the exit and restarts the process only on SIGUSR1, which ``discovery drill`` sends. Ctrl-C, SIGTERM or SIGHUP
stops all processes, with SIGTERM first and SIGKILL after a timeout.

Lines have the form ``name: command``, and ``#`` starts a comment. Commands run without a shell, but ``$VARIABLES`` are
expanded.
"""

from __future__ import annotations

import contextlib
import os
import re
import shlex
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from typing import IO, Final, TextIO

from discovery.system.process import SignalFlag, die_with_parent

LINE: Final = re.compile(r"([A-Za-z0-9_-]+):\s*(\S.*)")
STOP_TIMEOUT_S: Final = 25.0  # a node drains for up to 20 s
POLL_S: Final = 0.05


def parse(text: str) -> dict[str, list[str]]:
    """Return the command line of each process by name.

    Raises:
        ValueError: a line is neither ``name: command`` nor a comment, or a name is used twice.
    """
    commands: dict[str, list[str]] = {}
    for number, line in enumerate(text.splitlines(), 1):
        line = line.strip()
        if not line or line.startswith("#"):
            continue
        match = LINE.fullmatch(line)
        if match is None:
            raise ValueError(f"line {number} must be `name: command`")
        if match[1] in commands:
            raise ValueError(f"line {number}: duplicate process name {match[1]}")
        try:
            commands[match[1]] = shlex.split(os.path.expandvars(match[2]))
        except ValueError as error:
            raise ValueError(f"line {number}: {error}") from None
    if not commands:
        raise ValueError("it has no processes: add a line `name: command`")
    return commands


class Runner:
    """The processes of one Procfile. Their output is copied to ``out``, each line prefixed with the process name."""

    def __init__(self, commands: Mapping[str, list[str]], out: TextIO, env: Mapping[str, str] = os.environ) -> None:
        self._env = {**env, "PYTHONUNBUFFERED": "1"}
        self._commands = commands
        self._out = out
        self._lock = threading.Lock()
        self._width = max(map(len, commands), default=0)
        self._threads: list[threading.Thread] = []
        self._stopping = False
        self.processes: dict[str, subprocess.Popen[bytes]] = {}

    def print_line(self, name: str, text: str) -> None:
        """Print one line for a process. Lines from different threads never mix, and a closed terminal is ignored."""
        with self._lock, contextlib.suppress(OSError):
            self._out.write(f"{name.ljust(self._width)} | {text}\n")
            self._out.flush()

    def start(self) -> None:
        """Start every process that is not running. A failure to start one is reported and does not stop the others."""
        for name, command in self._commands.items():
            if name in self.processes and self.processes[name].poll() is None:
                continue
            try:
                self.processes[name] = process = self._spawn(command)
            except OSError as error:
                self.print_line(name, f"cannot start {command[0]}: {error.strerror}")
                continue
            self._watch(name, process)

    def _spawn(self, command: list[str]) -> subprocess.Popen[bytes]:
        """Start a process in its own session, so that Ctrl-C does not reach it and :meth:`stop` controls shutdown."""
        parent = os.getpid()
        return subprocess.Popen(  # noqa: S603 -- the command comes from the Procfile
            command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            env=self._env,
            start_new_session=True,
            preexec_fn=lambda: die_with_parent(parent),
        )

    def _watch(self, name: str, process: subprocess.Popen[bytes]) -> None:
        assert process.stdout is not None
        for target, arguments in ((self._copy, (name, process.stdout)), (self._report_exit, (name, process))):
            thread = threading.Thread(target=target, args=arguments, daemon=True)
            thread.start()
            self._threads.append(thread)

    def _copy(self, name: str, pipe: IO[bytes]) -> None:
        with pipe:
            for line in pipe:
                self.print_line(name, line.decode(errors="replace").rstrip())

    def _report_exit(self, name: str, process: subprocess.Popen[bytes]) -> None:
        status = process.wait()
        reason = signal.Signals(-status).name if status < 0 else f"code {status}"
        suffix = "" if self._stopping else "; the other processes keep running"
        self.print_line(name, f"exited ({reason}){suffix}")

    def running(self) -> list[str]:
        """Return the names of the running processes."""
        return [name for name, process in self.processes.items() if process.poll() is None]

    def stop(self, timeout_s: float = STOP_TIMEOUT_S) -> None:
        """Send SIGTERM to all processes and SIGKILL after ``timeout_s``. Return once every exit has been reported."""
        self._stopping = True
        self._signal(self.running(), signal.SIGTERM)
        deadline = time.monotonic() + timeout_s
        while self.running() and time.monotonic() < deadline:
            time.sleep(POLL_S)
        self._signal(self.running(), signal.SIGKILL)
        for process in self.processes.values():
            process.wait()
        for thread in self._threads:
            thread.join(1.0)

    def _signal(self, names: Iterable[str], number: signal.Signals) -> None:
        for name in names:
            self.processes[name].send_signal(number)


def run(
    commands: Mapping[str, list[str]], out: TextIO, on_start: Callable[[Runner], None], env: Mapping[str, str]
) -> int:
    """Run ``commands`` until a signal stops it, or until all have exited. SIGUSR1 restarts those that exited.

    Args:
        on_start: called once in a separate thread after all processes were started.

    Returns:
        0 after a signal, or 1 if all processes exited on their own.
    """
    stop, restart = SignalFlag(signal.SIGINT, signal.SIGTERM), SignalFlag(signal.SIGUSR1)
    if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:  # keep running under nohup
        stop.set_on(signal.SIGHUP)
    runner = Runner(commands, out, env)
    runner.start()
    threading.Thread(target=on_start, args=(runner,), daemon=True).start()
    while (runner.running() or restart.is_set) and not stop.is_set_after(POLL_S):
        if restart.is_set:
            restart.is_set = False
            runner.start()
    runner.stop()
    return 0 if stop.is_set else 1
