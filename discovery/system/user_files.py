"""Read the files that users write, whichever editor or operating system saved them, and replace files atomically.

A byte order mark and CRLF line endings make no difference, and ``~`` is the home directory. This module imports no
server code, because the client library uses it.
"""

from __future__ import annotations

import os
import re
import sys
import tempfile
import tomllib
from pathlib import Path
from typing import Any, Final

from discovery.core import inputs

STDIN: Final = "-"
BYTES_MAX: Final = 16 * 1024 * 1024
PUBLIC: Final = 0o644
PRIVATE: Final = 0o600
_TOML_POSITION: Final = re.compile(r" \(at line (\d+), column \d+\)\Z")

UserPath = str | os.PathLike[str]


class InvalidFile(ValueError):
    """A file is unreadable or malformed. The message is ``PATH: RULE`` or ``PATH:LINE: RULE``."""

    def __init__(self, path: UserPath, rule: str, line: int | None = None) -> None:
        self.path, self.rule, self.line = os.fspath(path), rule, line
        super().__init__(f"{self.path}{'' if line is None else f':{line}'}: {rule}")

    @property
    def reason(self) -> str:
        """The rule and the line, for a message that already names the file."""
        return self.rule if self.line is None else f"{self.rule} (line {self.line})"


def expand(path: UserPath) -> Path:
    """Return the absolute form of a path, with ``~`` and ``~USER`` expanded. Symbolic links are kept.

    Raises:
        InvalidFile: the home directory is unknown.
    """
    try:
        return Path(path).expanduser().absolute()
    except (RuntimeError, ValueError):
        raise InvalidFile(path, "starts with ~, but that home directory is unknown; give the full path") from None


def read_bytes(path: UserPath, *, stdin: bool = False, max_bytes: int = BYTES_MAX) -> bytes:
    """Return the exact content of a file. If ``stdin`` is set, ``-`` is standard input. Raises InvalidFile."""
    try:
        if stdin and os.fspath(path) == STDIN:
            data = sys.stdin.buffer.read(max_bytes + 1)
        else:
            with expand(path).open("rb") as file:
                data = file.read(max_bytes + 1)
    except OSError as error:
        raise InvalidFile(path, f"cannot be read: {error.strerror or error}") from error
    if len(data) > max_bytes:
        raise InvalidFile(path, f"must not be larger than {max_bytes} bytes")
    return data


def decode(data: bytes, path: UserPath, *, errors: str = "strict") -> str:
    """Decode the content of the file ``path``. Lines end in LF in the result. Raises InvalidFile."""
    try:
        text = inputs.without_bom(data).decode("utf-8", errors)
    except inputs.InvalidValue as error:
        raise InvalidFile(path, str(error)) from None
    except UnicodeDecodeError as error:
        raise InvalidFile(path, "must be UTF-8", error.object.count(b"\n", 0, error.start) + 1) from None
    return text.replace("\r\n", "\n").replace("\r", "\n")


def read_text(path: UserPath, *, stdin: bool = False, max_bytes: int = BYTES_MAX, errors: str = "strict") -> str:
    """Return the text of a UTF-8 file, without a byte order mark and with LF line endings. Raises InvalidFile."""
    return decode(read_bytes(path, stdin=stdin, max_bytes=max_bytes), path, errors=errors)


def read_toml(path: UserPath, *, stdin: bool = False) -> dict[str, Any]:
    """Parse a TOML file. Raises InvalidFile."""
    return parse_toml(read_text(path, stdin=stdin), path)


def parse_toml(text: str, path: UserPath) -> dict[str, Any]:
    """Parse the text of the TOML file ``path``. Raises InvalidFile."""
    try:
        return tomllib.loads(text)
    except (ValueError, RecursionError) as error:  # also a huge integer, or lists that are nested too deeply
        position = _TOML_POSITION.search(str(error))
        reason = _TOML_POSITION.sub("", str(error))
        raise InvalidFile(path, f"is not valid TOML: {reason}", int(position[1]) if position else None) from None


def read_token(path: UserPath, *, stdin: bool = False) -> str:
    """Return the token in a file, or an empty string if the file is blank. Raises InvalidFile, without the content."""
    token = read_text(path, stdin=stdin).strip()
    if not token.isascii() or not token.isprintable() or " " in token:
        raise InvalidFile(path, "must contain one token and nothing else")
    return token


def read_pem(path: UserPath) -> str:
    """Return a PEM file as ASCII text without indentation or blank lines. Raises InvalidFile.

    Concatenated files may each start with a byte order mark, and comments between blocks may be in any encoding.
    """
    lines = (line.replace(inputs.BOM, "").strip() for line in read_text(path, errors="replace").split("\n"))
    return "".join(f"{line}\n" for line in lines if line).encode("ascii", "replace").decode()


def replace(path: Path, content: bytes, mode: int, owner: tuple[int, int] | None = None) -> None:
    """Replace a file atomically and durably. No other user can read it before it has its mode. Raises OSError."""
    descriptor, temporary = tempfile.mkstemp(dir=path.parent, prefix=f".{path.name}.")
    try:
        with open(descriptor, "wb") as file:
            file.write(content)
            file.flush()
            if owner is not None:
                os.fchown(descriptor, *owner)
            os.chmod(descriptor if os.chmod in os.supports_fd else temporary, mode)
            os.fsync(descriptor)
        os.replace(temporary, path)
    except BaseException:
        Path(temporary).unlink(missing_ok=True)
        raise
    if hasattr(os, "O_DIRECTORY"):
        directory = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY)
        try:
            os.fsync(directory)
        finally:
            os.close(directory)
