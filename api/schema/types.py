"""Shapes of bodies and parameters: each says how its value is read and what its JSON Schema is. Pure.

One definition for both, so that ``/openapi.json`` cannot promise what the API refuses. A :class:`Kind` reads a value or
refuses it by the name of its field; a :class:`Body` reads a JSON object of named fields.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final

import msgspec

from discovery.api.schema import codec

Schema = Mapping[str, Any]


class Kind(msgspec.Struct, frozen=True):
    """What a value may be.

    Args:
        read: from the field's name and the JSON value to what it means; raises InvalidInput.
        schema: JSON Schema 2020-12, as OpenAPI 3.1 has it.
    """

    read: Callable[[str, Any], Any]
    schema: Schema


class Field(msgspec.Struct, frozen=True):
    """A field of a body."""

    kind: Kind
    description: str = ""
    required: bool = False


class Body(msgspec.Struct, frozen=True):
    """A JSON object whose names are all known.

    Args:
        later: names that are reserved, with the text that says so.
        more: further keywords of its schema, for rules between fields.
    """

    fields: Mapping[str, Field]
    reserved: Mapping[str, str] = {}
    extra_schema: Schema = {}

    def read(self, body: bytes) -> dict[str, Any]:
        """The fields that are given, read. Raises InvalidInput."""
        return self.read_object("", codec.decode_object(body, frozenset(self.fields), self.reserved))

    def read_value(self, field: str, value: object) -> dict[str, Any]:
        """The same of an object within a body."""
        return self.read_object(field, codec.check_object(value, field, frozenset(self.fields), self.reserved))

    def read_object(self, field: str, given: Mapping[str, Any]) -> dict[str, Any]:
        """Read each field of an object whose names are known."""
        prefix = f"{field}." if field else ""
        fields = self.fields
        for name, one in fields.items():
            if one.required and name not in given:
                codec.reject(f"{prefix}{name}", "is required")
        return {name: fields[name].kind.read(f"{prefix}{name}", value) for name, value in given.items()}

    @property
    def schema(self) -> dict[str, Any]:
        """Of the object."""
        found: dict[str, Any] = {
            "type": "object",
            "properties": {name: _field_schema(one) for name, one in self.fields.items()},
            "additionalProperties": False,
        }
        if required := [name for name, one in self.fields.items() if one.required]:
            found["required"] = required
        return {**found, **self.extra_schema}

    @property
    def kind(self) -> Kind:
        """Of an object within another body."""
        return Kind(self.read_value, self.schema)


def _field_schema(field: Field) -> dict[str, Any]:
    return {**field.kind.schema, "description": field.description} if field.description else dict(field.kind.schema)


TEXT: Final = Kind(codec.text, {"type": "string"})
LABEL_SCHEMA: Final[Schema] = {"type": "string", "pattern": "^[A-Za-z0-9]([A-Za-z0-9-]{0,61}[A-Za-z0-9])?$"}
FLAG: Final = Kind(codec.flag, {"type": "boolean"})
DURATION_SCHEMA: Final[Schema] = {
    "description": 'seconds, or text such as "10s", "1500ms", "2m"',
    "oneOf": [{"type": "number"}, {"type": "string", "pattern": codec.DURATION_PATTERN}],
}
DURATION: Final = Kind(codec.duration_ms, DURATION_SCHEMA)
LEASE_TTL: Final = Kind(codec.lease_ttl_ms, {**DURATION_SCHEMA, "description": "1 s to 24 h: seconds, or text as 10s"})
LEASE_ID: Final = Kind(codec.lease_id, {"type": "string", "pattern": codec.LEASE_PATTERN})
BASE64: Final = Kind(codec.decode_base64, {"type": "string", "contentEncoding": "base64"})
ANYTHING: Final = Kind(lambda field, value: value, {})


def integer_range(least: int, most: int) -> Kind:
    """A whole number in a range."""
    schema = {"type": "integer", "minimum": least, "maximum": most}
    return Kind(lambda field, value: codec.integer(field, value, least, most), schema)


def choice(*values: str) -> Kind:
    """One of some words."""

    def read(field: str, value: object) -> str:
        if not isinstance(value, str) or value not in values:
            codec.reject(field, f"must be one of {', '.join(values)}", value)
        return value

    return Kind(read, {"type": "string", "enum": list(values)})


def nullable(kind: Kind) -> Kind:
    """The same or ``null``, which is ``None``."""
    schema = {"anyOf": [dict(kind.schema), {"type": "null"}]}
    return Kind(lambda field, value: None if value is None else kind.read(field, value), schema)


def list_of(kind: Kind, most: int) -> Kind:
    """An array, read to a tuple."""

    def read(field: str, value: object) -> tuple[Any, ...]:
        items = codec.array(field, value, most)
        return tuple([kind.read(f"{field}[{position}]", item) for position, item in enumerate(items)])

    return Kind(read, {"type": "array", "items": dict(kind.schema), "maxItems": most})


def map_of(kind: Kind, most: int) -> Kind:
    """An object whose names are the client's."""

    def read(field: str, value: object) -> dict[str, Any]:
        if not isinstance(value, dict):
            codec.reject(field, "must be an object", value)
        if len(value) > most:
            codec.reject(field, f"must hold at most {most} items", len(value))
        return {name: kind.read(f"{field}.{codec.excerpt(name)}", one) for name, one in value.items()}

    return Kind(read, {"type": "object", "additionalProperties": dict(kind.schema), "maxProperties": most})


def object_or(obj: Kind, other: Kind) -> Kind:
    """An object of one kind, or anything else of another."""
    schema = {"anyOf": [dict(obj.schema), dict(other.schema)]}
    return Kind(lambda field, value: (obj if isinstance(value, dict) else other).read(field, value), schema)


def number_or_text(number: Kind, text: Kind) -> Kind:
    """A text of one kind, or anything else of another."""
    schema = {"anyOf": [dict(number.schema), dict(text.schema)]}
    return Kind(lambda field, value: (text if isinstance(value, str) else number).read(field, value), schema)


def described(kind: Kind, about: str, **more: Any) -> Kind:
    """The same kind with a description and further keywords."""
    return Kind(kind.read, {**kind.schema, **more, "description": about})
