"""Value and body types, each with a parser and a JSON Schema. No I/O.

One definition provides both, so that ``/openapi.json`` cannot promise what the API rejects. A :class:`Kind` parses one
value. A :class:`Body` parses a JSON object with named fields.
"""

from collections.abc import Callable, Mapping
from functools import cached_property, partial
from typing import Any, Final

import msgspec

from discovery.api.schema import codec
from discovery.base.errors import InvalidInput
from discovery.base.syntax import inputs

Schema = Mapping[str, Any]


class Kind(msgspec.Struct, frozen=True):
    """The type of a value.

    Args:
        read: takes the field name and the JSON value, and returns the parsed value. Raises InvalidInput.
        schema: JSON Schema 2020-12, as used by OpenAPI 3.1.
    """

    read: Callable[[str, Any], Any]
    schema: Schema


class Field(msgspec.Struct, frozen=True):
    """A field of a body."""

    kind: Kind
    description: str = ""
    required: bool = False


class Body(msgspec.Struct, frozen=True, dict=True):
    """A JSON object with a fixed set of fields.

    Args:
        extra_schema: additional schema keywords, for rules that involve several fields.
    """

    fields: Mapping[str, Field]
    extra_schema: Schema = {}

    @cached_property
    def names(self) -> frozenset[str]:
        """The names of the fields."""
        return frozenset(self.fields)

    @cached_property
    def _required(self) -> tuple[str, ...]:
        return tuple(name for name, field in self.fields.items() if field.required)

    def read(self, body: bytes) -> dict[str, Any]:
        """Parse a request body and return the fields that are present. Raises InvalidInput."""
        return self.read_value("", codec.decode_json(body))

    def read_value(self, field: str, value: object) -> dict[str, Any]:
        """Parse a decoded object. ``field`` is its path, empty for the body. A ``null`` without a meaning is absent."""
        values = codec.check_object(value, field, self.names)
        prefix = f"{field}." if field else ""
        fields = self.fields
        for name in self._required:
            if values.get(name) is None and (name not in values or not _accepts_null(fields[name].kind)):
                codec.reject(f"{prefix}{name}", "is required")
        return {
            name: fields[name].kind.read(f"{prefix}{name}", value)
            for name, value in values.items()
            if value is not None or _accepts_null(fields[name].kind)
        }

    @property
    def schema(self) -> dict[str, Any]:
        """The JSON Schema of the object."""
        schema: dict[str, Any] = {
            "type": "object",
            "properties": {name: _field_schema(field) for name, field in self.fields.items()},
            "additionalProperties": False,
        }
        if self._required:
            schema["required"] = list(self._required)
        return {**schema, **self.extra_schema}

    @property
    def kind(self) -> Kind:
        """The type of this object as a field of another body."""
        return Kind(self.read_value, self.schema)

    def kind_of(self, struct: Callable[..., object]) -> Kind:
        """Return :attr:`kind`, but parsed to a struct with the same fields."""
        return Kind(lambda field, value: struct(**self.read_value(field, value)), self.schema)


def _accepts_null(kind: Kind) -> bool:
    try:
        kind.read("", None)
    except InvalidInput:
        return False
    return True


def _field_schema(field: Field) -> dict[str, Any]:
    schema = dict(field.kind.schema) if field.required or _accepts_null(field.kind) else _or_null(field.kind.schema)
    return {**schema, "description": field.description} if field.description else schema


def _or_null(schema: Schema) -> dict[str, Any]:
    """Return a schema that also accepts ``null``. The bounds of a number stay at the top level."""
    if schema.get("type") in ("integer", "number"):
        bounds = {name: value for name, value in schema.items() if name != "type"}
        return {**bounds, "anyOf": [{"type": schema["type"]}, {"type": "null"}]}
    if "anyOf" in schema and "type" not in schema:
        return {**schema, "anyOf": [*schema["anyOf"], {"type": "null"}]}
    return {"anyOf": [dict(schema), {"type": "null"}]}


TEXT: Final = Kind(codec.text, {"type": "string"})
LABEL_SCHEMA: Final[Schema] = {"type": "string", "pattern": "^[A-Za-z0-9]([A-Za-z0-9-]{0,61}[A-Za-z0-9])?$"}
NAME_SCHEMA: Final[Schema] = {"type": "string", "pattern": "^[A-Za-z0-9]([A-Za-z0-9_-]{0,61}[A-Za-z0-9_])?$"}
NAMESPACE_SCHEMA: Final[Schema] = {
    "type": "string",
    "pattern": NAME_SCHEMA["pattern"].removesuffix("$") + "(@[A-Za-z0-9_-]{1,63})?$",
}
SITE_SCHEMA: Final[Schema] = {"type": "string", "pattern": "^[A-Za-z0-9_-]{1,63}$"}
FLAG: Final = Kind(codec.flag, {"type": "boolean"})
DURATION_SCHEMA: Final[Schema] = {
    "description": 'Seconds, or a string such as "10s", "1500ms", "1m30s", "30d"',
    "oneOf": [{"type": "number"}, {"type": "string", "pattern": codec.DURATION_PATTERN}],
}
DURATION: Final = Kind(codec.duration_ms, DURATION_SCHEMA)
LEASE_TTL: Final = Kind(
    codec.lease_ttl_ms, {**DURATION_SCHEMA, "description": "1 s to 24 h, as seconds or a string such as 10s"}
)
LEASE_ID: Final = Kind(codec.lease_id, {"type": "string", "pattern": codec.LEASE_PATTERN})
BASE64: Final = Kind(codec.decode_base64, {"type": "string", "contentEncoding": "base64"})
ANYTHING: Final = Kind(lambda field, value: value, {})


def integer_range(minimum: int, maximum: int) -> Kind:
    """Return the type of an integer in a range."""
    schema = {"type": "integer", "minimum": minimum, "maximum": maximum}
    return Kind(lambda field, value: codec.integer(field, value, minimum, maximum), schema)


def choice(*values: str) -> Kind:
    """Return the type of a string that is one of ``values``, in any letter case."""
    parser = partial(inputs.choice, choices=values)

    def read(field: str, value: object) -> str:
        return value if isinstance(value, str) and value in values else codec.parse(field, parser, value)

    return Kind(read, {"type": "string", "enum": list(values)})


def nullable(kind: Kind) -> Kind:
    """Return a type that also accepts ``null``, as ``None``."""
    schema = {"anyOf": [dict(kind.schema), {"type": "null"}]}
    return Kind(lambda field, value: None if value is None else kind.read(field, value), schema)


def list_of(kind: Kind, max_items: int) -> Kind:
    """Return the type of an array, which is parsed to a tuple. A single value is an array of one."""

    def read(field: str, value: object) -> tuple[Any, ...]:
        items = codec.array(field, value, max_items)
        return tuple([kind.read(f"{field}[{position}]", item) for position, item in enumerate(items)])

    array = {"type": "array", "items": dict(kind.schema), "maxItems": max_items}
    return Kind(read, array if kind.schema.get("type") == "array" else {"anyOf": [array, dict(kind.schema)]})


def map_of(kind: Kind, max_items: int) -> Kind:
    """Return the type of an object with arbitrary keys. A key whose value is ``null`` is absent."""

    def read(field: str, value: object) -> dict[str, Any]:
        if not isinstance(value, dict):
            codec.reject(field, "must be an object", value)
        if len(value) > max_items:
            codec.reject(field, f"must hold at most {max_items} items", len(value))
        return {
            name: kind.read(f"{field}.{codec.excerpt(name)}", item) for name, item in value.items() if item is not None
        }

    return Kind(read, {"type": "object", "additionalProperties": _or_null(kind.schema), "maxProperties": max_items})


def object_or(obj: Kind, other: Kind) -> Kind:
    """Return a type that parses objects as ``obj`` and everything else as ``other``."""
    schema = {"anyOf": [dict(obj.schema), dict(other.schema)]}
    return Kind(lambda field, value: (obj if isinstance(value, dict) else other).read(field, value), schema)


def number_or_text(number: Kind, text: Kind) -> Kind:
    """Return a type that parses strings as ``text`` and everything else as ``number``."""
    schema = {"anyOf": [dict(number.schema), dict(text.schema)]}
    return Kind(lambda field, value: (text if isinstance(value, str) else number).read(field, value), schema)


def described(kind: Kind, description: str) -> Kind:
    """Return ``kind`` with a description."""
    return Kind(kind.read, {**kind.schema, "description": description})
