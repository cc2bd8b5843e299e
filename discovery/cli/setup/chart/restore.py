"""End the wait of a release of the Helm chart whose volumes are all empty; see docs/deploy/kubernetes-recovery.md.

The nodes wait if the release has had a cluster, or has the value ``restore``. This command puts a backup, or the order
to start empty, on the volume of one pod. The cluster's first state is then the backup, as after ``discovery init
--restore``: no edge, sync or DNS client sees an empty registry. If the CA is lost too, the command adds it last, and
the pod's container ``setup`` shares it with the others.
"""

import contextlib
import itertools
import os
import shlex
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import BinaryIO, Final

import click

from discovery.api.schema.responses import cluster as cluster_status
from discovery.base import limits
from discovery.base.access import trust
from discovery.base.config.loader import load
from discovery.base.config.schema import Config
from discovery.base.errors import ConfigError, CorruptData, InvalidInput
from discovery.base.kubernetes.transport import ApiServerError
from discovery.base.system import atomic_file, user_files
from discovery.base.text import counted
from discovery.cli.common import output
from discovery.cli.common.progress import polls
from discovery.cli.setup import saved_ca, steps
from discovery.cli.setup.chart.apis import Field, own_node, read
from discovery.cli.setup.configuration import Cluster
from discovery.cli.setup.errors import SetupError
from discovery.cli.setup.layout import PRIVATE, SYSTEM_DATA_DIR, Layout, write
from discovery.client.http import Unreachable, path
from discovery.cluster.catalog import agent_membership
from discovery.cluster.registry import lost_data
from discovery.cluster.store import Store
from discovery.cluster.store.snapshot import backup, wrappers
from discovery.daemon.node import bootstrap, surviving_backups
from discovery.security import ca

CA_FIELD: Final = "cluster-ca.pem"
CA_FILE: Final = "restore-ca.pem"
NODES_TIMEOUT_S: Final = 120.0  # new pods can take 30 s to resolve each other's addresses
_PROCEDURE: Final = "docs/deploy/kubernetes-recovery.md, Restore a backup"
_INPUT_HINT: Final = (
    "pipe `cat cluster-ca.pem last.snapshot` into `kubectl exec --stdin`, or only the CA file if you name a backup"
)


def first_ca(layout: Layout, id: str, is_restore: bool) -> str:
    """Return the text for the chart's empty Secret. Raises SetupError while a restore waits for its files."""
    staged = layout.data_dir / CA_FILE
    if staged.exists():
        return staged.read_text("ascii")
    if is_restore and not (layout.data_dir / bootstrap.START_EMPTY_FILE).exists():
        raise SetupError(f"waiting for a backup and its CA, because the value restore is set ({_PROCEDURE})")
    unspecified = Cluster(ca="", zone="", datacenter="")
    return saved_ca.encode(steps.choose_cluster(layout, id, unspecified, paths=(), header=None))


def confirm_wait(read_cluster: Callable[[], cluster_status.Cluster | None], timeout_s: float = NODES_TIMEOUT_S) -> None:
    """Return once this pod's node reports that all members are empty and wait. Raises SetupError."""
    for _ in polls(timeout_s, interval_s=1):
        cluster = read_cluster()
        if cluster is None:
            continue
        if cluster.history:
            hint = "to replace its data, run `discovery snapshot restore --force`"
            raise SetupError("this pod does not wait for a backup, because its cluster has data", hint)
        if any(each.name == lost_data.AWAITS_BACKUP for each in cluster.conditions):
            return
    hint = "check that all pods run, and run `discovery status` in each"
    raise SetupError("the nodes do not wait for a backup: one is not running, or still has its data", hint)


def stage(
    layout: Layout, source: BinaryIO, zone: str, force: bool, kept_ca: str = "", file: Path | None = None
) -> backup.Header:
    """Verify a CA file that is followed by a backup, and store both. Raises SetupError, OSError.

    Args:
        kept_ca: the CA file in the release's Secret. If there is one, ``source`` needs none.
        file: a backup in this pod. ``source`` then has only the CA file, and is not read if the release has one.
    """
    with tempfile.TemporaryDirectory(dir=layout.data_dir) as directory:
        ca_file = Path(directory, "ca")
        backup_file = file or Path(directory, "backup")
        if file is None:
            _split(source, ca_file, backup_file)
        else:
            atomic_file.create(ca_file, b"" if kept_ca else source.read(limits.PEM_FILE_BYTES_MAX), durable=False)
        saved = _choose_ca(ca_file, kept_ca)
        try:
            store, header = bootstrap.load(backup_file)
        except CorruptData as error:
            raise SetupError(f"cannot use the backup: {error.detail}", "try again, or use another backup") from error
        if not force:
            _check_zone(header, zone)
            _check_ca(store, saved)

        if kept_ca:
            steps.stage_restore(layout, backup_file, header)
            return header
        given = Cluster(ca="", zone=zone, datacenter="")
        cluster = steps.choose_cluster(layout, header.node, given, [ca_file], header)
        steps.stage_restore(layout, backup_file, header)
    write(layout.data_dir / CA_FILE, saved_ca.encode(cluster), PRIVATE)  # last, because it lets the nodes start
    return header


def _split(source: BinaryIO, ca_file: Path, backup_file: Path) -> None:
    head = source.read(limits.PEM_FILE_BYTES_MAX)
    start = wrappers.find_start(head)
    if start is None:
        raise SetupError("the input holds no backup", _INPUT_HINT)
    rest = iter(lambda: source.read(user_files.BLOCK_BYTES), b"")
    atomic_file.create(ca_file, head[:start], durable=False)
    atomic_file.create(backup_file, itertools.chain([head[start:]], rest), durable=False)


def _choose_ca(ca_file: Path, kept_ca: str) -> Cluster:
    """Return the CA that the nodes will use. One that the release has kept cannot be replaced."""
    try:
        given = saved_ca.decode(user_files.read_pem(ca_file) or kept_ca)
        chosen = saved_ca.decode(kept_ca) if kept_ca else given
        _check_can_sign(chosen)
    except (ValueError, InvalidInput, user_files.InvalidFile) as error:
        raise SetupError(f"cannot use the CA file: {error}", f"use an intact copy, and {_INPUT_HINT}") from error
    if not set(trust.fingerprints(given.ca)) <= set(trust.fingerprints(chosen.ca + chosen.former)):
        hint = f"pass only the backup to keep that CA, or erase the release and install it again ({_PROCEDURE})"
        raise SetupError("this release already has another CA", hint)
    return chosen


def _check_can_sign(saved: Cluster) -> None:
    """Raise InvalidInput for a CA that the nodes cannot use, such as an expired one."""
    ca.issue(ca.Pair(saved.ca.encode(), saved.ca_key.encode()), ca.Subject("trial", (), ()), 1, time.time())


def _check_zone(header: backup.Header, zone: str) -> None:
    if header.zone != zone:
        hint = "install again with the values of the backup, or pass --force to change the zone"
        raise SetupError(f"the backup is of the zone {header.zone!r}, but this release serves {zone!r}", hint)


def _check_ca(store: Store, saved: Cluster) -> None:
    """Check that the cluster and its hosts, as the backup records them, trusted this CA or one that it has replaced."""
    digests = {agent.ca for agent in agent_membership.all_agents(store)}
    if setup := store.instance("system", "chart-setup", "setup"):
        digests.add(dict(setup.spec.meta).get("ca", ""))
    authorities = trust.fingerprints(saved.ca + saved.former)
    bundles = itertools.combinations_with_replacement(authorities, 2)  # a bundle has two CAs during a rotation
    foreign_digests = digests - {"", trust.UNWRITABLE, *map(trust.digest_of, bundles)}
    if foreign_digests:
        raise SetupError(
            "the CA file does not match the backup: it is from another cluster, or from before a rotation",
            "use this cluster's latest CA file, or pass --force; edges that do not trust the CA must then join again",
        )


def refuse_empty_start(config: Config) -> None:
    """Raise SetupError if this pod has a scheduled backup. Raises OSError if it cannot tell."""
    if backups := surviving_backups.find(config):
        found = f"{backups[0].parent} has {counted(len(backups), 'scheduled backup')}"
        newest = shlex.quote(str(backups[0]))
        hint = f"to restore the newest, replace --start-empty with {newest}. To start empty anyway, add --force"
        raise SetupError(f"the nodes need not start empty: {found}", hint)


def _kept_ca() -> str:
    """Return the CA file in the Secret of this pod's release, or an empty string."""
    release = os.environ["POD_NAME"].rpartition("-")[0]
    secret = f"/api/v1/namespaces/{os.environ['POD_NAMESPACE']}/secrets/{release}-ca"
    return Field(secret, CA_FIELD).text


def _read_cluster(layout: Layout) -> cluster_status.Cluster | None:
    """Return the cluster status of this pod's node, or ``None`` until the node has started."""
    if layout.cert.exists():  # the client needs the CA
        with contextlib.suppress(Unreachable, SetupError), own_node() as node:
            return read(node, path("cluster"), cluster_status.Cluster)
    return None


@click.command()
@click.argument("file", required=False, type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.option("--force", is_flag=True, help="Accept a backup of another zone or CA, or start empty beside backups")
@click.option("--start-empty", is_flag=True, help="Start without a backup, this one time. Each edge must join again")
def main(file: Path | None, force: bool, start_empty: bool) -> None:
    """Start this release from a backup: FILE in this pod, or else stdin.

    If the release has no CA, stdin must start with the CA file.
    """
    if file and start_empty:
        raise click.UsageError("pass either FILE or --start-empty")
    layout = Layout(Path(), SYSTEM_DATA_DIR)
    try:
        kept_ca = _kept_ca()
        if kept_ca:  # without a CA, no node has started
            confirm_wait(lambda: _read_cluster(layout))
        if start_empty:
            if not force:
                refuse_empty_start(load(None, os.environ, {}))
            write(layout.data_dir / bootstrap.START_EMPTY_FILE, "", PRIVATE)
            click.echo("the nodes now start empty; `discovery status` on each edge says how it can follow them")
            return
        header = stage(layout, sys.stdin.buffer, os.environ["DISCOVERY_ZONE"], force, kept_ca, file)
    except SetupError as error:
        output.fail(str(error), hint=error.hint)
    except (OSError, ApiServerError, ConfigError) as error:
        output.fail(f"cannot start the nodes: {error}", hint="fix the cause, then run this command again")
    click.echo(f"the nodes now start from the backup of {output.timestamp(header.time_ms / 1000)}")


if __name__ == "__main__":
    main()
