"""Consul's ``filter=`` expressions: text to a predicate over the objects that are answered. Pure.

Source: Consul's documentation, "Filtering" (the language of go-bexpr)::

    expression  =  and { "or" and }
    and         =  not { "and" not }
    not         =  "not" not  |  "(" expression ")"  |  match
    match       =  selector ("==" | "!=") value
                |  selector "is" ["not"] "empty"
                |  selector ["not"] ("contains" | "matches") value
                |  value ["not"] "in" selector
    selector    =  name { "." name | "[" text "]" }
    value       =  "text"  |  `text`  |  name  |  number

A field that is not there is an error, as is a comparison that its type cannot make: a filter that was passed over would
answer what nobody asked for. A key that a map lacks equals nothing.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NoReturn

from discovery import limits
from discovery.api.consul.protocol.request import reject

Predicate = Callable[[Mapping[str, Any]], bool]
Fields = Mapping[str, Any]
"""What may be selected: a name to ``str``, ``int``, ``bool``, :data:`STRING_LIST`, :data:`STRING_MAP`, :data:`OBJECT_LIST`, or more."""

Selector = tuple[Callable[[Any], Any], Any, str]
"""How to get at a value, its type, and the selector's text."""

STRING_LIST: Final = "list of strings"
STRING_MAP: Final = "map of strings"
OBJECT_LIST: Final = "list of objects"

_TOKEN: Final = re.compile(
    r"""\s*(?:(?P<text>"(?:[^"\\]|\\.)*"|`[^`]*`)|(?P<op>==|!=|[().\[\]])|(?P<word>[^\s"'`().\[\]=!]+))"""
)
_KEYWORDS: Final = frozenset({"and", "or", "not", "in", "is", "empty", "contains", "matches"})
_ABSENT: Final = object()


def parse(text: str, fields: Fields) -> Predicate:
    """The predicate that ``text`` says; everything for an empty one.

    Raises:
        Refusal: 400, with what is wrong and where.
    """
    if len(text) > limits.CONSUL_FILTER_CHARS_MAX:
        reject(
            f"Failed to create boolean expression evaluator: longer than {limits.CONSUL_FILTER_CHARS_MAX} characters"
        )
    if not text.strip():
        return lambda _: True
    return _Parser(_tokenize(text), fields).parse()


def _fail(what: str) -> NoReturn:
    reject(f"Failed to create boolean expression evaluator: {what}")


def _tokenize(text: str) -> list[tuple[str, str]]:
    """(kind, text) of each token: ``text``, ``op``, ``word`` or ``end``."""
    found: list[tuple[str, str]] = []
    place = 0
    while text[place:].strip():
        match = _TOKEN.match(text, place)
        if match is None:
            _fail(f"{text[place : place + 20].strip()!r} cannot be read at {place}")
        kind = match.lastgroup or ""
        found.append((kind, match[kind]))
        place = match.end()
    return [*found, ("end", "the end")]


class _Parser:
    """Recursive descent over the tokens; parentheses and ``not`` are bounded in depth."""

    def __init__(self, tokens: Sequence[tuple[str, str]], fields: Fields) -> None:
        self._tokens = tokens
        self._fields = fields
        self._position = 0
        self._depth = 0

    def parse(self) -> Predicate:
        found = self._or()
        if self._tokens[self._position][0] != "end":
            _fail(f"nothing is expected before {self._tokens[self._position][1]!r}")
        return found

    # Tokens

    def _accept(self, *texts: str) -> bool:
        """Whether these words or operators come next; takes them if so."""
        upcoming = self._tokens[self._position : self._position + len(texts)]
        if [text for kind, text in upcoming if kind != "text"] != list(texts):
            return False
        self._position += len(texts)
        return True

    def _take(self) -> tuple[str, str]:
        token = self._tokens[self._position]
        if token[0] == "end":
            _fail("more is expected at the end")
        self._position += 1
        return token

    # Grammar

    def _or(self) -> Predicate:
        found = [self._and()]
        while self._accept("or"):
            found.append(self._and())
        return found[0] if len(found) == 1 else lambda one: any(part(one) for part in found)

    def _and(self) -> Predicate:
        found = [self._not()]
        while self._accept("and"):
            found.append(self._not())
        return found[0] if len(found) == 1 else lambda one: all(part(one) for part in found)

    def _not(self) -> Predicate:
        self._depth += 1
        if self._depth > limits.CONSUL_FILTER_DEPTH_MAX:
            _fail(f"nested deeper than {limits.CONSUL_FILTER_DEPTH_MAX}")
        try:
            if self._accept("not"):
                inner = self._not()
                return lambda one: not inner(one)
            if self._accept("("):
                inner = self._or()
                if not self._accept(")"):
                    _fail(f"')' is expected, not {self._tokens[self._position][1]!r}")
                return inner
            return self._match()
        finally:
            self._depth -= 1

    def _match(self) -> Predicate:
        start = self._position
        kind, _ = self._take()
        negated_in = self._tokens[self._position][1] == "not" and self._tokens[
            self._position + 1 : self._position + 2
        ] == [("word", "in")]
        if self._tokens[self._position] == ("word", "in") or negated_in:
            self._position = start
            value = self._value()
            positive = not self._accept("not", "in")
            if positive:
                self._accept("in")
            return _negate_unless(self._contains(self._selector(), value), positive)
        if kind == "text":
            _fail(f"'in' is expected after {self._tokens[start][1]}")
        self._position = start
        return self._comparison(self._selector())

    def _comparison(self, selected: Selector) -> Predicate:
        operators: tuple[tuple[tuple[str, ...], Callable[[Selector, str], Predicate], bool], ...] = (
            (("==",), self._equals, True),
            (("!=",), self._equals, False),
            (("contains",), self._contains, True),
            (("not", "contains"), self._contains, False),
            (("matches",), self._matches, True),
            (("not", "matches"), self._matches, False),
        )
        for words, make, positive in operators:
            if self._accept(*words):
                return _negate_unless(make(selected, self._value()), positive)
        if self._accept("is", "empty"):
            return self._empty(selected)
        if self._accept("is", "not", "empty"):
            return _negate_unless(self._empty(selected), False)
        _fail(f"an operator is expected after {selected[2]}, not {self._tokens[self._position][1]!r}")

    def _value(self) -> str:
        kind, text = self._take()
        if kind == "text":
            return text[1:-1] if text[0] == "`" else re.sub(r"\\(.)", r"\1", text[1:-1])
        if kind == "op" or text in _KEYWORDS:
            _fail(f"a value is expected, not {text!r}")
        while (
            self._tokens[self._position] == ("op", ".") and self._tokens[self._position + 1][0] == "word"
        ):  # 1.5, web.v2
            text += "." + self._tokens[self._position + 1][1]
            self._position += 2
        return text

    def _selector(self) -> Selector:
        names = [self._name()]
        while True:
            if self._accept("."):
                names.append(self._name())
            elif self._accept("["):
                names.append(self._value())
                if not self._accept("]"):
                    _fail(f"']' is expected, not {self._tokens[self._position][1]!r}")
            else:
                break
        shown = ".".join(names)
        return (lambda one: _get(one, names)), self._type(names, shown), shown

    def _name(self) -> str:
        kind, text = self._take()
        if kind != "word" or text in _KEYWORDS:
            _fail(f"the name of a field is expected, not {text!r}")
        return text

    def _type(self, names: Sequence[str], shown: str) -> Any:
        known: Any = self._fields
        for place, name in enumerate(names):
            if known == STRING_MAP and place == len(names) - 1:
                return str
            if not isinstance(known, Mapping) or name not in known:
                _fail(f"Selector {shown!r} is not valid")
            known = known[name]
        return known

    # Comparisons: each knows the types it takes

    def _equals(self, selected: Selector, value: str) -> Predicate:
        get, kind, shown = selected
        wanted: Any = value
        if kind is int:
            if not re.fullmatch(r"-?[0-9]{1,19}", value):
                _fail(f"{shown} is a number, {value!r} is none")
            wanted = int(value)
        elif kind is bool:
            if value not in ("true", "false"):
                _fail(f"{shown} is true or false, {value!r} is neither")
            wanted = value == "true"
        elif kind is not str:
            _fail(f"{shown} is a {_type_name(kind)}, which == and != do not compare")
        return lambda one: bool(get(one) == wanted)

    def _contains(self, selected: Selector, value: str) -> Predicate:
        get, kind, shown = selected
        if kind not in (str, STRING_LIST, STRING_MAP):
            _fail(f"{shown} is a {_type_name(kind)}, in which nothing can be")
        return lambda one: (found := get(one)) is not _ABSENT and value in (found or ())

    def _matches(self, selected: Selector, value: str) -> Predicate:
        _, _, shown = selected
        _fail(f"'matches' is not supported, as a pattern may take for ever: {shown}; use ==, contains or in")

    def _empty(self, selected: Selector) -> Predicate:
        get, kind, shown = selected
        if kind not in (str, STRING_LIST, STRING_MAP, OBJECT_LIST):
            _fail(f"{shown} is a {_type_name(kind)}, which is never empty")
        return lambda one: (found := get(one)) is _ABSENT or not found


def _negate_unless(predicate: Predicate, positive: bool) -> Predicate:
    return predicate if positive else lambda one: not predicate(one)


def _type_name(kind: Any) -> str:
    if isinstance(kind, str):
        return kind
    return "object" if isinstance(kind, Mapping) else {str: "string", int: "number", bool: "boolean"}[kind]


def _get(one: Any, names: Sequence[str]) -> Any:
    for name in names:
        if not isinstance(one, Mapping) or name not in one:
            return _ABSENT
        one = one[name]
    return one
