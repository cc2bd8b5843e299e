"""Read the configuration for a reload in a forked process, because parsing static DNS records can take seconds."""

from __future__ import annotations

import os
import signal
import traceback
from collections.abc import Callable
from typing import Final, NoReturn

import msgspec

from discovery.config import reload
from discovery.config.schema import Config
from discovery.errors import ConfigError
from discovery.supervisor import launch
from discovery.system import process, syscalls

TIMEOUT_S: Final = 120


class Reading(msgspec.Struct, frozen=True):
    """The change of the options and the snapshot of the static records, or why they could not be read."""

    change: reload.Change | None = None
    static_records: bytes = b""
    error: str = ""


class ConfigReader:
    """A running reader. The supervisor reaps it, and then calls :meth:`finish`. Raises OSError if it cannot start.

    Args:
        current: the running configuration.
        reread: loads the new one, or raises ConfigError.
    """

    def __init__(self, current: Config, reread: Callable[[], Config]) -> None:
        self._output = syscalls.memfd_create("configuration")
        parent = os.getpid()
        try:
            self.pid = os.fork()
        except OSError:
            os.close(self._output)
            raise
        if not self.pid:
            self._run(parent, current, reread)

    def _run(self, parent: int, current: Config, reread: Callable[[], Config]) -> NoReturn:
        """Write the result and exit, without returning to the supervisor's code or running its cleanup."""
        status = 1
        try:
            signal.set_wakeup_fd(-1)  # the supervisor would take this process's signals for its own
            process.die_with_parent(parent)
            signal.signal(signal.SIGALRM, signal.SIG_DFL)
            signal.alarm(TIMEOUT_S)
            with open(self._output, "wb") as output:
                output.write(msgspec.msgpack.encode(_read(current, reread)))
            status = 0
        finally:
            os._exit(status)

    def finish(self, status: int) -> Reading:
        """Return the result, given the exit code or the negated signal number."""
        with open(self._output, "rb") as output:
            if status == -signal.SIGALRM:
                return Reading(error=f"reading the files timed out after {TIMEOUT_S} s; check their file system")
            if status:
                return Reading(error=f"the process that reads the files ended with status {status}; send SIGHUP again")
            output.seek(0)
            try:
                return msgspec.msgpack.decode(output.read(), type=Reading)
            except msgspec.DecodeError as error:  # no error in a file may take DNS down
                return Reading(error=f"internal error: {error}")

    def cancel(self) -> None:
        """Kill the reader, which must not have been reaped. The supervisor reaps it like an orphan."""
        os.kill(self.pid, signal.SIGKILL)
        os.close(self._output)


def _read(current: Config, reread: Callable[[], Config]) -> Reading:
    try:
        change = reload.compare(current, reread())
        return Reading(change, launch.load_static_records(change.config))
    except ConfigError as error:
        reason = error.detail
    except Exception:
        reason = f"internal error: {traceback.format_exc()}"
    return Reading(error=reason.encode(errors="backslashreplace").decode())  # it may quote bytes that are not UTF-8
