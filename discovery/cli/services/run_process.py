"""A command that runs under ours: started, signalled, waited for, and its exit code passed on.

The main thread blocks the signals it passes on and waits for them with sigtimedwait(2), which tells who sent one: what
the terminal sends (Ctrl-C) reaches the whole foreground group, so the command has it already.

Orphans below the command come to us, as PID 1 of a container or else as their subreaper (prctl(2)), and are collected.
"""

from __future__ import annotations

import ctypes
import os
import signal
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

TERMINATION_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGQUIT)
UNFORWARDED_SIGNALS: Final = (  # not passed on
    signal.SIGKILL, signal.SIGSTOP,  # nobody can
    signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU, signal.SIGCONT,  # job control, which the shell has with both of us
    signal.SIGSEGV, signal.SIGBUS, signal.SIGFPE, signal.SIGILL, signal.SIGTRAP, signal.SIGABRT, signal.SIGSYS,
    signal.SIGPIPE, signal.SIGXCPU, signal.SIGXFSZ,  # what we did ourselves, as the line before
)  # fmt: skip
WAITED_SIGNALS: Final = frozenset(signal.valid_signals()) - frozenset(UNFORWARDED_SIGNALS)
NOT_FOUND: Final = 127  # as a shell says it
NOT_EXECUTABLE: Final = 126
_SI_KERNEL: Final = 0x80  # siginfo_t.si_code: sent by the kernel, here by the terminal
_TERMINAL_SIGNALS: Final = (
    signal.SIGINT,
    signal.SIGQUIT,
    signal.SIGWINCH,
)  # to all in front; SIGHUP to the leader alone
_PR_SET_PDEATHSIG: Final = 1
_PR_SET_CHILD_SUBREAPER: Final = 36
_KILL_TIMEOUT_S: Final = 2.0  # for what was killed to be gone; longer only when stuck in the kernel
_libc: Final = ctypes.CDLL(None, use_errno=True)


class StartError(Exception):
    """The command cannot be started; ``code`` is the exit code that says why."""

    def __init__(self, text: str, code: int) -> None:
        super().__init__(text)
        self.code = code


class Child:
    """The running command. Make it before any thread: signals stay blocked in threads begun afterwards.

    :attr:`subreaper_error` says why orphans will not come to us, or is ``None``.

    Raises:
        CannotStart: the program is not there, or not executable.
    """

    def __init__(self, command: Sequence[str]) -> None:
        before = signal.pthread_sigmask(signal.SIG_BLOCK, WAITED_SIGNALS)
        parent = os.getpid()
        self.subreaper_error = become_subreaper(parent)

        def prepare() -> None:
            _libc.prctl(_PR_SET_PDEATHSIG, signal.SIGTERM, 0, 0, 0)  # it must not live on unregistered
            if os.getppid() != parent:
                os._exit(1)
            signal.pthread_sigmask(signal.SIG_SETMASK, before)

        try:
            self._popen = subprocess.Popen(list(command), preexec_fn=prepare)  # noqa: S603 -- what the user asked for
        except FileNotFoundError as problem:
            raise StartError(f"{command[0]}: no such program", NOT_FOUND) from problem
        except OSError as problem:
            raise StartError(f"{command[0]}: {problem.strerror}", NOT_EXECUTABLE) from problem
        self.exit_code: int | None = None

    def wait(self, timeout_s: float) -> tuple[int, bool] | None:
        """The next signal that is for the command: its number, and whether the command has had it already.

        ``None`` after ``timeout_s`` seconds without one, and when a child has ended: see :attr:`exit_code`.
        """
        info = signal.sigtimedwait(WAITED_SIGNALS, timeout_s)
        if info is None:
            return None
        if info.si_signo == signal.SIGCHLD:
            self._reap()
            return None
        return info.si_signo, info.si_code == _SI_KERNEL and info.si_signo in _TERMINAL_SIGNALS

    def _reap(self) -> None:
        """Collect what has ended: the command, and as PID 1 of a container whatever was left to us."""
        while True:
            try:
                pid, status = os.waitpid(-1, os.WNOHANG)
            except ChildProcessError:
                return
            if pid == 0:
                return
            if pid == self._popen.pid:
                code = self._popen.returncode = os.waitstatus_to_exitcode(status)
                self.exit_code = code if code >= 0 else 128 - code

    def send(self, number: int) -> None:
        """Pass a signal on."""
        if self.exit_code is None:
            os.kill(self._popen.pid, number)

    def kill_all(self) -> None:
        """Kill what is left below us, also what becomes ours only by that. Returns when all is gone, or after 2 s."""
        deadline = time.monotonic() + _KILL_TIMEOUT_S
        while left := list(_children()):
            for pid in left:
                with suppress(ProcessLookupError, PermissionError):
                    os.kill(pid, signal.SIGKILL)
            signal.sigtimedwait({signal.SIGCHLD}, 0.1)
            self._reap()
            if time.monotonic() >= deadline:
                return


def become_subreaper(pid: int) -> str | None:
    """Become the parent of orphans below us, as PID 1 is anyway. Returns what is in the way, or ``None``."""
    if pid == 1 or _libc.prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) == 0:
        return None
    reason = os.strerror(ctypes.get_errno())
    return f"orphans of the command go to PID 1 and not to us: PR_SET_CHILD_SUBREAPER: {reason}"


def _children() -> Iterator[int]:
    """Our children of this moment (proc(5)); none where the kernel does not tell."""
    for path in Path("/proc/self/task").glob("*/children"):
        with suppress(OSError):
            yield from map(int, path.read_text().split())
