"""The record directory, through which the OCI hook and the CNI plugin report containers to the attendant.

The attendant (``discovery attend``) is the per-host daemon that registers the containers. A hook must not block, so it
only writes a record and sends the attendant a datagram. Each file has a single writer, which avoids read-modify-write
races::

    KEY.json    hook         the record
    KEY.gone    hook         an empty marker: the container has stopped
    KEY.lease   attendant    the lease ids
    KEY.said    attendant    the last log message about the container

The attendant removes all four files after deregistration. Hooks start often, so this module imports only a small part
of the standard library.
"""

import contextlib
import errno
import fcntl
import json
import os
import re
import socket
from collections.abc import Iterator, Mapping
from typing import Any, Final, NamedTuple
lazy import hashlib  # rarely needed

from discovery.base.limits import INSTANCE_ID_CHARS_MAX
from discovery.base.system import atomic_file

DEFAULT_DIRECTORY: Final = "/run/discovery-attend"
DIRECTORY_ENV: Final = "DISCOVERY_CONTAINERS_DIR"
PATH_BYTES_MAX: Final = 107 - len("/attend.sock")  # unix(7)
KEY_CHARS_MAX: Final = 128
RECORD_BYTES_MAX: Final = 1024 * 1024
MESSAGE_CHARS_MAX: Final = 4096
NOTIFICATION_BYTES_MAX: Final = 256
_UNSAFE_CHARS: Final = re.compile(r"[^A-Za-z0-9_.:-]")
_FIELD_TYPES: Final = {
    "id": str,
    "labels": dict,
    "servers": list,
    "token_file": str,
    "addresses": list,
    "pid": int,
    "began": int,
    "netns": str,
    "space": list,
}
_START_TIME_KEY: Final = "began"  # stored next to the leases, whose keys are API paths
# In order of deletion. A record without its ".gone" marker would be registered again.
_SUFFIXES: Final = (".lease", ".said", ".json", ".gone")


class Record(NamedTuple):
    """A container as a hook reported it. The field names are the on-disk format and must not change.

    Args:
        id: the instance id, unless the labels specify one.
        labels: see :mod:`discovery.containers.model.labels`.
        servers: the servers to register with, tried in order.
        addresses: the addresses to register. If empty, they are read from the network namespace.
        pid: the pid of the main process, or 0 if unknown.
        began: the main process's start time; use :attr:`start_time`.
        netns: the path of the network namespace, or empty.
        space: the network namespace's device and inode; use :attr:`netns_id`. Empty if ``netns`` is.
    """

    id: str
    labels: dict[str, str]
    servers: list[str]
    token_file: str = ""
    addresses: tuple[str, ...] = ()
    pid: int = 0
    began: int = 0
    netns: str = ""
    space: tuple[int, ...] = ()

    @property
    def start_time(self) -> int:
        """The start time of the main process (see ``liveness.start_time``) or, without one, the time of the report.

        It distinguishes containers that have the same name.
        """
        return self.began

    @property
    def netns_id(self) -> tuple[int, int]:
        """The device and inode of the network namespace, to detect when its path is reused. Requires ``netns``."""
        return self.space[0], self.space[1]


class InvalidRecord(ValueError):
    """A file does not contain a valid record."""


def record_key(kind: str, *names: str) -> str:
    """Return a safe file name stem for a container: ``oci-ID`` or ``cni-ID-eth0``."""
    exact = "-".join((kind, *names))
    sanitized = _UNSAFE_CHARS.sub("_", exact)
    if sanitized == exact and len(exact) <= KEY_CHARS_MAX:
        return exact
    return f"{sanitized[: KEY_CHARS_MAX - 33]}-{hashlib.sha256(os.fsencode(exact)).hexdigest()[:32]}"


def instance_id(container_id: str) -> str:
    """Convert a container id to a valid instance id. Runtimes allow more characters than the registry does."""
    return _UNSAFE_CHARS.sub("-", container_id)[:INSTANCE_ID_CHARS_MAX]


def default_directory() -> str:
    """Return ``$DISCOVERY_CONTAINERS_DIR``, else ``/run/discovery-attend`` for root, else a per-user directory.

    Raises:
        OSError: the user has no private runtime directory.
    """
    if configured := os.environ.get(DIRECTORY_ENV):
        return configured
    if os.geteuid() == 0 and os.access("/run", os.W_OK):
        return DEFAULT_DIRECTORY
    if runtime_dir := os.environ.get("XDG_RUNTIME_DIR"):
        return os.path.join(runtime_dir, "discovery")
    raise FileNotFoundError(errno.ENOENT, f"no record directory: set {DIRECTORY_ENV} or XDG_RUNTIME_DIR")


class RecordDirectory:
    """A host's record directory. Raises :class:`OSError` if it cannot be created or belongs to another user."""

    def __init__(self, path: str = "") -> None:
        self.path = path or default_directory()
        if len(os.fsencode(self.path)) > PATH_BYTES_MAX:
            raise OSError(errno.ENAMETOOLONG, os.strerror(errno.ENAMETOOLONG), self.path)
        os.makedirs(self.path, mode=0o700, exist_ok=True)
        if os.stat(self.path).st_uid != os.geteuid():
            raise PermissionError(f"{self.path} is owned by another user")

    def file(self, name: str) -> str:
        """Return the path of a file in the directory."""
        return os.path.join(self.path, name)

    # Used by the hooks

    def write(self, key: str, record: Record) -> None:
        """Write or replace a container's record, and clear its "gone" marker. A full disk changes neither."""
        with self._partial_file(f"{key}.json", json.dumps(record._asdict())) as partial:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(self.file(f"{key}.gone"))
            atomic_file.publish(partial, self.file(f"{key}.json"), durable=False)

    def check_writable(self) -> None:
        """Raise :class:`OSError` if a record could not be written."""
        with self._partial_file("probe", "probe"):
            pass

    def exists(self, key: str) -> bool:
        """Return whether a container has a record."""
        return os.path.exists(self.file(f"{key}.json"))

    def mark_gone(self, key: str) -> bool:
        """Mark a container as gone. Return whether it has a record."""
        exists = self.exists(key)
        if exists:
            self._write_file(f"{key}.gone", "")
        return exists

    def notify(self, key: str) -> bool:
        """Notify the attendant that a record changed. Return False if no attendant is listening."""
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
            sock.setblocking(False)
            try:
                sock.connect(self.socket_path())
                sock.send(key.encode())
            except BlockingIOError:
                return True  # the attendant is busy; its periodic scan will find the record
            except OSError:
                return False
        return True

    def has_attendant(self) -> bool:
        """Return whether an attendant is listening."""
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
            return sock.connect_ex(self.socket_path()) == 0

    # Used by the attendant

    def socket_path(self) -> str:
        """Return the path of the notification socket."""
        return self.file("attend.sock")

    def listen(self) -> socket.socket:
        """Bind the notification socket. The caller must hold the lock."""
        with contextlib.suppress(FileNotFoundError):
            os.unlink(self.socket_path())
        sock = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        sock.bind(self.socket_path())
        sock.setblocking(False)
        return sock

    def lock(self) -> int | None:
        """Take the attendant's lock and return the descriptor that holds it, or ``None`` if it is already taken."""
        fd = os.open(self.file("attend.lock"), os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(fd)
            return None
        with contextlib.suppress(OSError):  # on a full disk, the attendant must still renew the stored leases
            os.truncate(fd, 0)
            os.write(fd, f"{os.getpid()}\n".encode())
        return fd

    def keys(self) -> Iterator[str]:
        """Yield the keys of all records."""
        for name in sorted(os.listdir(self.path)):
            if name.endswith(".json"):
                yield name.removesuffix(".json")

    def read(self, key: str) -> Record | None:
        """Return a record, or ``None`` if it does not exist. Raises :class:`InvalidRecord`."""
        text = self._read_file(f"{key}.json")
        if text is None:
            return None
        try:
            return _parse_record(json.loads(text))
        except (ValueError, TypeError) as error:
            raise InvalidRecord(f"{key}.json is not a valid record: {error}") from error

    def is_gone(self, key: str) -> bool:
        """Return whether a hook marked the container as gone."""
        return os.path.exists(self.file(f"{key}.gone"))

    def read_leases(self, key: str, start_time: int | None = None) -> dict[str, str]:
        """Return the container's lease ids by API path. The result is empty if it is not registered.

        Args:
            start_time: the record's start time. If given, leases of an earlier container with the same key are ignored.
        """
        try:
            leases = json.loads(self._read_file(f"{key}.lease") or "{}")
        except ValueError:
            return {}
        if not isinstance(leases, dict) or start_time not in (None, leases.pop(_START_TIME_KEY, start_time)):
            return {}
        return {str(path): str(lease) for path, lease in leases.items()}

    def write_leases(self, key: str, leases: Mapping[str, str], start_time: int) -> None:
        """Store the leases of the container with that start time."""
        self._write_file(f"{key}.lease", json.dumps({**leases, _START_TIME_KEY: start_time}))

    def write_message(self, key: str, text: str) -> None:
        """Store the last log message about a container."""
        self._write_file(f"{key}.said", text[:MESSAGE_CHARS_MAX])

    def read_message(self, key: str) -> str:
        """Return the last log message about a container."""
        return self._read_file(f"{key}.said") or ""

    def remove(self, key: str) -> None:
        """Delete all files of a container."""
        for suffix in _SUFFIXES:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(self.file(key + suffix))

    def _write_file(self, name: str, text: str) -> None:
        with self._partial_file(name, text) as partial:
            atomic_file.publish(partial, self.file(name), durable=False)

    @contextlib.contextmanager
    def _partial_file(self, name: str, text: str) -> Iterator[str]:
        """Write a temporary file and yield its path. It is removed unless the block publishes it."""
        partial = self.file(f".{name}.{os.getpid()}")
        try:
            with atomic_file.staged(partial, text.encode(), mode=None, durable=False):
                yield partial
        except OSError as error:
            error.filename = error.filename or self.path  # a failed write names no file
            raise

    def _read_file(self, name: str) -> str | None:
        try:
            with open(self.file(name), encoding="utf-8", errors="replace") as file:
                return file.read(RECORD_BYTES_MAX)
        except FileNotFoundError:
            return None


def _parse_record(fields: Any) -> Record:
    record = Record(**fields)
    for name, kind in _FIELD_TYPES.items():
        if not isinstance(getattr(record, name), kind):
            raise TypeError(f"{name} must be of type {kind.__name__}")
    groups = [*record.labels.items(), record.servers, record.addresses]
    if not all(isinstance(text, str) for group in groups for text in group) or len(record.space) != 2 * bool(
        record.netns
    ):
        raise TypeError("labels, servers and addresses must be strings, and netns and space must be set together")
    return record._replace(addresses=tuple(record.addresses), space=tuple(record.space))
