"""Read an agent's service files whenever they change, and keep their last good definitions, also across a restart."""

import logging
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final, Literal

import msgspec
from msgspec.structs import replace

from discovery.base.config.schema import Config
from discovery.base.system import atomic_file, file_changes
from discovery.host.agent.files import agent_settings, assembly, loader
from discovery.host.agent.files.model import Definition, Directory, File

logger: Final = logging.getLogger(__name__)

FILE: Final = "service-files.json"
SETTLE_S: Final = 5.0
"""How long a file must stay missing or shortened before an automatic reload applies that. It may be half written."""
_IGNORED_KEYS_SHOWN: Final = 30


class _Saved(msgspec.Struct, frozen=True):
    """The content of :data:`FILE`. It is a stored format.

    Args:
        definitions: :attr:`Directory.written`. On the disk, they have no tokens.
        unread: the files that have been invalid since the first reading; ``None`` until the directory was listed.
        awaited, deferred: as in :class:`Directory`.
    """

    format: Literal[1]
    definitions: tuple[Definition, ...] = ()
    unread: tuple[str, ...] | None = None
    awaited: dict[str, list[str]] = {}
    deferred: tuple[str, ...] = msgspec.field(default=(), name="held")


class Source:
    """The reader of ``services_dir`` for a running agent. Call :meth:`load` from one thread at a time.

    Without that option there are no files, so the agent removes what it had registered from them.
    """

    def __init__(self, config: Config, clock: Callable[[], float] = time.monotonic) -> None:
        self._config: Final = config
        self._clock: Final = clock
        self._path: Final = Path(config.data_dir) / FILE
        self._last: _Saved | None = None
        self._on_disk = b""
        self._sizes: dict[str, int] = {}  # of the last good version of each file
        self._shrunken: dict[str, tuple[File | None, float]] = {}  # the content, and since when a file has had it
        self._logged: set[str] = set()
        self._changes: Final = file_changes.ChangeDetector({})

    @property
    def was_used(self) -> bool:
        """Whether the agent has ever read service files. It blocks."""
        return self._path.exists()

    def poll(self) -> bool:
        """Return whether the files have changed since they were read, and then stayed the same. It blocks."""
        return self._changes.poll(self._versions())

    def _versions(self) -> file_changes.Versions:
        directory = Path(self._config.services_dir)
        try:
            return file_changes.versions(loader.definition_files(directory)[: loader.FILES_MAX + 1])
        except OSError:
            return file_changes.versions([directory])

    def load(self, is_automatic: bool) -> Directory:
        """Read the files, log what is wrong with them, and save the result. It blocks.

        Args:
            is_automatic: a change to a file caused this call, and not an operator. A file may then be half written,
                and only new problems are logged.
        """
        last = self._last or self._read_saved()
        folder = self._config.services_dir
        self._changes.read = self._versions() if folder else {}
        files = loader.read(Path(folder), self._config.datacenter) if folder else {}
        shrunken = assembly.shrunken(files, last.definitions, last.awaited, self._sizes) if is_automatic else set()
        settling = self._settling(files, shrunken)
        self._sizes = {
            path: file.size if file.is_usable else self._sizes.get(path, 0) for path, file in (files | settling).items()
        }

        directory = assembly.assemble(files | settling, last.definitions, last.awaited, last.deferred)
        unread = last.unread
        if not any(file.is_directory for file in files.values()):
            unread = tuple(path for path, file in files.items() if file.error and (unread is None or path in unread))
        self._last = _Saved(1, directory.written, unread, directory.awaited, tuple(sorted(directory.deferred)))
        self._save(self._last)
        self._log(directory, agent_settings.warnings(files, self._config), self._logged if is_automatic else set())
        return replace(directory, has_unread_files=unread != (), is_settling=bool(settling))

    def _settling(self, files: dict[str, File], shrunken: set[str]) -> dict[str, File]:
        """Return the files that have shrunk within :data:`SETTLE_S`, marked as unusable to keep their definitions."""
        now = self._clock()
        unchanged_since_s = {path: at_s for path, (file, at_s) in self._shrunken.items() if file == files.get(path)}
        self._shrunken = {path: (files.get(path), unchanged_since_s.get(path, now)) for path in shrunken}
        return {
            path: replace(file or File(), definitions=(), is_usable=False)
            for path, (file, since_s) in self._shrunken.items()
            if now - since_s < SETTLE_S
        }

    def _log(self, directory: Directory, settings: list[str], known: set[str]) -> None:
        keys = ", ".join(repr(key[:60]) for key in directory.ignored[:_IGNORED_KEYS_SHOWN])
        for error in directory.errors:
            if error not in known:
                logger.error("invalid service file, keeping its last good definitions: %s", error)
        for warning in (*directory.warnings, *settings):
            if warning not in known:
                logger.warning("service file may not work as intended: %s", warning)
        if keys and keys not in known:
            logger.info("ignoring keys in the service files that define no service or check: %s", keys)
        self._logged = {*directory.errors, *directory.warnings, *settings, keys}

    def _read_saved(self) -> _Saved:
        try:
            self._on_disk = self._path.read_bytes()
            return msgspec.json.decode(self._on_disk, type=_Saved)
        except FileNotFoundError:
            pass
        except (OSError, ValueError, msgspec.MsgspecError) as error:
            logger.warning("cannot read the last good service definitions in %s: %s", self._path, error)
        return _Saved(1)

    def _save(self, saved: _Saved) -> None:
        definitions = (replace(item, token="", lacks_token=True) if item.token else item for item in saved.definitions)
        data = msgspec.json.encode(replace(saved, definitions=tuple(definitions)))
        try:
            if data != self._on_disk:
                atomic_file.write(self._path, data, temporary=self._path.with_suffix(".new"))
                self._on_disk = data
        except OSError as error:
            logger.warning("cannot save the last good service definitions: %s", error)
