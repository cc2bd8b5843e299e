"""Regular expressions from clients, in Go's syntax and matched in linear time by RE2. No I/O.

``google-re2`` has no wheel for musl. The daemon therefore starts without it, and only a request that needs a regular
expression fails.

The library is loaded on first use, because few DNS workers ever need it. Unlike a late import from this package, that
is safe during an upgrade: all its files are loaded together, and it imports nothing of ours.
"""

import importlib
from functools import cache
from types import ModuleType
from typing import Final

PATTERN_CHARS_MAX: Final = 1_024
_MEMORY_BYTES_MAX: Final = 256 * 1024  # per pattern; the library caches the last 128


class RegexpError(ValueError):
    """A pattern that cannot be used. The message is meant for the client that sent it."""


class Regexp:
    """A compiled pattern. As in Go, it matches anywhere in a text unless it is anchored.

    Raises:
        RegexpError: if the pattern is invalid or too large, or the library is not installed.
    """

    __slots__ = ("_compiled",)

    def __init__(self, pattern: str) -> None:
        re2 = _library()
        if re2 is None:
            raise RegexpError("regular expressions need the package google-re2: install it and restart this agent")
        if len(pattern) > PATTERN_CHARS_MAX:
            raise RegexpError(f"regular expression is longer than {PATTERN_CHARS_MAX} characters")
        options = re2.Options()
        options.log_errors, options.max_mem = False, _MEMORY_BYTES_MAX
        try:
            self._compiled = re2.compile(_encode(pattern), options)
        except re2.error as error:
            reason = error.args[0].decode(errors="replace") if isinstance(error.args[0], bytes) else str(error)
            raise RegexpError(f"invalid regular expression {pattern[:60]!r}: {reason.partition(':')[0]}") from None

    def matches(self, text: str) -> bool:
        """Return whether the pattern occurs in ``text``."""
        return self._compiled.search(_encode(text)) is not None

    def groups(self, text: str) -> tuple[str, ...]:
        """Return the first match followed by its groups, or nothing. A group that took no part is empty."""
        match = self._compiled.search(_encode(text))
        return () if match is None else tuple(part.decode(errors="replace") for part in (match[0], *match.groups(b"")))


@cache
def _library() -> ModuleType | None:
    try:
        return importlib.import_module("re2")
    except ImportError:
        return None


def _encode(text: str) -> bytes:
    return text.encode(errors="replace")
