"""``discovery watch``: stream changes to instances or keys."""

import base64
import json
from collections.abc import Mapping
from pathlib import Path

import click
import msgspec

from discovery.api.schema.responses.watch import WatchLine
from discovery.cli.common import options, output, targets
from discovery.cli.common.command import Command
from discovery.cli.services import kv_space
from discovery.client.http import Client
from discovery.client.servers import to_list
from discovery.client.watch import Watch, WatchRejected
from discovery.client.watch_cursor import Batch, BatchHandler


@click.command(
    cls=Command,
    epilog="""\b
Examples:
  discovery watch web     # current instances, then every change
  discovery watch --key-prefix config/
  discovery watch web --since 41 --json""",
)
@options.service_argument("service", required=False)
@click.option(
    "--namespace", "-n", metavar="NS", help="Namespace of SERVICE. Without SERVICE, watch the entire namespace"
)
@click.option(
    "--key-prefix",
    metavar="PREFIX",
    help="Watch keys with this prefix instead of instances; an empty prefix matches all",
)
@kv_space.option
@click.option("--since", type=int, metavar="REV", help="Show only changes after this revision")
@click.option("--json", "as_json", is_flag=True, help="Print changes and errors as JSON, one object per line")
@options.servers_with_token_file
def watch(
    service: str | None,
    namespace: str | None,
    key_prefix: str | None,
    consul: bool,
    since: int | None,
    as_json: bool,
    servers: list[str],
    token_file: Path | None,
) -> None:
    """Stream changes to instances or keys.

    Watches SERVICE, a namespace, all instances or a key prefix until it is interrupted. If a server fails, the watch
    resumes on another without missing a change. If the changes it needs have been compacted, it exits with 1; start it
    again without --since.

    During an outage, a watch without --since also shows the changes that only this host knows.
    """
    if key_prefix is not None and (service or namespace):
        raise click.UsageError("--key-prefix cannot be combined with SERVICE or --namespace")
    if consul and key_prefix is None:
        raise click.UsageError("--consul needs --key-prefix")
    if service:
        namespace, service = targets.service(service, namespace)
    stored = None if key_prefix is None else kv_space.stored(key_prefix, consul, prefix=True)
    query = {"namespace": namespace, "service": service, "key_prefix": stored}
    show = _print_json if as_json else _print_text

    def show_consul(batch: Batch) -> None:
        changes = (kv_space.as_consul(_decode(line), dict(document)) for line, document in batch)
        show([(f"{json.dumps(change)}\n".encode(), change) for change in changes])

    client = Client(to_list(servers, learns=True), options.credentials(), token_file=token_file)
    if since is None and key_prefix is None:
        stream = Watch(client, query, since, _without_repeats(show), follows_view=True)
    else:
        stream = Watch(client, query, since, show_consul if consul else show)
    try:
        stream.run()
    except WatchRejected as rejection:
        output.require_success(rejection.response)
    except KeyboardInterrupt:
        return


def _without_repeats(show: BatchHandler) -> BatchHandler:
    """Return a handler that omits the changes of the host's view that ``show`` already has."""
    digests: dict[str, int] = {}

    def is_news(line: bytes, document: Mapping[str, object]) -> bool:
        change = _decode(line)
        if change.resource != "instance":
            return True
        name = _name(change)
        before = digests.pop(name, None)
        if change.kind == "put":
            digests[name] = hash(repr(document["instance"]))  # --json also shows changes of unknown fields
        return change.reason != "view" or digests.get(name) != before

    def handle(batch: Batch) -> None:
        news = [(line, document) for line, document in batch if is_news(line, document)]
        if news:
            line, last = news[-1]
            if _decode(line).more:  # the changes that followed it were omitted, so it now ends the batch
                last = {field: value for field, value in last.items() if field != "more"}
                news[-1] = (f"{json.dumps(last)}\n".encode(), last)
        show(news)

    return handle


def _decode(line: bytes) -> WatchLine:
    with output.failing_on(msgspec.DecodeError, prefix="cannot read a line of the watch: "):
        return msgspec.json.decode(line, type=WatchLine)


def _print_json(batch: Batch) -> None:
    for line, _ in batch:
        output.print_encoded_json(line.decode().removesuffix("\n"))


def _print_text(batch: Batch) -> None:
    for line, _ in batch:
        change = _decode(line)
        if change.kind in ("put", "delete"):
            click.echo(output.row((f"{change.revision:>8}", f"{change.kind:<6}", _name(change), *_details(change))))


def _name(change: WatchLine) -> str:
    if change.resource == "key":
        return change.key or ""
    return "/".join(part for part in (change.namespace, change.service, change.id) if part)


def _details(change: WatchLine) -> tuple[object, ...]:
    """Return the new value, or the reason for a deletion."""
    if change.kind == "delete":
        return (change.reason or None,)
    if change.resource == "key":
        return (base64.b64decode(change.value_base64 or "").decode(errors="replace"),)
    if instance := change.instance:
        return output.addresses(instance), output.ports(instance.ports), instance.status
    return ("settings",)
