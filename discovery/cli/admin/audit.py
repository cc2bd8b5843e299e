"""``discovery audit``: show who changed what, from the cluster's audit trail."""

from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from typing import Final, get_args

import click

from discovery.api.schema.responses.audit import AuditRecords, AuditRecordView
from discovery.base import limits
from discovery.base.command import AuditKind
from discovery.cli.common import decoding, options, output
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
    pages = _read(query | {"after": before}, limit, client)
    if as_json:
        output.print_json(_merged_json(pages))
        return
    records = [record for _, page in pages for record in page.records]
    click.echo(output.table(HEADINGS, map(_row, reversed(records))))
    _, last = pages[-1]
    _print_notes(last, kinds, since)


def _time(unix_s: float | None) -> str | None:
    return None if unix_s is None else datetime.fromtimestamp(unix_s, UTC).isoformat().replace("+00:00", "Z")


def _read(query: Mapping[str, object], limit: int, client: http.Client) -> list[tuple[http.Response, AuditRecords]]:
    """Return each page, both as it arrived and decoded."""
    pages = []
    count = 0
    while True:
        size = min(limit - count, limits.LIST_LIMIT_MAX) if limit else limits.LIST_LIMIT_MAX
        response = decoding.get(client, http.path("audit"), **query, limit=size)
        page = decoding.decode(response, AuditRecords)
        pages.append((response, page))
        count += len(page.records)
        if not page.next or count == limit:
            return pages
        query = {**query, "after": page.next}


def _merged_json(pages: Sequence[tuple[http.Response, AuditRecords]]) -> decoding.Document:
    """Return the JSON of the last page, with the records of all pages."""
    records = [record for response, _ in pages for record in decoding.documents(response, "records")]
    last, _ = pages[-1]
    return decoding.document(last) | {"records": records}


def _row(record: AuditRecordView) -> tuple[object, ...]:
    source = f"{record.address} via {record.edge}" if record.edge else record.address
    return record.id, record.time, record.actor, source, record.kind, record.action, record.name, record.detail


def _print_notes(page: AuditRecords, kinds: Sequence[str], since: float | None) -> None:
    """Say why the table may lack changes that the filters match."""
    if page.next:
        output.note(f"note: there are older records; add --before {page.next}, or --limit 0 for all")
        return
    for row in page.retention:
        complete = row.complete_since
        is_relevant = not kinds or row.kind in kinds
        if complete and is_relevant and (since is None or since <= datetime.fromisoformat(complete).timestamp()):
            output.note(f"note: at most {row.limit} {row.kind} records are kept; some up to {complete} are gone")
