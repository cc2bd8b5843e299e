"""Read the configuration for a reload in a child process, because parsing static DNS records can take seconds.

The child is ``python -m discovery.supervisor.read_config FD``. It replaces the request in that file with its result.
It may be of a newer version than the supervisor, so both formats must stay compatible.
"""

import os
import signal
from typing import Final

import msgspec

from discovery.base.config import reload
from discovery.base.config.schema import Config
from discovery.base.system import syscalls
from discovery.supervisor import launch

TIMEOUT_S: Final = 120


class Sources(msgspec.Struct, frozen=True):
    """The configuration file and the flags that the daemon was started with. The file's name need not be UTF-8."""

    file: bytes | None
    flags: dict[str, str | bool | tuple[str, ...] | None]


class Reread(msgspec.Struct, frozen=True):
    """A reload of only the hosts and zone files: the watched paths, and the digest of their settled versions.

    Args:
        contents: the last valid content of the files (:attr:`Reading.contents`).
    """

    paths: tuple[bytes, ...]
    digest: str
    contents: bytes = b""


class Request(msgspec.Struct, frozen=True):
    """What the child is to read."""

    current: Config
    sources: Sources | None
    timeout_s: int
    reread: Reread | None = None


class Reading(msgspec.Struct, frozen=True):
    """The change of the options and the snapshot of the static records, or why they could not be read.

    Args:
        versions: of the hosts and zone files, valid or not.
        is_outdated: whether a file has changed again since it settled, so that a :class:`Reread` has no result.
        contents: the text that the static records were made from. The supervisor only keeps it for the next reader.
        kept: the path and the error of each file that has kept its previous content in a :class:`Reread`.
    """

    change: reload.Change | None = None
    static_records: bytes = b""
    error: str = ""
    warnings: tuple[str, ...] = ()
    versions: launch.Versions = {}
    is_outdated: bool = False
    contents: bytes = b""
    kept: tuple[tuple[str, str], ...] = ()


class ConfigReader:
    """A running reader. The supervisor reaps it, and then calls :meth:`finish`. Raises OSError if it cannot start.

    Args:
        current: the running configuration.
        sources: ``None`` to read only the static records.
        reread: given if a changed file is the cause, rather than SIGHUP.
    """

    def __init__(self, current: Config, sources: Sources | None, reread: Reread | None = None) -> None:
        self.reread = reread
        self._fd = syscalls.memfd_create("configuration")
        try:
            os.pwrite(self._fd, msgspec.msgpack.encode(Request(current, sources, TIMEOUT_S, reread)), 0)
            self._popen = launch.spawn(("discovery.supervisor.read_config", str(self._fd)), (self._fd,))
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
