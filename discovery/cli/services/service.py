"""``discovery service``: show, change and delete the settings of a service."""

from __future__ import annotations

from collections.abc import Mapping
from http import HTTPStatus
from typing import Any, Final

import click

from discovery.cli.common import options, output, targets
from discovery.cli.common.command import Group
from discovery.client import http

ATTEMPTS_MAX: Final = 10
SETTINGS: Final = (
    "type", "virtual_ips", "ports", "external_name", "dns_ttl", "default_ttl", "publish_not_ready", "min_healthy",
    "brake_timeout",
)  # fmt: skip
_DURATIONS: Final = ("dns_ttl", "default_ttl", "brake_timeout")
_READ_ONLY: Final = (
    "namespace",
    "name",
    "instances",
    "ready",
    "braked",
    "created_revision",
    "revision",
    "dns",
    "notes",
)
_UNSET_NAMES: Final = {"all": "all", "virtual_ip": "virtual_ips", "port": "ports", **{name: name for name in SETTINGS}}


@click.group(
    cls=Group,
    epilog="""\b
Examples:
  discovery service show web
  discovery service set web --min-healthy 0.5 --brake-timeout 2m
  discovery service set web --unset min-healthy
  discovery service set db --type external --external-name db.example.net
  discovery service delete db""",
)
def service() -> None:
    """Show, change or delete the settings of a service."""


@service.command()
@click.argument("name", metavar="SERVICE")
@options.namespace
@options.strong
@options.client
def show(name: str, namespace: str, strong: bool, as_json: bool, **connection: Any) -> None:
    """Show the settings and instance counts of a service."""
    path = http.with_query(targets.service(name, namespace).path(), {"consistency": "strong" if strong else None})
    _print(options.request("GET", path, **connection).json(), as_json)


@service.command("set")
@click.argument("name", metavar="SERVICE")
@options.namespace
@click.option("--type", type=options.Choice(("headless", "virtual", "external")),
              help="What DNS returns: the instances, --virtual-ip, or a CNAME to --external-name")  # fmt: skip
@click.option("--virtual-ip", "virtual_ips", multiple=True, metavar="IP",
              help="Address of a virtual service (repeatable; replaces the list)")  # fmt: skip
@click.option("--port", "-p", "ports", multiple=True, type=options.Port(), metavar="NAME=N",
              help="Port of a virtual service (repeatable; replaces the list)")  # fmt: skip
@click.option("--external-name", metavar="NAME", help="CNAME target of an external service")
@click.option("--dns-ttl", type=options.Duration(), metavar="TIME", help="TTL of the service's DNS records")
@click.option("--default-ttl", type=options.Duration(), metavar="TIME", help="Lease TTL of registrations without one")
@click.option("--publish-not-ready/--no-publish-not-ready", default=None, help="Also publish not_ready instances")
@click.option("--min-healthy", type=click.FloatRange(0, 1), metavar="FRACTION",
              help="Eviction brake: the fraction of ready instances to keep")  # fmt: skip
@click.option("--brake-timeout", type=options.Duration(), metavar="TIME", help="How long the brake delays evictions")
@click.option("--unset", multiple=True, type=options.Choice(tuple(_UNSET_NAMES)), metavar="SETTING",
              help="Return a setting, such as dns-ttl, or all to the default (repeatable)")  # fmt: skip
@options.if_revision
@options.visible
@options.client
def set_(
    name: str, namespace: str, unset: tuple[str, ...], if_revision: int | None, visible: str, as_json: bool,
    servers: list[str], token: str, timeout_s: float, **values: Any,
) -> None:  # fmt: skip
    """Change the given settings of a service, and keep the others.

    The write is a compare-and-swap that is retried, so a concurrent change to another setting is not lost.
    """
    path = targets.service(name, namespace).path()
    changes = {setting: value for setting, value in values.items() if value is not None and value != ()}
    removed = {_UNSET_NAMES[setting] for setting in unset}
    if not changes and not removed:
        raise click.UsageError("give at least one setting to change, or --unset")
    if both := sorted(removed & set(changes)):
        raise click.UsageError(f"{both[0]} cannot be both set and unset")
    with http.Client(servers, token, timeout_s) as client:
        for _ in range(ATTEMPTS_MAX if if_revision is None else 1):
            response = options.send(client, "GET", f"{path}?consistency=strong")
            current = {} if response.status == HTTPStatus.NOT_FOUND else output.require_success(response).json()
            kept = {key: value for key, value in current.items() if key not in (*_READ_ONLY, *removed)}
            query = {
                "if_revision": current.get("revision", 0) if if_revision is None else if_revision,
                "visible": "cluster" if visible == "cluster" else None,
            }
            response = options.send(
                client, "PUT", http.with_query(path, query), changes if "all" in removed else kept | changes
            )
            if response.status != HTTPStatus.PRECONDITION_FAILED:
                break
        view = output.require_success(response).json()
        _print(view, as_json)
        output.print_notes(view)


@service.command()
@click.argument("name", metavar="SERVICE")
@options.namespace
@options.client
def delete(name: str, namespace: str, as_json: bool, **connection: Any) -> None:
    """Delete the settings of a service that has no instances.

    Also succeeds if the service does not exist, and says so.
    """
    target = targets.service(name, namespace)
    with http.Client(**connection) as client:
        before = options.send(client, "GET", f"{target.path()}?consistency=strong")
        existed = before.status != HTTPStatus.NOT_FOUND
        if existed:
            output.require_success(before)
            response = options.send(client, "DELETE", target.path())
            hint = f"to keep the instances and reset the settings, run `discovery service set {target} --unset all`"
            output.require_success(response, hint if response.status == HTTPStatus.CONFLICT else "")
    if as_json:
        output.print_json({"service": str(target), "existed": existed})
    elif existed:
        click.echo(f"deleted the settings of {target}")
    else:
        output.note(f"nothing to delete: {target} does not exist")


def _print(view: Mapping[str, Any], as_json: bool) -> None:
    if as_json:
        output.print_json(view)
        return
    settings = {name: view[name] for name in SETTINGS} | {
        "virtual_ips": ",".join(view["virtual_ips"]),
        "ports": output.ports(view["ports"]),
        "publish_not_ready": str(view["publish_not_ready"]).lower(),
        **{name: f"{view[name]:g} s" for name in _DURATIONS if view[name] is not None},
    }
    held = f", {view['braked']} held back" if view.get("braked") else ""
    pairs = [
        ("service", f"{view['namespace']}/{view['name']}"),
        ("instances", f"{view['instances']}, {view['ready']} ready{held}"),
        *settings.items(),
        ("revision", view["revision"]),
        ("dns", " ".join(view["dns"])),
    ]
    click.echo(output.fields(pairs))
