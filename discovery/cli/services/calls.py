"""``calls``: list who calls each service, and who is refused."""

import time
from http import HTTPStatus
from typing import Final

import click

from discovery.base.naming import environments
from discovery.cli.common import callers, decoding, options, output, targets
from discovery.cli.common.command import Command, is_given
from discovery.client import http
lazy from discovery.api.schema.responses.calls import Calls, CallView

UNSEEN: Final = (
    "hosts do not see calls that Docker carries on one bridge, or calls to a published port or a program's own address"
)
_CURRENT_MS: Final = 300_000
_REPORT_SKEW_MS: Final = 10_000  # a row merges the reports of several hosts


@click.command(cls=Command)
@options.service_argument("service", required=False)
@options.namespace
@options.client
def calls(service: str | None, namespace: str, as_json: bool, client: http.Client) -> None:
    """List who calls each service, and who is refused.

    Without SERVICE or --namespace, the list covers the whole cluster. Each host with the container network counts its
    new connections since it booted, including the refused ones. A connection that stays open is seen only once.
    """
    target = None if service is None else targets.service(service, namespace)
    only_namespace = namespace.lower() if is_given("namespace") else None
    query = callers.narrowing([target]) if target else {"namespace": only_namespace}
    response = client.get(http.with_query(callers.PATH, query))
    body = decoding.decode(output.require_success(response), Calls)
    rows = body.calls
    if target and not rows and client.get(target.path()).status == HTTPStatus.NOT_FOUND:
        output.fail(f"{target} does not exist", hint=f"`discovery explain {target}` lists similar names")
    if as_json:
        output.print_json(decoding.document(response))
        return

    if rows:
        click.echo(callers.table(rows))
    elif scope := target or only_namespace:
        click.echo(f"no call to {scope} has been counted")
    else:
        click.echo("no call has been counted")
    callers.warn_of_gaps(body)
    output.note(f"note: {UNSEEN}")
    now_ms = time.time() * 1000
    hints = dict.fromkeys(filter(None, (_opening_hint(row, now_ms) for row in callers.latest_first(rows))))
    for hint in list(hints)[: callers.LISTED_MAX]:
        output.hint(hint)


def _opening_hint(row: CallView, now_ms: float) -> str:
    """Say how to let a caller in, if a private project still refuses it. Otherwise return an empty string."""
    caller = row.caller
    is_current = row.last_refused_ms >= max(now_ms - _CURRENT_MS, row.last_seen_ms - _REPORT_SKEW_MS)
    if not (is_current and row.service and row.reasons.get("private")) or caller.kind == "hidden":
        return ""
    service = callers.callee(row)
    if not caller.project:  # only an opening to everyone would let it in
        return (
            f"{service} has refused a caller outside the projects; `discovery explain {service} --from CALLER` says "
            "why, and the label discovery.port opens one port to all callers"
        )
    *prefix, project = row.namespace.split(environments.SEPARATOR, 1)
    environment = "".join(prefix)
    if caller.namespace != environments.namespace_in(environment, caller.project):
        return ""  # no opening applies between two environments
    command = f"discovery overlay open {row.service}.{project} --to {caller.project}"
    return f"to let {caller.project} call {service}, run `{command}`"
