"""What an edge saves in its data directory, so that it can start without a node: its state and the members.

The state that any release has saved is loaded. An older release has dropped the fields that it did not know, so such a
state is *partial*: the edge serves it only until a node has sent a complete one.
"""

import asyncio
import logging
import os
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

import msgspec

from discovery.base import feature_levels, limits
from discovery.base.access import acl
from discovery.base.conditions import Condition, unsaved
from discovery.base.config.schema import Config
from discovery.base.errors import ConfigError, CorruptData
from discovery.base.reserved_keys import edge_keys
from discovery.base.retry.server_list import Known, ServerList
from discovery.base.system import atomic_file, syscalls
from discovery.cluster.catalog.checks import custody
from discovery.cluster.feed import edge_frames, frames
from discovery.cluster.raft.storage.data_dir import DataDirectory
from discovery.cluster.store import Store
from discovery.cluster.store.snapshot.writer import Converter
from discovery.daemon.edge.replica import Replica
from discovery.daemon.frontend.control import when_unlocked

logger: Final = logging.getLogger("discovery.edge")

STATE_FILE: Final = "edge.state2"
LEGACY_STATE_FILE: Final = "edge.state"
"""The name of the first format. It is removed after each save, so if both files exist, this one is newer."""
METADATA_FILE: Final = "edge.json"
MEMBERS_FILE: Final = "members.json"
# Former versions of checks need no secrets. A check that has moved to another host would otherwise leave them here.
_FOR_DISK: Final = Converter(lambda record: record, past=custody.keeping(custody.nobody))


class Metadata(msgspec.Struct, frozen=True):
    """The attributes of :class:`Replica` that are saved next to its state.

    Args:
        level: the feature level of the version that saved the state. A version drops the fields of later levels.
        anonymous: empty in a file of the previous release, which knows only ``token_required``.
    """

    token_required: bool
    previous_histories: tuple[str, ...] = ()
    level: int = 0
    anonymous: str = ""

    @property
    def policy(self) -> str:
        """The value for :attr:`Replica.anonymous`."""
        if self.anonymous in acl.ANONYMOUS:
            return self.anonymous
        return "none" if self.token_required else "operate"


class StateFile:
    """The edge's saved state. The file's modification time records when the state was last known to be current.

    Raises:
        ConfigError: the data directory is locked by another process or belongs to a node.
    """

    def __init__(self, config: Config) -> None:
        self._directory = when_unlocked(lambda: DataDirectory(Path(config.data_dir)))
        self._path = self._directory.path / STATE_FILE
        self._legacy_path = self._directory.path / LEGACY_STATE_FILE
        if (self._directory.path / "identity.json").exists():
            raise ConfigError(
                f"the data directory {config.data_dir} belongs to a node; give the edge its own --data-dir"
            )
        self._saved: object = None
        self._metadata_path = self._directory.path / METADATA_FILE
        self._saved_metadata: Metadata | None = None
        self._saved_level = 0
        self._members_path = self._directory.path / MEMBERS_FILE
        self._saved_members = Known()
        self._outdated_store: Store | None = None
        self._has_token = bool(config.edge.token_file)
        self._error: OSError | None = None

    def conditions(self) -> Iterator[Condition]:
        """Yield a condition if the state cannot be saved."""
        if self._error:
            yield unsaved("its copy of the registry, and would start with an old one", self._error)

    def close(self) -> None:
        """Unlock the data directory."""
        self._directory.close()

    @property
    def needs_snapshot(self) -> bool:
        """Whether the loaded state lacks fields that its writer did not know, such as ``allow_from``."""
        return self._outdated_store is not None

    async def load(self, replica: Replica) -> None:
        """Install the saved state in ``replica``, if it is readable. The next save removes the secrets of others."""
        metadata = self._load_metadata()
        replica.anonymous = metadata.policy
        replica.previous_histories.extend(metadata.previous_histories)
        path = self._legacy_path if self._legacy_path.exists() else self._path
        try:
            saved, age_s = await asyncio.to_thread(_read_state, path)
        except FileNotFoundError:
            return
        except (OSError, CorruptData) as problem:
            logger.warning("cannot load the saved state from %s, waiting for a node: %s", path, problem)
            return
        store = await replica.secrets.clean_saved_state(saved)
        if path == self._legacy_path or metadata.level < feature_levels.FLOOR:
            copy_format = frames.PARTIAL_FORMAT
            self._outdated_store = store
        else:
            copy_format = frames.FORMAT
            self._saved, self._saved_level = _version(store) if store is saved else None, metadata.level
        # Only a node can confirm that the state is current: the clock may have been set back, or the file copied.
        replica.install(store, max(age_s, limits.STALE_AFTER_S), copy_format=copy_format)
        logger.info("loaded the saved state at revision %d, last synced %.0f s ago", store.revision, age_s)

    def _load_metadata(self) -> Metadata:
        """Read the metadata. If there is none, assume that the cluster requires tokens if the edge itself uses one."""
        try:
            return msgspec.json.decode(self._metadata_path.read_bytes(), type=Metadata)
        except FileNotFoundError:
            return Metadata(token_required=self._has_token)
        except (OSError, ValueError, msgspec.MsgspecError) as error:
            logger.warning(
                "cannot read %s; rejecting anonymous reads until a node is reached: %s", self._metadata_path, error
            )
            return Metadata(token_required=True)

    async def save(self, replica: Replica) -> None:
        """Save the state if it has changed, and update its timestamp."""
        store = replica.store
        version = _version(store)
        if not store.history or store is self._outdated_store:
            return
        self._outdated_store = None
        current_at = time.time() - replica.staleness_ms() / 1000
        token_required = replica.anonymous in acl.HIDES_KEYS
        metadata = Metadata(token_required, tuple(replica.previous_histories), self._saved_level, replica.anonymous)
        snapshot = store.snapshot() if version != self._saved else None
        try:
            # first, so that after a crash private data is never served without a token
            await self._save_metadata(metadata)
            if snapshot is not None:
                await asyncio.to_thread(_save, self._path, edge_frames.pack(snapshot, _FOR_DISK))
                self._saved, self._saved_level = version, feature_levels.LEVEL
                syscalls.release_free_memory()  # the buffers that encoded the state
            await asyncio.to_thread(self._mark_current, current_at)
            # last, so that after a crash a state that lacks fields never counts as complete
            await self._save_metadata(msgspec.structs.replace(metadata, level=self._saved_level))
            self._error = None
        except OSError as problem:
            logger.warning("cannot save the edge's state to disk: %s", problem)
            self._error = problem.with_traceback(None)

    def _mark_current(self, current_at: float) -> None:
        os.utime(self._path, (current_at, current_at))
        self._path.chmod(0o600)
        self._legacy_path.unlink(missing_ok=True)

    def load_members(self, servers: ServerList, accept_history: str) -> None:
        """Add the saved members to ``servers``, unless the operator moves the edge to another cluster."""
        path = self._members_path
        try:
            known = msgspec.json.decode(path.read_bytes(), type=Known)
        except FileNotFoundError:
            return
        except (OSError, ValueError, msgspec.MsgspecError) as error:
            logger.warning("cannot load the saved members from %s, using only edge.follow: %s", path, error)
            return
        if accept_history in ("", known.history):
            servers.resume(known)
            self._saved_members = servers.known

    async def save_members(self, servers: ServerList) -> None:
        """Save the learned members if they have changed."""
        if (known := servers.known) != self._saved_members:
            await asyncio.to_thread(_save, self._members_path, msgspec.json.encode(known))
            self._saved_members = known

    async def _save_metadata(self, metadata: Metadata) -> None:
        if metadata != self._saved_metadata:
            await asyncio.to_thread(_save, self._metadata_path, msgspec.json.encode(metadata))
            self._saved_metadata = metadata


def _version(store: Store) -> object:
    """Return what identifies a state. Neither a change of tokens nor the loss of keys advances the revision."""
    return store.history, store.revision, store.token_table, edge_keys.are_missing(store.key)


def _read_state(path: Path) -> tuple[Store, float]:
    """Return a saved state and its age in seconds. Raises OSError, CorruptData."""
    with path.open("rb") as file:
        store = edge_frames.unpack(iter(lambda: file.read(2**18), b""))
        return store, max(0.0, time.time() - os.fstat(file.fileno()).st_mtime)


def _save(path: Path, content: bytes | Iterable[bytes]) -> None:
    """Replace a file. It is private, because the state contains the secrets of its checks, and may contain keys."""
    atomic_file.write(path, content, temporary=path.with_suffix(".new"))
