"""What is known of containers that others told us about (OCI hooks, the CNI plugin): one file each, in a folder.

Whoever learns of a container (a hook, which must not wait) writes a record and pokes whoever attends to them (one
process a host). Each file has one writer, so nothing is read and written back: ``KEY.json`` and ``KEY.gone`` are the
teller's; ``KEY.lease`` and ``KEY.said`` the attendant's, who removes all four once the container is deregistered.
Standard library only and small, for hooks are started often.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import json
import os
import re
import socket
from collections.abc import Iterator, Mapping
from typing import Any, Final, NamedTuple

DEFAULT_DIRECTORY: Final = "/run/discovery-attend"
DIRECTORY_ENV: Final = "DISCOVERY_CONTAINERS_DIR"
PATH_BYTES_MAX: Final = 107 - len("/attend.sock")  # unix(7)
KEY_CHARS_MAX: Final = 128
RECORD_BYTES_MAX: Final = 1024 * 1024
MESSAGE_CHARS_MAX: Final = 4096
NOTIFICATION_BYTES_MAX: Final = 256
_UNSAFE_CHARS: Final = re.compile(r"[^A-Za-z0-9_.:-]")
_FIELD_TYPES: Final = {"id": str, "labels": dict, "servers": list, "token_file": str, "addresses": list, "pid": int,
                 "began": int, "netns": str, "space": list}  # fmt: skip
_START_TIME_KEY: Final = "began"  # beside the leases, whose names are paths
# In order of deletion. A record without its ".gone" marker would be registered again.
_SUFFIXES: Final = (".lease", ".said", ".json", ".gone")


class Record(NamedTuple):
    """A container as it was told.

    Args:
        id: of the instance, unless the labels name one.
        labels: of :mod:`discovery.containers.model.labels`.
        servers: to register with, in turn.
        addresses: as told, or empty: to be found in its network namespace.
        pid: of its main process, 0 when it is not known.
        began: when that began (:func:`discovery.containers.linux.liveness.start_time`); without a process, when it was told. One of
            the same name that began at another time is another container.
        netns: file of its network namespace, or empty.
        space: device and inode of that, so that another one in its place is not taken for it.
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


class InvalidRecord(ValueError):
    """A file that is no record of ours."""


def record_key(kind: str, *names: str) -> str:
    """A file name for a container: ``oci-ID``, ``cni-ID-eth0``."""
    exact = "-".join((kind, *names))
    plain = _UNSAFE_CHARS.sub("_", exact)
    if plain == exact and len(exact) <= KEY_CHARS_MAX:
        return exact
    import hashlib  # hardly ever

    return f"{plain[: KEY_CHARS_MAX - 33]}-{hashlib.sha256(os.fsencode(exact)).hexdigest()[:32]}"


def default_directory() -> str:
    """The folder of this host's records: the variable, else ``/run/discovery-attend``, else one of the user's own.

    Raises:
        OSError: the user has no place that others cannot write to.
    """
    if given := os.environ.get(DIRECTORY_ENV):
        return given
    if os.geteuid() == 0 and os.access("/run", os.W_OK):
        return DEFAULT_DIRECTORY
    if own := os.environ.get("XDG_RUNTIME_DIR"):
        return os.path.join(own, "discovery")
    raise FileNotFoundError(errno.ENOENT, f"neither {DIRECTORY_ENV} nor XDG_RUNTIME_DIR says where records may lie")


class RecordDirectory:
    """The records of a host. Raises :class:`OSError` when the folder cannot be made or is another user's."""

    def __init__(self, path: str = "") -> None:
        self.path = path or default_directory()
        if len(os.fsencode(self.path)) > PATH_BYTES_MAX:
            raise OSError(errno.ENAMETOOLONG, os.strerror(errno.ENAMETOOLONG), self.path)
        os.makedirs(self.path, mode=0o700, exist_ok=True)
        if os.stat(self.path).st_uid != os.geteuid():
            raise PermissionError(f"{self.path} is another user's")

    def file(self, name: str) -> str:
        """The path of a file in it."""
        return os.path.join(self.path, name)

    # Whoever tells

    def write(self, key: str, record: Record) -> None:
        """Tell a container, or tell it anew."""
        with contextlib.suppress(FileNotFoundError):
            os.unlink(self.file(f"{key}.gone"))
        self._write_file(f"{key}.json", json.dumps(record._asdict()))

    def mark_gone(self, key: str) -> bool:
        """Tell that a container is gone. Returns whether there was one."""
        known = os.path.exists(self.file(f"{key}.json"))
        if known:
            self._write_file(f"{key}.gone", "")
        return known

    def notify(self, key: str) -> bool:
        """Have the attendant look at a record; false when nobody attends."""
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
            sock.setblocking(False)
            try:
                sock.connect(self.socket_path())
                sock.send(key.encode())
            except BlockingIOError:
                return True  # he is busy, and looks at all of them when he cannot keep up
            except OSError:
                return False
        return True

    # Whoever attends

    def socket_path(self) -> str:
        """Where pokes arrive."""
        return self.file("attend.sock")

    def listen(self) -> socket.socket:
        """The socket of pokes; for the one who holds the lock."""
        with contextlib.suppress(FileNotFoundError):
            os.unlink(self.socket_path())
        sock = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        sock.bind(self.socket_path())
        sock.setblocking(False)
        return sock

    def lock(self) -> int | None:
        """Become the one who attends; the lock lasts as long as the descriptor. ``None``: there is one."""
        fd = os.open(self.file("attend.lock"), os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(fd)
            return None
        os.truncate(fd, 0)
        os.write(fd, f"{os.getpid()}\n".encode())
        return fd

    def keys(self) -> Iterator[str]:
        """The keys of all records."""
        for name in sorted(os.listdir(self.path)):
            if name.endswith(".json"):
                yield name.removesuffix(".json")

    def read(self, key: str) -> Record | None:
        """A record, ``None`` when there is none. Raises :class:`InvalidRecord`."""
        text = self._read_file(f"{key}.json")
        if text is None:
            return None
        try:
            return _parse_record(json.loads(text))
        except (ValueError, TypeError) as problem:
            raise InvalidRecord(f"{key}.json is no record: {problem}") from problem

    def is_gone(self, key: str) -> bool:
        """Whether it was told to be gone."""
        return os.path.exists(self.file(f"{key}.gone"))

    def read_leases(self, key: str, began: int | None = None) -> dict[str, str]:
        """The leases under which it is registered, by path of the API; empty when it is not.

        Args:
            began: of the record that is meant; without it those of one before, of the same name, count as well.
        """
        try:
            found = json.loads(self._read_file(f"{key}.lease") or "{}")
        except ValueError:
            return {}
        if not isinstance(found, dict) or began not in (None, found.pop(_START_TIME_KEY, began)):
            return {}
        return {str(path): str(lease) for path, lease in found.items()}

    def write_leases(self, key: str, leases: Mapping[str, str], began: int) -> None:
        """The one that began then is registered now."""
        self._write_file(f"{key}.lease", json.dumps({**leases, _START_TIME_KEY: began}))

    def write_message(self, key: str, text: str) -> None:
        """What was said about it last."""
        self._write_file(f"{key}.said", text[:MESSAGE_CHARS_MAX])

    def read_message(self, key: str) -> str:
        """What was said about it last."""
        return self._read_file(f"{key}.said") or ""

    def remove(self, key: str) -> None:
        """Remove all about it."""
        for ending in _SUFFIXES:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(self.file(key + ending))

    def _write_file(self, name: str, text: str) -> None:
        partial = self.file(f".{name}.{os.getpid()}")
        with open(partial, "w", encoding="utf-8") as file:
            file.write(text)
        os.replace(partial, self.file(name))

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
    texts = [*record.labels.items(), record.servers, record.addresses]
    if not all(isinstance(text, str) for some in texts for text in some) or len(record.space) != 2 * bool(record.netns):
        raise TypeError("a text or the namespace is none")
    return record._replace(addresses=tuple(record.addresses), space=tuple(record.space))
