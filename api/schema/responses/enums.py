"""Enums to which a later release may add values."""

import msgspec


def known(*values: str) -> msgspec.Meta:
    """Annotate a ``str`` with its present values, which OpenAPI lists.

    With a ``Literal``, a command would reject the whole response of a newer server because of one unknown value.
    """
    return msgspec.Meta(extra_json_schema={"enum": sorted(values)})
