"""``discovery settings``: show and change the settings that the cluster stores."""

from __future__ import annotations

from typing import Any, Final

import click

from discovery.cli.common import options, output
from discovery.cli.common.command import Command
from discovery.client.http import API

EPILOG: Final = """\b
A cluster created by release 0.1.0 has cluster-wide Consul IDs. To scope them to agents:
  discovery settings --consul-ids agent"""


@click.command(cls=Command, epilog=EPILOG)
@click.option(
    "--consul-ids", type=options.Choice(["agent", "cluster"]),
    help="Make Consul service and check IDs unique per agent, or in the whole cluster",
)  # fmt: skip
@click.option(
    "--consul-zone/--no-consul-zone", default=None,
    help="Serve the DNS zone .consul on nodes and edges that do not set --dns-consul-zone",
)  # fmt: skip
@options.client
def settings(consul_ids: str | None, consul_zone: bool | None, as_json: bool, **connection: Any) -> None:
    """Show or change the cluster-wide settings."""
    values = {"consul_ids": consul_ids, "consul_zone": consul_zone}
    changes = {name: value for name, value in values.items() if value is not None}
    body = options.request("PUT" if changes else "GET", f"{API}settings", changes or None, **connection).json()
    if as_json:
        output.print_json(body)
    else:
        click.echo(output.fields((name, str(value).lower()) for name, value in body.items()))
