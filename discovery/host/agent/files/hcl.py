"""Convert HCL 1, the version that Consul reads, to JSON in linear time. No I/O.

Unlike HCL 2, it has no expressions, treats a line break as white space, and lets keys repeat. They also repeat in the
JSON. A block is an object, and each of its labels wraps it in another one.
"""

import json
import math
import re
from typing import Final

from discovery.base import limits
from discovery.host.agent.files.model import TOO_DEEP

_TOKEN: Final = re.compile(
    r"""(?:/\*.*?\*/|(?:\#|//)[^\n]*+|\s++)*+
    (?:(?P<punctuation>[][{},=])
    |(?P<string>"(?:\$\{(?:[^{}]|\{[^{}]*+\})*+\}|\\.|[^"\\\n])*+")
    |(?P<number>-?\.?[0-9](?:[eE][+-]|[\w.])*+)
    |(?P<name>[^\W\d][\w.-]*+)
    |(?P<heredoc><<(?P<unindent>-?)(?P<marker>\w++)[ \t]*+\n(?P<lines>.*?)^(?P<indent>[ \t]*+)(?P=marker)[ \t]*+$)
    |(?P<other>/\*|<<|.)
    |(?P<end>\Z))""",
    re.VERBOSE | re.DOTALL | re.MULTILINE,
)
_ESCAPE: Final = re.compile(
    rb"\$\{(?:[^{}]|\{[^{}]*+\})*+\}|\\(?:(?P<byte>x[0-9a-fA-F]{2}|[0-3][0-7]{2})"
    rb"|(?P<code>u[0-9a-fA-F]{4}|U[0-9a-fA-F]{8})|(?P<letter>.))",
    re.DOTALL,
)
_LETTERS: Final = dict(zip(b'abfnrtv\\"/', b'\a\b\f\n\r\t\v\\"/', strict=True))
_UNCLOSED: Final = {'"': "a string", "/*": "a comment", "<<": "a heredoc"}
_VALUE: Final = "a string, a number, true, false, a list or an object"


class _Parser:
    """One text. Its methods raise ValueError with the line, and without any value, which could be a secret."""

    def __init__(self, text: str) -> None:
        self._text: Final = text
        self._tokens: Final = _TOKEN.finditer(text)
        self._advance()

    def _advance(self) -> None:
        self._token = token = next(self._tokens)
        self._kind = token["punctuation"] or token.lastgroup
        if text := token["other"]:
            raise self._error(f"{_UNCLOSED[text]} is never closed" if text in _UNCLOSED else f"unexpected {text!r}")

    def _error(self, reason: str, token: re.Match[str] | None = None) -> ValueError:
        token = token or self._token
        line = self._text.count("\n", 0, token.start(token.lastgroup or 0)) + 1
        if reason != TOO_DEEP:
            reason = f"invalid HCL: {reason}"
        return ValueError(f"line {line}: {reason}")

    def document(self) -> str:
        members = self._members(1)
        if self._kind != "end":
            raise self._error("expected KEY = VALUE")
        return members

    def _members(self, depth: int) -> str:
        members = []
        while self._kind in ("name", "string"):
            members.append(self._member(depth))
            while self._kind == ",":
                self._advance()
        return "{" + ",".join(members) + "}"

    def _member(self, depth: int, *, is_label: bool = False) -> str:
        first = self._token
        key = json.dumps(first["name"] or self._string())
        self._advance()
        if self._kind in ("name", "string"):
            return f"{key}:{{{self._member(self._deeper(depth), is_label=True)}}}"
        if self._kind == "=" and not is_label:
            self._advance()
        elif self._kind != "{":
            raise self._error("expected KEY = VALUE", first)
        return f"{key}:{self._value(depth)}"

    def _deeper(self, depth: int) -> int:
        if depth >= limits.FILE_DEPTH_MAX:
            raise self._error(TOO_DEEP)
        return depth + 1

    def _value(self, depth: int) -> str:
        first = self._token
        kind = self._kind
        if kind not in ("{", "["):
            text = self._scalar()
        else:
            depth = self._deeper(depth)
            self._advance()
            text = self._members(depth) if kind == "{" else self._items(depth)
            closer = "}" if kind == "{" else "]"
            if self._kind == "end":
                raise self._error(f"{kind} is never closed", first)
            if self._kind != closer:
                raise self._error("expected KEY = VALUE, or }" if kind == "{" else "expected a comma, or ]")
        self._advance()
        return text

    def _items(self, depth: int) -> str:
        items = []
        while self._kind not in ("]", "end"):
            items.append(self._value(depth))
            if self._kind != ",":
                break
            self._advance()
        return "[" + ",".join(items) + "]"

    def _scalar(self) -> str:
        token = self._token
        kind = self._kind
        if kind == "number":
            try:
                return str(_number(token["number"]))
            except ValueError:
                raise self._error("invalid number; put a duration or an address in double quotes") from None
        if kind == "string":
            return json.dumps(self._string())
        if kind == "heredoc":
            return json.dumps(_unindent(token["lines"], token["indent"] if token["unindent"] else ""))
        if token["name"] in ("true", "false"):
            return token["name"]
        raise self._error("put the value in double quotes" if kind == "name" else f"expected {_VALUE}")

    def _string(self) -> str:
        text = self._token["string"][1:-1]
        try:
            return _ESCAPE.sub(_unescape, text.encode()).decode() if "\\" in text else text
        except ValueError, KeyError, OverflowError:
            raise self._error("unknown escape sequence; write a backslash as \\\\") from None


def _unescape(match: re.Match[bytes]) -> bytes:
    """Return the bytes of one of Go's escape sequences. The text within ``${}`` stays as it is."""
    if byte := match["byte"]:
        return bytes([int(byte[1:], 16) if byte.startswith(b"x") else int(byte, 8)])
    if code := match["code"]:
        return chr(int(code[1:], 16)).encode()
    if letter := match["letter"]:
        return bytes([_LETTERS[ord(letter)]])
    return match[0]


def _number(text: str) -> float:
    """Parse a number as Go does: ``0x`` starts a hexadecimal one, and ``0`` an octal one. Raises ValueError."""
    digits = text.removeprefix("-")
    if digits.isdecimal():
        return int(text, 8 if digits.startswith("0") else 10)
    if digits.startswith(("0x", "0X")):
        return int(text, 16)
    number = float(text)
    if not math.isfinite(number):
        raise ValueError("out of range")
    return number


def _unindent(text: str, indent: str) -> str:
    """Remove the indentation of a heredoc's closing marker, if every line has it."""
    lines = text.split("\n")[:-1]
    if not all(line.startswith(indent) for line in lines):
        return text
    return "".join(f"{line.removeprefix(indent)}\n" for line in lines)


def to_json(text: str) -> str:
    """Return a text as JSON. Raises ValueError."""
    return _Parser(text).document()
