"""``services``, ``instances``, ``resolve`` and ``events``: read-only queries of the catalog."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Mapping, Sequence
from datetime import datetime
from http import HTTPStatus
from typing import Any, Final

import click

from discovery.cli.common import options, output, syncs, targets
from discovery.cli.common.command import Command
from discovery.client import http
from discovery.client.problem import printable
from discovery.model import STATUSES
from discovery.naming import sites
from discovery.syntax import inputs


def _parse_site(ctx: click.Context, param: click.Parameter, value: str | None) -> str:
    site = inputs.name(value or "")
    if value is not None and not sites.NAME.fullmatch(site):
        raise click.BadParameter(f"{value!r} is not the name of a site, such as east")
    return site


_site: Final = click.option(
    "--site", metavar="SITE", callback=_parse_site, help="List what is mirrored from this site (NAMESPACE@SITE)"
)


def _at_site(client: http.Client, namespace: str, site: str) -> str:
    """Return the namespace that holds a site's instances of ``namespace``. The site may be the server's own."""
    name, named = sites.split(namespace.lower())
    if not site or site == named:
        return namespace
    if named:
        raise click.UsageError(f"the namespace {namespace!r} is that of the site {named!r}, but --site is {site!r}")
    response = options.send(client, "GET", http.path("cluster"))
    cluster = output.require_success(response).json()
    if "datacenter" not in cluster:
        output.fail(f"{response.server} does not support sites", hint="upgrade that server")
    return name if site == cluster["datacenter"].lower() else sites.mirror_namespace(name, site)


def _warn_if_stale(response: http.Response, namespace: str) -> None:
    if response.headers.get("x-registry-site-stale") == "true":
        output.warn(f"the site {sites.split(namespace)[1]} is unreachable, so this list may be out of date")


def _print_next_page_hint(body: Mapping[str, Any]) -> None:
    """Print how to fetch the next page, if there is one."""
    if body.get("next"):
        click.echo(f"more entries follow; continue with --after {body['next']}", err=True)


@click.command(cls=Command)
@options.namespace
@_site
@options.limit
@options.after
@options.strong
@options.client
def services(
    namespace: str, site: str, limit: int | None, after: str | None, strong: bool, as_json: bool, **connection: Any
) -> None:
    """List the services in a namespace.

    HELD BACK counts expired instances that the service's eviction brake (min_healthy) keeps registered.
    """
    query = {"limit": limit, "after": after, "consistency": "strong" if strong else None}
    with http.Client(**connection) as client:
        namespace = _at_site(client, namespace, site)
        path = http.with_query(http.path("namespaces", namespace, "services"), query)
        response = output.require_success(options.send(client, "GET", path))
    body = response.json()
    if as_json:
        output.print_json(body)
        return
    entries = body["services"]
    rows = [
        (service["name"], service["instances"], service["ready"], service.get("braked") or None) for service in entries
    ]
    click.echo(output.table(("SERVICE", "INSTANCES", "READY", "HELD BACK"), rows))
    _warn_if_stale(response, namespace)
    _print_next_page_hint(body)


@click.command(
    cls=Command,
    epilog="""\b
Examples:
  discovery instances web --status ready --tag v2
  discovery instances web --site east
  discovery instances     # all services in all namespaces""",
)
@click.argument("service", required=False)
@options.namespace
@_site
@click.option("--status", type=options.Choice(STATUSES), help="List only instances with this status")
@click.option("--tag", metavar="TAG", help="List only instances with this tag")
@options.limit
@options.after
@options.strong
@options.client
def instances(
    service: str | None, namespace: str, site: str, status: str | None, tag: str | None, limit: int | None,
    after: str | None, strong: bool, as_json: bool, **connection: Any,
) -> None:  # fmt: skip
    """List the instances of one service or of all services.

    ORIGIN is the sync that has mirrored an instance, marked as stale while it cannot reach its source.
    """
    query = {"status": status, "tag": tag, "limit": limit, "after": after}
    query["consistency"] = "strong" if strong else None
    with http.Client(**connection) as client:
        if service:
            target = targets.service(service, namespace)
            path = target._replace(namespace=_at_site(client, target.namespace, site)).path("instances")
            body = _get(client, path, query)
        elif site:
            body = _instances_of_site(client, site, query)
        else:
            body = _get(client, http.path("instances"), query)
        if as_json:
            output.print_json(body)
            return
        entries = _with_origins(client, body["instances"])
    extra = ["host", "locality"] if any(instance.get("locality") for instance in entries) else []
    extra += ["origin"] if any("origin" in instance for instance in entries) else []
    headings = ("INSTANCE", "ADDRESSES", "PORTS", "STATUS", "LEASE", "LEFT", *map(str.upper, extra))
    click.echo(output.table(headings, [(*_row(instance), *map(instance.get, extra)) for instance in entries]))
    _print_next_page_hint(body)


def _get(client: http.Client, path: str, query: Mapping[str, object]) -> Any:
    return output.require_success(options.send(client, "GET", http.with_query(path, query))).json()


def _instances_of_site(client: http.Client, site: str, query: Mapping[str, object]) -> Any:
    """Return the next page of all instances that has any of a site, without those of the other sites."""
    site = sites.split(_at_site(client, "default", site))[1]
    while True:
        body = _get(client, http.path("instances"), query)
        body["instances"] = [each for each in body["instances"] if sites.split(each["namespace"])[1] == site]
        if body["instances"] or "next" not in body:
            return body
        query = {**query, "after": body["next"]}


def _with_origins(client: http.Client, entries: Sequence[dict[str, Any]]) -> Sequence[dict[str, Any]]:
    """Add ``origin`` to the mirrored instances. If the client may not list the syncs, none is marked as stale."""
    if mirrored := [instance for instance in entries if "mirror" in instance]:
        response = options.send(client, "GET", syncs.PATH)
        stale = syncs.stale(response.json() if response.ok else None)
        for instance in mirrored:
            sync = instance["mirror"]["sync"]
            instance["origin"] = f"{sync} (stale)" if sync in stale else sync
    return entries


def _row(instance: Mapping[str, Any]) -> tuple[object, ...]:
    lease = instance.get("lease") or {}
    remaining_s = lease.get("remaining")
    return (
        output.instance_name(instance),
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
  discovery resolve web
  discovery resolve v2._tag.web
  discovery resolve _http._tcp.web.default.svc.cluster.local SRV
  discovery resolve web.default.svc.cluster.local --from 10.1.0.20""",
)
@click.argument("name")
@click.argument("type", default="A")
@options.namespace
@click.option(
    "--from",
    "client_ip",
    metavar="IP",
    help="Resolve as if the query came from this address, if networks are configured  [default: your address]",
)
@options.client
def resolve(name: str, type: str, namespace: str, client_ip: str | None, as_json: bool, **connection: Any) -> None:
    """Show a node's DNS answer for a name.

    NAME is a full DNS name, an alias, or a short name such as web, web.default, v2._tag.web, default/web or
    default/web/web-0. TYPE is a record type (default: A). Exits with 1 if the answer is empty.
    """

    def query(name: str) -> http.Response:
        path = http.with_query(http.API + "resolve", {"name": name, "type": type.upper(), "client": client_ip})
        return options.send(client, "GET", path)

    with http.Client(**connection) as client:
        if "/" in name:
            name = _dns_name_of(client, name, namespace)
        response = query(name)
        if _is_unknown(response) and (full_name := _complete_name(client, name, namespace)):
            name, response = full_name, query(full_name)
    body = output.require_success(response).json()
    if as_json:
        output.print_json(body)
    else:
        for answer in body["answers"]:
            click.echo(_format_record(answer))
        if body.get("stale"):
            click.echo("warning: stale answer, because the node has no leader", err=True)
        if not body["answers"]:
            output.note(f"{name} {type.upper()}: {body['rcode']}, no answer; `discovery explain {name}` shows why")
    if body["rcode"] != "NOERROR" or not body["answers"]:
        sys.exit(1)


def _is_unknown(response: http.Response) -> bool:
    """Return whether a name is not in DNS. A token that is limited to some services is refused for a short name."""
    if response.ok:
        return response.json()["rcode"] in ("NXDOMAIN", "REFUSED")
    return response.status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN)


def _dns_name_of(client: http.Client, text: str, namespace: str) -> str:
    """Return the DNS name of ``NAMESPACE/SERVICE`` or ``NAMESPACE/SERVICE/ID``."""
    service, instance_id = targets.instance_or_service(text, None, namespace)
    path = service.path("instances", instance_id) if instance_id else service.path()
    if not (names := _get(client, path, {})["dns"]):
        name = f"{service.name}.{sites.split(service.namespace)[0]}.svc.{sites.CLUSTERSET_ZONE}"
        output.fail(f"the mirror namespace {service.namespace} has no DNS names", hint=f"{name} covers all sites")
    return str(names[1 if instance_id else 0])


def _complete_name(client: http.Client, name: str, namespace: str) -> str | None:
    """Return the full name for ``[LABELS.]SERVICE[.NAMESPACE[.svc]]``, or ``None`` if there is no such service."""
    labels = name.lower().removesuffix(".svc").split(".")
    if not all(labels) or "svc" in labels[2:]:  # absolute, or already in a zone
        return None
    for parts in (labels, [*labels, namespace]):
        if len(parts) >= 2:
            response = options.send(client, "GET", targets.Service(parts[-1], parts[-2]).path())
            if response.ok and response.json()["dns"]:
                return ".".join([*parts[:-2], response.json()["dns"][0]])
    return None


def _format_record(answer: Mapping[str, Any]) -> str:
    """Format a record as in a zone file (RFC 1035 section 5.1)."""
    return printable(f"{answer['name']} {answer['ttl']} IN {answer['type']} {answer['data']}")


def _parse_since(ctx: click.Context, param: click.Parameter, value: str | None) -> tuple[int | None, float | None]:
    """Return the revision or the Unix time after which events are shown. A number without a unit is a revision."""
    if value is None:
        return None, None
    with contextlib.suppress(ValueError):
        return inputs.integer(value), None
    if (unix_s := options.parse_moment(value)) is not None:
        return None, unix_s
    raise click.BadParameter(
        f"{value!r} must be a revision, a duration such as 10m, or a time such as 2030-01-31T12:00Z"
    )


@click.command(
    cls=Command,
    epilog="""\b
Examples:
  discovery events web --since 10m
  discovery events default/web/web-0 --since 41""",
)
@click.argument("target", metavar="[SERVICE]", required=False)
@click.option("--namespace", "-n", metavar="NS", help="Show only events in this namespace")
@click.option("--service", metavar="SVC", help="Show only events of this service")
@click.option(
    "--since", callback=_parse_since, metavar="WHEN",
    help="Show only events after a revision (41), within a duration (10m), or after a time (2030-01-31T12:00Z)",
)  # fmt: skip
@options.client
def events(
    target: str | None, namespace: str | None, service: str | None, since: tuple[int | None, float | None],
    as_json: bool, **connection: Any,
) -> None:  # fmt: skip
    """Show recent registrations, expiries and other events.

    Without a namespace, SERVICE matches in every namespace. NAMESPACE/SERVICE/ID selects one instance.
    """
    if target and service:
        raise click.UsageError("give either SERVICE or --service")
    service, instance_id = target or service, None
    if service and targets.is_qualified(service):
        (namespace, service), instance_id = targets.instance_or_service(service, None, namespace)
    revision, start = since
    query = {"namespace": namespace, "service": service, "since": revision}
    body = options.request("GET", http.with_query(http.API + "events", query), **connection).json()
    body["events"] = [
        event
        for event in body["events"]
        if instance_id in (None, event["id"])
        and (start is None or datetime.fromisoformat(event["time"]).timestamp() >= start)
    ]
    if as_json:
        output.print_json(body)
        return
    rows = [
        (
            event["revision"],
            output.timestamp(event["time"]),
            event["kind"],
            output.instance_name(event),
            output.timestamp(event["last_heartbeat"]),
            event["actor"],
            event["detail"],
        )
        for event in body["events"]
    ]
    click.echo(output.table(("REVISION", "TIME", "EVENT", "INSTANCE", "LAST HEARTBEAT", "ACTOR", "DETAIL"), rows))
