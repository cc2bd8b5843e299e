"""The files of a host that ``discovery init`` or ``discovery join`` set up, and how they are written."""

import contextlib
import shlex
import shutil
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from discovery.base.config import default_files
from discovery.base.system import atomic_file
from discovery.cli.common import output
from discovery.client import profile

SYSTEM_DATA_DIR: Final = default_files.SYSTEM.data_dir
PUBLIC: Final = atomic_file.PUBLIC
PRIVATE: Final = atomic_file.PRIVATE


@dataclass
class Layout:
    """The paths of a host's files. A node's certificate is in the data directory, because the node renews it."""

    config_dir: Path
    data_dir: Path

    def __post_init__(self) -> None:
        self.config = self.config_dir / "discovery.toml"
        self.client_ca = self.config_dir / "ca.pem"  # for clients, which cannot enter the data directory
        self.operator_token = self.config_dir / "operator.token"
        self.edge_token = self.config_dir / "edge.token"

        self.tls_dir = self.data_dir / "tls"
        self.ca = self.tls_dir / "ca.pem"
        self.ca_key = self.tls_dir / "ca-key.pem"
        self.cert = self.tls_dir / "node.pem"
        self.key = self.tls_dir / "node-key.pem"
        self.former_ca = self.tls_dir / "former-ca.pem"
        self.secret = self.tls_dir / "cluster-secret"

        self.log = self.data_dir / "discovery.log"
        # The copy of a backup that is being restored. The daemon's user may be unable to read the original.
        self.backup = self.data_dir / "restore.snapshot"
        self.backups = self.data_dir / "backups"  # where a node keeps its own by default
        # This file exists from a change of the daemon's files until its restart.
        self.restart_marker = self.data_dir / "restart-pending"

    def command(self, line: str, *, replace: bool) -> str:
        """Return the line that runs a command such as ``setup-engine`` for this layout."""
        if replace:
            line += " --replace"
        if self.config_dir != profile.SYSTEM_PATH.parent:
            line += " " + shlex.quote(f"--config-dir={self.config_dir}")
        return line


def default_layout(is_root: bool, environ: Mapping[str, str]) -> Layout:
    """Return the system's directories for root, and the XDG directories for any other user."""
    return Layout(*(default_files.SYSTEM if is_root else default_files.of_user(environ)))


def rewrite(path: Path, text: str) -> None:
    """Replace a file like :func:`write`, and keep its mode, its owner and a symbolic link to it."""
    status = path.stat()
    atomic_file.write(path.resolve(), text.encode(), status.st_mode & 0o777, owner=(status.st_uid, status.st_gid))


def write(path: Path, text: str, mode: int) -> None:
    """Replace a file atomically and durably. No other user can read it before it has its mode."""
    atomic_file.write(path, text.encode(errors="surrogateescape"), mode)


def write_setting(path: Path, text: str) -> None:
    """Write a file for another program, such as a drop-in. Every user can read it, whatever the umask."""
    if not path.parent.exists():
        path.parent.mkdir(parents=True)
        path.parent.chmod(0o755)
    write(path, text, PUBLIC)


def delete(path: Path) -> None:
    """Remove a file if it exists, and its directory if that is empty then."""
    path.unlink(missing_ok=True)
    with contextlib.suppress(OSError):
        path.parent.rmdir()


class NewFiles:
    """The files and directories of a first setup, which can be removed again if it fails."""

    def __init__(self, layout: Layout) -> None:
        self._layout = layout
        self._directories: list[Path] = []
        self._files: list[tuple[Path, Path | None]] = []
        self._data_entries: set[Path] | None = None

    def create_directories(self) -> None:
        """Create the configuration directory and the data directory."""
        self._create_directory(self._layout.config_dir, 0o755)
        self._create_directory(self._layout.data_dir, 0o700)
        self._data_entries = set(self._layout.data_dir.iterdir())

    def _create_directory(self, path: Path, mode: int) -> None:
        if not path.is_dir():
            self._create_directory(path.parent, 0o755)
            path.mkdir(mode)
            self._directories.append(path)
            path.chmod(mode)  # whatever the umask

    def write(self, path: Path, text: str, mode: int) -> None:
        """Write a file. A different file at that path is kept under another name."""
        self._create_directory(path.parent, 0o700)
        self._files.append((path, make_way(path, text)))
        write(path, text, mode)

    def remove(self) -> None:
        """Remove what was written, and what the stopped daemon added to the data directory."""
        for file, previous in reversed(self._files):
            file.unlink(missing_ok=True) if previous is None else previous.replace(file)
        if self._data_entries is not None:
            for entry in set(self._layout.data_dir.iterdir()) - self._data_entries:
                shutil.rmtree(entry) if entry.is_dir() and not entry.is_symlink() else entry.unlink()
        for directory in reversed(self._directories):
            with contextlib.suppress(OSError):  # already removed, or holds another program's files
                directory.rmdir()


def make_way(path: Path, replacement: str | None = None) -> Path | None:
    """Call :func:`set_aside`, and tell the user if it has renamed the file."""
    previous = set_aside(path, replacement)
    if previous not in (None, path):
        output.note(f"note: {path} was in the way, and is now {previous}")
    return previous


def set_aside(path: Path, replacement: str | None = None) -> Path | None:
    """Rename a file to ``NAME.old.N`` unless it equals its replacement. Return where it is, or ``None`` if missing."""
    if not path.exists():
        return None
    if replacement is not None and path.read_text("utf-8", "surrogateescape") == replacement:
        return path
    return path.rename(_backup_path(path))


def keep_copy(path: Path) -> Path:
    """Copy a file to ``NAME.old.N`` with its mode and its owner, and return the copy."""
    status = path.stat()
    backup = _backup_path(path)
    atomic_file.write(backup, path.read_bytes(), status.st_mode & 0o777, owner=(status.st_uid, status.st_gid))
    return backup


def _backup_path(path: Path) -> Path:
    number = 1
    while (backup := path.with_name(f"{path.name}.old.{number}")).exists():
        number += 1
    return backup
