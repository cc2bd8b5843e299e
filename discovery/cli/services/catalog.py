"""``services``, ``instances``, ``resolve`` and ``events``: read-only queries of the catalog."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any

import click

from discovery.cli.common import options, output
from discovery.cli.common.command import Command
from discovery.client import http
from discovery.model import STATUSES


def _print_next_page_hint(body: Mapping[str, Any]) -> None:
    """Print how to fetch the next page, if there is one."""
    if body.get("next"):
        click.echo(f"more entries follow; continue with --after {body['next']}", err=True)


@click.command(cls=Command)
@options.namespace
@options.limit
@options.after
@options.strong
@options.client
def services(
    namespace: str, limit: int | None, after: str | None, strong: bool, as_json: bool, **connection: Any
) -> None:
    """List the services in a namespace.

    HELD BACK counts expired instances that the service's eviction brake (min_healthy) keeps registered.
    """
    query = {"limit": limit, "after": after, "consistency": "strong" if strong else None}
    path = http.with_query(http.path("namespaces", namespace, "services"), query)
    body = options.request("GET", path, **connection).json()
    if as_json:
        output.print_json(body)
        return
    entries = body["services"]
    rows = [
        (service["name"], service["instances"], service["ready"], service.get("braked") or None) for service in entries
    ]
    click.echo(output.table(("SERVICE", "INSTANCES", "READY", "HELD BACK"), rows))
    _print_next_page_hint(body)


@click.command(
    cls=Command,
    epilog="""\b
Examples:
  discovery instances web --status ready --tag v2
  discovery instances     # all services in all namespaces""",
)
@click.argument("service", required=False)
@options.namespace
@click.option("--status", type=click.Choice(STATUSES), help="List only instances with this status")
@click.option("--tag", metavar="TAG", help="List only instances with this tag")
@options.limit
@options.after
@options.strong
@options.client
def instances(
    service: str | None, namespace: str, status: str | None, tag: str | None, limit: int | None, after: str | None,
    strong: bool, as_json: bool, **connection: Any,
) -> None:  # fmt: skip
    """List the instances of one service or of all services."""
    query = {"status": status, "tag": tag, "limit": limit, "after": after}
    query["consistency"] = "strong" if strong else None
    path = http.path("namespaces", namespace, "services", service, "instances") if service else http.API + "instances"
    body = options.request("GET", http.with_query(path, query), **connection).json()
    if as_json:
        output.print_json(body)
        return
    click.echo(
        output.table(("INSTANCE", "ADDRESSES", "PORTS", "STATUS", "LEASE", "LEFT"), map(_row, body["instances"]))
    )
    _print_next_page_hint(body)


def _row(instance: Mapping[str, Any]) -> tuple[object, ...]:
    lease = instance.get("lease") or {}
    remaining_s = lease.get("remaining")
    return (
        f"{instance['namespace']}/{instance['service']}/{instance['id']}",
        output.addresses(instance),
        output.ports(instance["ports"]),
        instance["status"],
        lease.get("id"),
        None if remaining_s is None else f"{remaining_s:.1f} s",
    )


@click.command(
    cls=Command,
    epilog="""\b
Examples:
  discovery resolve web.default.svc.cluster.local
  discovery resolve _http._tcp.web.default.svc.cluster.local SRV
  discovery resolve web.default.svc.cluster.local --from 10.1.0.20""",
)
@click.argument("name")
@click.argument("type", default="A")
@click.option(
    "--from",
    "client_ip",
    metavar="IP",
    help="Resolve as if the query came from this address, if networks are configured  [default: your address]",
)
@options.client
def resolve(name: str, type: str, client_ip: str | None, as_json: bool, **connection: Any) -> None:
    """Show a node's DNS answer for a name.

    NAME is a fully qualified name, and TYPE is a record type (default: A). Exits with 1 if the answer is empty.
    """
    path = http.with_query(http.API + "resolve", {"name": name, "type": type.upper(), "client": client_ip})
    body = options.request("GET", path, **connection).json()
    if as_json:
        output.print_json(body)
    else:
        for answer in body["answers"]:
            click.echo(_format_record(answer))
        if body.get("stale"):
            click.echo("warning: stale answer, because the node has no leader", err=True)
        if not body["answers"]:
            click.echo(f"{name} {type.upper()}: {body['rcode']}, no answer", err=True)
    if body["rcode"] != "NOERROR" or not body["answers"]:
        sys.exit(1)


def _format_record(answer: Mapping[str, Any]) -> str:
    """Format a record as in a zone file (RFC 1035 section 5.1)."""
    return f"{answer['name']} {answer['ttl']} IN {answer['type']} {answer['data']}"


@click.command(
    cls=Command,
    epilog="""\b
Example:
  discovery events --service web --since 41""",
)
@click.option("--namespace", "-n", metavar="NS", help="Show only events in this namespace")
@click.option("--service", metavar="SVC", help="Show only events of this service")
@click.option("--since", type=int, metavar="REV", help="Show only events after this revision")
@options.client
def events(namespace: str | None, service: str | None, since: int | None, as_json: bool, **connection: Any) -> None:
    """Show recent registrations, expiries and other events."""
    query = {"namespace": namespace, "service": service, "since": since}
    body = options.request("GET", http.with_query(http.API + "events", query), **connection).json()
    if as_json:
        output.print_json(body)
        return
    rows = [
        (
            event["revision"],
            output.timestamp(event["time"]),
            event["kind"],
            f"{event['namespace']}/{event['service']}/{event['id']}",
            output.timestamp(event["last_heartbeat"]),
            event["actor"],
            event["detail"],
        )
        for event in body["events"]
    ]
    click.echo(output.table(("REVISION", "TIME", "EVENT", "INSTANCE", "LAST HEARTBEAT", "ACTOR", "DETAIL"), rows))
