"""The top-level ``discovery`` command group.

Exit codes: 0 success, 1 failure, 2 usage or configuration error. Click reports usage errors, and
:mod:`discovery.cli.common.output` reports errors from the server.
"""

import functools
import gc
import importlib
import signal
import sys
from collections.abc import Iterator, Mapping
from typing import Final

import click

from discovery import __version__
from discovery.base.system import libraries
from discovery.cli.common.command import CONTEXT_SETTINGS, Group, Sections
lazy from discovery import mounts
lazy from discovery.cli.common.mounted import MountedCommand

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

# By help heading: each command's name, its place in this package, and the first line of its docstring. That line is
# repeated here so that `--help` and the completion of a command's name import no command. The integrations add
# their commands to these headings.
COMMANDS: Final = {
    "Everyday": {
        "dev": ("cli.admin.dev:dev", "Run three local nodes and a sample service."),
        "status": ("cli.admin.status:status", "Check the cluster's health, and list services that are down."),
        "services": ("cli.services.catalog:services", "List the services in a namespace."),
        "instances": ("cli.services.catalog:instances", "List instances, their hosts, and why they are not ready."),
        "explain": ("cli.services.explain:explain", "Explain why a service is down, or how a name resolves."),
        "calls": ("cli.services.calls:calls", "List who calls each service, and who is refused."),
        "run": ("cli.services.run:run", "Run a command and keep it registered while it runs."),
        "register": ("cli.services.instance:register", "Register or replace an instance of a service."),
        "deregister": ("cli.services.instance:deregister", "Remove an instance of a service."),
        "drain": ("cli.services.drain:drain", "Take instances or a whole host out of DNS until `undrain`."),
        "undrain": ("cli.services.drain:undrain", "Put drained instances back into DNS."),
    },
    "Setup": {
        "init": ("cli.setup.commands:init", "Start a secure cluster on this host, or rebuild one."),
        "join": ("cli.setup.commands:join", "Add this host to a cluster, as a node or an edge."),
        "setup-engine": (
            "cli.setup.commands:setup_engine",
            "Make Docker or Podman resolve names through this host.",
        ),
        "setup-resolver": (
            "cli.setup.commands:setup_resolver",
            "Make this host's programs resolve the cluster's names.",
        ),
        "upgrade": ("cli.daemon.upgrade:upgrade", "Switch the running daemon to the installed version."),
        "set-address": ("cli.setup.commands:set_address", "Change the IP address of this node or edge."),
        "check-config": (
            "cli.daemon.check_config:check_config",
            "Validate the configuration and show where each value is set.",
        ),
    },
    "Instances": {
        "maintenance": ("cli.services.drain:maintenance", "Start or end the maintenance of instances."),
        "weight": ("cli.services.drain:weight", "Override the weight of instances, or end that."),
        "service": ("cli.services.service:service", "Shift a service's traffic, or manage its settings."),
        "heartbeat": ("cli.services.instance:heartbeat", "Renew the lease of an instance."),
    },
    "Data": {
        "namespaces": ("cli.services.catalog:namespaces", "List the namespaces."),
        "resolve": ("cli.services.catalog:resolve", "Show a node's DNS answer for a name."),
        "events": ("cli.services.catalog:events", "Show recent registrations, expiries and other events."),
        "watch": ("cli.services.watch:watch", "Stream changes to instances or keys."),
        "kv": ("cli.services.kv:kv", "Read and write the key-value store."),
    },
    "Containers": {
        "track": ("cli.daemon.track:track", "Register Docker and Podman containers by their labels."),
        "project": ("cli.services.project:project", "Let a Compose project span hosts, or list the projects."),
        "overlay": ("cli.daemon.overlay:overlay", "Let containers on different hosts call each other."),
    },
    "Cluster": {
        "members": ("cli.admin.cluster:members", "List the nodes and edges, or add, update or remove a member."),
        "leader": ("cli.admin.cluster:leader", "Show the leader, or transfer leadership."),
        "settings": ("cli.admin.cluster:settings", "Show or change the cluster-wide settings."),
        "snapshot": ("cli.admin.snapshot:snapshot", "Save, inspect and restore backups."),
        "recover": ("cli.admin.recover:recover", "Rebuild a cluster from one node after losing the quorum."),
        "drill": ("cli.admin.drill:drill", "Inject failures and report their effect on clients."),
    },
    "Security": {
        "login": ("cli.setup.login:login", "Give this user a client profile for a cluster."),
        "whoami": ("cli.admin.tokens:whoami", "Show the token in use and what it may do."),
        "certs": ("cli.admin.certs:certs", "Create, renew, rotate and inspect TLS certificates."),
        "secret": ("cli.admin.rotate:secret", "Manage the secret that authenticates the nodes."),
        "tokens": ("cli.admin.tokens:tokens", "Create, list, rotate and revoke API tokens and join tokens."),
        "audit": ("cli.admin.audit:audit", "Show who changed what in the cluster."),
    },
    "Integrations": {},
    "Daemon": {
        "serve": ("cli.daemon.serve:serve", "Run a cluster node with its HTTP API and DNS server."),
        "edge": ("cli.daemon.edge:edge", "Run a host agent that does not join Raft."),
        "health": ("cli.daemon.health:health", "Check that the node on this host is alive."),
    },
    "Other": {
        "completion": ("cli.admin.about:completion", "Print the completion script for a shell."),
        "manual": ("cli.admin.manual:manual", "Print the man page or a reference in Markdown."),
        "version": ("cli.admin.about:version", "Show the version of this program."),
        "help": ("cli.admin.about:help_", "Show the help of a command."),
    },
}
# The other commands only send requests or read files, and also work on other Unix systems.
LINUX_COMMANDS: Final = frozenset((*COMMANDS["Setup"], *COMMANDS["Daemon"], "dev", "run", "track", "recover", "drill"))

_OWN: Final = {name: row for section in COMMANDS.values() for name, row in section.items()}


@functools.cache
def _mounted() -> dict[str, MountedCommand]:
    """Return the commands of the integrations, by name."""
    return {command.name: command for part in mounts.load("commands") for command in part.COMMANDS}


def entry(name: str) -> tuple[str, str]:
    """Return a command's place and summary. Raises KeyError. For one of :data:`COMMANDS`, this loads no integration."""
    if name in _OWN:
        return _OWN[name]
    command = _mounted()[name]
    return command.place, command.summary


def _needs_linux(name: str) -> bool:
    return name in LINUX_COMMANDS if name in _OWN else _mounted()[name].needs_linux


class _LazyCommands(Mapping[str, click.Command]):
    """The commands by name. Each is imported when it is looked up.

    Importing all of them would slow down every health check and heartbeat, and a supervisor would keep them in memory.
    """

    def __getitem__(self, name: str) -> click.Command:
        place, _ = entry(name)
        libraries.import_msgspec()
        module, _, attribute = place.partition(":")
        command: click.Command = getattr(importlib.import_module(f"discovery.{module}"), attribute)
        return command

    def __iter__(self) -> Iterator[str]:
        return iter([*_OWN, *_mounted()])

    def __len__(self) -> int:
        return len(_OWN) + len(_mounted())


class _RootGroup(Group):
    """The group that describes its commands without importing them."""

    def summary(self, name: str) -> str:
        _, summary = entry(name)
        return summary

    def command_sections(self) -> Sections:
        sections = {heading: list(section) for heading, section in COMMANDS.items()}
        for command in _mounted().values():
            names = sections[command.heading]
            position = names.index(command.before) if command.before in names else len(names)
            names.insert(position, command.name)
        return sections


@click.group(cls=_RootGroup, commands=_LazyCommands(), epilog=EPILOG, context_settings=CONTEXT_SETTINGS)
@click.version_option(__version__, prog_name="discovery", message="%(prog)s %(version)s")
@click.pass_context
def group(ctx: click.Context) -> None:
    """Service discovery: register services over HTTP and find them through DNS."""
    if not gc.isenabled():  # the command is imported now
        gc.freeze()  # later collections, such as those at exit, skip its modules
        gc.enable()
    if ctx.invoked_subcommand not in ("serve", "edge"):  # their supervisor unblocks it once it can reload
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGHUP})
    if not sys.platform.startswith("linux") and ctx.invoked_subcommand and _needs_linux(ctx.invoked_subcommand):
        click.echo(
            f"error: `discovery {ctx.invoked_subcommand}` runs only on Linux, not on {sys.platform}; "
            "run it in a Linux container or virtual machine",
            err=True,
        )
        ctx.exit(2)
