"""``discovery overlay``: add, remove and run the overlay of this host, and list the hosts that have it."""

import contextlib
import os
from pathlib import Path

import click

from discovery.base.errors import ConfigError
from discovery.cli.common import decoding, options, output
from discovery.cli.common.command import Group
from discovery.cli.daemon import overlay_openings
from discovery.cli.setup import commands
from discovery.client import http
lazy from discovery.base.config.loader import load_with_errors
lazy from discovery.base.config.schema import Config, Containers
lazy from discovery.base.reserved_keys.overlay_blocks import OverlayHosts
lazy from discovery.base.system import log, process
lazy from discovery.cli.setup import containers, engine_setting, overlay_removal, overlay_runner, runners, steps
lazy from discovery.cli.setup import overlay as setup
lazy from discovery.containers import lock
lazy from discovery.containers.model import overlay_files
lazy from discovery.containers.model.settings import PRIVILEGED
lazy from discovery.containers.network.kernel import control, nftables
lazy from discovery.containers.network.process import main

# The commands import most modules late, to keep --help and completion quick.


@click.group(
    cls=Group,
    commands=[overlay_openings.open_target, overlay_openings.close_target],
    epilog="""\b
Examples:
  discovery overlay add       # on a host that only registers its containers
  discovery overlay add --environment staging
  discovery overlay list
  discovery overlay remove""",
)
def overlay() -> None:
    """Let containers on different hosts call each other."""


@overlay.command()
@click.argument("cidr", required=False, type=commands.overlay_range)
@click.option("--container-network", is_flag=True, expose_value=False, help="Implied; as for `init` and `join`")
@commands.environment_options
@commands.overlay_public_option
@options.yes
@commands.config_dir_option
@commands.wait_option
def add(
    cidr: str | None,
    environment: str | None,
    no_environment: bool,
    yes: bool,
    overlay_public: bool,
    config_dir: Path | None,
    timeout_s: float,
) -> None:
    """Give this host the container network.

    CIDR is the range of the cluster addresses. It defaults to that of the other hosts, or else to 10.210.0.0/16.
    Containers keep running. The daemon restarts if its settings change. Running the command again is harmless.

    Before running containers lose access or names, it lists them, and asks.
    """
    environment = commands.chosen_environment(environment, no_environment)
    layout = commands.layout_of(config_dir, timeout_s)
    with commands.running(layout) as progress:
        daemon = steps.local_daemon(layout, timeout_s)
        if not runners.running_pid(daemon.layout):
            daemon.runner.start()
        progress.label = "waiting for the daemon to reach the cluster's leader"
        daemon.wait_until_ready()
        daemon = setup.add(daemon, setup.OverlayOptions(cidr or "", overlay_public, environment, yes), progress)
        containers.warn_of_conditions(daemon)
        paragraphs = [
            output.fields(daemon.runner.instructions()),
            setup.summary(daemon),
            *commands.firewall_instructions(daemon),
        ]
        paragraphs += engine_setting.instructions(daemon, engine_setting.choose_servers(daemon))
    click.echo("\n\n".join(filter(None, paragraphs)))


@overlay.command()
@options.yes
@commands.config_dir_option
@commands.wait_option
def remove(yes: bool, config_dir: Path | None, timeout_s: float) -> None:
    """Take this host out of the container network.

    Removes the unit, the interface and the rules, and gives the host's block back. Connections to cluster addresses
    end. Containers keep running, and the daemon restarts to register them itself. If the daemon or its configuration
    is broken, the command still removes the tunnel, and says what is left to do.

    It first lists the host's services, their callers and its inactive copies, and asks. The rules that keep calls from
    an inactive copy stay, until a reboot or until you repeat the command without such a copy.
    """
    layout = commands.layout_of(config_dir, timeout_s)
    with commands.running(layout) as progress:
        daemon = overlay_removal.remove(layout, timeout_s, progress, is_confirmed=yes)
    config = daemon.config
    click.echo(f"{config.id} does not have the overlay now\n{output.fields(daemon.runner.instructions())}")
    if config.containers.environment:
        output.note(f"note: it stays in the environment {config.containers.environment}")


@overlay.command("list")
@options.client
def show(as_json: bool, client: http.Client) -> None:
    """List the hosts that have the overlay, and the openings."""
    body, document = decoding.decode_both(decoding.get(client, http.path("overlay")), OverlayHosts)
    rows = [
        (
            each.name,
            each.address,
            each.block,
            "alive" if each.alive else "failed",
            "private" if each.has_private_projects else "open",
            each.environment or None,
        )
        for each in body.hosts
    ]
    headings = ("HOST", "ADDRESS", "BLOCK", "STATUS", "PROJECTS", "ENVIRONMENT")
    text = output.table(headings, rows) if rows else "no host has the overlay"
    if openings := [(each.target, each.caller) for each in body.openings]:
        text += "\n\n" + output.table(("TARGET", "OPEN TO"), openings)
    output.show(document, text, as_json)


@overlay.command()
@click.option(
    "--config",
    "file",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    required=True,
    metavar="FILE",
    help="Configuration file of this host's daemon",
)
def run(file: Path) -> None:
    """Run the container process, as discovery-overlay.service does.

    It registers this host's containers and writes their rules. It needs CAP_NET_ADMIN, CAP_NET_RAW and the engines'
    sockets. The tunnel and the rules stay when it exits. It executes itself again on SIGHUP, and when the daemon starts
    with other settings for containers. Its engines, its environment and its rules for access come only from FILE.
    """
    try:
        config = _read_config(file)
    except ConfigError as error:
        output.fail(error.detail, code=2, hint="correct the file, or run `discovery overlay add`")
    directory = Path(config.data_dir, overlay_files.DIRECTORY)
    log.setup(config.log.format, config.log.level, process="overlay")
    process.raise_file_limit()
    try:
        lock.acquire(directory)
    except BlockingIOError:
        output.fail("the container process is already running")
    except OSError as error:
        output.fail(str(error), hint="start the daemon first, and run this as root")

    def read_options() -> Containers:
        with contextlib.suppress(ConfigError):
            return _read_config(file).containers
        return config.containers  # an edit since the start has broken the file

    arguments = overlay_runner.command(file)  # loads its code now: by the restart, pip may have replaced it
    must_restart = main.run(directory, read_options)
    if must_restart:
        log.flush()
        os.execv(arguments[0], arguments)  # noqa: S606


def _read_config(file: Path) -> Config:
    """Return the configuration of the container process. Raises ConfigError."""
    config, raw = load_with_errors(file, {}, {})  # most errors do not count: it names files that this user cannot read
    for error in raw.errors:
        section, _, name = error.errors[0].field.partition(".") if error.errors else ("", "", "")
        # The default in place of an invalid or misspelled option might take the host out of its environment.
        if section == "containers" and (name in PRIVILEGED or name not in Containers.__struct_fields__):
            raise error
    if not config.containers.overlay:
        raise ConfigError(f"{file} is invalid, or does not set containers.overlay")
    return config


@overlay.command()
def down() -> None:
    """Remove the tunnel and rules until the container process next runs.

    The package's uninstallation runs this. It asks nothing, and also lets neighbors call inactive copies.
    """
    try:
        control.remove()
        nftables.delete_fence()
    except OSError as error:
        output.fail(str(error), hint="run this as root")
