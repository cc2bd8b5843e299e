"""The data directory: its lock, its format version and the node's identity (guarantee 11 in ``docs/guarantees.md``).

``identity.json`` holds the node id, the zone, and a random *incarnation* that is generated with the directory. After
bootstrap it also holds the cluster id and members. An emptied directory gets a new incarnation. A node with a member's
id but another incarnation does not vote or count, because it has lost its votes and acknowledged entries.
"""

import contextlib
import fcntl
import os
from pathlib import Path
from typing import Final

import msgspec

from discovery.base import feature_levels
from discovery.base.errors import ConfigError, CorruptData
from discovery.cluster.raft.protocol.identity import Identity
from discovery.cluster.raft.storage.disk import RealDisk
from discovery.cluster.raft.storage.held_files import HeldFiles

FORMAT: Final = 4
_FORMAT_BEFORE_WAL_SUFFIX: Final = 3
_FORMAT_BEFORE_RECOVERY: Final = 2
_FORMAT_BEFORE_LEVELS: Final = 1  # written as long as possible, so that versions without feature levels can read it
IDENTITY_FILE: Final = "identity.json"
_LOCK_FILE: Final = "lock"
_SUBDIRECTORIES: Final = ("raft",)
_REMEDY: Final = "If you have a copy of that file, put it back"


class DirectoryInUse(ConfigError):
    """Another process holds the directory's lock. One that was just killed may still be finishing an fsync."""


class DataDirectory:
    """A node's directory, locked for this process until :meth:`close`.

    Layout: ``identity.json``, ``lock``, ``raft/`` (log and snapshots).
    """

    def __init__(
        self, path: Path, held: HeldFiles | None = None, mutex: contextlib.AbstractContextManager[object] | None = None
    ) -> None:
        """Lock ``path``, creating it if necessary.

        Args:
            held: the other files that :meth:`restore` puts back.
            mutex: a reentrant lock, if one thread checks the identity while another may store it.

        Raises:
            DirectoryInUse: another process holds the lock.
            ConfigError: the directory cannot be created or written.
        """
        self.path = path
        self._held = held or HeldFiles(path)
        self._identity: Identity | None = None  # as on the disk
        self._identity_bytes: int | None = None
        self._storing = mutex or contextlib.nullcontext()
        try:
            self._disk = RealDisk(path)
            self._lock = _acquire_lock(path / _LOCK_FILE)
        except OSError as error:
            raise ConfigError(f"data_dir {path}: {error.strerror}; choose another directory with --data-dir") from error

    def raft(self) -> RealDisk:
        """Return the subdirectory for the log and the snapshots."""
        return RealDisk(self.path / _SUBDIRECTORIES[0])

    def identity(self, node: str, zone: str) -> Identity:
        """Return the stored identity, or create and store one if the directory is new.

        Raises:
            ConfigError: the directory belongs to another node or zone, or has a newer format.
            CorruptData: the file is damaged, or is missing although a log exists.
        """
        if IDENTITY_FILE not in self._disk.list():
            return self._create_identity(node, zone)
        self._identity = _read_identity(self.path, node, zone)
        self._identity_bytes = self._disk.size(IDENTITY_FILE)
        return self._identity

    @property
    def stored_level(self) -> int:
        """The feature level in the identity file, which keeps older versions from using the directory."""
        return feature_levels.BASE if self._identity is None else self._identity.level

    def stored_identity(self) -> Identity:
        """Read the identity without checking it against a node's options. Raises ConfigError or CorruptData."""
        return stored_identity(self.path)

    def store(self, identity: Identity) -> None:
        """Replace the identity atomically and durably (blocking)."""
        temporary = f"{IDENTITY_FILE}.new"
        content = msgspec.to_builtins(identity)  # omits default values, so that older versions can read the file
        content = {**content, "cluster": identity.cluster, "members": content.get("members", {})}
        content["format"] = _oldest_format(identity)
        data = msgspec.json.format(msgspec.json.encode(content), indent=2) + b"\n"
        with self._storing:
            self._disk.create(temporary)
            self._disk.append(temporary, data)
            self._disk.sync(temporary)
            self._disk.rename(temporary, IDENTITY_FILE)
            self._disk.sync_dir()
            self._identity, self._identity_bytes = identity, len(data)

    def damage(self) -> str:
        """Say what another program has done to the identity, the lock or a held file; "" if nothing (blocking)."""
        with self._storing:
            if damage := self._disk.damage(IDENTITY_FILE, self._identity_bytes):
                return damage
        if not self._has_lock():
            return f"{self.path / _LOCK_FILE} was deleted"
        return self._held.damage()

    def restore(self) -> None:
        """Put back the directory, its lock, the held files and the identity (blocking).

        Raises:
            FileExistsError: the path now leads to the directory of another node, which must stay as it is.
            OSError, DiskFull: a write failed.
        """
        with self._storing:
            assert self._identity is not None
            self._disk.restore()
            if self._is_foreign(self._identity):
                raise FileExistsError(f"{self.path} now holds the data of another node")
            if not self._has_lock():
                self._lock_again()
            self._held.restore()
            self.store(self._identity)

    def _is_foreign(self, own: Identity) -> bool:
        try:
            return stored_identity(self.path).incarnation != own.incarnation
        except FileNotFoundError, CorruptData:
            return False
        except ConfigError:  # of a later version
            return True

    def _has_lock(self) -> bool:
        try:
            return os.path.samestat(os.fstat(self._lock), (self.path / _LOCK_FILE).stat())
        except FileNotFoundError:
            return False

    def _lock_again(self) -> None:
        try:
            lock = _acquire_lock(self.path / _LOCK_FILE)
        except DirectoryInUse as error:
            raise FileExistsError(error.detail) from error
        os.close(self._lock)
        self._lock = lock

    def close(self) -> None:
        """Release the lock."""
        self._held.close()
        self._disk.close()
        os.close(self._lock)

    def _create_identity(self, node: str, zone: str) -> Identity:
        non_empty = [
            name for name in _SUBDIRECTORIES if (self.path / name).is_dir() and any((self.path / name).iterdir())
        ]
        if non_empty:
            raise CorruptData(
                f"{self.path / IDENTITY_FILE}: missing, though {self.path / non_empty[0]} is not empty. {_REMEDY}"
            )
        identity = Identity(FORMAT, node, zone, os.urandom(16).hex())
        self.store(identity)
        return identity


def check_directory(path: Path, node: str, zone: str) -> Identity | None:
    """Run the startup checks on a directory that a running node may be using. Return its identity, if it has one.

    Raises:
        ConfigError: as :meth:`DataDirectory.identity`, or the directory is at a higher feature level.
        CorruptData: the identity file is damaged.
    """
    if not (path / IDENTITY_FILE).exists():
        return None
    identity = _read_identity(path, node, zone)
    check_level(path, identity, feature_levels.LEVEL)
    return identity


def check_level(path: Path, identity: Identity, known_level: int) -> None:
    """Raise UnsupportedFeatureLevel if the directory is at a feature level above ``known_level``."""
    feature_levels.check(identity.level, known_level, f"data_dir {path} belongs to a cluster")


def _oldest_format(identity: Identity) -> int:
    """Return the oldest format that can hold the identity, so that a downgrade stays possible where it is safe."""
    if identity.level >= feature_levels.WAL_SUFFIX:
        return FORMAT  # an older version would miss the renamed log, and advise emptying the directory
    if identity.supersedes or identity.fenced_by or identity.copies or identity.recovering:
        return _FORMAT_BEFORE_WAL_SUFFIX
    return _FORMAT_BEFORE_RECOVERY if identity.level > feature_levels.BASE else _FORMAT_BEFORE_LEVELS


def _read_identity(path: Path, node: str, zone: str) -> Identity:
    """Read the identity and check it against the node's options."""
    identity = stored_identity(path)
    if identity.recovering:
        raise ConfigError(f"data_dir {path}: a recovery was interrupted; run `discovery recover` again to finish it")
    for option, configured, stored in (("--id", node, identity.node), ("--zone", zone, identity.zone)):
        if configured != stored:
            raise ConfigError(
                f"{option} {configured}: the data directory {path} belongs to {option} {stored}; "
                f"use that value, or another --data-dir"
            )
    return identity


def stored_identity(path: Path) -> Identity:
    """Read the identity without locking the directory. Raises ConfigError, CorruptData or OSError."""
    try:
        content = msgspec.json.decode((path / IDENTITY_FILE).read_bytes())
        version = content.get("format") if isinstance(content, dict) else None
        if isinstance(version, int) and version > FORMAT:
            raise ConfigError(
                f"data_dir {path}: format {version} was written by a later version, and this one supports up to "
                f"{FORMAT}; start the version that wrote it"
            )
        return msgspec.structs.replace(msgspec.convert(content, Identity), format=FORMAT)
    except msgspec.MsgspecError as error:
        raise CorruptData(f"{path / IDENTITY_FILE}: damaged at offset 0: {error}. {_REMEDY}") from error


def _acquire_lock(path: Path) -> int:
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        holder = os.pread(descriptor, 32, 0).decode("ascii", "replace").strip()
        os.close(descriptor)
        raise DirectoryInUse(
            f"data_dir {path.parent}: in use by another process ({holder or 'unknown'}); "
            f"stop it, or use another --data-dir"
        ) from None
    with contextlib.suppress(OSError):  # the pid is informational; locking works even on a full disk
        os.ftruncate(descriptor, 0)
        os.pwrite(descriptor, f"pid {os.getpid()}\n".encode(), 0)
    return descriptor
