"""Read YAML as kubectl does, with limits on its depth and on what its aliases expand to. No I/O.

kubectl converts the first document to JSON and ignores the rest. So a date or a value with an unknown tag is a string,
and so is every key. An anchor may be defined again. No error quotes the text, which contains secrets.
"""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Callable, Iterator
from typing import Any, Final

import yaml

from discovery import limits
from discovery.syntax import inputs

_PARSER: Final = getattr(yaml, "CBaseLoader", yaml.BaseLoader)  # libyaml has the scanner that Go's was ported from
_STANDARD_TAG: Final = "tag:yaml.org,2002:"
_DIRECTIVES_MAX: Final = 100  # libyaml compares each with all earlier ones
_NULLS: Final = ("", "~", "null", "Null", "NULL")
_BOOLEANS: Final = {
    spelling: value
    for value, words in ((True, ("y", "yes", "true", "on")), (False, ("n", "no", "false", "off")))
    for word in words
    for spelling in (word, word.title(), word.upper())
}
_NUMBER_START: Final = re.compile(r"[-+.0-9][-+.\w]{0,400}", re.ASCII)
_OCTAL: Final = re.compile(r"[-+]?0[0-7]+")
_FLOAT: Final = re.compile(r"[-+]?(\.[0-9]+|[0-9]+(\.[0-9]*)?)([eE][-+]?[0-9]{1,2})?")
_TOO_DEEP: Final = f"must not nest deeper than {limits.FILE_DEPTH_MAX} levels"


class InvalidYaml(ValueError):
    """A text is malformed or exceeds a limit. The message continues a sentence that starts with the file's name."""


def load(text: str) -> Any:
    """Return the first document as JSON values, without the fields that are null. Raises :class:`InvalidYaml`."""
    if text.count("\n%") > _DIRECTIVES_MAX:
        raise InvalidYaml(f"must not have more than {_DIRECTIVES_MAX} directives")
    try:
        return _Builder(yaml.parse(text, _PARSER)).document()
    except yaml.YAMLError as error:
        if "nesting depth" in str(getattr(error, "problem", "")):  # libyaml scans ahead, and has a limit of its own
            raise InvalidYaml(_TOO_DEEP) from None
        mark = getattr(error, "problem_mark", None)
    if sum(map(text.count, ",[{")) <= limits.KUBECONFIG_VALUES_MAX:
        try:  # YAML lacks the surrogate pairs of JSON, and PyYAML without libyaml rejects its tabs
            document = json.loads(text, object_pairs_hook=lambda pairs: {k: v for k, v in pairs if v is not None})
            if not inputs.is_too_deep(document, limits.FILE_DEPTH_MAX):
                return document
        except (ValueError, RecursionError):
            pass
    position = f" (line {mark.line + 1}, column {mark.column + 1})" if mark else ""
    raise InvalidYaml(f"is not valid YAML or JSON{position}")


class _Builder:
    """A consumer of parser events. An alias counts towards the limits as a copy of its anchor would."""

    def __init__(self, events: Iterator[Any]) -> None:
        self._next: Callable[[], Any] = events.__next__
        self._anchors: dict[str, tuple[Any, int, int, int]] = {}  # each with its height, values and characters
        self._values = self._chars = 0

    def document(self) -> Any:
        self._next()  # the start of the stream
        return self._node(self._next(), 0)[0] if isinstance(self._next(), yaml.DocumentStartEvent) else None

    def _count(self, depth: int, values: int, chars: int) -> None:
        self._values += values
        self._chars += chars
        if depth > limits.FILE_DEPTH_MAX:
            raise InvalidYaml(_TOO_DEEP)
        if self._values > limits.KUBECONFIG_VALUES_MAX:
            raise InvalidYaml(f"must not have more than {limits.KUBECONFIG_VALUES_MAX} values, with aliases expanded")
        if self._chars > limits.FILE_BYTES_MAX:
            raise InvalidYaml(f"must not be larger than {limits.FILE_BYTES_MAX} bytes, with aliases expanded")

    def _node(self, event: Any, depth: int) -> tuple[Any, int]:
        """Return the value that starts with an event, and how many levels of collections it has."""
        if isinstance(event, yaml.AliasEvent):
            if event.anchor not in self._anchors:
                raise _error(event)
            value, height, values, chars = self._anchors[event.anchor]
            self._count(depth + height, values, chars)
            return value, height
        values, chars = self._values, self._chars
        if isinstance(event, yaml.ScalarEvent):
            self._count(depth, 1, len(event.value))
            value, height = _scalar(event), 0
        else:
            self._count(depth + 1, 1, 0)
            value, height = (self._list if isinstance(event, yaml.SequenceStartEvent) else self._mapping)(depth + 1)
        if event.anchor:
            self._anchors[event.anchor] = value, height, self._values - values, self._chars - chars
        return value, height

    def _list(self, depth: int) -> tuple[list[Any], int]:
        nodes = []
        while not isinstance(event := self._next(), yaml.SequenceEndEvent):
            nodes.append(self._node(event, depth))
        return [value for value, _ in nodes], 1 + max((height for _, height in nodes), default=0)

    def _mapping(self, depth: int) -> tuple[dict[str, Any], int]:
        fields: dict[str, Any] = {}
        deepest = 0
        while not isinstance(event := self._next(), yaml.MappingEndEvent):
            (key, _), (value, height) = self._node(event, depth), self._node(self._next(), depth)
            deepest = max(deepest, height)
            if isinstance(key, list | dict):
                raise _error(event)
            if key == "<<" and not getattr(event, "style", None):
                for other in reversed(value if isinstance(value, list) else [value]):
                    if not isinstance(other, dict):
                        raise _error(event)
                    fields.update(other)  # unlike in the specification, a merge replaces the fields before it
            elif value is None:
                fields.pop(key, None)
            else:
                fields[key if isinstance(key, str) else json.dumps(key)] = value
        return fields, 1 + deepest


def _scalar(event: Any) -> Any:
    tag = (event.tag or "").removeprefix(_STANDARD_TAG)
    if tag == "binary":
        try:
            return base64.b64decode(event.value).decode(errors="replace")
        except ValueError:
            raise _error(event) from None
    if tag not in ("null", "bool", "int", "float"):
        return event.value if tag or event.style else _plain(event.value)
    if isinstance(value := _plain(event.value), str):
        raise _error(event)
    return value


def _plain(text: str) -> Any:
    """Return the value of a scalar without quotes."""
    if text in _NULLS:
        return None
    if not _NUMBER_START.fullmatch(text):
        return _BOOLEANS.get(text, text)
    digits = text.replace("_", "")
    try:
        return int(digits, 8 if _OCTAL.fullmatch(digits) else 0)
    except ValueError:
        return float(digits) if _FLOAT.fullmatch(digits) else text


def _error(event: Any) -> Exception:
    error: Exception = yaml.MarkedYAMLError(problem_mark=event.start_mark)
    return error
