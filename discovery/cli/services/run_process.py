"""The child process of ``discovery run``: start it, forward signals to it, and collect its exit code.

The main thread blocks the forwarded signals and receives them with sigtimedwait(2), which identifies the sender. A
signal from the terminal (Ctrl-C) reaches the entire foreground process group, so the child has already received it.

This process adopts and reaps the child's orphans, either as PID 1 of a container or as a subreaper (prctl(2)).
"""

import ctypes
import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from discovery.base.system import process

TERMINATION_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGQUIT)
UNFORWARDED_SIGNALS: Final = (
    signal.SIGKILL, signal.SIGSTOP,  # cannot be caught
    signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU, signal.SIGCONT,  # job control: the shell signals both processes
    signal.SIGSEGV, signal.SIGBUS, signal.SIGFPE, signal.SIGILL, signal.SIGTRAP, signal.SIGABRT, signal.SIGSYS,
    # faults and resource limits, here and on the line above: caused by this process itself
    signal.SIGPIPE, signal.SIGXCPU, signal.SIGXFSZ,
)  # fmt: skip
WAITED_SIGNALS: Final = frozenset(signal.valid_signals()) - frozenset(UNFORWARDED_SIGNALS)
NOT_FOUND: Final = 127  # the shell's convention
NOT_EXECUTABLE: Final = 126
_SI_KERNEL: Final = 0x80  # siginfo_t.si_code: sent by the kernel, here by the terminal
# These reach the entire foreground process group, whereas SIGHUP goes only to the session leader.
_TERMINAL_SIGNALS: Final = (signal.SIGINT, signal.SIGQUIT, signal.SIGWINCH)
_PR_SET_CHILD_SUBREAPER: Final = 36
_PID_VARIABLES: Final = ("LISTEN_PID", "WATCHDOG_PID")  # the process that systemd's sockets and watchdog are for
_FIRST_SOCKET: Final = 3  # sd_listen_fds(3)
_KILL_TIMEOUT_S: Final = 2.0  # killed processes outlast this only if they are stuck in the kernel
_libc: Final = ctypes.CDLL(None, use_errno=True)


class StartError(Exception):
    """The command could not be started. ``code`` is the exit code to use."""

    def __init__(self, text: str, code: int) -> None:
        super().__init__(text)
        self.code = code


def _restore_locale() -> None:
    """Restore the caller's ``LC_CTYPE``, which Python replaces at its start if the locale is C (PEP 538)."""
    with suppress(OSError):
        original = Path("/proc/self/environ").read_bytes().split(b"\0")
        os.environ.pop("LC_CTYPE", None)
        os.environb.update((b"LC_CTYPE", each.partition(b"=")[2]) for each in original if each.startswith(b"LC_CTYPE="))


class Child:
    """The running command. Threads inherit its blocked signals; one that starts before it must block them itself.

    Args:
        on_reaped: receives the pid and the return code of every other child that exits.

    :attr:`subreaper_error` explains why orphans cannot be adopted, or is ``None``.

    Raises:
        StartError: the program does not exist or is not executable.
    """

    def __init__(self, command: Sequence[str], on_reaped: Callable[[int, int], None] = lambda *_: None) -> None:
        self._on_reaped = on_reaped
        previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, WAITED_SIGNALS)
        parent = os.getpid()
        self.subreaper_error = become_subreaper(parent)
        inherited = [name for name in _PID_VARIABLES if os.environ.get(name) == str(parent)]
        count = os.environ.get("LISTEN_FDS", "") if "LISTEN_PID" in inherited else ""
        sockets = range(_FIRST_SOCKET, _FIRST_SOCKET + int(count)) if count.isdecimal() else ()

        def prepare() -> None:
            process.die_with_parent(parent, signal.SIGTERM)  # the command must not keep running unregistered
            signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)
            os.environ.update(dict.fromkeys(inherited, str(os.getpid())))
            os.environ.pop("LISTEN_PIDFDID", None)  # it identifies the parent
            _restore_locale()

        try:
            self._popen = subprocess.Popen(list(command), preexec_fn=prepare, pass_fds=sockets)  # noqa: S603
        except FileNotFoundError as error:
            raise StartError(f"{command[0]}: command not found", NOT_FOUND) from error
        except OSError as error:
            raise StartError(f"{command[0]}: {error.strerror}", NOT_EXECUTABLE) from error
        self.exit_code: int | None = None

    def wait(self, timeout_s: float) -> tuple[int, bool] | None:
        """Wait for a signal. Return its number and whether the command has already received it.

        Return ``None`` on timeout and when a child exits; see :attr:`exit_code`.
        """
        info = signal.sigtimedwait(WAITED_SIGNALS, timeout_s)
        if info is None:
            return None
        if info.si_signo == signal.SIGCHLD:
            self._reap()
            return None
        return info.si_signo, info.si_code == _SI_KERNEL and info.si_signo in _TERMINAL_SIGNALS

    def _reap(self) -> None:
        """Reap all exited children: the command and any adopted orphans."""
        for pid, code in process.reap_children():
            if pid == self._popen.pid:
                self._popen.returncode, self.exit_code = code, code if code >= 0 else 128 - code
            else:
                self._on_reaped(pid, code)

    def send(self, number: int) -> None:
        """Send a signal to the command if it is still running."""
        if self.exit_code is None:
            os.kill(self._popen.pid, number)

    def kill_all(self) -> None:
        """Kill all descendants, including those adopted as their parents die.

        Return when none is left, or after 2 s.
        """
        deadline = time.monotonic() + _KILL_TIMEOUT_S
        while pids := list(_children()):
            for pid in pids:
                with suppress(ProcessLookupError, PermissionError):
                    os.kill(pid, signal.SIGKILL)
            signal.sigtimedwait({signal.SIGCHLD}, 0.1)
            self._reap()
            if time.monotonic() >= deadline:
                return


def become_subreaper(pid: int) -> str | None:
    """Adopt orphaned descendants, as PID 1 does anyway. Return an error message, or ``None`` on success."""
    if pid == 1 or _libc.prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) == 0:
        return None
    reason = os.strerror(ctypes.get_errno())
    return f"cannot adopt the command's orphans, so PID 1 will: PR_SET_CHILD_SUBREAPER: {reason}"


def _children() -> Iterator[int]:
    """Yield the pids of this process's children (proc(5)), or nothing if the kernel does not list them."""
    for path in Path("/proc/self/task").glob("*/children"):
        with suppress(OSError):
            yield from map(int, path.read_text().split())
