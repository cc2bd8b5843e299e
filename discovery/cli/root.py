"""The top-level ``discovery`` command group.

Exit codes: 0 success, 1 failure, 2 usage or configuration error. Click reports usage errors, and
:mod:`discovery.cli.common.output` reports errors from the server.
"""

from __future__ import annotations

import pkgutil
import signal
import sys
from collections.abc import Iterator, Mapping
from typing import Final

import click

from discovery import __version__
from discovery.cli.common.command import CONTEXT_SETTINGS, Group

EPILOG: Final = """\b
Quick start (the first two commands keep running, so start each in a separate terminal):
  discovery dev
  discovery run web -p http=8080 -- python3 -m http.server 8080
  discovery instances web
  dig @127.0.0.1 -p 8600 web.default.svc.cluster.local +short

\b
When a service is down:
  discovery status                         # which services and hosts are down
  discovery instances web                  # their hosts, tags and failing checks
  discovery explain web                    # why the name does not resolve
  discovery drain --host worker-1          # take a host's instances out of DNS
  discovery service split web v1=0 v2=100  # shift traffic between tags

Client commands connect to the servers in --server, DISCOVERY_SERVER or the client profile, and otherwise to
http://127.0.0.1:8500. Connection options may also precede the command. With --json, a command prints its result as JSON
on stdout and its errors as JSON on stderr.

Exit codes: 0 success, 1 failure, 2 usage or configuration error."""

# By help heading: the name of each command, and the module and attribute that define it.
COMMANDS: Final = {
    "Setup": {
        "dev": "discovery.cli.admin.dev:dev",
        "init": "discovery.cli.setup.commands:init",
        "join": "discovery.cli.setup.commands:join",
    },
    "Server": {
        "serve": "discovery.cli.daemon.serve:serve",
        "edge": "discovery.cli.daemon.edge:edge",
        "check-config": "discovery.cli.daemon.check_config:check_config",
        "health": "discovery.cli.daemon.health:health",
        "upgrade": "discovery.cli.daemon.upgrade:upgrade",
        "set-address": "discovery.cli.setup.commands:set_address",
    },
    "Registration": {
        "run": "discovery.cli.services.run:run",
        "register": "discovery.cli.services.instance:register",
        "heartbeat": "discovery.cli.services.instance:heartbeat",
        "deregister": "discovery.cli.services.instance:deregister",
    },
    "Traffic": {
        "drain": "discovery.cli.services.drain:drain",
        "undrain": "discovery.cli.services.drain:undrain",
        "maintenance": "discovery.cli.services.drain:maintenance",
        "service": "discovery.cli.services.service:service",
    },
    "Data": {
        "namespaces": "discovery.cli.services.catalog:namespaces",
        "services": "discovery.cli.services.catalog:services",
        "instances": "discovery.cli.services.catalog:instances",
        "resolve": "discovery.cli.services.catalog:resolve",
        "explain": "discovery.cli.explain.command:explain",
        "events": "discovery.cli.services.catalog:events",
        "watch": "discovery.cli.services.watch:watch",
        "kv": "discovery.cli.services.kv:kv",
        "sync": "discovery.cli.sync.group:sync",
        "xds": "discovery.cli.admin.xds:xds",
    },
    "Containers": {
        "agent": "discovery.cli.daemon.agent:agent",
        "oci-hook": "discovery.cli.attend:hook",
        "attend": "discovery.cli.attend:attend",  # registers the containers that OCI hooks and the CNI plugin report
    },
    "Cluster": {
        "status": "discovery.cli.admin.status:status",
        "members": "discovery.cli.admin.cluster:members",
        "leader": "discovery.cli.admin.cluster:leader",
        "settings": "discovery.cli.admin.cluster:settings",
        "snapshot": "discovery.cli.admin.snapshot:snapshot",
        "recover": "discovery.cli.admin.recover:recover",
        "drill": "discovery.cli.admin.drill:drill",
    },
    "Security": {
        "login": "discovery.cli.setup.login:login",
        "whoami": "discovery.cli.admin.tokens:whoami",
        "certs": "discovery.cli.admin.certs:certs",
        "secret": "discovery.cli.admin.rotate:secret",
        "tokens": "discovery.cli.admin.tokens:tokens",
        "issuers": "discovery.cli.admin.issuers:issuers",
        "audit": "discovery.cli.admin.audit:audit",
    },
    "Other": {
        "completion": "discovery.cli.admin.about:completion",
        "manual": "discovery.cli.admin.manual:manual",
        "version": "discovery.cli.admin.about:version",
        "help": "discovery.cli.admin.about:help_",
    },
}
# The other commands only send requests or read files, and also work on other Unix systems.
LINUX_COMMANDS: Final = frozenset(
    (*COMMANDS["Setup"], *COMMANDS["Server"], "run", "agent", "oci-hook", "attend", "recover", "drill")
)


class _LazyCommands(Mapping[str, click.Command]):
    """The commands by name. Each is imported when it is looked up.

    Importing all of them would slow down every health check and heartbeat, and a supervisor would keep them in memory.
    """

    _LOCATIONS: Final = {name: location for section in COMMANDS.values() for name, location in section.items()}

    def __getitem__(self, name: str) -> click.Command:
        command: click.Command = pkgutil.resolve_name(self._LOCATIONS[name])
        return command

    def __iter__(self) -> Iterator[str]:
        return iter(self._LOCATIONS)

    def __len__(self) -> int:
        return len(self._LOCATIONS)


@click.group(
    cls=Group,
    commands=_LazyCommands(),
    command_sections={heading: list(section) for heading, section in COMMANDS.items()},
    epilog=EPILOG,
    context_settings=CONTEXT_SETTINGS,
)
@click.version_option(__version__, prog_name="discovery", message="%(prog)s %(version)s")
@click.pass_context
def group(ctx: click.Context) -> None:
    """Service discovery: register services over HTTP and find them through DNS."""
    if ctx.invoked_subcommand not in ("serve", "edge"):  # their supervisor unblocks it once it can reload
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGHUP})
    if ctx.invoked_subcommand in LINUX_COMMANDS and not sys.platform.startswith("linux"):
        click.echo(
            f"error: `discovery {ctx.invoked_subcommand}` runs only on Linux, not on {sys.platform}; "
            "run it in a Linux container or virtual machine",
            err=True,
        )
        ctx.exit(2)
