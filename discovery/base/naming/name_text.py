r"""The text of domain names and character strings, with the escapes ``\X`` and ``\DDD`` (RFC 1035 section 5.1). No I/O.

:func:`join` gives each name exactly one text, in which every dot separates two labels. Names in that form can be
compared as strings, and are safe to print.
"""

import re
from collections.abc import Sequence
from typing import Final

_UNESCAPED: Final = bytes(sorted(set(range(0x21, 0x7F)) - set(b'.\\"();@$')))
_ESCAPE: Final = re.compile(rb"\\([0-9]{1,3}|.|\Z)", re.DOTALL)
_LABEL: Final = re.compile(r"(?:\A|\.)((?:[^.\\]|\\.?)*+)", re.DOTALL)


class InvalidEscape(ValueError):
    """A backslash is followed by nothing, or by a number that is not a byte."""


def unescape(text: str) -> bytes:
    """Return the bytes of a label or character string. Raises InvalidEscape."""
    data = text.encode("utf-8", "surrogateescape")
    return _ESCAPE.sub(_escaped_byte, data) if "\\" in text else data


def _escaped_byte(match: re.Match[bytes]) -> bytes:
    if match[1] and not match[1].isdigit():
        return match[1]
    if len(match[1]) != 3 or int(match[1]) > 255:
        raise InvalidEscape(f"invalid escape \\{match[1].decode()}: use three decimal digits, from \\000 to \\255")
    return bytes((int(match[1]),))


def split(text: str) -> list[bytes]:
    """Return the labels of a name. The last one is empty if the name ends with a dot. Raises InvalidEscape."""
    if "\\" not in text:
        return unescape(text).split(b".")
    return [unescape(label) for label in _LABEL.findall(text)]


def join(labels: Sequence[bytes]) -> str:
    """Return the text of a name, without the final dot. Special bytes get decimal escapes (RFC 4343)."""
    if not b"".join(labels).translate(None, _UNESCAPED):
        return b".".join(labels).decode()
    return ".".join("".join(chr(byte) if byte in _UNESCAPED else f"\\{byte:03d}" for byte in label) for label in labels)
