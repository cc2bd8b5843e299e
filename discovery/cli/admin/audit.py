"""``discovery audit``: show who changed what, from the cluster's audit trail."""

from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from typing import Any, Final, get_args

import click

from discovery.base import limits
from discovery.base.command import AuditKind
from discovery.cli.common import options, output
from discovery.cli.common.command import Command
from discovery.client import http

HEADINGS: Final = ("ID", "TIME", "ACTOR", "FROM", "KIND", "ACTION", "NAME", "DETAIL")


@click.command(
    cls=Command,
    epilog="""\b
Examples:
  discovery audit --since 1h
  discovery audit config/ --kind key
  discovery audit --kind token --kind member --actor operator-n1 --limit 0 --json""",
)
@click.argument("name", metavar="[NAME]", required=False)
@click.option(
    "--kind", "kinds", multiple=True, type=options.Choice(get_args(AuditKind)), help="Show only this kind (repeatable)"
)
@click.option("--actor", metavar="WHO", help="Show only changes by this token, from this address or through this edge")
@click.option(
    "--since",
    type=options.moment,
    metavar="WHEN",
    help="Show only changes within a duration (10m), or since a time (2030-01-31T12:00Z)",
)
@click.option("--until", type=options.moment, metavar="WHEN", help="Show only changes up to then")
@options.number("--limit", bounds=(0, None), default=100, help="Show only the newest N records; 0 shows all")
@click.option("--before", type=click.IntRange(min=1), metavar="ID", help="Show only the records before this one")
@options.client
def audit(
    name: str | None,
    kinds: Sequence[str],
    actor: str | None,
    since: float | None,
    until: float | None,
    limit: int,
    before: int | None,
    as_json: bool,
    client: http.Client,
) -> None:
    """Show who changed what in the cluster.

    Lists changes of keys, tokens, members, settings and statuses. NAME is the start of a key, a token, a member,
    NAMESPACE/SERVICE or NAMESPACE/SERVICE/ID. The table ends with the newest record, and JSON starts with it. Needs the
    operate permission.
    """
    if since is not None and until is not None and since > until:
        raise click.BadParameter("must not be earlier than --since", param_hint="--until")
    if actor == "":
        raise click.BadParameter("must not be empty; omit it to show all actors", param_hint="--actor")
    query = {"name": name, "kind": ",".join(kinds) or None, "actor": actor, "from": _time(since), "to": _time(until)}
    body = _read(query | {"after": before}, limit, client)
    if as_json:
        output.print_json(body)
    else:
        click.echo(output.table(HEADINGS, map(_row, reversed(body["records"]))))
        _print_notes(body, kinds, since)


def _time(unix_s: float | None) -> str | None:
    return None if unix_s is None else datetime.fromtimestamp(unix_s, UTC).isoformat().replace("+00:00", "Z")


def _read(query: Mapping[str, Any], limit: int, client: http.Client) -> dict[str, Any]:
    """Return the last page that was read, with the records of all pages."""
    records: list[Any] = []
    while True:
        size = min(limit - len(records), limits.LIST_LIMIT_MAX) if limit else limits.LIST_LIMIT_MAX
        body: dict[str, Any] = options.read(client, http.path("audit"), **query, limit=size)
        records += body["records"]
        if "next" not in body or len(records) == limit:
            return body | {"records": records}
        query = {**query, "after": body["next"]}


def _row(record: Mapping[str, Any]) -> tuple[object, ...]:
    source = f"{record['address']} via {record['edge']}" if record["edge"] else record["address"]
    what = (record[field] for field in ("kind", "action", "name", "detail"))
    return record["id"], record["time"], record["actor"], source, *what


def _print_notes(body: Mapping[str, Any], kinds: Sequence[str], since: float | None) -> None:
    """Say why the table may lack changes that the filters match."""
    if "next" in body:
        output.note(f"note: there are older records; add --before {body['next']}, or --limit 0 for all")
        return
    for row in body["retention"]:
        complete = row["complete_since"]
        is_relevant = not kinds or row["kind"] in kinds
        if complete and is_relevant and (since is None or since <= datetime.fromisoformat(complete).timestamp()):
            output.note(f"note: at most {row['limit']} {row['kind']} records are kept; some up to {complete} are gone")
