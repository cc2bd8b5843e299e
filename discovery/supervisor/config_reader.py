"""Read the configuration for a reload in a child process, because parsing static DNS records can take seconds.

The child is ``python -m discovery.supervisor.config_reader FD``. It replaces the request in that file with its result.
It may be of a newer version than the supervisor, so both formats must stay compatible.
"""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path
from typing import Final

import msgspec

from discovery.config import loader, reload
from discovery.config.schema import Config
from discovery.errors import ConfigError
from discovery.supervisor import launch
from discovery.system import syscalls

TIMEOUT_S: Final = 120


class Sources(msgspec.Struct, frozen=True):
    """The configuration file and the flags that the daemon was started with. The file's name need not be UTF-8."""

    file: bytes | None
    flags: dict[str, str | bool | tuple[str, ...] | None]

    def load(self) -> Config:
        """Load the configuration again. Raises ConfigError."""
        return loader.load(None if self.file is None else Path(os.fsdecode(self.file)), os.environ, self.flags)


class _Request(msgspec.Struct, frozen=True):
    current: Config
    sources: Sources | None
    timeout_s: int


class Reading(msgspec.Struct, frozen=True):
    """The change of the options and the snapshot of the static records, or why they could not be read."""

    change: reload.Change | None = None
    static_records: bytes = b""
    error: str = ""


class ConfigReader:
    """A running reader. The supervisor reaps it, and then calls :meth:`finish`. Raises OSError if it cannot start.

    Args:
        current: the running configuration.
        sources: ``None`` to read only the static records.
    """

    def __init__(self, current: Config, sources: Sources | None) -> None:
        self._fd = syscalls.memfd_create("configuration")
        try:
            os.pwrite(self._fd, msgspec.msgpack.encode(_Request(current, sources, TIMEOUT_S)), 0)
            self._popen = launch.spawn((__name__, str(self._fd)), (self._fd,))
        except OSError:
            os.close(self._fd)
            raise
        self.pid = self._popen.pid

    def finish(self, status: int) -> Reading:
        """Return the result, given the exit code or the negated signal number."""
        self._popen.returncode = status  # so that Popen does not try to reap it
        with open(self._fd, "rb") as file:
            if status == -signal.SIGALRM:
                return Reading(error=f"reading the files timed out after {TIMEOUT_S} s; check their file system")
            if status:
                return Reading(error=f"the process that reads the files ended with status {status}; see the log")
            file.seek(0)
            try:
                return msgspec.msgpack.decode(file.read(), type=Reading)
            except msgspec.DecodeError as error:
                return Reading(error=f"another version is installed; run `discovery upgrade` first ({error})")

    def cancel(self) -> None:
        """Kill the reader, which must not have been reaped. The supervisor reaps it like an orphan."""
        os.kill(self.pid, signal.SIGKILL)
        self.finish(-signal.SIGKILL)


def _read(request: _Request) -> Reading:
    try:
        config = request.current if request.sources is None else request.sources.load()
        change = reload.compare(request.current, config)
        return Reading(change, launch.load_static_records(change.config))
    except ConfigError as error:  # it may quote bytes that are not UTF-8
        return Reading(error=error.detail.encode(errors="backslashreplace").decode())


def main(fd: int) -> None:
    """Replace the request in the file ``fd`` with the result."""
    with open(fd, "r+b") as file:
        request = msgspec.msgpack.decode(file.read(), type=_Request)
        signal.alarm(request.timeout_s)
        result = msgspec.msgpack.encode(_read(request))
        file.seek(0)
        file.write(result)
        file.truncate()


if __name__ == "__main__":
    main(int(sys.argv[1]))
