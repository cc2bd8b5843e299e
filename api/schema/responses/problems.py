"""The response types for errors."""

from typing import Any

import msgspec
from msgspec import UNSET, UnsetType


class Fault(msgspec.Struct, gc=False):
    """An invalid field, the rule that it breaks, and its value."""

    field: str
    rule: str
    value: Any


class ProblemView(msgspec.Struct, gc=False):
    """An error (RFC 9457)."""

    type: str
    title: str
    status: int
    detail: str
    errors: list[Fault] | UnsetType = UNSET
