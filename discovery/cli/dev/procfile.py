"""Run the processes of a Procfile in the foreground.

Unlike honcho or foreman, it keeps the other processes running when one exits, so that a failover can be observed. It
reports the exit and restarts the process only on SIGUSR1, which ``discovery drill`` sends. Ctrl-C, SIGTERM or SIGHUP
stops all processes, with SIGTERM first and SIGKILL after a timeout. A ``discovery run`` starts after the nodes are
ready, and stops before them, so that it can register and deregister.

Lines have the form ``name: command``, and ``#`` starts a comment. Commands run without a shell, but ``$VARIABLES`` are
expanded.
"""

import os
import re
import shlex
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import IO, Final

from discovery.base.system.process import SignalFlag, die_with_parent
from discovery.cli.dev.console import Console

LINE: Final = re.compile(r"([A-Za-z0-9_-]+):\s*(\S.*)")
STOP_TIMEOUT_S: Final = 25.0  # a node drains for up to 20 s
SERVICE_STOP_S: Final = 5.0  # then the nodes stop too: without a quorum, a service cannot deregister
OUTPUT_WAIT_S: Final = 1.0  # for the rest of a process's output; a child of that process can keep the pipe open
POLL_S: Final = 0.05
READY_PREFIX: Final = "ready id="  # of the line that `discovery serve` prints for other programs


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


def subcommand(command: Sequence[str]) -> str:
    """Return the word after ``discovery`` in a command line, or an empty string for another program."""
    return next((word for program, word in pairwise(command) if Path(program).name == "discovery"), "")


class Runner:
    """The processes of one Procfile. Their output goes to ``console``."""

    def __init__(
        self, commands: Mapping[str, list[str]], console: Console, env: Mapping[str, str] = os.environ
    ) -> None:
        self.console = console
        self._env = {**env, "PYTHONUNBUFFERED": "1"}
        self._commands = commands
        self._nodes = {name for name, command in commands.items() if subcommand(command) == "serve"}
        self._services = {name for name, command in commands.items() if subcommand(command) == "run"}
        self._ready: set[str] = set()
        self._pending: list[str] = []
        self._threads: list[threading.Thread] = []
        self._stopping = False
        self.processes: dict[str, subprocess.Popen[bytes]] = {}

    def start(self) -> None:
        """Start every process that is not running. :meth:`start_pending` starts those that must wait for the nodes."""
        running = self.running()
        stopped = [name for name in self._commands if name not in running]
        self._pending = [name for name in stopped if name in self._services]
        for name in stopped:
            if name not in self._services:
                self._start(name)
        self.start_pending()

    def start_pending(self) -> None:
        """Start the services, unless a node is still starting."""
        if not self.starting_nodes():
            while self._pending:
                self._start(self._pending.pop(0))

    def starting_nodes(self) -> list[str]:
        """Return the names of the nodes that run, and have never been ready."""
        return [name for name in self.running() if name in self._nodes and name not in self._ready]

    def _start(self, name: str) -> None:
        """Start a process. A failure is reported, and does not stop the others."""
        command = self._commands[name]
        try:
            self.processes[name] = process = self._spawn(command)
        except OSError as error:
            self.console.show(f"cannot start {command[0]}: {error.strerror}", name)
            return
        copier = threading.Thread(target=self._copy, args=(name, process.stdout), daemon=True)
        reporter = threading.Thread(target=self._report_exit, args=(name, process, copier), daemon=True)
        copier.start()
        reporter.start()
        self._threads.append(reporter)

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

    def _copy(self, name: str, pipe: IO[bytes]) -> None:
        with pipe:
            for data in pipe:
                line = data.decode(errors="replace").rstrip()
                self.console.log(name, line)
                if line.startswith(READY_PREFIX):
                    self._ready.add(name)

    def _report_exit(self, name: str, process: subprocess.Popen[bytes], copier: threading.Thread) -> None:
        status = process.wait()
        is_requested = self._stopping
        copier.join(OUTPUT_WAIT_S)
        reason = signal.Signals(-status).name if status < 0 else f"code {status}"
        if is_requested and status in (0, -signal.SIGTERM, 128 + signal.SIGTERM):
            self.console.log(name, f"exited ({reason})")
            return
        if status > 0:
            self.console.show_last_lines(name)
        suffix = "" if is_requested else "; the other processes keep running"
        self.console.show(f"exited ({reason}){suffix}", name)

    def running(self) -> list[str]:
        """Return the names of the running processes."""
        processes = self.processes.copy()  # the greeting's thread asks while this one starts a service
        return [name for name, process in processes.items() if process.poll() is None]

    def stop(self, timeout_s: float = STOP_TIMEOUT_S) -> None:
        """Send SIGTERM to all processes and SIGKILL after ``timeout_s``. Return once every exit has been reported."""
        self._stopping = True
        self.console.hide_warnings()
        services = [name for name in self.running() if name in self._services]
        others = [name for name in self.running() if name not in self._services]
        self._signal(services, signal.SIGTERM)
        self._wait_for_exit(services, min(timeout_s, SERVICE_STOP_S))
        self._signal(others, signal.SIGTERM)
        self._wait_for_exit(self.running(), timeout_s)
        self._signal(self.running(), signal.SIGKILL)
        for thread in self._threads:
            thread.join()

    def _wait_for_exit(self, names: Sequence[str], timeout_s: float) -> None:
        deadline = time.monotonic() + timeout_s
        while set(names) & set(self.running()) and time.monotonic() < deadline:
            time.sleep(POLL_S)

    def _signal(self, names: Iterable[str], number: signal.Signals) -> None:
        for name in names:
            self.processes[name].send_signal(number)


def run(
    commands: Mapping[str, list[str]], console: Console, on_start: Callable[[Runner], None], env: Mapping[str, str]
) -> int:
    """Run ``commands`` until a signal stops it, or until all have exited. SIGUSR1 restarts those that exited.

    Args:
        on_start: called once in a separate thread after the first processes were started.

    Returns:
        0 after a signal, or 1 if all processes exited on their own.
    """
    stop, restart = SignalFlag(signal.SIGINT, signal.SIGTERM), SignalFlag(signal.SIGUSR1)
    if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:  # keep running under nohup
        stop.set_on(signal.SIGHUP)
    runner = Runner(commands, console, env)
    runner.start()
    threading.Thread(target=on_start, args=(runner,), daemon=True).start()
    while (runner.running() or restart.is_set) and not stop.is_set_after(POLL_S):
        if restart.is_set:
            restart.is_set = False
            runner.start()
        runner.start_pending()
    runner.stop()
    return 0 if stop.is_set else 1
