"""Convert HCL to JSON, as the child process ``python -m discovery.definitions.hcl``.

The parser is optional and large, so the daemon does not import it. The input is a JSON list of texts. The output has
``{"json": TEXT}`` or ``{"error": TEXT}`` for each. Older daemons start this module too, so that format must not change.

Consul reads HCL 1, and python-hcl2 reads HCL 2, which has templates in strings, no commas or quoted keys in blocks, and
keeps only the last of repeated keys. Each name and string is therefore replaced with a unique identifier first.
"""

from __future__ import annotations

import json
import re
import sys
import textwrap
from typing import Any, Final

import hcl2
from hcl2.utils import SerializationOptions
from lark.exceptions import LarkError

_TOKEN: Final = re.compile(
    r"""(?P<comment>(?:\#|//)[^\n]*|/\*.*?\*/)
    |<<(?P<indented>-?)(?P<marker>\w+)[ \t]*\n(?P<heredoc>.*?)^[ \t]*(?P=marker)[ \t]*$
    |(?P<string>"(?:\$\{[^{}\n]*\}|\\.|[^"\\\n])*+")
    |(?P<literal>(?:true|false)\b(?![-.])|-?[0-9][\w.+-]*)
    |(?P<name>[^\W\d][\w.-]*)
    |(?P<punctuation>[][{},=])
    |(?P<other>\S)""",
    re.VERBOSE | re.DOTALL | re.MULTILINE,
)
_OPTIONS: Final = SerializationOptions(with_comments=False, explicit_blocks=False)


class _Document:
    """One text. Its methods raise ValueError with the line, and without any value, which could be a secret."""

    def __init__(self, text: str) -> None:
        self._text = text
        self._tokens: dict[str, re.Match[str]] = {}
        self._open: list[re.Match[str]] = []

    def to_json(self) -> str:
        masked = _TOKEN.sub(self._mask, self._text)
        if self._open:
            raise self._error(self._open[-1], f"{self._open[-1][0]} is never closed")
        try:
            return self._encode(hcl2.loads(re.sub(r"[^\S\n]", " ", masked), serialization_options=_OPTIONS))
        except LarkError as error:
            raise ValueError(f"line {max(1, getattr(error, 'line', 1))}: invalid HCL: expected KEY = VALUE") from None

    def _error(self, token: re.Match[str], reason: str) -> ValueError:
        line = self._text.count("\n", 0, token.start()) + 1
        return ValueError(f"line {line}: invalid HCL: {reason}")

    def _mask(self, token: re.Match[str]) -> str:
        """Return the replacement of a token, with the same number of lines."""
        text, kind = token[0], token.lastgroup
        if kind == "other":
            raise self._error(token, "a string is never closed" if text == '"' else f"unexpected {text!r}")
        if text in ("[", "{"):
            self._open.append(token)
        elif text in ("]", "}") and not (self._open and self._open.pop()[0] + text in ("[]", "{}")):
            raise self._error(token, f"unexpected {text!r}")
        elif text == "," and not (self._open and self._open[-1][0] == "["):
            return " "
        if kind in ("punctuation", "literal"):
            return text
        name = ""
        if kind != "comment":
            self._tokens[name := f"t{len(self._tokens)}"] = token
        return f" {name} " + "\n" * text.count("\n")

    def _encode(self, value: Any) -> str:
        if isinstance(value, dict):
            pairs = (f"{json.dumps(self._string(key))}:{self._encode(item)}" for key, item in value.items())
            return "{" + ",".join(pairs) + "}"
        if isinstance(value, list):
            return "[" + ",".join(map(self._encode, value)) + "]"
        return json.dumps(self._string(value, is_value=True) if isinstance(value, str) else value)

    def _string(self, name: str, *, is_value: bool = False) -> str:
        token = self._tokens.get(name)
        if token is None:
            first = re.search(r"t\d+", name)
            reason = "expected a string, a number, true, false, a list or an object"
            raise self._error(self._tokens[first[0]], reason) if first else ValueError(f"invalid HCL: {reason}")
        if token["heredoc"] is not None:
            return textwrap.dedent(token["heredoc"]) if token["indented"] else token["heredoc"]
        if token["name"] and is_value:
            raise self._error(token, "put the value in double quotes")
        if token["name"]:
            return token["name"]
        try:
            return str(json.loads(re.sub(r'\\.|"', _escape_quote, token[0][1:-1]).join('""'), strict=False))
        except ValueError:
            raise self._error(token, "unknown escape sequence; write a backslash as \\\\") from None


def _escape_quote(match: re.Match[str]) -> str:
    """Escape a bare quote, which a string can have within ``${}``."""
    return '\\"' if match[0] == '"' else match[0]


def convert(text: str) -> dict[str, str]:
    """Return the output for one text."""
    try:
        return {"json": _Document(text).to_json()}
    except ValueError as error:
        return {"error": str(error)}
    except RecursionError:
        return {"error": "is nested too deeply"}


if __name__ == "__main__":
    json.dump([convert(text) for text in json.load(sys.stdin)], sys.stdout)
