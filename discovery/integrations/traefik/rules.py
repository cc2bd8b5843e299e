"""Find the host names and paths that the rule of a Traefik router matches. No I/O."""

import functools
import itertools
import re
from collections.abc import Iterator
from typing import Final, NamedTuple

from discovery.base.reserved_keys import route_keys

_WORD: Final = re.compile(r'`[^`]*`|"(?:[^"\\]|\\.)*"|&&|\|\||\w+|\S')
_HOST_MATCHERS: Final = ("host", "hostheader", "hostsni")  # Traefik ignores their case
_PATH_MATCHERS: Final = ("path", "pathprefix")
_DEPTH_MAX: Final = 32
_PLACES_MAX: Final = 1_024


class Place(NamedTuple):
    """A host name with a path. An empty one stands for any."""

    host: str = ""
    path: str = ""


class _Unreadable(Exception):
    """The rule is invalid, or too large to expand."""


@functools.lru_cache(maxsize=4_096)
def places(rule: str) -> frozenset[Place]:
    """Return the places with a host name that a rule matches. Other conditions, such as a method, are ignored."""
    words = _WORD.findall(rule)
    parser = _Parser(words)
    try:
        found = parser.alternatives(0)
        parser.expect("")
    except _Unreadable:  # Traefik may still accept it, so it counts for the whole of each name in it
        found = set(_mentioned_hosts(words))
    return frozenset(place for place in found if route_keys.is_host_name(place.host))


def _mentioned_hosts(words: list[str]) -> Iterator[Place]:
    matcher = ""
    for word in words:
        if word.isalpha():
            matcher = word.lower()
        elif matcher in _HOST_MATCHERS and word[0] in '`"':
            yield _place(matcher, word)


def _place(matcher: str, literal: str) -> Place:
    text = literal[1:-1]
    if matcher in _HOST_MATCHERS:
        return Place(host=route_keys.host_name(text))
    if matcher == "pathregexp":
        return Place(path=f"~{text}")
    return Place(path=text.rstrip("/")) if matcher in _PATH_MATCHERS else Place()


class _Parser:
    """Expands ``&&``, ``||``, ``!`` and parentheses."""

    def __init__(self, words: list[str]) -> None:
        self._words = iter(words)
        self._next = next(self._words, "")

    def _take(self) -> str:
        word, self._next = self._next, next(self._words, "")
        return word

    def expect(self, word: str) -> None:
        if self._take() != word:
            raise _Unreadable

    def alternatives(self, depth: int) -> set[Place]:
        found = self._conjunction(depth)
        while self._next == "||":
            self._take()
            found |= self._conjunction(depth)
        return found

    def _conjunction(self, depth: int) -> set[Place]:
        found = self._operand(depth)
        while self._next == "&&":
            self._take()
            others = self._operand(depth)
            if len(found) * len(others) > _PLACES_MAX:
                raise _Unreadable
            pairs = itertools.product(found, others)
            found = {Place(one.host or other.host, max(one.path, other.path, key=len)) for one, other in pairs}
        return found

    def _operand(self, depth: int) -> set[Place]:
        if depth > _DEPTH_MAX:
            raise _Unreadable
        word = self._take()
        if word == "!":
            self._operand(depth + 1)
            return {Place()}
        if word == "(":
            found = self.alternatives(depth + 1)
            self.expect(")")
            return found

        self.expect("(")
        found = {_place(word.lower(), self._take())}
        while self._next == ",":
            self._take()
            found.add(_place(word.lower(), self._take()))
        self.expect(")")
        return found
