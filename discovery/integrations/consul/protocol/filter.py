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
that the client did not want. A key that is missing from a map equals no value. A selector that leads through a list,
such as ``Checks.Status``, matches if any item does; this holds for negative operators such as ``!=`` too.
"""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final, NoReturn

import msgspec

from discovery.base import limits
from discovery.base.syntax.regexp import Regexp, RegexpError
from discovery.cluster.catalog.fields import reject

Predicate = Callable[[Mapping[str, Any]], bool]
Fields = Mapping[str, Any]
"""The selectable fields and their types: ``str``, ``int``, ``bool``, :class:`ListOf`, :class:`MapOf` or more fields."""
_Test = Callable[[Any], bool]


class ListOf(msgspec.Struct, frozen=True):
    """The type of a list."""

    item: Any


class MapOf(msgspec.Struct, frozen=True):
    """The type of an object whose keys the client chose."""

    item: Any


class _Selector(msgspec.Struct, frozen=True):
    """A path from a response object to values of the type ``kind``."""

    root: Fields
    names: Sequence[str]
    kind: Any

    @property
    def path(self) -> str:
        return ".".join(self.names)

    def predicate(self, test: _Test, positive: bool) -> Predicate:
        """Return a predicate that holds if ``test`` gives ``positive`` for some selected value."""
        return lambda item: any(test(value) == positive for value in _select(item, self.root, self.names))


STRING_LIST: Final = ListOf(str)
STRING_MAP: Final = MapOf(str)

_PATTERNS_MAX: Final = 8  # per filter, because compiling one does not yield to other requests
_BOOLEANS: Final = {
    **dict.fromkeys(("1", "t", "T", "true", "True", "TRUE"), True),
    **dict.fromkeys(("0", "f", "F", "false", "False", "FALSE"), False),
}
_ESCAPE: Final = re.compile(r"\\(x[0-9A-Fa-f]{2}|u[0-9A-Fa-f]{4}|.)")
_CONTROLS: Final = {"n": "\n", "r": "\r", "t": "\t"}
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
        _fail(f"longer than {limits.CONSUL_FILTER_CHARS_MAX} characters")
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
        self._patterns = 0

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
            selector = self._selector()
            return selector.predicate(self._contains(selector, value), positive)
        if kind == "text":
            _fail(f"expected 'in' after {self._tokens[start][1]}")
        self._position = start
        return self._comparison(self._selector())

    def _comparison(self, selector: _Selector) -> Predicate:
        operators: tuple[tuple[tuple[str, ...], Callable[[_Selector, str], _Test], bool], ...] = (
            (("==",), self._equals, True),
            (("!=",), self._equals, False),
            (("contains",), self._contains, True),
            (("not", "contains"), self._contains, False),
            (("matches",), self._matches, True),
            (("not", "matches"), self._matches, False),
        )
        for words, build, positive in operators:
            if self._accept(*words):
                return selector.predicate(build(selector, self._value(is_pattern="matches" in words)), positive)
        if (positive := self._accept("is", "empty")) or self._accept("is", "not", "empty"):
            return selector.predicate(self._empty(selector), positive)
        _fail(f"expected an operator after {selector.path}, got {self._peek()[1]!r}")

    def _value(self, *, is_pattern: bool = False) -> str:
        kind, text = self._take()
        if kind == "text":
            return text[1:-1] if text[0] == "`" else _unescape(text[1:-1], keep_unknown=is_pattern)
        if kind == "op" or text in _KEYWORDS:
            _fail(f"expected a value, got {text!r}")
        while self._peek() == ("op", ".") and self._peek(1)[0] == "word":  # 1.5, web.v2
            text += "." + self._peek(1)[1]
            self._position += 2
        return text

    def _selector(self) -> _Selector:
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
        return _Selector(self._fields, names, self._type(names))

    def _name(self) -> str:
        kind, text = self._take()
        if kind != "word" or text in _KEYWORDS:
            _fail(f"expected a field name, got {text!r}")
        return text

    def _type(self, names: Sequence[str]) -> Any:
        kind: Any = self._fields
        for name in names:
            kind = kind.item if isinstance(kind, ListOf) else kind
            if isinstance(kind, MapOf):
                kind = kind.item
            elif isinstance(kind, Mapping) and name in kind:
                kind = kind[name]
            else:
                _fail(f"Selector {'.'.join(names)!r} is not valid")
        return kind

    # Comparisons. Each validates the type of its field.

    def _equals(self, selector: _Selector, value: str) -> _Test:
        expected: object = value
        if selector.kind is int:
            if not re.fullmatch(r"-?[0-9]{1,19}", value):
                _fail(f"{selector.path} is a number, but {value!r} is not an integer")
            expected = int(value)
        elif selector.kind is bool:
            if value not in _BOOLEANS:
                _fail(f"{selector.path} is a boolean, but {value!r} is neither true nor false")
            expected = _BOOLEANS[value]
        elif selector.kind is not str:
            _fail_type("== and !=", selector)
        return lambda field: bool(field == expected)

    def _contains(self, selector: _Selector, value: str) -> _Test:
        if not (selector.kind in (str, STRING_LIST) or isinstance(selector.kind, MapOf)):
            _fail_type("'in' and 'contains'", selector)
        return lambda field: field is not _ABSENT and value in field

    def _matches(self, selector: _Selector, value: str) -> _Test:
        if selector.kind is not str:
            _fail_type("'matches'", selector)
        self._patterns += 1
        if self._patterns > _PATTERNS_MAX:
            _fail(f"more than {_PATTERNS_MAX} regular expressions: combine them with |")
        try:
            pattern = Regexp(value)
        except RegexpError as error:
            _fail(str(error))
        return lambda field: field is not _ABSENT and pattern.matches(field)

    def _empty(self, selector: _Selector) -> _Test:
        if not (selector.kind is str or isinstance(selector.kind, ListOf | MapOf)):
            _fail_type("'is empty'", selector)
        return lambda field: field is _ABSENT or not field


def _fail_type(operators: str, selector: _Selector) -> NoReturn:
    _fail(f"{operators} cannot be applied to {selector.path} (type {_type_name(selector.kind)})")


def _type_name(kind: Any) -> str:
    if isinstance(kind, ListOf | MapOf):
        return f"{'list' if isinstance(kind, ListOf) else 'map'} of {_type_name(kind.item)}s"
    return "object" if isinstance(kind, Mapping) else {str: "string", int: "number", bool: "boolean"}[kind]


def _unescape(text: str, *, keep_unknown: bool) -> str:
    r"""Resolve the escapes of a Go string. A pattern keeps the others, so that ``"\d"`` still means a digit."""

    def resolve(match: re.Match[str]) -> str:
        code = match[1]
        if len(code) > 1:
            return chr(int(code[1:], 16))
        return _CONTROLS.get(code, match[0] if keep_unknown and code not in '"\\' else code)

    return _ESCAPE.sub(resolve, text)


def _select(value: Any, kind: Any, names: Sequence[str]) -> Iterator[Any]:
    """Yield the values at a path. A field that the response omits has the zero value of its type, as in Go."""
    if not names:
        yield value if value is not None else kind() if isinstance(kind, type) else ()
    elif isinstance(kind, ListOf):
        for item in value or ():
            yield from _select(item, kind.item, names)
    elif not isinstance(kind, MapOf):
        yield from _select((value or {}).get(names[0]), kind[names[0]], names[1:])
    elif names[0] in (value or ()):
        yield from _select(value[names[0]], kind.item, names[1:])
    else:
        yield _ABSENT
