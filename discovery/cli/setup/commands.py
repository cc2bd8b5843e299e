"""The options and the output of ``discovery init`` and ``discovery join``."""

from __future__ import annotations

import contextlib
import os
import shlex
import sys
from collections.abc import Callable, Iterator
from ipaddress import ip_address
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from discovery.cli.common import options, output
from discovery.cli.common.command import Command
from discovery.cli.common.progress import Progress
from discovery.cli.setup import join_tokens, preflight
from discovery.cli.setup.errors import SetupError
from discovery.cli.setup.layout import Layout, default_layout
from discovery.client import profile
from discovery.client.http import Unreachable
from discovery.core import inputs
from discovery.core.agents import LOCALITY_RULE, is_locality
from discovery.errors import RegistryError
from discovery.system import user_files

if TYPE_CHECKING:
    from discovery.cli.setup.local import LocalDaemon
    from discovery.cli.setup.steps import Options

TOKEN_VARIABLE: Final = "DISCOVERY_JOIN_TOKEN"  # noqa: S105
INIT_EPILOG: Final = """\b
On the first host:
  discovery init

\b
On the others, paste one of the commands that it prints:
  discovery join discovery-node-...
  discovery join discovery-edge-... --edge

Running the command again is harmless. It starts the node if necessary and prints new join commands."""
JOIN_EPILOG: Final = f"""\b
Examples:
  discovery join discovery-node-...            # a node, which votes
  discovery join discovery-edge-... --edge     # a worker host
  discovery join - < join.token                # keeps the token out of the process list

Without TOKEN or --token-file, the token is ${TOKEN_VARIABLE}. `discovery tokens join` on a node prints a new one.
Running the command again is harmless, and resumes an interrupted join."""


class Parsed(click.ParamType[Any]):
    """A value that a function parses. The function raises ValueError for invalid text."""

    name = "text"

    def __init__(self, parse: Callable[[str], object]) -> None:
        self._parse = parse

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        try:
            return self._parse(str(value))
        except ValueError as error:
            self.fail(str(error), param, ctx)


def _address(text: str) -> str:
    address = ip_address(text.strip().removeprefix("[").removesuffix("]"))
    if address.is_unspecified or address.is_multicast or "%" in text:
        raise ValueError("must be an address that other hosts can connect to")
    return str(address)


def _port(text: str) -> int:
    if not (port := inputs.port(text)):
        raise ValueError("must be 1..65535")
    return port


def _name(text: str) -> str:
    return text.strip().lower().removesuffix(".")


def _locality(text: str) -> str:
    if not is_locality(locality := text.strip().lower()):
        raise ValueError(LOCALITY_RULE)
    return locality


def _directory(text: str) -> Path:
    if not text.strip() or not text.isprintable():
        raise ValueError("must be a path without control characters")
    return Path(os.path.normpath(user_files.expand(text)))


def _host_options(command: options.Callback) -> options.Callback:
    """Add the options that both commands have."""
    port, name, directory = Parsed(_port), Parsed(_name), Parsed(_directory)
    declarations = (
        click.option("--systemd", is_flag=True, help="Install and start discovery.service; needs root"),
        click.option("--id", type=name, metavar="ID", help="Unique name of this host  [default: the host name]"),
        click.option(
            "--address", type=Parsed(_address), metavar="IP",
            help="Address at which other hosts reach this one  [default: the source address of the default route, or "
                 "for a join, of the route to the cluster]",
        ),
        click.option(
            "--dns-name", "dns_names", type=name, multiple=True, metavar="NAME",
            help="Host name to add to a node's certificate (repeatable)",
        ),
        click.option("--locality", type=Parsed(_locality), metavar="REGION/ZONE", help="Region and zone of this host"),
        click.option("--http-port", type=port, metavar="PORT", help="Port of the API  [default: 8500]"),
        click.option("--dns-port", type=port, metavar="PORT", help="Port for DNS  [default: 8600]"),
        click.option("--raft-port", type=port, metavar="PORT", help="Port for Raft on a node  [default: 8300]"),
        click.option(
            "--config-dir", type=directory, metavar="DIR",
            help="Directory of the configuration  [default: /etc/discovery for root, else ~/.config/discovery]",
        ),
        click.option(
            "--data-dir", type=directory, metavar="DIR",
            help="Data directory  [default: /var/lib/discovery for root, else ~/.local/state/discovery]",
        ),
        click.option(
            "--wait", "timeout_s", type=options.Duration(), default=120.0, show_default=True, metavar="TIME",
            help="Time to wait for the daemon at each step",
        ),
    )  # fmt: skip
    for declaration in reversed(declarations):
        command = declaration(command)
    return command


@click.command(cls=Command, epilog=INIT_EPILOG)
@_host_options
@click.option("--zone", type=Parsed(_name), metavar="ZONE", help="DNS zone to serve  [default: cluster.local]")
@click.option("--datacenter", type=Parsed(_name), metavar="NAME", help="Datacenter in the Consul API  [default: dc1]")
@click.option(
    "--cert-lifetime", "cert_lifetime_s", type=options.Duration(), metavar="TIME",
    help="Lifetime of node certificates, which are renewed halfway  [default: 90d]",
)  # fmt: skip
def init(**flags: Any) -> None:
    """Start a new secure cluster on this host.

    Creates a CA, a certificate, the configuration, an admin token and a client profile, and starts the node. Then
    prints the commands that add more hosts.
    """
    from discovery.cli.setup import steps  # imported late to keep --help and completion quick

    settings = _settings(**flags)
    with _running(settings.layout) as progress:
        daemon = steps.init(settings, progress)
        summary = _summary(daemon, daemon.write_profile())
        with daemon.client() as client:
            node = join_tokens.create(client, "node", join_tokens.DEFAULT_TTL_S)
            edge = join_tokens.create(client, "edge", join_tokens.DEFAULT_TTL_S)
    click.echo(
        f"{summary}\n\nThe web UI is at {daemon.config.http.advertise}/ui\n"
        f"Let the browser trust {daemon.layout.client_ca}, and sign in with the token in {daemon.token_file}.\n\n"
        "To add a node (use three or five in all), run this on its host:\n"
        f"  {join_tokens.command(node, settings.systemd)}\n\nTo add a worker host as an edge, run this on it:\n"
        f"  {join_tokens.command(edge, settings.systemd)}\n\n"
        "Keep both secret. They expire in 24 hours; `discovery tokens join` prints new ones."
    )


@click.command(cls=Command, epilog=JOIN_EPILOG)
@click.argument("token", required=False)
@click.option("--edge", is_flag=True, help="Join as an edge, which does not vote")
@click.option("--token-file", metavar="FILE", help="File with the join token; - is stdin")
@_host_options
def join(token: str | None, edge: bool, token_file: str | None, **flags: Any) -> None:
    """Add this host to a cluster, as a node or an edge.

    Verifies the cluster against the CA that TOKEN pins, writes the configuration and a client profile, and starts the
    daemon. Returns once the daemon is ready, and a node votes.
    """
    from discovery.cli.setup import steps  # imported late to keep --help and completion quick

    parsed = join_tokens.read(token, token_file, TOKEN_VARIABLE)
    if parsed.role == "edge" and not edge:
        hint = "add --edge, or run `discovery tokens join` on a node for a node's token"
        output.fail("this join token is for an edge and cannot add a node", code=2, hint=hint)
    if parsed.role == "node" and edge:
        hint = "omit --edge, or run `discovery tokens join --edge` on a node for an edge's token"
        output.fail("this join token is for a node, not for an edge", code=2, hint=hint)
    if edge and (flags["raft_port"] or flags["dns_names"]):
        raise click.UsageError("--raft-port and --dns-name do not apply to an edge")
    settings = _settings(**flags)
    with _running(settings.layout) as progress:
        daemon = steps.join(settings, parsed, progress)
        summary = _summary(daemon, daemon.write_profile())
    click.echo(summary)


def _settings(config_dir: Path | None, **flags: Any) -> Options:
    from discovery.cli.setup.steps import Options

    if flags["timeout_s"] <= 0 or flags.get("cert_lifetime_s") == 0:
        raise click.UsageError("--wait and --cert-lifetime must be longer than 0")
    default = default_layout(os.geteuid() == 0, os.environ)
    return Options(Layout(config_dir or default.config_dir, flags["data_dir"] or default.data_dir), **flags)


@contextlib.contextmanager
def _running(layout: Layout) -> Iterator[Progress]:
    """Show progress during the block, and report its errors."""
    try:
        with preflight.exclusive(layout), Progress("checking this host") as progress:
            yield progress
    except SetupError as error:
        output.fail(str(error), hint=error.hint)
    except RegistryError as error:
        output.fail(error.detail)
    except (Unreachable, user_files.InvalidFile, OSError) as error:
        output.fail(str(error), hint="fix the cause, then run this command again")
    except KeyboardInterrupt:
        click.echo("interrupted; the daemon may be running. Run this command again to resume", err=True)
        sys.exit(130)


def _summary(daemon: LocalDaemon, profile_file: Path) -> str:
    config = daemon.config
    rows: list[tuple[str, object]] = [
        ("api", daemon.url if daemon.is_edge else config.http.advertise),
        ("dns", ", ".join(config.dns.listen)),
        ("config", daemon.layout.config),
        ("profile", profile_file),
        *daemon.runner.instructions(),
    ]
    text = f"{config.id} is ready as {'an edge' if daemon.is_edge else 'a voting node'}\n{output.fields(rows)}"
    if profile.find() != profile_file:
        text += f"\n\nTo use this profile, run: export {profile.VARIABLE}={shlex.quote(str(profile_file))}"
    return text
