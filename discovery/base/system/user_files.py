"""Read the files that users write, whichever editor or operating system saved them.

Text is UTF-8, or UTF-16 with a byte order mark. CRLF line endings make no difference, and ``~`` is the home directory.
This module imports no server code, because the client library uses it.
"""

import contextlib
import io
import os
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final
lazy import tomllib

import webencodings

from discovery.base import limits
from discovery.base.syntax import inputs

STDIN: Final = "-"
BLOCK_BYTES: Final = 256 * 1024
_SECRET: Final = re.compile(r"eyJ[\w-]+\.eyJ[\w-]+\.[\w-]+|(?<=\.)[\w-]{43}\Z")  # a JWT or token in place of its file
_TOML_POSITION: Final = re.compile(r" \(at line (\d+), column (\d+)\)\Z")
_TOO_DEEP: Final = f"must not nest deeper than {limits.FILE_DEPTH_MAX} levels"

UserPath = str | os.PathLike[str]


class InvalidFile(ValueError):
    """A file is unreadable or malformed. The message is ``PATH: RULE`` or ``PATH:LINE: RULE``."""

    def __init__(self, path: UserPath, rule: str, line: int | None = None) -> None:
        self.path, self.rule, self.line = _SECRET.sub("REDACTED", os.fspath(path)), rule, line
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
    except RuntimeError, ValueError:
        raise InvalidFile(path, "starts with ~, but that home directory is unknown; give the full path") from None


def read_bytes(path: UserPath, *, stdin: bool = False, max_bytes: int = limits.FILE_BYTES_MAX) -> bytes:
    """Return the exact content of a file. If ``stdin`` is set, ``-`` is standard input. Raises InvalidFile."""
    is_stdin = stdin and os.fspath(path) == STDIN
    data = io.BytesIO()
    try:
        with contextlib.nullcontext(sys.stdin.buffer) if is_stdin else expand(path).open("rb") as file:
            # One read would reserve max_bytes of memory, even for a small file.
            while data.tell() <= max_bytes and (block := file.read(BLOCK_BYTES)):
                data.write(block)
    except OSError as error:
        raise InvalidFile(path, f"cannot be read: {error.strerror or error}") from error
    if data.tell() > max_bytes:
        raise InvalidFile(path, f"must not be larger than {max_bytes} bytes")
    return data.getvalue()


def read_text(
    path: UserPath, *, stdin: bool = False, max_bytes: int = limits.FILE_BYTES_MAX, errors: str = "strict"
) -> str:
    """Return the text of a file, without a byte order mark and with LF line endings. Raises InvalidFile.

    Args:
        errors: as for :meth:`bytes.decode`. With ``replace``, any content is accepted.
    """
    text: str
    try:
        text, _ = webencodings.decode(read_bytes(path, stdin=stdin, max_bytes=max_bytes), "utf-8", errors)
    except UnicodeDecodeError as error:
        line = error.object[: error.start].decode(error.encoding, "replace").count("\n") + 1
        raise InvalidFile(path, f"must be {error.encoding.upper()}", line) from None
    if "\0" in text and errors != "replace":
        rule = "has a null character; save it as UTF-8, or as UTF-16 with a byte order mark"
        raise InvalidFile(path, rule, text.count("\n", 0, text.index("\0")) + 1)
    return text.replace("\r\n", "\n").replace("\r", "\n")


def read_toml(path: UserPath) -> dict[str, Any]:
    """Parse a TOML file. Raises InvalidFile."""
    return parse_toml(read_text(path, max_bytes=limits.TOML_FILE_BYTES_MAX), path)


def parse_toml(text: str, path: UserPath) -> dict[str, Any]:
    """Parse the text of the TOML file ``path``. Raises InvalidFile."""
    try:
        document = tomllib.loads(text)
    except RecursionError:
        raise InvalidFile(path, _TOO_DEEP) from None
    except ValueError as error:  # also a huge integer
        position = _TOML_POSITION.search(str(error))
        reason = _TOML_POSITION.sub("", str(error))
        line = None
        if position:
            line, column = map(int, position.groups())
            found = text.split("\n")[line - 1][column - 1 : column]
            if not found.isascii():  # such as a no-break space or a curly quote from a web page
                reason += f"; replace the character U+{ord(found):04X} in column {column}"
        raise InvalidFile(path, f"is not valid TOML: {reason}", line) from None
    if inputs.is_too_deep(document, limits.FILE_DEPTH_MAX):
        raise InvalidFile(path, _TOO_DEEP)
    return document


def read_credential(path: UserPath, *, stdin: bool = False) -> str:
    """Return a token or password without surrounding whitespace. Raises InvalidFile."""
    return read_text(path, stdin=stdin, max_bytes=limits.TOKEN_FILE_BYTES_MAX).strip()


def read_token(path: UserPath, *, stdin: bool = False) -> str:
    """Return the token in a file, or an empty string if the file is blank. Raises InvalidFile, without the content."""
    token = read_credential(path, stdin=stdin)
    if not token.isascii() or not token.isprintable() or " " in token:
        raise InvalidFile(path, "must contain one token and nothing else")
    return token


def read_pem(path: UserPath) -> str:
    """Return a PEM file as ASCII text without indentation or blank lines. Raises InvalidFile.

    Concatenated files may each start with a byte order mark, and comments between blocks may be in any encoding.
    """
    text = read_text(path, max_bytes=limits.PEM_FILE_BYTES_MAX, errors="replace").replace(inputs.BOM, "")
    text = text.replace("----------BEGIN ", "-----\n-----BEGIN ")  # the previous file had no final newline
    return "".join(f"{line}\n" for line in map(str.strip, text.split("\n")) if line).encode("ascii", "replace").decode()


def read_blocks(file: Path) -> Iterator[bytes]:
    """Yield the contents of a large binary file, such as a backup. Raises OSError."""
    with file.open("rb") as source:
        while data := source.read(BLOCK_BYTES):
            yield data
