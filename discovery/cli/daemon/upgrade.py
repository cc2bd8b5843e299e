"""``discovery upgrade``: switch the daemon on this host to the installed version, and report its progress.

The daemon is a supervisor process and its children: the node process and the DNS workers. This command signals the
supervisor and polls its progress file.
"""

import os
import signal
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

import click
import msgspec

from discovery.base.errors import ConfigError, NotFound, RegistryError, Unavailable
from discovery.base.text import printable
from discovery.cli.common import options, output
from discovery.cli.common.command import Command
from discovery.cli.daemon import health_target
from discovery.cli.daemon.upgrade_losses import Baseline, Losses
from discovery.cli.setup import overlay_runner, unit_upgrade
from discovery.cli.setup.errors import SetupError
from discovery.supervisor import upgrade_status
from discovery.supervisor.upgrade_status import Daemon, Progress

POLL_INTERVAL_S: Final = 0.05
FIND_TIMEOUT_S: Final = 3.0  # long enough for the supervisor to restart a node process that has just exited
STEP_DESCRIPTIONS: Final = {  # by the step's name in the progress file
    upgrade_status.STEP_IDLE: "waiting for the supervisor to start the upgrade",
    upgrade_status.STEP_PREFLIGHT: "preflight check",
    upgrade_status.STEP_REPLACING: "replacing the node process and DNS workers",
}
EPILOG: Final = """\b
After installing another version (pip install …), run on one node at a time:
  discovery upgrade --data-dir /var/lib/discovery && discovery status

The command sends SIGUSR2 to the supervisor, which first runs a preflight check of the installed version's modules and
the configuration. It then re-executes itself with the same process id, and loads a new node process while
the old one serves. If a step fails so far, the old processes keep running. Otherwise the new one takes over, and the
container process is replaced. The DNS workers are then replaced one at a time, each new worker starting before the old
one stops, so that no query is lost. A warning names the instances and sessions that this host has lost meanwhile.
The systemd units in /etc/systemd/system get the new version's settings, and keep your own.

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
    daemon = _find_daemon(directory)
    baseline = Baseline(daemon, directory)
    before = upgrade_status.read(daemon)
    after = replace_processes(daemon, before, deadline, report)
    if not _upgrade_units(daemon):
        _replace_container_process(directory)
    return before, after, baseline.losses()


def _upgrade_units(daemon: Daemon) -> bool:
    """Return whether that has replaced the container process too."""
    try:
        return unit_upgrade.upgrade(daemon.supervisor)
    except (OSError, SetupError) as error:
        output.warn(f"the systemd units may lack this version's settings: {error}; run `discovery upgrade` as root")
        return False


def _replace_container_process(directory: Path) -> None:
    try:
        overlay_runner.upgrade(directory)
    except OSError as error:
        output.warn(f"the container process may keep its version: {error}; run `discovery overlay add` as root")


def replace_processes(daemon: Daemon, before: Progress, deadline: float, report: Callable[[str], None]) -> Progress:
    """Signal the supervisor, and return its progress once it has replaced its children.

    Raises:
        NotFound: the daemon has stopped.
        RegistryError: the supervisor has refused, failed or not finished in time.
    """
    try:
        os.kill(daemon.supervisor, signal.SIGUSR2)
    except PermissionError as error:
        problem = f"the supervisor (process {daemon.supervisor}) belongs to another user"
        raise RegistryError(f"{problem}: run this as that user or as root") from error
    except ProcessLookupError as error:
        raise NotFound(f"the supervisor (process {daemon.supervisor}) has exited") from error
    last = before
    while time.monotonic() < deadline:
        current = _poll(daemon)
        _report_changes(last, current, report)
        last = current
        if current.refused > before.refused or current.failed > before.failed:
            raise Unavailable(f"{current.error}; nothing has changed")
        if current.started > before.started and current.step == upgrade_status.STEP_IDLE:
            if current.node == before.node:
                raise NotFound("the daemon was stopped during the upgrade; nothing has changed")
            return current
        time.sleep(POLL_INTERVAL_S)
    step = STEP_DESCRIPTIONS.get(last.step, last.step)
    raise Unavailable(f"timed out waiting for the upgrade (current step: {step}); check the daemon's log")


def _find_daemon(directory: Path) -> Daemon:
    deadline = time.monotonic() + FIND_TIMEOUT_S
    while True:
        try:
            return upgrade_status.find(directory)
        except NotFound:
            if time.monotonic() >= deadline:
                raise
        time.sleep(POLL_INTERVAL_S)


def _poll(daemon: Daemon) -> Progress:
    try:
        os.kill(daemon.supervisor, 0)
        return upgrade_status.read(daemon)
    except ProcessLookupError as error:
        raise NotFound(f"the supervisor (process {daemon.supervisor}) has exited; check its log") from error


def _report_changes(last: Progress, current: Progress, report: Callable[[str], None]) -> None:
    """Report each change since the previous poll."""
    if current.step == upgrade_status.STEP_PREFLIGHT != last.step:
        report("running the preflight check of the installed version")
    if current.step == upgrade_status.STEP_REPLACING != last.step:
        report(f"the supervisor now runs version {current.version}; replacing the node process and DNS workers")
    if current.node and current.node != last.node:
        report(f"started node process {current.node}")
    for index, (old, new) in enumerate(zip(last.workers, current.workers, strict=False)):
        if new and new != old:
            report(f"started DNS worker {index} (process {new})")
