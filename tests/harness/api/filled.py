"""Complete the fake responses of tests, so that a test names only the fields that matter to it."""

from typing import Any

import msgspec
from msgspec import inspect

_EMPTY: dict[object, object] = {
    inspect.StrType: "",
    inspect.IntType: 0,
    inspect.FloatType: 0.0,
    inspect.BoolType: False,
}


def filled(struct: type[msgspec.Struct], body: dict[str, Any]) -> Any:
    """Return the JSON of a response type: ``body``, with an empty value for each required field that it lacks."""
    document = _fill(inspect.type_info(struct), body)
    msgspec.convert(document, struct)
    return document


def _fill(info: inspect.Type, value: Any) -> Any:
    match info, value:
        case inspect.Metadata(), _:
            return _fill(info.type, value)
        case inspect.StructType(), dict():
            document = dict(value)
            for field in info.fields:
                if field.encode_name in value:
                    document[field.encode_name] = _fill(field.type, value[field.encode_name])
                elif field.required:
                    document[field.encode_name] = _empty(field.type)
            return document
        case inspect.CollectionType(), list() | tuple():
            return [_fill(info.item_type, item) for item in value]
        case inspect.UnionType(), dict():
            return _fill(info.types[0], value)
    return value


def _empty(info: inspect.Type) -> object:
    match info:
        case inspect.Metadata():
            return _empty(info.type)
        case inspect.UnionType():
            return None if info.includes_none else _empty(info.types[0])
        case inspect.LiteralType():
            return info.values[0]
        case inspect.StructType():
            return _fill(info, {})
        case inspect.CollectionType():
            return []
        case inspect.DictType():
            return {}
    return _EMPTY[type(info)]
