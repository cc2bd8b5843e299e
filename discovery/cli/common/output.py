"""What the commands print: tables for people, the server's JSON for programs, problems on stderr."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any, NoReturn

import click

from discovery.client.http import Response
from discovery.client.problem import format_problem, printable


def table(headings: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    """Columns under headings, as wide as they must be; ``None`` is shown as ``-``."""
    cells = [list(headings), *([printable(value) for value in row] for row in rows)]
    widths = [max(len(row[column]) for row in cells) for column in range(len(headings))]
    lines = ("  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)) for row in cells)
    return "\n".join(line.rstrip() for line in lines)


def row(values: Iterable[object]) -> str:
    """One line of a table that never ends; ``None`` is shown as ``-``."""
    return "  ".join(map(printable, values)).rstrip()


def fields(pairs: Iterable[tuple[str, object]]) -> str:
    """One thing, a field a line."""
    shown = [(name, printable(value)) for name, value in pairs]
    width = max(len(name) for name, _ in shown)
    return "\n".join(f"{name.ljust(width)}  {value}" for name, value in shown)


def addresses(instance: Mapping[str, Any]) -> str:
    """Addresses of an instance as ``10.0.0.7`` and, where one is on a network, ``10.1.0.7@blue``."""
    found = instance["addresses"]
    networks = instance.get("networks") or [None] * len(found)
    return ",".join(one if on is None else f"{one}@{on}" for one, on in zip(found, networks, strict=False))


def ports(ports: Sequence[dict[str, Any]]) -> str:
    """Ports as ``http=8080`` and ``dns=53/udp``."""
    return ",".join(
        (f"{port['name']}=" if port.get("name") else "")
        + str(port["port"])
        + ("" if port.get("protocol", "tcp") == "tcp" else f"/{port['protocol']}")
        for port in ports
    )


def timestamp(value: object) -> str | None:
    """A time of the API (RFC 3339, or Unix seconds) for a table."""
    if isinstance(value, int | float):
        return f"{datetime.fromtimestamp(value, UTC):%Y-%m-%dT%H:%M:%S}Z"
    return None if value is None else str(value)


def print_json(value: object) -> None:
    """One JSON document on a line."""
    click.echo(json.dumps(value, ensure_ascii=False))


def require_success(answer: Response) -> Response:
    """``answer`` when the request succeeded; else its problem goes to stderr and the program ends with 1."""
    if not answer.ok:
        fail(format_problem(answer))
    if answer.headers.get("x-registry-visible") == "false":
        click.echo("warning: written, but a DNS worker does not show it yet", err=True)
    if missing := answer.headers.get("x-registry-missing"):
        click.echo(f"warning: written, but not shown yet by {missing}", err=True)
    return answer


def fail(text: str) -> NoReturn:
    """End with 1 and say why."""
    click.echo(f"error: {text}", err=True)
    sys.exit(1)
