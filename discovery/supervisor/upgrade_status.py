"""The progress file that a supervisor writes for ``discovery upgrade``, and the lookup of a running daemon.

The file is in the supervisor's private directory, because a hung data disk must not block the supervisor. It is
replaced atomically, and only when its contents change. To find it, start at the lock file in the data directory, which
names the node process. That process's parent is the supervisor, and its command line names the private directory.
"""

import contextlib
import json
import logging
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import msgspec

from discovery.base.errors import NotFound, RegistryError, Unavailable
from discovery.base.system import atomic_file
from discovery.base.system.disk_thread import DiskThread
from discovery.supervisor.child import Child

logger: Final = logging.getLogger("discovery.supervisor")

FILE: Final = "progress.json"
# The values of ``Progress.step``. Other versions read them, so they cannot change.
STEP_IDLE: Final = "steady"
STEP_PREFLIGHT: Final = "trying"
STEP_REPLACING: Final = "replacing"


class Progress(msgspec.Struct, frozen=True):
    """The contents of the progress file. The serialized names must stay compatible across versions.

    Args:
        version: the supervisor's version, or that of its children if their successors have failed to load.
        step: no upgrade in progress, the preflight check of the installed version, or replacing the children.
        started: the number of upgrades started.
        refused: the number of upgrade requests rejected.
        failed: the number of started upgrades that failed.
        error: the reason for the last rejection or failure.
        node: the pid of the node process, or 0 if it is not running.
        workers: the pids of the workers by index, likewise.
    """

    version: str
    step: str = STEP_IDLE
    started: int = msgspec.field(default=0, name="asked")
    refused: int = 0
    failed: int = 0
    error: str = msgspec.field(default="", name="said")
    node: int = 0
    workers: tuple[int, ...] = ()


class ProgressWriter:
    """Logs upgrade events and writes the progress file. Write errors are ignored."""

    def __init__(self, directory: Path, version: str, counts: tuple[int, int, int]) -> None:
        self._path = directory / FILE
        self.version = self._previous_version = version
        with contextlib.suppress(OSError, msgspec.MsgspecError):
            self._previous_version = msgspec.json.decode(self._path.read_bytes(), type=Progress).version
        self._last_written: Progress | None = None
        self._disk = DiskThread("progress")
        self._last_error = ""
        self._started, self._refused, self._failed = counts

    @property
    def counts(self) -> tuple[int, int, int]:
        """The numbers of upgrades started, rejected and failed."""
        return self._started, self._refused, self._failed

    def start(self, text: str) -> None:
        """Record that an upgrade has started."""
        self._started += 1
        logger.info("%s", text)

    def reject(self, text: str) -> None:
        """Record that an upgrade was requested at a time when it is not possible."""
        self._refused += 1
        self._last_error = text
        logger.warning("upgrade request rejected: %s", text)

    def fail(self, text: str) -> None:
        """Record that an upgrade failed before it changed anything."""
        self._failed += 1
        self._last_error = text
        logger.error("upgrade failed, still running the current version: %s", text)

    def give_up(self, text: str) -> None:
        """Record that an upgrade failed after the re-execution, so that the children keep the previous version."""
        self.version = self._previous_version
        self.fail(text)

    def write(self, preflight: Child | None, rollout: object, node: Child, workers: Sequence[Child]) -> None:
        """Write the progress file if it has changed.

        ``preflight`` and ``rollout`` are ``None`` unless they are in progress.
        """
        if preflight is not None and preflight.popen:
            step = STEP_PREFLIGHT
        elif rollout is not None:
            step = STEP_REPLACING
        else:
            step = STEP_IDLE
        pids = tuple(worker.pid or 0 for worker in workers)
        progress = Progress(self.version, step, *self.counts, self._last_error, node=node.pid or 0, workers=pids)
        if progress == self._last_written:
            return
        self._last_written = progress
        temporary = self._path.with_suffix(".new")
        content = msgspec.json.encode(progress)
        with contextlib.suppress(OSError):
            self._disk.run(lambda: atomic_file.write(self._path, content, None, temporary=temporary, durable=False))


class Daemon(msgspec.Struct, frozen=True):
    """A running supervisor and its node process.

    Args:
        supervisor, node: their process ids.
        directory: the supervisor's private directory.
        http: the URL at which this host reaches the node's API.
        requires_client_cert: whether that API requires client certificates.
        advertised_http: the URL at which other hosts reach it.
        is_edge: whether the node process is that of an edge.
    """

    supervisor: int
    directory: Path
    node: int
    http: str = ""
    requires_client_cert: bool = False
    advertised_http: str = ""
    is_edge: bool = False


def find(data_dir: Path) -> Daemon:
    """Find the daemon whose node process uses ``data_dir``.

    Raises:
        NotFound: there is none, or its node process is still starting.
        RegistryError: this user lacks permission to inspect it.
    """
    try:
        words = (data_dir / "lock").read_text("ascii").split()
        node = int(words[1])
        command = (Path("/proc") / str(node) / "cmdline").read_bytes().split(b"\0")
        settings = json.loads(command[command.index(b"--settings") + 1])
        if not (data_dir / "lock").samefile(Path(settings["config"]["data_dir"]) / "lock"):
            raise ValueError(settings)
        requires_client_cert = bool(settings["config"]["http"].get("client_ca"))
        directory = Path(settings["feed"]).parent
        url = _local_http_url(settings)
        is_edge = b"discovery.edge" in command
        return Daemon(_parent_pid(node), directory, node, url, requires_client_cert, settings["http_url"], is_edge)
    except PermissionError as error:
        raise RegistryError(f"{error.filename}: not readable by this user; run this as the daemon's user") from error
    except (OSError, ValueError, KeyError, IndexError, TypeError) as error:
        remedy = "start it, or name its directory with --data-dir"
        raise NotFound(f"no node is running on the data directory {data_dir.absolute()}; {remedy}") from error


def _local_http_url(settings: dict[str, Any]) -> str:
    """Return the local URL of the first HTTP listener. The advertised URL may work only from other hosts."""
    host, _, port = settings["config"]["http"]["listen"][0].rpartition(":")
    if port == "0":
        return str(settings["http_url"])
    scheme = "https" if settings["config"]["http"].get("cert") else "http"
    return f"{scheme}://{ {'0.0.0.0': '127.0.0.1', '[::]': '[::1]'}.get(host, host) }:{port}"  # noqa: S104


def _parent_pid(pid: int) -> int:
    return int((Path("/proc") / str(pid) / "stat").read_text().rpartition(")")[2].split()[1])


def read(daemon: Daemon) -> Progress:
    """Read the supervisor's progress file.

    Raises:
        NotFound: the supervisor has stopped.
        Unavailable: it has not written the file.
    """
    try:
        return msgspec.json.decode((daemon.directory / FILE).read_bytes(), type=Progress)
    except PermissionError as error:
        raise RegistryError(f"{error.filename}: not readable by this user; run this as the daemon's user") from error
    except (OSError, msgspec.MsgspecError) as error:
        if not daemon.directory.exists():  # the supervisor removes it just before it exits
            raise NotFound(f"the supervisor (process {daemon.supervisor}) has exited; check its log") from error
        raise Unavailable(
            f"cannot read the upgrade status of the supervisor (process {daemon.supervisor}): {error}"
        ) from error
