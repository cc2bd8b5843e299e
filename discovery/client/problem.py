"""Format an API error response (RFC 9457) as text that is safe to print to a terminal."""

from __future__ import annotations

import json
from typing import Any

from discovery.client.http import Response


def printable(value: object) -> str:
    """One cell. Control characters are escaped: a name or value must not steer the reader's terminal."""
    text = "-" if value is None or value == "" else str(value)
    return "".join(char if char.isprintable() else char.encode("unicode_escape").decode() for char in text)


def format_problem(answer: Response) -> str:
    """The problem of an answer (RFC 9457) as text: the detail, then each field with its rule."""
    try:
        body = answer.json()
        lines = [f"{body.get('detail') or body.get('title')} ({answer.status} from {answer.server})"]
        for error in body.get("errors", ()):
            lines.append(f"  {error['field']}: {error['rule']}{_value_suffix(error)}")
    except (ValueError, AttributeError, KeyError, TypeError):
        return f"{answer.server} answered {answer.status}"
    return "\n".join(_printable_line(line) for line in lines)


def _printable_line(text: str) -> str:
    return text[: len(text) - len(text.lstrip())] + printable(text.lstrip())


def _value_suffix(error: dict[str, Any]) -> str:
    return f" (got {json.dumps(error['value'], ensure_ascii=False)})" if error.get("value") is not None else ""
