"""The folder of a sidecar: its lock, the files that Envoy and the command read, and what a restart needs."""

import contextlib
import errno
import fcntl
import os
import stat
import tempfile
import threading
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import msgspec

from discovery.base.access import mesh
from discovery.base.system import atomic_file
from discovery.client.service_names import Service
from discovery.integrations.envoy.mesh import SidecarError

_NAME: Final = "discovery-mesh"
_STATE_FILE: Final = "sidecar.json"
_ROOM_BYTES: Final = 32 * 1024  # the padding that lets a JSON file grow on a full disk, by about 200 endpoints
_REMEDY: Final = "choose another folder with --mesh-dir"


class Saved(msgspec.Struct, frozen=True):
    """The state that a sidecar keeps across a restart, so that it can start while no server is reachable.

    Attributes:
        ports: the mesh ports, by the name of their plain port.
        allowed: the service's ``allow_from``, or ``None`` if no server has reported it.
        version: the server's label for the CAs at the last renewal. When it changes, the certificate is renewed.
        distrusted: the server's name for the last CA that was distrusted.
        raw: see :attr:`.PortPlan.raw`.
    """

    service: str
    ports: dict[str, int] = {}
    allowed: tuple[str, ...] | None = None
    version: str = ""
    distrusted: str = ""
    raw: frozenset[str] = frozenset()


def default_path(service: Service, instance: str, environ: Mapping[str, str]) -> Path:
    """Return the folder of an instance in the user's state directory, or else in a temporary one. Raises OSError."""
    own = "/var/lib" if os.geteuid() == 0 else environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")
    for parent in (environ.get("STATE_DIRECTORY", "").split(":")[0], own):
        base = Path(parent, _NAME)
        with contextlib.suppress(OSError):
            if base.is_absolute():
                base.mkdir(0o700, parents=True, exist_ok=True)
                if os.access(base, os.W_OK):
                    return base.joinpath(*service, instance)
    base = Path(tempfile.gettempdir(), f"{_NAME}-{os.geteuid()}")
    base.mkdir(0o700, exist_ok=True)
    _require_own(base, base.lstat())
    return base.joinpath(*service, instance)


def _require_own(path: Path, status: os.stat_result) -> None:
    """Refuse a folder in which another user could replace the CA or Envoy's configuration."""
    if status.st_uid not in (0, os.geteuid()) or status.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
        raise SidecarError(f"another user can change {path}: make it your own with mode 0700, or {_REMEDY}")


def _overwrite(path: Path, content: bytes) -> None:
    """Replace the content of a file in place, on a disk that has no room for a second copy.

    Deleting the file first would not help, because other processes would take the freed blocks. The file has another
    name while it is written, so that no reader opens a part of it.
    """
    aside = path.with_name(f".{path.name}")
    with path.open("r+b") as file:
        os.posix_fallocate(file.fileno(), 0, len(content))
        path.rename(aside)
        try:
            file.write(content)
            file.flush()
        finally:
            aside.rename(path)


class Folder:
    """The folder of one sidecar, which is locked against other sidecars. Any thread may write to it.

    Raises:
        OSError: the folder cannot be created.
        SidecarError: another user can change the folder, or it belongs to another sidecar.
    """

    def __init__(self, path: Path, service: Service) -> None:
        self.path: Final = path.absolute()
        self._mutex: Final = threading.RLock()
        for folder in (self.path, self.path / "envoy", (self.path / mesh.IDENTITY_FILE).parent):
            folder.mkdir(0o700, parents=True, exist_ok=True)
            _require_own(folder, folder.stat())
        self._descriptor: Final = os.open(self.path, os.O_RDONLY | os.O_DIRECTORY)
        with contextlib.ExitStack() as stack:
            stack.callback(os.close, self._descriptor)
            self._lock()
            self.saved = self._load(str(service))
            self.close: Final = stack.pop_all().close  # releases the lock

    def _lock(self) -> None:
        try:
            fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise SidecarError(
                f"another sidecar uses {self.path}: stop it, or give this one its own --id and --mesh-dir"
            ) from None

    def _load(self, service: str) -> Saved:
        try:
            saved = msgspec.json.decode(self.read(_STATE_FILE), type=Saved)
        except msgspec.MsgspecError:
            return Saved(service)
        if saved.service != service:
            raise SidecarError(f"{self.path} has the identity of {saved.service}: remove it, or {_REMEDY}")
        return saved

    def short_path(self, name: str) -> str:
        """Return a path to a file that fits into the address of a Unix socket. It is valid only in this process."""
        return f"/proc/self/fd/{self._descriptor}/{name}"

    def read(self, name: str) -> bytes:
        """Return the content of a file, which is empty if it does not exist. Raises OSError."""
        try:
            return (self.path / name).read_bytes()
        except FileNotFoundError:
            return b""

    def write(self, name: str, content: bytes, mode: int = atomic_file.PRIVATE) -> None:
        """Replace a file if its content differs. Envoy notices the rename, and reloads the file. Raises OSError."""
        with self._mutex:
            if (old := self.read(name)).rstrip() == content.rstrip():
                return
            try:
                atomic_file.write(self.path / name, content, mode)
            except OSError as error:
                if error.errno not in (errno.ENOSPC, errno.EDQUOT) or not old:
                    raise
                _overwrite(self.path / name, (content.rstrip() + b"\n").ljust(len(old), b"\n"))

    def write_json(self, name: str, document: object) -> None:
        """Like :meth:`write`, for a JSON document. It is padded with spaces, so that it can grow on a full disk."""
        self.write(name, msgspec.json.encode(document) + b" " * _ROOM_BYTES)

    def save(self, **changes: Any) -> None:
        """Change fields of :attr:`saved`, and store them. Raises OSError."""
        with self._mutex:
            self.saved = msgspec.structs.replace(self.saved, **changes)
            self.write_json(_STATE_FILE, self.saved)
