"""Read the files that users write, whichever editor or operating system saved them.

A byte order mark and CRLF line endings make no difference, and ``~`` is the home directory. This module imports no
server code, because the client library uses it.
"""

from __future__ import annotations

import codecs
import contextlib
import io
import itertools
import os
import re
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from discovery import limits
from discovery.syntax import inputs

STDIN: Final = "-"
BLOCK_BYTES: Final = 256 * 1024
_SECRET: Final = re.compile(r"eyJ[\w-]+\.eyJ[\w-]+\.[\w-]+|(?<=\.)[\w-]{43}\Z")  # a JWT or token in place of its file
_TOML_POSITION: Final = re.compile(r" \(at line (\d+), column (\d+)\)\Z")
_TOML_STRING: Final = r""""(?:\\.|[^"\\\n])*+"?|'[^'\n]*+'?"""
_TOML_STRUCTURE: Final = re.compile(
    rf"""\#.*|"{{3}}(?:\\[\s\S]|"{{1,2}}+(?!")|[^"\\])*+"*|'{{3}}(?:'{{1,2}}+(?!')|[^'])*+'*|{_TOML_STRING}"""
    rf"|(?P<key>(?:\.[ \t]*+(?:[\w-]++|{_TOML_STRING})[ \t]*+)++)|(?P<open>[\[{{])|(?P<close>[\]}}])"
)
_TOML_KEY_PART: Final = re.compile(rf"[\w-]+|{_TOML_STRING}")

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
    except (RuntimeError, ValueError):
        raise InvalidFile(path, "starts with ~, but that home directory is unknown; give the full path") from None


def _blocks(path: UserPath, stdin: bool, max_bytes: int) -> Iterator[bytes]:
    """Yield the content of a file. A regular file that is too large is refused before any of it is read."""
    try:
        is_stdin = stdin and os.fspath(path) == STDIN
        with contextlib.nullcontext(sys.stdin.buffer) if is_stdin else expand(path).open("rb") as file:
            size, total = 0, 0
            with contextlib.suppress(OSError):  # a pipe has no position
                size = os.fstat(file.fileno()).st_size - file.tell()
            while max(size, total) <= max_bytes:
                if not (block := file.read(BLOCK_BYTES)):
                    return
                total += len(block)
                yield block
    except OSError as error:
        raise InvalidFile(path, f"cannot be read: {error.strerror or error}") from error
    raise InvalidFile(path, f"must not be larger than {max_bytes} bytes")


def read_bytes(path: UserPath, *, stdin: bool = False, max_bytes: int = limits.FILE_BYTES_MAX) -> bytes:
    """Return the exact content of a file. If ``stdin`` is set, ``-`` is standard input. Raises InvalidFile."""
    return b"".join(_blocks(path, stdin, max_bytes))


def read_text(
    path: UserPath,
    *,
    stdin: bool = False,
    max_bytes: int = limits.FILE_BYTES_MAX,
    errors: str = "strict",
    utf16: bool = False,
) -> str:
    """Return the text of a UTF-8 file, without a byte order mark and with LF line endings. Raises InvalidFile.

    Args:
        utf16: also accept UTF-16 with a byte order mark, which ``>`` writes in Windows PowerShell.
    """
    return "".join(_decode(iter([read_bytes(path, stdin=stdin, max_bytes=max_bytes)]), path, errors, utf16))


def stream_text(path: UserPath, *, stdin: bool, max_bytes: int, errors: str, utf16: bool) -> Iterator[str]:
    """Yield the result of :func:`read_text` in parts, for a file that may not fit in memory."""
    return _decode(_blocks(path, stdin, max_bytes), path, errors, utf16)


def _decode(blocks: Iterator[bytes], path: UserPath, errors: str, utf16: bool) -> Iterator[str]:
    first, encoding, line = next(blocks, b""), "UTF-8", 1
    if utf16 and first.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) and first[2:4] != b"\0\0":
        first, encoding = first[2:], "UTF-16LE" if first.startswith(codecs.BOM_UTF16_LE) else "UTF-16BE"
    decoder = io.IncrementalNewlineDecoder(codecs.getincrementaldecoder(encoding)(errors), translate=True)
    try:
        for block in itertools.chain([inputs.without_bom(first) if encoding == "UTF-8" else first], blocks, [b""]):
            text = decoder.decode(block, final=not block)
            line += text.count("\n")
            yield text
    except inputs.InvalidValue as error:
        raise InvalidFile(path, str(error)) from None
    except UnicodeDecodeError as error:
        line += error.object[: error.start].decode(encoding, "replace").count("\n")
        raise InvalidFile(path, f"must be {encoding}", line) from None


def read_toml(path: UserPath) -> dict[str, Any]:
    """Parse a TOML file. Raises InvalidFile."""
    return parse_toml(read_text(path, max_bytes=limits.TOML_FILE_BYTES_MAX), path)


def parse_toml(text: str, path: UserPath) -> dict[str, Any]:
    """Parse the text of the TOML file ``path``. Raises InvalidFile."""
    _require_shallow_toml(text, path)
    try:
        return tomllib.loads(text)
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


def _require_shallow_toml(text: str, path: UserPath) -> None:
    """Raise InvalidFile for deep nesting. The time and memory that tomllib needs for a key grow with its square."""
    depth = 0
    for match in _TOML_STRUCTURE.finditer(text):
        kind, rule = match.lastgroup, ""
        depth += (kind == "open") - (kind == "close")
        if depth > limits.FILE_DEPTH_MAX:
            rule = f"must not nest deeper than {limits.FILE_DEPTH_MAX} levels"
        elif kind == "key" and len(_TOML_KEY_PART.findall(match[0])) >= limits.TOML_KEY_PARTS_MAX:
            rule = f"must not have a key of more than {limits.TOML_KEY_PARTS_MAX} parts"
        if rule:
            raise InvalidFile(path, rule, text.count("\n", 0, match.start()) + 1)


def read_credential(path: UserPath, *, stdin: bool = False) -> str:
    """Return a token or password without surrounding whitespace. Raises InvalidFile.

    Such a file is usually the redirected output of a command, so it may be UTF-16.
    """
    return read_text(path, stdin=stdin, max_bytes=limits.TOKEN_FILE_BYTES_MAX, utf16=True).strip()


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
