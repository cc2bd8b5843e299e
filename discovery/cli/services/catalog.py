"""``namespaces``, ``services``, ``instances``, ``resolve`` and ``events``: read-only queries of the catalog."""

import contextlib
import sys
from collections.abc import Collection, Mapping, Sequence
from datetime import datetime
from http import HTTPStatus
from typing import Any, Final

import click

from discovery.api.schema.responses.instances import Instances, InstanceView
from discovery.api.schema.responses.services import Namespaces, Services, ServiceView
from discovery.base import limits
from discovery.base.model import CONTAINER_NAME, STATUSES
from discovery.base.naming import sites
from discovery.base.syntax import inputs
from discovery.base.text import printable
from discovery.base.traffic.reach import CLUSTER_ADDRESS
from discovery.cli.common import aliases, decoding, options, output, targets
from discovery.cli.common.command import Command, is_given
from discovery.cli.explain import syncs
from discovery.cli.services import listing
from discovery.client import http
from discovery.client.service_names import Service, is_qualified
lazy from discovery.api.schema.responses.cluster import Cluster
lazy from discovery.api.schema.responses.events import Events, EventView
lazy from discovery.api.schema.responses.resolve import Resolved
lazy from discovery.api.schema.responses.syncs import Syncs


def _parse_site(ctx: click.Context, param: click.Parameter, value: str | None) -> str:
    site = inputs.name(value or "")
    if value is not None and not sites.NAME.fullmatch(site):
        raise click.BadParameter(f"{value!r} is not the name of a site, such as east")
    return site


_site: Final = click.option(
    "--site", metavar="SITE", callback=_parse_site, help="List what is mirrored from this site (NAMESPACE@SITE)"
)


def _is_verb(client: http.Client, word: str, namespace: str | None) -> bool:
    """Return whether the argument SERVICE is a verb, as in ``instances list``, because no service has that name."""
    if not aliases.is_reading_verb(word):
        return False
    return client.get(targets.service(word, namespace).path()).status == HTTPStatus.NOT_FOUND


def _at_site(client: http.Client, namespace: str, site: str) -> str:
    """Return the namespace that holds a site's instances of ``namespace``. The site may be the server's own."""
    name, named = sites.split(namespace.lower())
    if not site or site == named:
        return namespace
    if named:
        raise click.UsageError(f"the namespace {namespace!r} is that of the site {named!r}, but --site is {site!r}")
    cluster = decoding.read(client, http.path("cluster"), Cluster)
    return name if site == cluster.datacenter.lower() else sites.mirror_namespace(name, site)


def _warn_if_stale(response: http.Response, namespace: str) -> None:
    if response.headers.get("x-registry-site-stale") == "true":
        output.warn(f"the site {sites.split(namespace)[1]} is unreachable, so this list may be out of date")


@click.command(cls=Command)
@options.paging
@options.client
def namespaces(limit: int | None, after: str | None, as_json: bool, client: http.Client) -> None:
    """List the namespaces."""
    response = decoding.get(client, http.path("namespaces"), limit=limit, after=after)
    if as_json:
        output.print_json(decoding.document(response))
        return
    body = decoding.decode(response, Namespaces)
    click.echo(output.table(("NAMESPACE",), zip(body.namespaces)))
    output.note_next_page(body.next)


@click.command(cls=Command)
@options.namespace
@_site
@options.paging
@options.consistency
@options.client
def services(namespace: str, site: str, as_json: bool, client: http.Client, **query: Any) -> None:
    """List the services in a namespace.

    HELD BACK counts expired instances that the service's eviction brake (min_healthy) keeps registered.
    `discovery instances SERVICE` shows why an instance is not ready.
    """
    namespace = _at_site(client, namespace, site)
    path = http.with_query(http.path("namespaces", namespace, "services"), query)
    response = output.require_success(client.get(path))
    if as_json:
        output.print_json(decoding.document(response))
        return
    body = decoding.decode(response, Services)
    entries = body.services
    rows = [(service.name, service.instances, service.ready, service.braked or None) for service in entries]
    click.echo(output.table(("SERVICE", "INSTANCES", "READY", "HELD BACK"), rows))
    if not entries and not query["after"]:
        others = listing.environment_hint(client, namespace) or "`discovery namespaces` lists those for --namespace"
        output.hint(f"the namespace {namespace} has no services; {others}")
    _warn_if_stale(response, namespace)
    output.note_next_page(body.next)


@click.command(
    cls=Command,
    epilog="""\b
Examples:
  discovery instances web --status ready --tag v2
  discovery instances web --site east
  discovery instances --status critical   # in all services and namespaces
  discovery instances --host worker-1
  discovery instances --address 10.210.1.4
  discovery instances --namespace prod    # all services in one namespace

To act on what it shows, see `discovery drain` and `discovery service split`.""",
)
@options.service_argument("service", required=False)
@click.argument("instance_id", metavar="[ID]", required=False)
@options.namespace
@_site
@click.option(
    "--status",
    type=options.Choice(listing.STATUS_WORDS),
    metavar="STATUS",
    help=f"List only instances with this status: {', '.join(listing.STATUS_WORDS)}",
)
@click.option("--tag", metavar="TAG", help="List only instances with this tag")
@click.option("--host", metavar="NAME", help="List only instances on the host with this name or address")
@click.option(
    "--address",
    "-a",
    type=listing.wanted_address,
    metavar="IP",
    help="List only instances with this address, cluster address or service address, and the containers of its host",
)
@click.option(
    "--meta",
    type=options.pair,
    multiple=True,
    metavar="KEY=VALUE",
    help="List only instances with this metadata (repeatable)",
)
@options.paging
@options.consistency
@options.client
def instances(
    service: str | None,
    instance_id: str | None,
    namespace: str,
    site: str,
    status: str | None,
    host: str | None,
    address: str | None,
    meta: Sequence[tuple[str, str]],
    as_json: bool,
    client: http.Client,
    **query: Any,
) -> None:
    """List instances, their hosts, and why they are not ready.

    Without SERVICE and --namespace, lists those of all namespaces. ORIGIN is the sync that has mirrored an instance,
    marked as stale while it cannot reach its source.
    """
    query["status"] = status if status in STATUSES else None

    # The filters decide what is listed. `narrowing` only saves pages, because the API has fewer filters.
    filters: list[listing.Filter] = []
    if status and status not in STATUSES:
        filters.append(listing.UI_STATUSES[status])
    if meta:
        filters.append(lambda each: all(each.meta.get(key) == value for key, value in meta))
    narrowing = {"host": host, "meta": "=".join(meta[0]) if meta else None}
    narrowing |= {"address": address, "service_address": "true"}
    if status in ("warning", "critical", "drained"):
        narrowing["impaired"] = "true"
    target = None
    if service and not _is_verb(client, service, namespace):
        target, instance_id = targets.instance_or_service(service, instance_id, namespace)
        target = target._replace(namespace=_at_site(client, target.namespace, site))
        if instance_id:
            filters.append(lambda each: each.id == instance_id)
        narrowing["id"] = instance_id
    elif is_given("namespace"):
        only = _at_site(client, namespace.lower(), site)
        filters.append(lambda each: each.namespace == only)
        narrowing["namespace"] = only
    elif site:
        only = sites.split(_at_site(client, "default", site))[1]
        filters.append(lambda each: sites.split(each.namespace)[1] == only)
        narrowing["site"] = only or None
    if host is not None:
        filters.append(listing.on_host(client, host))
    if address is not None:
        filters.append(listing.at_address(address))

    body, document = _matching(client, target, {**query, **narrowing}, filters)
    if address is not None:
        listing.refuse_ambiguous(address, body.instances)
    if as_json:
        output.print_json(document)
        return
    reasons = listing.reasons(client, body, is_one_service=target is not None)
    click.echo(_instance_table(body.instances, reasons, _stale_syncs(client, body.instances)))
    if target and not body.instances:
        listing.hint_if_unknown(client, target)
    elif is_given("namespace") and not body.instances:
        others = listing.environment_hint(client, namespace) or "`discovery namespaces` lists the others"
        output.hint(f"no instance in the namespace {namespace} matches; {others}")
    output.note_next_page(body.next)


def _matching(
    client: http.Client, service: Service | None, query: Mapping[str, Any], filters: Sequence[listing.Filter]
) -> decoding.Decoded[Instances]:
    """Return a page of the instances that pass the filters, which may take many pages of the API to fill."""
    path = service.path("instances") if service else http.path("instances")
    found: list[tuple[InstanceView, decoding.Document]] = []
    limit = query["limit"] or limits.LIST_LIMIT_DEFAULT
    while True:
        response = decoding.get(client, path, **query)
        page, document = decoding.decode_both(response, Instances)
        listed = zip(page.instances, decoding.entries(document, "instances"), strict=True)
        found += [(view, entry) for view, entry in listed if all(passes(view) for passes in filters)]
        if not filters or len(found) >= limit or not page.next:
            break
        query = {**query, "after": page.next, "limit": limits.LIST_LIMIT_MAX}
    page.instances = [view for view, _ in found[:limit]]
    document["instances"] = [entry for _, entry in found[:limit]]
    if len(found) > limit:
        last = page.instances[-1]
        page.next = document["next"] = last.id if service else output.instance_name(last)
    return decoding.Decoded(page, document)


def _instance_table(entries: Sequence[InstanceView], reasons: Mapping[str, str], stale: Collection[str]) -> str:
    """Format instances. A column after LEFT appears only if an instance has a value for it."""
    cells = [_optional_cells(instance, reasons, stale) for instance in entries]
    extra = ["host", "locality"] if any(instance.locality for instance in entries) else []
    for name in ("origin", "host", "tags", "container", "cluster_address", "service_address", "reason"):
        if name not in extra and any(each[name] for each in cells):
            extra.append(name)
    headings = ["INSTANCE", "ADDRESSES", "PORTS", "STATUS", "LEASE", "LEFT"]
    headings += [name.upper().replace("_", "-") for name in extra]  # one word each, for scripts that split lines
    rows = [(*_row(instance), *map(each.get, extra)) for instance, each in zip(entries, cells, strict=True)]
    return output.table(headings, rows)


def _optional_cells(
    instance: InstanceView, reasons: Mapping[str, str], stale: Collection[str]
) -> dict[str, str | None]:
    origin = instance.mirror.sync if instance.mirror else None
    return {
        "origin": f"{origin} (stale)" if origin in stale else origin,
        "host": listing.host_of(instance) or None,
        "locality": instance.locality or None,
        "tags": ",".join(instance.tags),
        "container": instance.meta.get(CONTAINER_NAME),
        "cluster_address": instance.meta.get(CLUSTER_ADDRESS),
        "service_address": instance.service_address or None,
        "reason": reasons.get(output.instance_name(instance)),
    }


def _stale_syncs(client: http.Client, entries: Sequence[InstanceView]) -> Collection[str]:
    """Return the stale syncs, if an instance is mirrored. If the client may not list the syncs, none is stale."""
    if not any(instance.mirror for instance in entries):
        return ()
    return syncs.stale(decoding.decode_optional(client.get(syncs.PATH), Syncs))


def _row(instance: InstanceView) -> tuple[object, ...]:
    lease = instance.lease
    remaining_s = lease.remaining if lease else None
    return (
        output.instance_name(instance),
        output.addresses(instance),
        output.ports(instance.ports),
        instance.status,
        lease.id if lease else None,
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
@options.service_argument("name")
@click.argument("type", default="A")
@options.namespace
@click.option(
    "--from",
    "client_ip",
    metavar="IP",
    help="Resolve as if the query came from this address, if networks are configured  [default: your address]",
)
@options.client
def resolve(name: str, type: str, namespace: str, client_ip: str | None, as_json: bool, client: http.Client) -> None:
    """Show a node's DNS answer for a name.

    NAME is a full DNS name, an alias, or a short name such as web, web.default, v2._tag.web, default/web or
    default/web/web-0. TYPE is a record type (default: A). Exits with 1 if the answer is empty.
    """

    def query(name: str) -> http.Response:
        parameters = {"name": name, "type": type.upper(), "client": client_ip}
        return client.get(http.with_query(http.path("resolve"), parameters))

    if "/" in name:
        name = _dns_name_of(client, name, namespace)
    response = query(name)
    if _is_unknown(response) and (full_name := _complete_name(client, name, namespace)):
        name = full_name
        response = query(full_name)
    body = decoding.decode(output.require_success(response), Resolved)
    if as_json:
        output.print_json(decoding.document(response))
    else:
        for answer in body.answers:  # as in a zone file (RFC 1035 section 5.1)
            click.echo(printable(f"{answer.name} {answer.ttl} IN {answer.type} {answer.data}"))
        if not body.answers:
            output.note(f"{name} {type.upper()}: {body.rcode}, no answer; `discovery explain {name}` shows why")
    if body.rcode != "NOERROR" or not body.answers:
        sys.exit(1)


def _is_unknown(response: http.Response) -> bool:
    """Return whether a name is not in DNS. A token that is limited to some services is refused for a short name."""
    if response.ok:
        return decoding.decode(response, Resolved).rcode in ("NXDOMAIN", "REFUSED")
    return response.status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN)


def _dns_name_of(client: http.Client, text: str, namespace: str) -> str:
    """Return the DNS name of ``NAMESPACE/SERVICE`` or ``NAMESPACE/SERVICE/ID``."""
    service, instance_id = targets.instance_or_service(text, None, namespace)
    if instance_id:
        names = decoding.read(client, service.path("instances", instance_id), InstanceView).dns
    else:
        names = decoding.read(client, service.path(), ServiceView).dns
    if not names:
        name = f"{service.name}.{sites.split(service.namespace)[0]}.svc.{sites.CLUSTERSET_ZONE}"
        output.fail(f"the mirror namespace {service.namespace} has no DNS names", hint=f"{name} covers all sites")
    return names[1 if instance_id else 0]


def _complete_name(client: http.Client, name: str, namespace: str) -> str | None:
    """Return the full name for ``[LABELS.]SERVICE[.NAMESPACE[.svc]]``, or ``None`` if there is no such service."""
    labels = name.lower().removesuffix(".svc").split(".")
    if not all(labels) or "svc" in labels[2:]:  # absolute, or already in a zone
        return None
    for parts in (labels, [*labels, namespace]):
        if len(parts) >= 2:
            response = client.get(Service(parts[-1], parts[-2]).path())
            if response.ok and (names := decoding.decode(response, ServiceView).dns):
                return ".".join([*parts[:-2], names[0]])
    return None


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
@options.service_argument("target", metavar="[SERVICE]", required=False)
@click.option("--namespace", "-n", metavar="NS", help="Show only events in this namespace")
@click.option("--service", metavar="SVC", help="Show only events of this service")
@click.option(
    "--since",
    callback=_parse_since,
    metavar="WHEN",
    help="Show only events after a revision (41), within a duration (10m), or after a time (2030-01-31T12:00Z)",
)
@options.client
def events(
    target: str | None,
    namespace: str | None,
    service: str | None,
    since: tuple[int | None, float | None],
    as_json: bool,
    client: http.Client,
) -> None:
    """Show recent registrations, expiries and other events.

    Without a namespace, SERVICE matches in every namespace. NAMESPACE/SERVICE/ID selects one instance.
    With --json, the starts and ends of suspect marks are in a list of their own, `marks`.
    """
    if target and service:
        raise click.UsageError("give either SERVICE or --service")
    service = target or service
    instance_id = None
    if service and is_qualified(service):
        (namespace, service), instance_id = targets.instance_or_service(service, None, namespace)
    revision, start = since
    query = {"namespace": namespace, "service": service, "since": revision, "marks": "true"}
    body, document = decoding.decode_both(decoding.get(client, http.path("events"), **query), Events)
    # A service of that name may be gone, or in another namespace. Its events show that.
    if target and not body.events and _is_verb(client, target, namespace):
        query["service"] = None
        body, document = decoding.decode_both(decoding.get(client, http.path("events"), **query), Events)
    listed = zip(body.events, decoding.entries(document, "events"), strict=True)
    selected = [
        (event, entry) for event, entry in listed if instance_id in (None, event.id) and _is_since(event, start)
    ]
    if as_json:
        # Scripts expect only registrations, updates and removals in `events`.
        document["events"] = [entry for event, entry in selected if not event.suspect]
        document["marks"] = [entry for event, entry in selected if event.suspect]
        output.print_json(document)
        return
    rows = [
        (
            event.revision,
            output.timestamp(event.time),
            event.kind,
            output.instance_name(event),
            output.timestamp(event.last_heartbeat),
            event.actor,
            event.detail,
        )
        for event, _ in selected
    ]
    click.echo(output.table(("REVISION", "TIME", "EVENT", "INSTANCE", "LAST HEARTBEAT", "ACTOR", "DETAIL"), rows))


def _is_since(event: EventView, start_s: float | None) -> bool:
    """Return whether an event is at or after a Unix time. One whose time is unknown is not."""
    if start_s is None:
        return True
    return event.time is not None and datetime.fromisoformat(event.time).timestamp() >= start_s
