"""``explain``: say why a name does or does not resolve."""

from __future__ import annotations

import dataclasses
import ipaddress
import sys
from functools import partial
from typing import Any, Final

import click

from discovery.cli.common import options, output
from discovery.cli.common.command import Command
from discovery.cli.explain import diagnosis, host, target, text
from discovery.cli.explain.collect import Collector
from discovery.client.http import Client
from discovery.core import inputs

NAME_CHARS_MAX: Final = 300  # a DNS name has 253, but NAMESPACE/SERVICE/ID can be longer


def _parse_name(ctx: click.Context, param: click.Parameter, value: str) -> str:
    name = target.host_of(value)
    parts = name.split("/", 2) if "/" in name else name.removesuffix(".").split(".")
    if not all(parts) or not name.isprintable() or len(name) > NAME_CHARS_MAX:
        raise click.BadParameter(f"{value[:NAME_CHARS_MAX]!r} is not a name: use web, default/web or a DNS name")
    return name


def _parse_ip(ctx: click.Context, param: click.Parameter, value: str | None) -> str | None:
    try:
        return None if value is None else str(ipaddress.ip_address(value.strip()))
    except ValueError:
        raise click.BadParameter(f"{value!r} is not an IP address") from None


@click.command(
    cls=Command,
    epilog="""\b
Examples:
  discovery explain web
  discovery explain _http._tcp.web.default.svc.cluster.local
  discovery explain v1.web.service.consul --json""",
)
@click.argument("name", callback=_parse_name)
@options.namespace
@click.option(
    "--from", "client_ip", metavar="IP", callback=_parse_ip,
    help="Resolve as if the query came from this address; implies --skip-resolver  [default: your address]",
)  # fmt: skip
@click.option("--skip-resolver", is_flag=True, help="Do not examine or query this host's resolver")
@options.client
def explain(
    name: str, namespace: str, client_ip: str | None, skip_resolver: bool, as_json: bool, **connection: Any
) -> None:
    """Explain why a name does or does not resolve.

    NAME is a short name (web, web.default, default/web), a full name, a Consul name or any other DNS name. The result
    lists the instances with their checks, recent removals and similar names, and tells whether this host's resolver
    reaches the cluster. Exits with 0 if the name resolves, and otherwise with 1.
    """
    with Client(connection["servers"], connection["token"], connection["timeout_s"]) as client:
        facts = Collector(partial(options.send, client, "GET"), client_ip).collect(name, inputs.name(namespace))
    if not skip_resolver and client_ip is None:
        facts.host = host.inspect(facts, host.system_resolver)
    explanation = diagnosis.diagnose(facts)
    if as_json:
        output.print_json(dataclasses.asdict(explanation))
    else:
        click.echo(text.render(explanation))
    if not explanation.resolves:
        sys.exit(1)
