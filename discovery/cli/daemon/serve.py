"""``discovery serve``: run a node. Its flags are generated from :data:`discovery.base.config.schema.OPTIONS`."""

import logging
import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final, NoReturn

import click

from discovery.base.config.schema import GROUPS, OPTIONS, Config, Option, RawConfig
from discovery.base.errors import ConfigError
from discovery.base.system import journal, log
from discovery.cli.common.command import Command, Sections
lazy from discovery.base.config import default_files, loader
lazy from discovery.base.credentials import client_tls
lazy from discovery.base.system import standby
lazy from discovery.supervisor import parked, start, upgrade
lazy from discovery.supervisor.config_reader import Sources

logger = logging.getLogger(__name__)

EPILOG: Final = """\b
The node that `discovery init` or `discovery join` has set up, or else a single
node on loopback (HTTP 8500, DNS 8600, Raft 8300):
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

With another --data-dir than its own, the file of `init` or `join` is not read. A directory ./discovery-data, where
earlier releases kept their data, takes the place of the default one.

Every option can also be set in the configuration file or the environment: --dns-workers is the key dns.workers and the
variable DISCOVERY_DNS_WORKERS. Separate list items in a variable with commas. A flag overrides a variable, and a
variable overrides the file. `discovery manual --configuration` prints the full reference.

The node prints `ready id=… http=… dns=… raft=…` when it starts serving. SIGHUP reloads the configuration, and SIGTERM
shuts the node down gracefully."""

CONFIG_OPTION: Final = click.Option(
    ["--config"],
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="TOML configuration file  [default: $DISCOVERY_CONFIG, or that of init or join]",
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


def load_at_start(command: str, file: Path | None, flags: dict[str, Any]) -> tuple[Config, Path | None]:
    """Return the configuration of ``serve`` or ``edge`` and its file, and log the warnings. Raises ConfigError."""
    named = default_files.named_config(file, os.environ)
    if upgrade.is_under_way():  # the daemon stays with its files, whatever has appeared since its start
        config, warnings = loader.load_with_warnings(named, os.environ, flags)
        _check_role(command, config, installed=None)
        _log_warnings(config, warnings)
        return config, named

    file = default_files.config_for_start(named, os.environ, flags.get("data_dir"))
    installed = None if named else file
    if installed:  # before the flags, because --follow would make an edge of a node's file
        as_written, raw = loader.load_with_errors(installed, {}, {})
        if not raw.errors:
            _check_role(command, as_written, installed)
    config, raw = loader.load_for_daemon(file, os.environ, flags)
    loader.raise_errors(raw)
    _check_role(command, config, installed=None)
    check_protection(config, raw, file)

    has_default_dir = "data_dir" not in raw.origins and not default_files.state_directory(os.environ)
    is_former = has_default_dir and os.path.lexists(default_files.FORMER_DATA_DIR)
    if installed or (has_default_dir and not is_former):
        default_files.check_owner(Path(config.data_dir))
    if is_former:
        raw.warnings.append(f"{config.data_dir} is found only from its parent directory; name it with --data-dir")

    # A reload and an upgrade read the configuration again, and must come to the same files.
    if has_default_dir:
        os.environ[default_files.DATA_DIR_VARIABLE] = config.data_dir
    if installed:
        _adopt(installed, config)
    _log_warnings(config, raw.warnings)
    return config, file


def check_protection(config: Config, raw: RawConfig, file: Path | None) -> None:
    """Raise ConfigError if the data of a secured node would be served without TLS, unless the user has chosen that."""
    has_chosen = "http.anonymous" in raw.origins or config.http.insecure  # as the chart does with tls.enabled=false
    if config.tls.cert or config.edge.follow or has_chosen:
        return
    if file is None or not default_files.is_config_of(file, config.data_dir):
        default_files.check_not_secured(config.data_dir, os.environ)


def _check_role(command: str, config: Config, installed: Path | None) -> None:
    """Raise ConfigError if a configuration is for the other command. ``installed`` is its file, unless it was named."""
    if (command == "edge") == bool(config.edge.follow):
        return
    if installed:
        role, other = ("a node", "serve") if command == "edge" else ("an edge", "edge")
        remedy = f"run `discovery {other}`, or pass --data-dir for a separate daemon"
        raise ConfigError(f"{installed} sets this host up as {role}; {remedy}")
    if command == "serve":
        raise ConfigError("edge.follow: is for `discovery edge` only; remove it to run a node")
    raise ConfigError("--follow (key edge.follow): is required; set it to a node's URL, such as http://10.0.0.1:8500")


def _adopt(installed: Path, config: Config) -> None:
    """Set the variables for the options with which ``init`` or ``join`` starts the daemon."""
    os.environ[default_files.CONFIG_VARIABLE] = str(installed)
    ca_file = installed.with_name("ca.pem")
    if config.edge.follow and ca_file.exists() and not os.environ.get(client_tls.CA_VARIABLE):
        os.environ[client_tls.CA_VARIABLE] = str(ca_file)


def _log_warnings(config: Config, warnings: Sequence[str]) -> None:
    if warnings:
        log.setup(config.log.format, config.log.level, process="supervisor")
    for warning in warnings:
        logger.warning("check the configuration", extra={"reason": warning})


def run_daemon(command: str, file: Path | None, flags: dict[str, Any]) -> NoReturn:
    """Run ``serve`` or ``edge`` until it stops. Exit with 2 if the configuration is invalid, or is for the other."""
    parked.empty_store()
    try:
        config, file = load_at_start(command, file, flags)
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
