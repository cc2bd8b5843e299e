"""``discovery upgrade``: switch the daemon on this host to the installed version, and report its progress.

The daemon is a supervisor process and its children: the node process and the DNS workers. This command signals the
supervisor and polls its progress file.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

import click
import msgspec

from discovery.cli.common import options, output
from discovery.cli.common.command import Command
from discovery.cli.daemon import health_target
from discovery.cli.daemon.upgrade_losses import Baseline, Losses
from discovery.cli.setup import live_upgrade, overlay_runner, runners
from discovery.cli.setup.errors import SetupError
from discovery.errors import ConfigError, RegistryError
from discovery.supervisor import upgrade_status
from discovery.supervisor.upgrade_status import Progress
from discovery.text import printable

EPILOG: Final = """\b
After installing another version (pip install …), run on one node at a time:
  discovery upgrade --data-dir /var/lib/discovery && discovery status

The command sends SIGUSR2 to the supervisor, which first runs a preflight check of the installed version's modules and
the configuration. It then re-executes itself with the same process id, and loads a new node process and container
tracker while the old ones serve. If a step fails so far, the old processes keep running. Otherwise they stop, and the
new ones take over. The DNS workers are then replaced one at a time, each new worker starting before the old one stops,
so that no query is lost. A warning names the instances and sessions that this host has lost meanwhile.

Exit codes: 0 all processes were replaced; 1 the upgrade was rejected, failed or timed out (after a timeout it may still
complete; check the log); 2 usage or configuration error."""


@click.command(cls=Command, epilog=EPILOG)
@click.option("--config", type=click.Path(path_type=Path), metavar="FILE", help="TOML configuration file of the node")
@click.option("--data-dir", metavar="DIR", help=health_target.DATA_DIR_HELP)
@options.duration("--wait", "wait_s", default=120.0, help="Time to wait for the upgrade to complete")
@options.json_flag
def upgrade(config: Path | None, data_dir: str | None, wait_s: float, as_json: bool) -> None:
    """Switch the running daemon to the installed version.

    DNS stays available throughout. The daemon is found through its data directory. Run this as the daemon's user or as
    root.
    """
    try:
        directory = health_target.data_directory(config, data_dir)
    except ConfigError as error:
        output.fail(error.detail, code=2)
    report: Callable[[str], None] = (lambda text: None) if as_json else click.echo
    started = time.monotonic()
    try:
        before, after, losses = _upgrade(directory, started + wait_s, report)
    except RegistryError as error:
        output.fail(error.detail)
    elapsed_s = time.monotonic() - started
    text = f"done in {elapsed_s:.1f} s: switched from version {before.version} to {after.version}"
    document = {
        "from": before.version,
        "to": after.version,
        "node": [before.node, after.node],
        "workers": [list(before.workers), list(after.workers)],
        "seconds": round(elapsed_s, 3),
        "losses": msgspec.to_builtins(losses),
    }
    output.show(document, text, as_json)
    for warning in losses.warnings():
        output.warn(printable(warning))
    if losses.has_evictions:
        output.hint("see `discovery events`; before you upgrade the next host, lower its load or raise short TTLs")


def _upgrade(directory: Path, deadline: float, report: Callable[[str], None]) -> tuple[Progress, Progress, Losses]:
    """Upgrade, and return the progress before and after it, and the losses. Raises RegistryError if it fails."""
    daemon = live_upgrade.find_daemon(directory)
    baseline = Baseline(daemon, directory)
    before = upgrade_status.read(daemon)
    after = live_upgrade.replace(daemon, before, deadline, report)
    try:
        runners.complete_upgrade(daemon.supervisor)
    except (SetupError, ConfigError, OSError) as error:
        hint = error.hint if isinstance(error, SetupError) else "fix the cause, then run this command again"
        output.warn(f"the daemon cannot update the clients' CA file: {error}; {hint}")
    try:
        overlay_runner.upgrade(directory)
    except (SetupError, OSError) as error:
        output.warn(f"the overlay process may keep its version: {error}; run `discovery overlay add` as root")
    return before, after, baseline.losses()
