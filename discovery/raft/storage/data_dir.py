"""Who this node is, for ever: the data directory's lock, format version and identity (DESIGN guarantee 11).

``identity.json`` holds node id, zone, a random *incarnation* made when the directory was new, and, once the
cluster was founded, its id and members. A directory that was emptied gets another incarnation, and a member of
that id but another incarnation neither votes nor counts: it has forgotten what it promised.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
from pathlib import Path
from typing import Final

import msgspec

from discovery.core import feature_levels
from discovery.errors import ConfigError, CorruptData
from discovery.raft.protocol.identity import Identity
from discovery.raft.storage.disk import RealDisk

FORMAT: Final = 3
_FORMAT_BEFORE_RECOVERY: Final = 2
_FORMAT_BEFORE_LEVELS: Final = 1  # which versions without levels can read, as long as they may
IDENTITY_FILE: Final = "identity.json"
_LOCK_FILE: Final = "lock"
_SUBDIRECTORIES: Final = ("raft",)
_REMEDY: Final = (
    "Way out: put the file back from a copy, or empty the directory, remove this node from the cluster "
    "and add it again."
)


class DirectoryInUse(ConfigError):
    """Another process has the directory; one that was killed a moment ago may still be at its last fsync."""


class DataDirectory:
    """A node's directory, locked for this process until :meth:`close`.

    Layout: ``identity.json``, ``lock``, ``raft/`` (log and snapshots).
    """

    def __init__(self, path: Path) -> None:
        """Lock ``path``, created if absent.

        Raises:
            InUse: another process has it.
            ConfigError: it cannot be created or written.
        """
        self.path = path
        try:
            self._disk = RealDisk(path)
            self._lock = _acquire_lock(path / _LOCK_FILE)
        except OSError as error:
            raise ConfigError(f"data_dir {path}: {error.strerror}; --data-dir names another directory") from error

    def raft(self) -> RealDisk:
        """The files of log and snapshots."""
        return RealDisk(self.path / _SUBDIRECTORIES[0])

    def identity(self, node: str, zone: str) -> Identity:
        """The identity in the directory, or a new one, stored, when the directory is new.

        Raises:
            ConfigError: the directory is another node's or zone's, or of a later format.
            CorruptData: the file is damaged, or missing where a log exists.
        """
        return (
            _read_identity(self.path, node, zone)
            if IDENTITY_FILE in self._disk.list()
            else self._create_identity(node, zone)
        )

    def stored_identity(self) -> Identity:
        """Read the identity without checking it against a node's options. Raises ConfigError or CorruptData."""
        return _decode_identity(self.path)

    def store(self, identity: Identity) -> None:
        """Replace the identity, durably and in one step (blocking)."""
        temporary = f"{IDENTITY_FILE}.new"
        content = msgspec.to_builtins(identity)  # without what nothing changed yet; earlier versions read it so
        content = {**content, "cluster": identity.cluster, "members": content.get("members", {})}
        content["format"] = _oldest_format(identity)
        self._disk.create(temporary)
        self._disk.append(temporary, msgspec.json.format(msgspec.json.encode(content), indent=2) + b"\n")
        self._disk.sync(temporary)
        self._disk.rename(temporary, IDENTITY_FILE)
        self._disk.sync_dir()

    def close(self) -> None:
        """Give the directory free."""
        self._disk.close()
        os.close(self._lock)

    def _create_identity(self, node: str, zone: str) -> Identity:
        used = [name for name in _SUBDIRECTORIES if (self.path / name).is_dir() and any((self.path / name).iterdir())]
        if used:
            raise CorruptData(
                f"{self.path / IDENTITY_FILE}: missing, though {self.path / used[0]} is not empty. {_REMEDY}"
            )
        identity = Identity(FORMAT, node, zone, os.urandom(16).hex())
        self.store(identity)
        return identity


def check_directory(path: Path, node: str, zone: str, known: int) -> None:
    """Refuse a directory as a node would that starts on it; without the lock, for the one that has it may go on.

    Args:
        known: the highest feature level that this version knows.

    Raises:
        ConfigError: as :meth:`DataDirectory.identity`, or it is at a higher level.
        CorruptData: the file is damaged.
    """
    if (path / IDENTITY_FILE).exists():
        check_level(path, _read_identity(path, node, zone), known)


def check_level(path: Path, identity: Identity, known: int) -> None:
    """Refuse a directory above the feature level ``known``. Raises Beyond."""
    feature_levels.check(identity.level, known, f"data_dir {path}: it is that of a cluster")


def _oldest_format(identity: Identity) -> int:
    """Return the oldest format that can hold the identity, so that a downgrade stays possible where it is safe."""
    if identity.supersedes or identity.fenced_by or identity.copies or identity.recovering:
        return FORMAT
    return _FORMAT_BEFORE_RECOVERY if identity.level > feature_levels.BASE else _FORMAT_BEFORE_LEVELS


def _read_identity(path: Path, node: str, zone: str) -> Identity:
    """What :meth:`DataDirectory.identity` says of a directory that has one."""
    identity = _decode_identity(path)
    if identity.recovering:
        raise ConfigError(f"data_dir {path}: a recovery was interrupted; run `discovery recover` again to finish it")
    for option, given, found in (("--id", node, identity.node), ("--zone", zone, identity.zone)):
        if given != found:
            raise ConfigError(
                f"{option} {given}: the data directory {path} belongs to {option} {found}; "
                f"give that, or another --data-dir"
            )
    return identity


def _decode_identity(path: Path) -> Identity:
    try:
        content = msgspec.json.decode((path / IDENTITY_FILE).read_bytes())
        found = content.get("format") if isinstance(content, dict) else None
        if isinstance(found, int) and found > FORMAT:
            raise ConfigError(
                f"data_dir {path}: format {found} is of a later version, this one knows {FORMAT}; "
                f"start the version that wrote it"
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
            f"stop it, or give another --data-dir"
        ) from None
    with contextlib.suppress(OSError):  # the number is for people; a full disk has room for the lock, which needs none
        os.ftruncate(descriptor, 0)
        os.pwrite(descriptor, f"pid {os.getpid()}\n".encode(), 0)
    return descriptor
