"""The top-level ``discovery`` command group.

Exit codes: 0 success, 1 failure, 2 usage or configuration error. Click reports usage errors, and
:mod:`discovery.cli.common.output` reports errors from the server.
"""

from __future__ import annotations

import sys
from typing import Final

import click

from discovery import __version__
from discovery.cli import attend
from discovery.cli.admin import (
    about,
    certs,
    cluster,
    completion,
    dev,
    drill,
    manual,
    recover,
    settings,
    snapshot,
    status,
    tokens,
    xds,
)
from discovery.cli.common.command import CONTEXT_SETTINGS, Group
from discovery.cli.daemon import agent, check_config, edge, health, serve, upgrade
from discovery.cli.explain import command as explain
from discovery.cli.services import catalog, drain, instance, kv, run, service, watch
from discovery.cli.setup import commands as setup
from discovery.cli.sync import group as sync

EPILOG: Final = """\b
Quick start (the first two commands keep running, so start each in a separate terminal):
  discovery dev
  discovery run web -p http=8080 -- python3 -m http.server 8080
  discovery instances web
  dig @127.0.0.1 -p 8600 web.default.svc.cluster.local +short

Client commands connect to the servers in --server, DISCOVERY_SERVER or the client profile, and otherwise to
http://127.0.0.1:8500. Connection options may also precede the command. With --json, a command prints its result as JSON
on stdout and its errors as JSON on stderr.

Exit codes: 0 success, 1 failure, 2 usage or configuration error."""

COMMANDS: Final[dict[str, tuple[click.Command, ...]]] = {
    "Setup": (dev.dev, setup.init, setup.join),
    "Server": (serve.serve, edge.edge, check_config.check_config, health.health, upgrade.upgrade),
    "Registration": (
        run.run, instance.register, instance.heartbeat, instance.deregister, drain.drain, drain.undrain,
        drain.maintenance, service.service,
    ),
    "Data": (
        catalog.services, catalog.instances, catalog.resolve, explain.explain, catalog.events, watch.watch, kv.kv,
        xds.xds,
    ),
    # `attend` runs the agent that registers the containers reported by OCI hooks and the CNI plugin.
    "Containers": (agent.agent, sync.sync, attend.hook, attend.attend),
    "Cluster": (
        status.status, cluster.members, cluster.leader, settings.settings, snapshot.snapshot, recover.recover,
        drill.drill,
    ),
    "Security": (certs.certs, tokens.tokens),
    "Other": (completion.completion, manual.manual, about.version, about.help_),
}  # fmt: skip
# The other commands only send requests or read files, and also work on other Unix systems.
LINUX_COMMANDS: Final = frozenset(
    command.name
    for command in (
        *COMMANDS["Setup"],
        *COMMANDS["Server"],
        run.run,
        agent.agent,
        attend.hook,
        attend.attend,
        recover.recover,
        drill.drill,
    )
)


@click.group(
    cls=Group,
    commands=[command for commands in COMMANDS.values() for command in commands],
    command_sections={heading: [command.name for command in commands] for heading, commands in COMMANDS.items()},
    epilog=EPILOG,
    context_settings=CONTEXT_SETTINGS,
)
@click.version_option(__version__, prog_name="discovery", message="%(prog)s %(version)s")
@click.pass_context
def group(ctx: click.Context) -> None:
    """Service discovery: register services over HTTP and find them through DNS."""
    if ctx.invoked_subcommand in LINUX_COMMANDS and not sys.platform.startswith("linux"):
        click.echo(
            f"error: `discovery {ctx.invoked_subcommand}` runs only on Linux, not on {sys.platform}; "
            "run it in a Linux container or virtual machine",
            err=True,
        )
        ctx.exit(2)
