"""``register``, ``deregister`` and ``heartbeat``: commands that send one request about one instance.

``run`` shares :data:`registration_options` and :func:`registration_body` with ``register``.
"""

from collections.abc import Mapping, Sequence
from http import HTTPStatus
from typing import Any, Final

import click

from discovery.api.schema.responses.instances import InstanceView
from discovery.api.schema.responses.leases import Heartbeat, LeaseView
from discovery.base.model import STATUSES
from discovery.cli.common import decoding, options, output, targets
from discovery.cli.common.command import CONNECTION_SECTION, Command
from discovery.cli.services import agent_checks, defaults
from discovery.client import http

ATTEMPTS_MAX: Final = 5
OPTIONAL_FIELDS: Final = ("hostname", "weight", "priority", "dns_ttl", "status", "host", "locality")
INSTANCE_SECTION: Final = {
    "Instance": ("--address", "--port", "--namespace", "--id", "--tag", "--meta", "--status"),
    "DNS records": ("--hostname", "--weight", "--priority", "--dns-ttl"),
    "Location": ("--locality", "--host"),
}


registration_options = options.combined(
    click.option(
        "--address",
        "-a",
        "addresses",
        multiple=True,
        type=options.address,
        metavar="IP[@NET]",
        help="IP address, or an interface or CIDR of this host, optionally limited to one network "
        "(repeatable); or one host name  [default: this host's address, as the server knows it]",
    ),
    click.option(
        "--port",
        "-p",
        "ports",
        multiple=True,
        type=options.port,
        metavar="NAME=N",
        help="Port as NAME=N, NAME=N/udp or N (repeatable)",
    ),
    options.namespace,
    click.option("--id", "instance_id", metavar="ID", help="Instance id  [default: HOST-PORT]"),
    click.option("--hostname", metavar="LABEL", help="DNS label of the instance within the service"),
    options.number("--weight", help="SRV weight  [default: 1]"),
    options.number("--priority", help="SRV priority  [default: 0]"),
    options.duration("--dns-ttl", help="TTL of its DNS records"),
    click.option(
        "--locality",
        metavar="REGION/ZONE",
        help="Region and zone of the instance  [default: those of its host, or else of the server]",
    ),
    click.option(
        "--host",
        metavar="NAME",
        help="Name of the node or edge on the instance's host; empty for none  "
        "[default: the server, if it runs on this host]",
    ),
    click.option("--tag", "tags", multiple=True, metavar="TAG", help="Tag (repeatable)"),
    click.option("--meta", multiple=True, type=options.pair, metavar="KEY=VALUE", help="Metadata entry (repeatable)"),
    click.option(
        "--status",
        type=options.Choice(STATUSES),
        help="Initial status. Only ready instances appear in DNS  [default: ready, once any checks pass]",
    ),
)
"""The options that describe an instance."""


def registration_body(
    addresses: Sequence[str | Mapping[str, str]],
    ports: Sequence[Mapping[str, Any]],
    tags: Sequence[str],
    meta: Sequence[tuple[str, str]],
    **optional: object,
) -> dict[str, object]:
    """Build the body of a registration request. Omitted fields get the server's defaults."""
    body: dict[str, object] = {"addresses": list(addresses)} if addresses else {}
    body["ports"] = list(ports)
    if tags:
        body["tags"] = list(tags)
    if meta:
        body["meta"] = dict(meta)
    body.update((name, optional[name]) for name in OPTIONAL_FIELDS if optional.get(name) is not None)
    return body


@click.command(
    cls=Command,
    epilog="""\b
Examples:
  discovery register web --port 8080 --check-http /healthz   # the agent checks it
  discovery register web --address 10.0.0.7 --port http=8080 --id web-0
  discovery register web --address 10.0.0.7 --address 10.1.0.7@blue
  discovery register web --address eth1 --port 8080   # or --address 10.1.0.0/16
  discovery register db --address 10.0.0.9 --port 5432 --ttl none   # never expires

Without heartbeats, the instance expires after its TTL. `discovery run` sends heartbeats for you. An instance with
checks and no --ttl never expires, and is in DNS while its checks pass.

If another address already has the default id, the id is ADDRESS-PORT, so that both instances are kept.""",
    option_sections={
        **INSTANCE_SECTION,
        **agent_checks.SECTION,
        "Lease and conditions": ("--ttl", "--join", "--lease", "--if-revision"),
        **CONNECTION_SECTION,
    },
)
@options.service_argument("service")
@registration_options
@agent_checks.check_options
@options.duration(
    "--ttl", none=True, help="Lease TTL, or none for a permanent instance  [default: 15, or none with checks]"
)
@click.option("--join", metavar="LEASE", help="Attach the instance to this existing lease instead of creating one")
@options.lease
@options.if_revision
@options.visible
@options.client
def register(
    service: str,
    namespace: str,
    instance_id: str | None,
    ttl: float | str | None,
    join: str | None,
    lease: str | None,
    if_revision: int | None,
    visible: str | None,
    as_json: bool,
    client: http.Client,
    **fields: Any,
) -> None:
    """Register or replace an instance of a service."""
    target, instance_id = targets.instance_or_service(service, instance_id, namespace)
    checks = agent_checks.build({name: fields.pop(name) for name in list(fields) if name.startswith("check_")})
    content = registration_body(**fields)
    if checks:
        content["checks"] = checks
    if ttl is not None:
        content["ttl"] = None if ttl == "none" else ttl
    if join is not None:
        content["lease"] = join
    query: dict[str, object] = {"lease": lease, "if_revision": if_revision, "visible": visible}
    for attempt in range(ATTEMPTS_MAX):
        choice = defaults.choose_id(client, target, instance_id, fields["addresses"], fields["ports"], attempt > 0)
        # The condition keeps two concurrent commands from choosing the same id for different addresses.
        guard = {} if choice.revision is None or if_revision is not None else {"if_revision": choice.revision}
        path = http.with_query(target.path("instances", choice.id), query | guard)
        response = client.write("PUT", path, content)
        if address := defaults.demanded_address(response):
            response = client.write("PUT", path, content | {"addresses": [address]})
        if not guard or response.status != HTTPStatus.PRECONDITION_FAILED:
            break
    instance = decoding.decode(output.require_success(response), InstanceView)
    output.show(decoding.document(response), describe(instance), as_json)
    defaults.report_id(choice, instance)
    output.print_notes(instance.notes)


def _describe_lease(lease: LeaseView | None) -> str:
    if lease is None:
        return "none, permanent"
    return lease.id if lease.ttl is None else f"{lease.id} ({lease.ttl:g} s)"


def describe(instance: InstanceView) -> str:
    """Format an instance from an API response."""
    location = {"host": instance.host, "locality": instance.locality}
    return output.fields(
        (
            ("instance", output.instance_name(instance)),
            ("addresses", output.addresses(instance)),
            ("ports", output.ports(instance.ports)),
            ("status", instance.status),
            *((name, value) for name, value in location.items() if value),
            *(("check", agent_checks.describe(check)) for check in instance.checks or ()),
            ("lease", _describe_lease(instance.lease)),
            ("revision", instance.revision),
            ("dns", " ".join(instance.dns)),
        )
    )


@click.command(
    cls=Command,
    epilog="""\b
Examples:
  discovery deregister web web-0
  discovery deregister default/web/web-0""",
)
@options.service_argument("service")
@click.argument("instance_id", metavar="[ID]", required=False)
@options.namespace
@options.lease
@options.if_revision
@options.visible
@options.client
def deregister(
    service: str, instance_id: str | None, namespace: str, as_json: bool, client: http.Client, **query: Any
) -> None:
    """Remove an instance of a service.

    Also succeeds if the instance does not exist, and says so.
    """
    target, instance_id = targets.instance(service, instance_id, namespace)
    path = target.path("instances", instance_id)
    # A DELETE has the same response whether or not the instance existed.
    before = client.get(http.with_query(path, {"consistency": "strong"}))
    if before.status in http.FAILOVER_STATUSES:
        output.require_success(before)
    response = output.require_success(client.write("DELETE", http.with_query(path, query)))
    existed = before.status != HTTPStatus.NOT_FOUND
    if as_json:
        output.print_json({"revision": int(response.headers.get("x-registry-revision", "0")), "existed": existed})
    elif not existed:
        output.note(f"nothing to deregister: {target}/{instance_id} does not exist; see `discovery instances {target}`")


@click.command(
    cls=Command,
    epilog="""\b
Example:
  discovery heartbeat web web-0 --lease 00a1b2c3d4e5f607""",
)
@options.service_argument("service")
@click.argument("instance_id", metavar="[ID]", required=False)
@options.namespace
@options.lease
@options.client
def heartbeat(
    service: str, instance_id: str | None, namespace: str, lease: str | None, as_json: bool, client: http.Client
) -> None:
    """Renew the lease of an instance."""
    target, instance_id = targets.instance(service, instance_id, namespace)
    path = http.with_query(target.path("instances", instance_id, "heartbeat"), {"lease": lease})
    response = decoding.write(client, "PUT", path)
    ttl_s = decoding.decode(response, Heartbeat).ttl
    text = "permanent, nothing to renew" if ttl_s is None else f"renewed for {ttl_s:g} s"
    output.show(decoding.document(response), text, as_json)
