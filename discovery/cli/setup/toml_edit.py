"""Change strings, booleans and lists of strings in a TOML text, and keep its comments and layout. No I/O.

The parser decides what each edit means, so the edits need to know little of the syntax.
"""

from __future__ import annotations

import contextlib
import json
import re
import tomllib
from collections.abc import Callable, Sequence
from typing import Final

Key = tuple[str, ...]

_WORD: Final = re.compile(r"""(["'])([^"'\s\\]*)\1(\s*,)?""")
_PROBE: Final = "\x00"


def map_strings(text: str, change: Callable[[Key, str], Sequence[str]]) -> str:
    """Replace the string values that have no spaces, quotes or escapes.

    Args:
        change: takes the key and the value, and returns the new value. In an array it may return none or several.
    """

    def replace(match: re.Match[str]) -> str:
        comma = match[3] or ""
        try:
            key = _find_probe(tomllib.loads(text[: match.start()] + json.dumps(_PROBE) + comma + text[match.end() :]))
        except tomllib.TOMLDecodeError:  # it is part of another string
            key = None
        values = [match[2]] if key is None else list(change(key, match[2]))
        return match[0] if values == [match[2]] else ", ".join(map(json.dumps, values)) + comma * bool(values)

    return _WORD.sub(replace, text)


def _find_probe(value: object, key: Key = ()) -> Key | None:
    if isinstance(value, dict):
        return next(filter(None, (_find_probe(item, (*key, name)) for name, item in value.items())), None)
    return key if value == _PROBE or (isinstance(value, list) and _PROBE in value) else None


def put(text: str, table: str, key: str, value: str | bool | list[str]) -> str:
    """Set a value in a top-level table. Raises ValueError if the table is written in a form that prevents it."""
    expected = tomllib.loads(text)
    expected.setdefault(table, {})[key] = value
    line = f"{key} = {json.dumps(value)}"
    strings = value if isinstance(value, list) else [str(value)]
    replacements = iter([strings])  # the first old string takes them all
    assignments = re.finditer(rf"(?m)^[ \t]*(?:{table}\.)?{key}[ \t]*=[ \t]*(.*)$", text)
    candidates = (
        map_strings(text, lambda found, old: next(replacements, []) if found == (table, key) else [old]),
        *(text[: match.start(1)] + json.dumps(value) + text[match.end(1) :] for match in assignments),
        re.sub(rf"(?m)^[ \t]*\[[ \t]*{table}[ \t]*\].*$", lambda header: f"{header[0]}\n{line}", text),
        f"{text.rstrip()}\n\n[{table}]\n{line}\n",
        re.sub(rf"(?m)^{table}\.", lambda first: f"{table}.{line}\n{first[0]}", text, count=1),
        re.sub(rf"(?m)^{table}[ \t]*=[ \t]*\{{", lambda start: f"{start[0]} {line},", text),
    )
    for candidate in candidates:
        with contextlib.suppress(tomllib.TOMLDecodeError):
            if tomllib.loads(candidate) == expected:
                return candidate
    raise ValueError(f"cannot add {line} to the table [{table}]")
