"""Build the errors that validators return, and check ranges and lists."""

from collections.abc import Callable, Iterable
from typing import Any

from discovery.base.errors import FieldError

ERROR_VALUE_CHARS_MAX = 128


def field_error(field: str, rule: str, value: Any = None) -> FieldError:
    if isinstance(value, str) and len(value) > ERROR_VALUE_CHARS_MAX:
        value = value[:ERROR_VALUE_CHARS_MAX] + "…"
    return FieldError(field, rule, value)


def check_range(field: str, value: int | None, low: int, high: int) -> list[FieldError]:
    if value is None or low <= value <= high:
        return []
    return [field_error(field, f"must be {low}..{high}", value)]


def check_count(field: str, items: tuple[Any, ...], limit: int) -> list[FieldError]:
    return [field_error(field, f"must be at most {limit} entries", len(items))] if len(items) > limit else []


def check_distinct(
    field: str, items: tuple[str, ...], limit: int, rule_of: Callable[[str], str | None], noun: str
) -> list[FieldError]:
    """Validate the length of a list, and that each entry is unique. ``rule_of`` returns the rule that one violates."""
    errors = check_count(field, items, limit)
    if errors:
        return errors
    for position, text in enumerate(items):
        if rule := rule_of(text):
            errors.append(field_error(f"{field}[{position}]", rule, text))
        elif text in items[:position]:
            errors.append(field_error(f"{field}[{position}]", f"must not repeat {noun}", text))
    return errors


def summary(errors: Iterable[FieldError]) -> str:
    """Join errors into one message: ``ports[0].port must be 1..65535; id must be …``."""
    return "; ".join(f"{error.field} {error.rule}" for error in errors)
