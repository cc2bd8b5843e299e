"""``discovery serve``: run a node. Its flags are generated from :data:`discovery.base.config.schema.OPTIONS`."""

import logging
import os
import sys
from pathlib import Path
from typing import Any, Final, NoReturn

import click

from discovery.base.config.schema import GROUPS, OPTIONS, Config, Option
from discovery.base.errors import ConfigError
from discovery.base.system import journal, log
from discovery.cli.common.command import Command, Sections
lazy from discovery.base.config.loader import load_with_warnings
lazy from discovery.base.system import standby
lazy from discovery.supervisor import parked, start
lazy from discovery.supervisor.config_reader import Sources

logger = logging.getLogger(__name__)

EPILOG: Final = """\b
A single node on loopback (HTTP 8500, DNS 8600, Raft 8300):
  discovery serve

\b
The first of three nodes. Start the other two with the same list of peers:
  discovery serve --id n1 --data-dir /var/lib/discovery --raft 10.0.0.1:8300 \\
      --peer n1=10.0.0.1:8300 --peer n2=10.0.0.2:8300 --peer n3=10.0.0.3:8300 \\
      --raft-secret-file /etc/discovery/secret --dns 10.0.0.1:53 \\
      --http 10.0.0.1:8500 --http-anonymous none

\b
A new cluster from a backup:
  discovery serve --restore last.snapshot

Every option can also be set in the configuration file or the environment: --dns-workers is the key dns.workers and the
variable DISCOVERY_DNS_WORKERS. Separate list items in a variable with commas. A flag overrides a variable, and a
variable overrides the file. `discovery manual --configuration` prints the full reference.

The node prints `ready id=… http=… dns=… raft=…` when it starts serving. SIGHUP reloads the configuration, and SIGTERM
shuts the node down gracefully."""

CONFIG_OPTION: Final = click.Option(
    ["--config"],
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="TOML configuration file  [default: $DISCOVERY_CONFIG]",
)
OPTION_SECTIONS: Final[Sections] = {
    group: [option.flag for option in OPTIONS if option.group == group] for group in GROUPS
}


def to_click_option(option: Option) -> click.Option:
    """Return the flag for an option. Values stay text, because ``config`` parses all sources alike."""
    if option.kind == "boolean":
        return click.Option([*option.flags, option.name], is_flag=True, default=None, help=option.help)
    multiple = option.kind in ("list", "table", "lists") or option.takes_several
    default = option.default_note or ", ".join(option.default_values)
    text = option.help + (" (repeatable)" if multiple else "") + (f"  [default: {default}]" if default else "")
    return click.Option([*option.flags, option.name], multiple=multiple, metavar=option.metavar, help=text)


def load_at_start(file: Path | None, flags: dict[str, Any]) -> Config:
    """Load the configuration of a node or an edge, and log its warnings in its log format. Raises ConfigError."""
    config, warnings = load_with_warnings(file, os.environ, flags)
    if warnings:
        log.setup(config.log.format, config.log.level, process="supervisor")
    for warning in warnings:
        logger.warning("check the configuration", extra={"reason": warning})
    return config


def run_daemon(command: str, file: Path | None, flags: dict[str, Any]) -> NoReturn:
    """Run ``serve`` or ``edge`` until it stops. Exit with 2 if the configuration is invalid, or is for the other."""
    parked.empty_store()
    try:
        config = load_at_start(file, flags)
        if command == "serve" and config.edge.follow:
            raise ConfigError("edge.follow: is for `discovery edge` only; remove it to run a node")
        if command == "edge" and not config.edge.follow:
            raise ConfigError(
                "--follow (key edge.follow): is required; set it to a node's URL, such as http://10.0.0.1:8500"
            )
    except ConfigError as error:
        standby.report_failure(error.detail)
        log.flush()  # the error comes last
        click.echo(journal.for_stderr(f"discovery {command}: {error.detail}"), err=True)
        sys.exit(2)
    sys.exit(start.serve(config, Sources(None if file is None else bytes(file), flags)))


@click.command(
    cls=Command,
    epilog=EPILOG,
    params=[CONFIG_OPTION, *(to_click_option(option) for option in OPTIONS if not option.key.startswith("edge."))],
    option_sections=OPTION_SECTIONS,
)
def serve(config: Path | None, **flags: Any) -> None:
    """Run a cluster node with its HTTP API and DNS server."""
    run_daemon("serve", config, flags)
