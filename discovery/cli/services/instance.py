"""``register``, ``deregister`` and ``heartbeat``: commands that send one request about one instance.

``run`` shares :func:`registration_options` and :func:`registration_body` with ``register``.
"""

from __future__ import annotations

import re
import socket
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, TypeVar

import click

from discovery import limits
from discovery.cli.common import options, output
from discovery.cli.common.command import CONNECTION_SECTION, Command
from discovery.client import http
from discovery.model import STATUSES

Callback = TypeVar("Callback", bound=Callable[..., Any])

OPTIONAL_FIELDS: Final = ("hostname", "weight", "priority", "dns_ttl", "status")
INSTANCE_SECTION: Final = {
    "Instance": ("--address", "--port", "--namespace", "--id", "--tag", "--meta", "--status"),
    "DNS records": ("--hostname", "--weight", "--priority", "--dns-ttl"),
}


def registration_options(command: Callback) -> Callback:
    """Add the options that describe an instance."""
    for option in reversed(
        (
            click.option("--address", "-a", "addresses", multiple=True, required=True, type=options.Address(),
                         metavar="IP[@NET]",
                         help="IP address, optionally limited to one network (repeatable), or one host name"),
            click.option("--port", "-p", "ports", multiple=True, type=options.Port(), metavar="NAME=N",
                         help="Port as NAME=N, NAME=N/udp or N (repeatable). Only named ports get an SRV record"),
            options.namespace,
            click.option("--id", "instance_id", metavar="ID", help="Instance id  [default: HOST-PORT]"),
            click.option("--hostname", metavar="LABEL", help="DNS label of the instance within the service"),
            click.option("--weight", type=int, metavar="N", help="SRV weight  [default: 1]"),
            click.option("--priority", type=int, metavar="N", help="SRV priority  [default: 0]"),
            click.option("--dns-ttl", type=options.Duration(), metavar="TIME", help="TTL of its DNS records"),
            click.option("--tag", "tags", multiple=True, metavar="TAG", help="Tag (repeatable)"),
            click.option("--meta", multiple=True, type=options.Pair(), metavar="KEY=VALUE",
                         help="Metadata entry (repeatable)"),
            click.option("--status", type=click.Choice(STATUSES),
                         help="Initial status. Only ready instances appear in DNS  [default: ready]"),
        )
    ):  # fmt: skip
        command = option(command)
    return command


def default_id(ports: Sequence[Mapping[str, Any]], host: str = "") -> str:
    """Return the default instance id: the host name and the first port, which stay the same across restarts."""
    name = re.sub(r"[^A-Za-z0-9-]", "-", (host or socket.gethostname() or "host").split(".")[0]).strip("-").lower()
    suffix = f"-{ports[0]['port']}" if ports else ""
    return (name[: limits.LABEL_CHARS_MAX - len(suffix)] or "host") + suffix


def registration_body(
    addresses: Sequence[str | Mapping[str, str]],
    ports: Sequence[Mapping[str, Any]],
    tags: Sequence[str],
    meta: Sequence[tuple[str, str]],
    **optional: object,
) -> dict[str, object]:
    """Build the body of a registration request. Omitted fields get the server's defaults."""
    body: dict[str, object] = {"addresses": list(addresses), "ports": list(ports)}
    if tags:
        body["tags"] = list(tags)
    if meta:
        body["meta"] = dict(meta)
    body.update((name, optional[name]) for name in OPTIONAL_FIELDS if optional.get(name) is not None)
    return body


def instance_path(namespace: str, service: str, instance_id: str, *segments: str) -> str:
    """Return the API path of an instance, followed by any further segments."""
    return http.path("namespaces", namespace, "services", service, "instances", instance_id, *segments)


@click.command(
    cls=Command,
    epilog="""\b
Examples:
  discovery register web --address 10.0.0.7 --port http=8080 --id web-0
  discovery register web --address 10.0.0.7 --address 10.1.0.7@blue
  discovery register db --address 10.0.0.9 --port 5432 --ttl none   # never expires

Without heartbeats, the instance expires after its TTL. `discovery run` sends heartbeats for you.""",
    option_sections={
        **INSTANCE_SECTION,
        "Lease and conditions": ("--ttl", "--join", "--lease", "--if-revision"),
        **CONNECTION_SECTION,
    },
)
@click.argument("service")
@registration_options
@click.option(
    "--ttl",
    type=options.Duration(none=True),
    metavar="TIME",
    help="Lease TTL, or none for a permanent instance  [default: 15]",
)
@click.option("--join", metavar="LEASE", help="Attach the instance to this existing lease instead of creating one")
@options.lease
@options.if_revision
@options.visible
@options.client
def register(
    service: str, namespace: str, instance_id: str | None, ttl: float | str | None, join: str | None,
    lease: str | None, if_revision: int | None, visible: str, as_json: bool, **fields: Any,
) -> None:  # fmt: skip
    """Register or replace an instance of a service."""
    connection = {name: fields.pop(name) for name in ("servers", "token", "timeout_s")}
    content = registration_body(**fields)
    if ttl is not None:
        content["ttl"] = None if ttl == "none" else ttl
    if join is not None:
        content["lease"] = join
    path = instance_path(namespace, service, instance_id or default_id(fields["ports"]))
    query = {"lease": lease, "if_revision": if_revision, "visible": _visible_parameter(visible)}
    response = options.request("PUT", http.with_query(path, query), content, **connection)
    output.print_json(response.json()) if as_json else click.echo(describe(response.json()))


def describe(instance: Mapping[str, Any]) -> str:
    """Format an instance from an API response."""
    lease = instance.get("lease") or {}
    lease_text = f"{lease['id']} ({lease['ttl']:g} s)" if lease else "none, permanent"
    return output.fields(
        (
            ("instance", f"{instance['namespace']}/{instance['service']}/{instance['id']}"),
            ("addresses", output.addresses(instance)),
            ("ports", output.ports(instance["ports"])),
            ("status", instance["status"]),
            ("lease", lease_text),
            ("revision", instance["revision"]),
            ("dns", " ".join(instance.get("dns", ()))),
        )
    )


def _visible_parameter(visible: str) -> str | None:
    return "cluster" if visible == "cluster" else None


@click.command(
    cls=Command,
    epilog="""\b
Example:
  discovery deregister web web-0""",
)
@click.argument("service")
@click.argument("instance_id", metavar="ID")
@options.namespace
@options.lease
@options.if_revision
@options.visible
@options.client
def deregister(
    service: str, instance_id: str, namespace: str, lease: str | None, if_revision: int | None, visible: str,
    as_json: bool, **connection: Any,
) -> None:  # fmt: skip
    """Remove an instance of a service.

    Also succeeds if the instance does not exist.
    """
    query = {"lease": lease, "if_revision": if_revision, "visible": _visible_parameter(visible)}
    response = options.request(
        "DELETE", http.with_query(instance_path(namespace, service, instance_id), query), **connection
    )
    if as_json:
        output.print_json({"revision": int(response.headers.get("x-registry-revision", "0"))})


@click.command(
    cls=Command,
    epilog="""\b
Example:
  discovery heartbeat web web-0 --lease 00a1b2c3d4e5f607""",
)
@click.argument("service")
@click.argument("instance_id", metavar="ID")
@options.namespace
@options.lease
@options.client
def heartbeat(
    service: str, instance_id: str, namespace: str, lease: str | None, as_json: bool, **connection: Any
) -> None:
    """Renew the lease of an instance."""
    path = http.with_query(instance_path(namespace, service, instance_id, "heartbeat"), {"lease": lease})
    response = options.request("PUT", path, **connection)
    body = response.json()
    if as_json:
        output.print_json(body)
    else:
        click.echo("permanent, nothing to renew" if body["ttl"] is None else f"renewed for {body['ttl']:g} s")
