"""Parsers for JSON, durations, numbers and percent-encoding. No I/O.

Every parser raises :class:`discovery.base.errors.InvalidInput`, whose ``errors`` give the field, rule and value. Values
follow :mod:`discovery.base.syntax.inputs`. Unknown names are errors, because ignored input cannot be given a meaning
later.
"""

import base64
import binascii
import json
import math
import re
from collections.abc import Callable, Iterable
from itertools import islice
from typing import Any, Final, NoReturn

import msgspec

from discovery.base import limits
from discovery.base.errors import FieldError, InvalidInput
from discovery.base.syntax import inputs
from discovery.cluster.store.failure_text import reword

EXCERPT_CHARS_MAX: Final = 100
INTEGER_MAX: Final = 2**63 - 1

DURATION_PATTERN: Final = r"^(?:(?:[0-9]{1,12}(?:\.[0-9]{1,6})?(?:ms|s|m|h|d))+|[0-9]{1,19})$"
_KEYWORD_PARAMETERS: Final = frozenset({"consistency", "reason", "status", "visible"})
_LEASE: Final = re.compile(r"[0-9a-fA-F]{1,16}")
LEASE_PATTERN: Final = rf"^{_LEASE.pattern}$"
_BAD_ESCAPE: Final = re.compile(rb"%(?![0-9A-Fa-f]{2})")
_ESCAPE: Final = re.compile(rb"%([0-9A-Fa-f]{2})")
_SURROGATE: Final = re.compile("[\ud800-\udfff]")
_DECIMAL: Final = re.compile(r"[0-9]{1,19}")
_TEXT_OR_COMMA: Final = re.compile(rb'"[^"\\]*+(?:\\.[^"\\]*+)*+"?|,', re.DOTALL)


_encoder: Final = msgspec.json.Encoder()
encode: Final[Callable[[Any], bytes]] = _encoder.encode


def excerpt(value: object) -> object:
    """Return ``value`` in a form that an error can quote: truncated and encodable, containers only by their type."""
    if value is None or isinstance(value, bool):
        return value
    if isinstance(value, int):
        return value if -INTEGER_MAX <= value <= INTEGER_MAX else "(a number beyond 64 bits)"
    if isinstance(value, float):
        return value if math.isfinite(value) else str(value)
    if isinstance(value, str):
        text = value.encode("utf-8", "replace").decode()
        return text if len(text) <= EXCERPT_CHARS_MAX else text[:EXCERPT_CHARS_MAX] + "…"
    return "(an object)" if isinstance(value, dict) else "(an array)"


def field_error(field: str, rule: str, value: object = None) -> FieldError:
    """Return a :class:`FieldError` whose value is safe to quote."""
    return FieldError(field, rule, excerpt(value))


def reject(field: str, rule: str, value: object = None) -> NoReturn:
    """Raise :class:`InvalidInput` for one field."""
    raise InvalidInput(f"{field} {rule}", (field_error(field, rule, value),))


def reject_all(errors: Iterable[FieldError]) -> None:
    """Raise :class:`InvalidInput` if there are any errors. Its detail is the first one, and the list is truncated."""
    first = islice(errors, limits.PROBLEM_ERRORS_MAX)
    reported = tuple(FieldError(error.field, reword(error.rule), error.value) for error in first)
    if reported:
        raise InvalidInput(f"{reported[0].field} {reported[0].rule}", reported)


def parse[Parsed](field: str, parser: Callable[[Any], Parsed], value: object) -> Parsed:
    """Apply a parser of :mod:`discovery.base.syntax.inputs`, and report its error for ``field``."""
    try:
        return parser(value)
    except inputs.InvalidValue as error:
        reject(field, str(error), None if isinstance(value, bytes) else value)


# JSON


def _unique(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    members = dict(pairs)
    if len(members) != len(pairs):
        seen: set[str] = set()
        for name, _ in pairs:
            if name in seen:
                reject(str(excerpt(name)), "appears twice in one object")
            seen.add(name)
    return members


def _no_constant(name: str) -> NoReturn:
    reject("body", f"must be JSON: {name} is not a JSON number (RFC 8259 section 6)", name)


_decoder: Final = json.JSONDecoder(object_pairs_hook=_unique, parse_constant=_no_constant)


def has_too_many_values(body: bytes) -> bool:
    """Return whether the JSON has more values than any valid request. Decoding it would block the event loop.

    This counts commas, which is fast. Only if there are many does it exclude those inside strings.
    """
    limit = limits.JSON_VALUES_MAX
    if len(body) <= limit or body.count(b",") <= limit:
        return False
    return next(islice(_TEXT_OR_COMMA.finditer(body), 2 * limit, None), None) is not None


def decode_json(body: bytes) -> Any:
    """Decode one JSON value (UTF-8, RFC 8259).

    Raises:
        InvalidInput: malformed JSON, a duplicate name, NaN, a lone surrogate, or nesting deeper than
            ``limits.JSON_DEPTH_MAX``.
    """
    containers = body.count(b"[") + body.count(b"{")
    if containers > limits.JSON_CONTAINERS_MAX:
        reject("body", f"must hold at most {limits.JSON_CONTAINERS_MAX} arrays and objects", containers)
    if has_too_many_values(body):
        reject("body", f"must hold at most {limits.JSON_VALUES_MAX} values")
    try:
        value = _decoder.decode(body.decode("utf-8-sig"))
    except UnicodeDecodeError as error:
        reject("body", f"must be UTF-8: byte {error.start} is invalid")
    except json.JSONDecodeError as error:
        reject("body", f"must be JSON: {error.msg} at line {error.lineno} column {error.colno}")
    except RecursionError:
        reject("body", f"must not nest deeper than {limits.JSON_DEPTH_MAX}")
    except ValueError:  # Python refuses to convert thousands of digits
        reject("body", "must not contain a number beyond 64 bits")
    if b"\\u" in body or (containers > limits.JSON_DEPTH_MAX and inputs.is_too_deep(value, limits.JSON_DEPTH_MAX)):
        _inspect(value, 0)
    return value


def _inspect(value: object, depth: int) -> None:
    """Reject what the decoder accepts: deep nesting, and text that UTF-8 cannot encode."""
    if isinstance(value, str):
        if _SURROGATE.search(value):
            reject("body", "must not contain a lone surrogate (RFC 8259 section 8.2)", value)
        return
    if not isinstance(value, (dict, list)):
        return
    if depth >= limits.JSON_DEPTH_MAX:
        reject("body", f"must not nest deeper than {limits.JSON_DEPTH_MAX}")
    for item in value if isinstance(value, list) else (*value.keys(), *value.values()):
        if isinstance(item, (str, list, dict)):
            _inspect(item, depth + 1)


def check_object(value: object, field: str, known: frozenset[str]) -> dict[str, Any]:
    """Return ``value`` if it is an object with only known fields. ``field`` is its path, empty for the body."""
    if not isinstance(value, dict):
        reject(field or "body", "must be a JSON object", value)
    if not value.keys() <= known:
        prefix = f"{field}." if field else ""
        unknown = [name for name in value if name not in known]
        reject_all(field_error(prefix + str(excerpt(name)), _unknown_rule(known), value[name]) for name in unknown)
    return value


def _unknown_rule(known: frozenset[str]) -> str:
    return f"is unknown; valid names are {', '.join(sorted(known))}"


# Scalars


def duration_ms(field: str, value: object) -> int:
    """Parse a duration to milliseconds: a number of seconds, or a string such as ``"10s"`` or ``"1m30s"``."""
    return parse(field, inputs.duration_ms, value)


def lease_ttl_ms(field: str, value: object) -> int:
    """Parse a lease TTL of 1 s to 24 h to milliseconds."""
    ttl_ms = duration_ms(field, value)
    if not limits.LEASE_TTL_MS_MIN <= ttl_ms <= limits.LEASE_TTL_MS_MAX:
        reject(field, "must be 1s..24h", value)
    return ttl_ms


def seconds(milliseconds: int | None) -> float | int | None:
    """Convert milliseconds to seconds for a response, as an integer if possible."""
    if milliseconds is None:
        return None
    return milliseconds / 1000 if milliseconds % 1000 else milliseconds // 1000


def integer(field: str, value: object, minimum: int, maximum: int) -> int:
    """Parse an integer in ``minimum..maximum``. As in JSON Schema, ``65534.0`` is an integer."""
    if isinstance(value, float) and value.is_integer():
        value = int(value)
    if not isinstance(value, int) or isinstance(value, bool):
        reject(field, f"must be a whole number {minimum}..{maximum}", value)
    if not minimum <= value <= maximum:
        reject(field, f"must be {minimum}..{maximum}", value)
    return value


def text(field: str, value: object) -> str:
    """Parse a JSON string."""
    if not isinstance(value, str):
        reject(field, "must be a string", value)
    return value


def ascii_lower(name: str) -> str:
    """Return an ASCII ``name`` in lower case, as DNS compares names (RFC 4343 section 3), and any other unchanged.

    ``str.lower`` would turn the Kelvin sign into an ASCII letter, and so an invalid name into a valid label.
    """
    return name.lower() if name.isascii() else name


def flag(field: str, value: object) -> bool:
    """Parse a JSON boolean."""
    if not isinstance(value, bool):
        reject(field, "must be true or false", value)
    return value


def array(field: str, value: object, max_items: int) -> list[Any]:
    """Parse a JSON array of at most ``max_items`` items. A single value is an array of one."""
    if not isinstance(value, list):
        if value is None:
            reject(field, "must be an array")
        if isinstance(value, str) and "," in value:
            reject(field, 'is ambiguous: write an array, ["a", "b"] for two items or ["a,b"] for one', value)
        return [value]
    if len(value) > max_items:
        reject(field, f"must hold at most {max_items} items", len(value))
    return value


def lease_id(field: str, value: object) -> int:
    """Parse a lease ID: 1 to 16 hexadecimal digits, nonzero, at most 63 bits."""
    if isinstance(value, str) and _LEASE.fullmatch(value):
        number = int(value, 16)
        if 0 < number <= INTEGER_MAX:
            return number
    reject(field, "must be a lease id, 16 hexadecimal digits", value)


def decode_base64(field: str, value: object) -> bytes:
    """Decode standard, padded base64 (RFC 4648 section 4)."""
    try:
        return base64.b64decode(text(field, value), validate=True)
    except binascii.Error, ValueError:
        reject(field, "must be base64 (RFC 4648 section 4)", value)


def encode_base64(value: bytes) -> str:
    """Encode ``value`` as standard base64."""
    return base64.b64encode(value).decode("ascii")


# URL


def percent_decode(field: str, raw: str) -> str:
    """Percent-decode ``raw`` once, as UTF-8 (RFC 3986 section 2.1). ``+`` is a literal plus."""
    if "%" not in raw and raw.isascii():
        return raw
    data = raw.encode("utf-8", "surrogateescape")
    if _BAD_ESCAPE.search(data):
        reject(field, "must be percent-encoded: % must be followed by two hexadecimal digits", raw)
    try:
        return _ESCAPE.sub(lambda match: bytes((int(match[1], 16),)), data).decode()
    except UnicodeDecodeError:
        reject(field, "must be UTF-8", raw)


def parse_query(raw: str, known: frozenset[str]) -> dict[str, str | list[str]]:
    """Parse a query string. Every parameter must be known, and only ``tag`` may repeat; its value is a list.

    Args:
        raw: the query without the question mark. ``+`` is a space, as in HTML forms and ``curl -G``.
        known: the parameters that this endpoint accepts.
    """
    parameters: dict[str, str | list[str]] = {}
    parts = raw.split("&", limits.QUERY_PARAMETERS_MAX + 1)
    if len(parts) > limits.QUERY_PARAMETERS_MAX:
        reject("query", f"must hold at most {limits.QUERY_PARAMETERS_MAX} parameters", len(parts))
    for part in parts:
        if part:
            name, _, value = part.replace("+", " ").partition("=")
            _add(parameters, percent_decode("query", name), value, known)
    return parameters


def _add(parameters: dict[str, str | list[str]], name: str, raw: str, known: frozenset[str]) -> None:
    if name not in known:
        reject(str(excerpt(name)), _unknown_rule(known) if known else "is unknown", raw)
    value = percent_decode(name, raw)
    if name == "tag":
        tags = parameters.setdefault(name, [])
        assert isinstance(tags, list)
        tags.append(value)
        return
    if name in parameters:
        reject(name, "appears twice in the query", value)
    parameters[name] = ascii_lower(value).replace("-", "_") if name in _KEYWORD_PARAMETERS else value


def decimal(field: str, value: str, minimum: int = 0, maximum: int = INTEGER_MAX) -> int:
    """Parse a decimal query parameter in ``minimum..maximum``."""
    if not _DECIMAL.fullmatch(value) or not minimum <= int(value) <= maximum:
        reject(field, f"must be a whole number {minimum}..{maximum}", value)
    return int(value)


def query_flag(field: str, value: str) -> bool:
    """Parse a query parameter that is ``true`` or ``false``."""
    return parse(field, inputs.boolean, value)
