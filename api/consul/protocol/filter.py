"""Compile a Consul ``filter=`` expression into a predicate over response objects. No I/O.

The grammar is that of go-bexpr (Consul documentation, "Filtering")::

    expression  =  and { "or" and }
    and         =  not { "and" not }
    not         =  "not" not  |  "(" expression ")"  |  match
    match       =  selector ("==" | "!=") value
                |  selector "is" ["not"] "empty"
                |  selector ["not"] ("contains" | "matches") value
                |  value ["not"] "in" selector
    selector    =  name { "." name | "[" text "]" }
    value       =  "text"  |  `text`  |  name  |  number

An unknown field, or a comparison that the field's type does not support, is an error: ignoring it would return results
that the client did not want. A key that is missing from a map equals no value.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NoReturn

from discovery import limits
from discovery.api.consul.protocol.request import reject

Predicate = Callable[[Mapping[str, Any]], bool]
Fields = Mapping[str, Any]
"""The selectable fields. Each maps to ``str``, ``int``, ``bool``, one of the constants below, or nested fields."""

Selector = tuple[Callable[[Any], Any], Any, str]
"""A getter for the selected value, the value's type, and the selector's text."""

STRING_LIST: Final = "list of strings"
STRING_MAP: Final = "map of strings"
OBJECT_LIST: Final = "list of objects"

_TOKEN: Final = re.compile(
    r"""\s*(?:(?P<text>"(?:[^"\\]|\\.)*"|`[^`]*`)|(?P<op>==|!=|[().\[\]])|(?P<word>[^\s"'`().\[\]=!]+))"""
)
_KEYWORDS: Final = frozenset({"and", "or", "not", "in", "is", "empty", "contains", "matches"})
_ABSENT: Final = object()


def parse(text: str, fields: Fields) -> Predicate:
    """Compile a filter expression. An empty expression matches everything.

    Raises:
        ConsulError: with status 400 if the expression is invalid.
    """
    if len(text) > limits.CONSUL_FILTER_CHARS_MAX:
        reject(
            f"Failed to create boolean expression evaluator: longer than {limits.CONSUL_FILTER_CHARS_MAX} characters"
        )
    if not text.strip():
        return lambda _: True
    return _Parser(_tokenize(text), fields).parse()


def _fail(reason: str) -> NoReturn:
    reject(f"Failed to create boolean expression evaluator: {reason}")


def _tokenize(text: str) -> list[tuple[str, str]]:
    """Return the kind and text of each token. The kinds are ``text``, ``op``, ``word`` and ``end``."""
    tokens: list[tuple[str, str]] = []
    position = 0
    while text[position:].strip():
        match = _TOKEN.match(text, position)
        if match is None:
            _fail(f"invalid token {text[position : position + 20].strip()!r} at position {position}")
        kind = match.lastgroup or ""
        tokens.append((kind, match[kind]))
        position = match.end()
    return [*tokens, ("end", "the end")]


class _Parser:
    """A recursive descent parser. The nesting depth of parentheses and ``not`` is limited."""

    def __init__(self, tokens: Sequence[tuple[str, str]], fields: Fields) -> None:
        self._tokens = tokens
        self._fields = fields
        self._position = 0
        self._depth = 0

    def parse(self) -> Predicate:
        predicate = self._or()
        if self._peek()[0] != "end":
            _fail(f"unexpected {self._peek()[1]!r}")
        return predicate

    # Tokens

    def _peek(self, ahead: int = 0) -> tuple[str, str]:
        """Return an upcoming token. The list ends with an ``end`` token, so any other token has a successor."""
        return self._tokens[self._position + ahead]

    def _accept(self, *texts: str) -> bool:
        """Consume these keywords or operators if they come next, and return whether they did."""
        upcoming = self._tokens[self._position : self._position + len(texts)]
        if [text for kind, text in upcoming if kind != "text"] != list(texts):
            return False
        self._position += len(texts)
        return True

    def _take(self) -> tuple[str, str]:
        token = self._peek()
        if token[0] == "end":
            _fail("unexpected end of expression")
        self._position += 1
        return token

    # Grammar

    def _or(self) -> Predicate:
        parts = [self._and()]
        while self._accept("or"):
            parts.append(self._and())
        return parts[0] if len(parts) == 1 else lambda item: any(part(item) for part in parts)

    def _and(self) -> Predicate:
        parts = [self._not()]
        while self._accept("and"):
            parts.append(self._not())
        return parts[0] if len(parts) == 1 else lambda item: all(part(item) for part in parts)

    def _not(self) -> Predicate:
        self._depth += 1
        if self._depth > limits.CONSUL_FILTER_DEPTH_MAX:
            _fail(f"nested deeper than {limits.CONSUL_FILTER_DEPTH_MAX}")
        try:
            if self._accept("not"):
                inner = self._not()
                return lambda item: not inner(item)
            if self._accept("("):
                inner = self._or()
                if not self._accept(")"):
                    _fail(f"expected ')', got {self._peek()[1]!r}")
                return inner
            return self._match()
        finally:
            self._depth -= 1

    def _match(self) -> Predicate:
        start = self._position
        kind, _ = self._take()
        negated_in = self._peek()[1] == "not" and self._peek(1) == ("word", "in")
        if self._peek() == ("word", "in") or negated_in:
            self._position = start
            value = self._value()
            positive = not self._accept("not", "in")
            if positive:
                self._accept("in")
            return _negate_unless(self._contains(self._selector(), value), positive)
        if kind == "text":
            _fail(f"expected 'in' after {self._tokens[start][1]}")
        self._position = start
        return self._comparison(self._selector())

    def _comparison(self, selector: Selector) -> Predicate:
        operators: tuple[tuple[tuple[str, ...], Callable[[Selector, str], Predicate], bool], ...] = (
            (("==",), self._equals, True),
            (("!=",), self._equals, False),
            (("contains",), self._contains, True),
            (("not", "contains"), self._contains, False),
            (("matches",), self._matches, True),
            (("not", "matches"), self._matches, False),
        )
        for words, build, positive in operators:
            if self._accept(*words):
                return _negate_unless(build(selector, self._value()), positive)
        if self._accept("is", "empty"):
            return self._empty(selector)
        if self._accept("is", "not", "empty"):
            return _negate_unless(self._empty(selector), False)
        _fail(f"expected an operator after {selector[2]}, got {self._peek()[1]!r}")

    def _value(self) -> str:
        kind, text = self._take()
        if kind == "text":
            return text[1:-1] if text[0] == "`" else re.sub(r"\\(.)", r"\1", text[1:-1])
        if kind == "op" or text in _KEYWORDS:
            _fail(f"expected a value, got {text!r}")
        while self._peek() == ("op", ".") and self._peek(1)[0] == "word":  # 1.5, web.v2
            text += "." + self._peek(1)[1]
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
                    _fail(f"expected ']', got {self._peek()[1]!r}")
            else:
                break
        path = ".".join(names)
        return (lambda item: _get(item, names)), self._type(names, path), path

    def _name(self) -> str:
        kind, text = self._take()
        if kind != "word" or text in _KEYWORDS:
            _fail(f"expected a field name, got {text!r}")
        return text

    def _type(self, names: Sequence[str], path: str) -> Any:
        kind: Any = self._fields
        for position, name in enumerate(names):
            if kind == STRING_MAP and position == len(names) - 1:
                return str
            if not isinstance(kind, Mapping) or name not in kind:
                _fail(f"Selector {path!r} is not valid")
            kind = kind[name]
        return kind

    # Comparisons. Each validates the type of its field.

    def _equals(self, selector: Selector, value: str) -> Predicate:
        get, kind, path = selector
        expected: Any = value
        if kind is int:
            if not re.fullmatch(r"-?[0-9]{1,19}", value):
                _fail(f"{path} is a number, but {value!r} is not an integer")
            expected = int(value)
        elif kind is bool:
            if value not in ("true", "false"):
                _fail(f"{path} is a boolean, but {value!r} is neither true nor false")
            expected = value == "true"
        elif kind is not str:
            _fail(f"== and != cannot be applied to {path} (type {_type_name(kind)})")
        return lambda item: bool(get(item) == expected)

    def _contains(self, selector: Selector, value: str) -> Predicate:
        get, kind, path = selector
        if kind not in (str, STRING_LIST, STRING_MAP):
            _fail(f"'in' and 'contains' cannot be applied to {path} (type {_type_name(kind)})")
        return lambda item: (field := get(item)) is not _ABSENT and value in (field or ())

    def _matches(self, selector: Selector, value: str) -> Predicate:
        _, _, path = selector
        _fail(
            f"'matches' is not supported because a pattern can take unbounded time: test {path} with ==, contains or in"
        )

    def _empty(self, selector: Selector) -> Predicate:
        get, kind, path = selector
        if kind not in (str, STRING_LIST, STRING_MAP, OBJECT_LIST):
            _fail(f"'is empty' cannot be applied to {path} (type {_type_name(kind)})")
        return lambda item: (field := get(item)) is _ABSENT or not field


def _negate_unless(predicate: Predicate, positive: bool) -> Predicate:
    return predicate if positive else lambda item: not predicate(item)


def _type_name(kind: Any) -> str:
    if isinstance(kind, str):
        return kind
    return "object" if isinstance(kind, Mapping) else {str: "string", int: "number", bool: "boolean"}[kind]


def _get(value: Any, names: Sequence[str]) -> Any:
    for name in names:
        if not isinstance(value, Mapping) or name not in value:
            return _ABSENT
        value = value[name]
    return value
