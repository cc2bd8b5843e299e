"""What a supervisor is doing, in a file for ``discovery upgrade``; and how that command finds supervisor and file.

The file lies in the supervisor's private directory (never in the data directory: a disk that hangs must not stop the
supervisor), is replaced whole and only when something changed. The way there: the lock of the data directory names the
node process, whose parent is the supervisor and whose command line names the private directory.
"""

from __future__ import annotations

import contextlib
import json
import logging
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import msgspec

from discovery.errors import NotFound, RegistryError, Unavailable
from discovery.supervisor.child import Child

logger: Final = logging.getLogger("discovery.supervisor")

FILE: Final = "progress.json"


class Progress(msgspec.Struct, frozen=True):
    """What a supervisor tells.

    Args:
        version: of the supervisor's code.
        step: ``steady``, ``trying`` (the installed version tries itself) or ``replacing``.
        asked: how often it was asked for an upgrade and began one.
        refused: how often it was asked and could not begin.
        failed: how many of those begun came to nothing.
        said: why the last that was refused or failed was.
        node: process id of the node process, 0 while there is none.
        workers: likewise, by index.
    """

    version: str
    step: str = "steady"
    asked: int = 0
    refused: int = 0
    failed: int = 0
    said: str = ""
    node: int = 0
    workers: tuple[int, ...] = ()


class ProgressWriter:
    """The supervisor's end: writes what changed, and never fails for it."""

    def __init__(self, directory: Path, version: str, counts: tuple[int, int, int]) -> None:
        self._path = directory / FILE
        self._version = version
        self._last_written: Progress | None = None
        self._last_error = ""
        self._started, self._refused, self._failed = counts

    @property
    def counts(self) -> tuple[int, int, int]:
        """Upgrades begun, refused, failed."""
        return self._started, self._refused, self._failed

    def begin(self, text: str) -> None:
        """An upgrade begins."""
        self._started += 1
        logger.info("%s", text)

    def refuse(self, text: str) -> None:
        """It was asked for at a time when it cannot be done."""
        self._refused, self._last_error = self._refused + 1, text
        logger.warning("no other version now: %s", text)

    def fail(self, text: str) -> None:
        """What was begun came to nothing; everything goes on as it was."""
        self._failed, self._last_error = self._failed + 1, text
        logger.error("the version stays: %s", text)

    def write(self, trial: Child | None, roll: object, node: Child, workers: Sequence[Child]) -> None:
        """Say what is so now. ``trial``, ``roll``: what is under way of an upgrade."""
        step = "trying" if trial is not None and trial.popen else "steady" if roll is None else "replacing"
        pids = tuple(worker.pid or 0 for worker in workers)
        progress = Progress(self._version, step, *self.counts, self._last_error, node=node.pid or 0, workers=pids)
        if progress == self._last_written:
            return
        self._last_written = progress
        new = self._path.with_suffix(".new")
        with contextlib.suppress(OSError):
            new.write_bytes(msgspec.json.encode(progress))
            new.replace(self._path)


class Daemon(msgspec.Struct, frozen=True):
    """A running supervisor and its node process.

    Args:
        directory: private to the supervisor.
        http: URL at which this host reaches the node's API.
        asks: that API wants certificates of its clients.
    """

    supervisor: int
    directory: Path
    node: int
    http: str = ""
    requires_client_cert: bool = False


def find(data_dir: Path) -> Daemon:
    """The supervisor whose node process works on ``data_dir``.

    Raises:
        NotFound: there is none (or it is just starting its node process).
        RegistryError: this user may not look.
    """
    try:
        words = (data_dir / "lock").read_text("ascii").split()
        node = int(words[1])
        command = (Path("/proc") / str(node) / "cmdline").read_bytes().split(b"\0")
        settings = json.loads(command[command.index(b"--settings") + 1])
        if not (data_dir / "lock").samefile(Path(settings["config"]["data_dir"]) / "lock"):
            raise ValueError(settings)
        asks = bool(settings["config"]["http"].get("client_ca"))
        return Daemon(_parent_pid(node), Path(settings["feed"]).parent, node, _local_http_url(settings), asks)
    except PermissionError as error:
        raise RegistryError(f"{error.filename}: not readable by this user; run it as the user of the daemon") from error
    except (OSError, ValueError, KeyError, IndexError, TypeError) as error:
        raise NotFound(f"no node runs on the data directory {data_dir.absolute()}") from error


def _local_http_url(settings: dict[str, Any]) -> str:
    """The URL of its first HTTP address, as seen from the same host: what is advertised may be for others only."""
    host, _, port = settings["config"]["http"]["listen"][0].rpartition(":")
    if port == "0":
        return str(settings["http_url"])
    scheme = "https" if settings["config"]["http"].get("cert") else "http"
    return f"{scheme}://{ {'0.0.0.0': '127.0.0.1', '[::]': '[::1]'}.get(host, host) }:{port}"  # noqa: S104


def _parent_pid(pid: int) -> int:
    return int((Path("/proc") / str(pid) / "stat").read_text().rpartition(")")[2].split()[1])


def read(found: Daemon) -> Progress:
    """What the supervisor tells now.

    Raises:
        Unavailable: it tells nothing; it has ended, or is of a version that does not.
    """
    try:
        return msgspec.json.decode((found.directory / FILE).read_bytes(), type=Progress)
    except PermissionError as error:
        raise RegistryError(f"{error.filename}: not readable by this user; run it as the user of the daemon") from error
    except (OSError, msgspec.MsgspecError) as error:
        raise Unavailable(f"the supervisor (process {found.supervisor}) does not say what it does: {error}") from error
