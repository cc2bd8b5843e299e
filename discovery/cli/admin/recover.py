"""``discovery recover``: turn one surviving node into a new cluster.

The former members are *fenced off*: once they contact the new cluster, they stop voting and accepting writes.
"""

import os
import sys
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import click

from discovery.base.config import default_files, loader
from discovery.base.errors import ConfigError, CorruptData, DiskFull, RegistryError
from discovery.cli.common import confirmation, options, output
from discovery.cli.common.command import Command
lazy from discovery.cli.admin.recover_live import RunningSurvivor
lazy from discovery.client.http import Unreachable
lazy from discovery.cluster.raft.recovery import Survivor, open_survivor
lazy from discovery.cluster.raft.storage.data_dir import DirectoryInUse

EPILOG: Final = """\b
Stop the survivor with the highest revision, then run on its host:
  discovery recover --data-dir /var/lib/discovery
Start it with its usual options and add the other nodes again with `discovery members add`.
In a pod, where the node cannot be stopped, follow docs/deploy/kubernetes-recovery.md.

\b
Exit codes: 0 recovered, 1 refused or failed, 2 usage or configuration."""
WARNING: Final = """\
This node becomes the only member of a new cluster. Writes that had not reached it are lost.
The other members are fenced off, even if they are still running.
If a majority can be started with their data directories, do that instead."""
UNFENCE_WARNING: Final = """\
This node returns to the cluster it belonged to before the recovery, without the writes made in the recovered cluster.
Stop every node of the recovered cluster first. Otherwise both clusters accept writes until this one is fenced again."""
NOT_A_VOTER: Final = "warning: this node was not a voting member, so its data may be out of date"
KUBERNETES_HINT: Final = "in a pod, use --live (docs/deploy/kubernetes-recovery.md, Recover from a lost majority)"
NEXT_STEPS: Final = """\
reset each other node, and run there the command that this prints:
  discovery tokens join
If the cluster is not from `discovery init`, start each other node on an empty data directory instead, and run:
  discovery members add ID --raft HOST:PORT"""


@click.command(cls=Command, epilog=EPILOG)
@click.option("--config", type=click.Path(path_type=Path), metavar="FILE", help="TOML configuration file of the node")
@click.option("--data-dir", metavar="DIR", help="Data directory of the node  [default: that of `discovery serve`]")
@click.option(
    "--copy-to",
    type=click.Path(path_type=Path),
    metavar="PATH",
    help="New directory for the copy of the data directory  [default: DIR/before-recovery-TIME]",
)
@click.option("--unfence", is_flag=True, help="Return a node that was fenced off by mistake to its old cluster")
@click.option("--live", is_flag=True, help="Recover a running node that has no leader. It keeps answering DNS")
@click.option("--dry-run", is_flag=True, help="Only check the node and describe its data")
@options.yes
def recover(
    config: Path | None, data_dir: str | None, copy_to: Path | None, unfence: bool, live: bool, dry_run: bool, yes: bool
) -> None:
    """Rebuild a cluster from one node after losing the quorum.

    Turns a stopped node, or with --live a running one, into a cluster of one. Every log entry on the node is kept, and
    the data directory is copied first. If the command is interrupted, run it again.
    """
    if unfence and copy_to:
        raise click.UsageError("--unfence makes no copy; omit --copy-to")
    if unfence and (live or dry_run):
        raise click.UsageError("--unfence cannot be combined with --live or --dry-run")
    try:
        path = Path(_default_data_dir(config) if data_dir is None else data_dir).absolute()
        if live:
            _recover_live(path, _copy_path(path, copy_to), dry_run, yes)
            return
        with open_survivor(path) as survivor:
            if unfence:
                _unfence(survivor, yes)
                return
            copy = Path(survivor.identity.recovering or _copy_path(path, copy_to))
            _describe(survivor, path, copy)
            if dry_run:
                return
            confirmation.ask(WARNING.splitlines(), "recover", yes)
            survivor.recover(copy)
    except DirectoryInUse:
        output.fail(f"{path} is in use by a running node or another recovery; stop it first", hint=KUBERNETES_HINT)
    except ConfigError as error:
        click.echo(f"discovery recover: {error.detail}", err=True)
        sys.exit(2)
    except CorruptData as error:
        output.fail(f"cannot recover from damaged data; use another survivor or a backup. {error.detail}")
    except (DiskFull, OSError) as error:
        output.fail(f"recovery failed: {error.__cause__ or error}. No data was lost; fix the cause and run it again")
    click.echo(f"{survivor.identity.node} is now a cluster of one.\nStart it with its usual options. Then {NEXT_STEPS}")


def _default_data_dir(config: Path | None) -> str:
    loaded, raw = loader.load_for_daemon(default_files.config_file(config, os.environ), os.environ, {})
    loader.raise_errors(raw)
    return loaded.data_dir


def _recover_live(path: Path, copy: Path, dry_run: bool, yes: bool) -> None:
    with output.failing_on(RegistryError, Unreachable):
        survivor = RunningSurvivor(path)
        view = survivor.check()
        members = ", ".join(member.id for member in view.members)
        click.echo(output.fields([("node", view.node), ("members", members), ("revision", view.revision)]))
        if any(member.id == view.node and member.role == "learner" for member in view.members):
            click.echo(NOT_A_VOTER, err=True)
        if dry_run:
            return
        confirmation.ask(WARNING.splitlines(), "recover", yes)
        if not yes:
            survivor.check()  # the quorum may have returned during the question
        survivor.recover(copy)
    click.echo(f"{view.node} is now a cluster of one. Its previous data is in {copy}.")
    click.echo(f"Empty pods of the Helm chart rejoin by themselves.\nOn hosts, {NEXT_STEPS}")


def _unfence(survivor: Survivor, yes: bool) -> None:
    identity = survivor.identity
    if identity.recovering:
        raise ConfigError("a recovery of this node was interrupted; finish it without --unfence")
    if not identity.fenced_by:
        raise ConfigError(f"{identity.node} is not fenced off, so there is nothing to undo")
    confirmation.ask(UNFENCE_WARNING.splitlines(), "remove the fence", yes)
    survivor.unfence()
    click.echo(f"{identity.node} is no longer fenced off. Start it with its usual options.")


def _copy_path(path: Path, requested: Path | None) -> Path:
    copy = (requested or path / f"before-recovery-{datetime.now(UTC):%Y%m%dT%H%M%S.%fZ}").absolute()
    if os.path.lexists(copy):
        raise ConfigError(f"{copy} already exists; give --copy-to a new path")
    return copy


def _describe(survivor: Survivor, path: Path, copy: Path) -> None:
    identity = survivor.identity
    totals = survivor.store.totals()
    summary = {
        "node": identity.node,
        "data directory": path,
        "copy": copy,
        "members": ", ".join(sorted(survivor.configuration.members)),
        "revision": survivor.store.revision,
        "last write": output.timestamp(survivor.store.last_write_ms() / 1000),
        "contents": f"{totals.instances} instance(s), {totals.keys} key(s), {totals.leases} lease(s)",
        "uncommitted entries": f"{survivor.uncommitted} (kept)",
    }
    click.echo(output.fields(summary.items()))
    if identity.recovering:
        click.echo("Resuming an interrupted recovery; the data directory was already copied.")
    if not survivor.is_voter:
        click.echo(NOT_A_VOTER, err=True)
