"""``discovery kv``: read and write the key-value store."""

from __future__ import annotations

import base64
import os
from typing import Any, Final

import click

from discovery import limits
from discovery.cli.common import options, output
from discovery.cli.common.command import Group
from discovery.cli.common.targets import key_path
from discovery.cli.services import kv_transfer
from discovery.client import http
from discovery.system import user_files

_TOO_MANY_KEYS: Final = 413


@click.group(
    cls=Group,
    commands=[kv_transfer.export, kv_transfer.import_],
    epilog="""\b
Examples:
  discovery kv put config/color blue
  discovery kv put config/logo --file logo.png --if-revision 0   # only if the key is new
  discovery kv get config/color
  discovery kv list config/
  discovery kv delete config/ --prefix
  discovery kv export config/ > config.json
  discovery kv import config.json""",
)
def kv() -> None:
    """Read and write the key-value store."""


@kv.command("get")
@click.argument("key")
@options.strong
@options.client
def get(key: str, strong: bool, as_json: bool, **connection: Any) -> None:
    """Print the value of KEY.

    The value is written to stdout unchanged. With --json, it is base64-encoded and accompanied by its revision, version
    and lease.
    """
    query = {"consistency": "strong" if strong else None}
    response = options.request("GET", http.with_query(key_path(key), query), **connection)
    if not as_json:
        click.echo(response.body, nl=False)
        return
    names = ("revision", "create_revision", "version")
    entry: dict[str, object] = {"key": key, "value_base64": base64.b64encode(response.body).decode()}
    entry |= {name: int(response.headers[f"x-key-{name.replace('_', '-')}"]) for name in names}
    output.print_json(entry | {"lease": response.headers.get("x-key-lease") or None})


@kv.command("put")
@click.argument("key")
@click.argument("value", required=False)
@click.option("--file", "source", metavar="FILE", help="Read the value from FILE; - means stdin")
@click.option("--lease", metavar="ID", help="Delete the key when this lease ends")
@options.if_revision
@options.client
def put(
    key: str, value: str | None, source: str | None, lease: str | None, if_revision: int | None, as_json: bool,
    **connection: Any,
) -> None:  # fmt: skip
    """Set KEY to VALUE or to the contents of a file.

    A VALUE of - reads stdin. The bytes are stored unchanged, including a final newline.
    """
    if (value is None) == (source is None):
        raise click.UsageError("give either a VALUE or --file")
    data = os.fsencode(value or "")
    if source is not None or value == user_files.STDIN:
        try:
            data = user_files.read_bytes(user_files.STDIN if source is None else source, stdin=True)
        except user_files.InvalidFile as error:
            raise click.UsageError(str(error)) from error
    path = http.with_query(key_path(key), {"lease": lease, "if_revision": if_revision})
    body = options.request("PUT", path, data, **connection).json()
    output.print_json(body) if as_json else click.echo(f"revision {body['revision']}")


@kv.command("delete")
@click.argument("key")
@click.option("--prefix", is_flag=True, help="Delete every key that starts with KEY")
@options.if_revision
@options.client
def delete(key: str, prefix: bool, if_revision: int | None, as_json: bool, **connection: Any) -> None:
    """Delete KEY, or all keys with a prefix.

    Also succeeds if the key does not exist. A very large number of keys is deleted in several transactions.
    """
    query = {"prefix": "true" if prefix else None, "if_revision": if_revision}
    response = options.request(
        "DELETE", http.with_query(key_path(key), query), **connection, allow_status=_TOO_MANY_KEYS
    )
    body = _delete_in_batches(key, connection) if response.status == _TOO_MANY_KEYS else response.json()
    output.print_json(body) if as_json else click.echo(f"deleted {body['deleted']}, revision {body['revision']}")


def _delete_in_batches(prefix: str, connection: dict[str, Any]) -> dict[str, Any]:
    """Delete a prefix in batches. Use this only after a 413, because feature level 1 rejects ``limit``."""
    path = http.with_query(key_path(prefix), {"prefix": "true", "limit": limits.DELETIONS_PER_COMMAND_MAX})
    deleted, more, body = 0, True, {}
    while more:
        body = options.request("DELETE", path, **connection).json()
        deleted, more = deleted + body["deleted"], body.pop("more")
    return body | {"deleted": deleted}


@kv.command("list")
@click.argument("prefix", default="")
@options.limit
@options.after
@options.strong
@options.client
def list_(prefix: str, limit: int | None, after: str | None, strong: bool, as_json: bool, **connection: Any) -> None:
    """List all keys, or those that start with PREFIX."""
    query = {"prefix": "true", "limit": limit, "after": after, "consistency": "strong" if strong else None}
    body = options.request("GET", http.with_query(key_path(prefix), query), **connection).json()
    if as_json:
        output.print_json(body)
        return
    rows = [
        (item["key"], _format_value(item["value_base64"]), item["revision"], item["version"], item["lease"])
        for item in body["items"]
    ]
    click.echo(output.table(("KEY", "VALUE", "REVISION", "VERSION", "LEASE"), rows))
    if body.get("next"):
        click.echo(f"more entries follow; continue with --after {body['next']}", err=True)


def _format_value(value_base64: str, chars_max: int = 60) -> str:
    """Format a value for a table: truncated text, or its size if it is not UTF-8."""
    data = base64.b64decode(value_base64)
    try:
        text = data.decode()
    except UnicodeDecodeError:
        return f"({len(data)} bytes)"
    return text if len(text) <= chars_max else f"{text[: chars_max - 1]}…"
