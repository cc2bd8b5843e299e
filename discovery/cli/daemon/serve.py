"""``discovery serve``: flags for every option of the configuration, taken from its table."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Any, Final

import click

from discovery.config.schema import OPTIONS, Option
from discovery.errors import ConfigError

EPILOG = """\b
A single node on loopback, HTTP 8500, DNS 8600, Raft 8300:
  discovery serve

\b
The first of three nodes; the other two likewise, with the same list of peers:
  discovery serve --id n1 --data-dir /var/lib/discovery --raft 10.0.0.1:8300 \\
      --peer n1=10.0.0.1:8300 --peer n2=10.0.0.2:8300 --peer n3=10.0.0.3:8300 \\
      --raft-secret-file /etc/discovery/secret --http 10.0.0.1:8500 --http-insecure \\
      --dns 10.0.0.1:53

\b
A new cluster from a backup, with hourly backups from then on (docs/recovery.md):
  discovery serve --restore last.snapshot --backup-dir /var/backups/discovery

\b
Defaults < file (--config) < environment < flag. --dns-workers is the key dns.workers
of the file and the variable DISCOVERY_DNS_WORKERS; lists by comma in variables.
Prints `ready id=… http=… dns=… raft=…` once it serves. SIGTERM drains and ends it."""


def to_click_option(option: Option) -> click.Option:
    """The flag of one option. Values stay text: :mod:`discovery.config` parses all layers alike."""
    if option.kind == "boolean":
        return click.Option([*option.flags, option.name], is_flag=True, default=None, help=option.help)
    metavar = {"table": "ID=HOST:PORT", "lists": "NAME=CIDR", "integer": "N"}.get(option.kind, "TEXT")
    return click.Option(
        [*option.flags, option.name],
        multiple=option.kind in ("list", "table", "lists"),
        metavar=metavar,
        help=option.help,
    )


def _serve(config: Path | None, **flags: Any) -> None:
    """Run a node: HTTP API, DNS server and a member of the Raft cluster."""
    from discovery.config.loader import load
    from discovery.supervisor import main  # not at the head: the client commands start without it

    try:
        loaded = load(config, os.environ, flags)
        if loaded.edge.follow:
            raise ConfigError("edge.follow: is for `discovery edge`: a node follows nobody")
    except ConfigError as problem:
        click.echo(f"discovery serve: {problem.detail}", err=True)
        sys.exit(2)
    sys.exit(main.serve(loaded, lambda: load(config, os.environ, flags)))


CONFIG_OPTION: Final = click.Option(
    ["--config"], type=click.Path(path_type=Path), metavar="FILE", help="TOML file of options"
)
serve = click.Command(
    "serve",
    callback=_serve,
    help=_serve.__doc__,
    epilog=EPILOG,
    params=[CONFIG_OPTION, *(to_click_option(option) for option in OPTIONS if not option.key.startswith("edge."))],
)
