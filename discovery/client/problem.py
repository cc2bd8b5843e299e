"""Format an API error response (RFC 9457) as text that is safe to print to a terminal."""

import json
from typing import Any

from discovery.base.text import printable
from discovery.client.protocol import OUTCOME_UNKNOWN, Response


def format_problem(response: Response) -> str:
    """Format an error response, and say so if the write may have succeeded nevertheless."""
    reason = format_reason(response)
    return f"{OUTCOME_UNKNOWN}: {reason}" if response.may_be_applied else reason


def format_reason(response: Response) -> str:
    """Format an error response: a headline, then one line for each invalid field that the headline does not cover."""
    try:
        body = response.json()
        errors = body.get("errors", ())
        rules = [f"{error['field']} {error['rule']}" for error in errors]
        headline = body.get("detail") or body.get("title")
        if headline in (*rules[:1], "; ".join(rules)):  # the detail only repeats the list, which also has the values
            headline = body.get("title") or "Invalid input"
        lines = [f"{headline} ({response.status} from {response.server})"]
        for error, rule in zip(errors, rules, strict=True):
            if rule not in str(headline):
                lines.append(f"  {error['field']}: {error['rule']}{_value_suffix(error)}")
    except ValueError, AttributeError, KeyError, TypeError:
        return f"{response.server} responded with status {response.status}"
    return "\n".join(map(printable, lines))


def _value_suffix(error: dict[str, Any]) -> str:
    return f" (got {json.dumps(error['value'], ensure_ascii=False)})" if error.get("value") is not None else ""
