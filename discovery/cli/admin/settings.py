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
@click.option(
    "--edge-keys/--no-edge-keys", default=None,
    help="Copy the key-value store to edges. Without it, they forward key reads, and their tokens cannot read keys",
)  # fmt: skip
@click.option(
    "--check-targets", type=options.Choice(["any", "instance"]),
    help="Let checks probe any allowed address, or only those of their instance unless an operator registers them",
)  # fmt: skip
@options.client
def settings(as_json: bool, **given: Any) -> None:
    """Show or change the cluster-wide settings."""
    values = {name: given.pop(name) for name in ("consul_ids", "consul_zone", "edge_keys", "check_targets")}
    changes = {name: value for name, value in values.items() if value is not None}
    body = options.request("PUT" if changes else "GET", f"{API}settings", changes or None, **given).json()
    if as_json:
        output.print_json(body)
    else:
        click.echo(output.fields((name, str(value).lower()) for name, value in body.items()))
