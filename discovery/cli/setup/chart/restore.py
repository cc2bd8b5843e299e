"""Give a release of the Helm chart its backup before any node starts; see docs/deploy/kubernetes-recovery.md.

With the value ``restore``, the containers ``setup`` create no CA, so the nodes wait. This command puts the backup on
the volume of one pod, and then the CA, which its ``setup`` shares with the others. The cluster's first state is then
the backup, as after ``discovery init --restore``: no edge, sync or DNS client sees an empty registry.
"""

from __future__ import annotations

import itertools
import os
import sys
import tempfile
import time
from pathlib import Path
from typing import BinaryIO, Final

import click

from discovery import limits
from discovery.access import trust
from discovery.cli.common import output
from discovery.cli.setup import saved_ca, steps
from discovery.cli.setup.configuration import Cluster
from discovery.cli.setup.errors import SetupError
from discovery.cli.setup.layout import PRIVATE, SYSTEM_DATA_DIR, Layout, write
from discovery.consul import agent_membership
from discovery.errors import CorruptData, InvalidInput
from discovery.node import bootstrap
from discovery.security import ca
from discovery.store import Store
from discovery.store.snapshot import backup
from discovery.system import atomic_file, user_files

CA_FILE: Final = "restore-ca.pem"
_PROCEDURE: Final = "docs/deploy/kubernetes-recovery.md, Restore a backup"
_INPUT_HINT: Final = "pipe `cat cluster-ca.pem last.snapshot` into `kubectl exec --stdin`"


def first_ca(layout: Layout, id: str, is_restore: bool) -> str:
    """Return the text for the chart's empty Secret. Raises SetupError while a restore waits for its files."""
    staged = layout.data_dir / CA_FILE
    if staged.exists():
        return staged.read_text("ascii")
    if is_restore:
        raise SetupError(f"waiting for a backup and its CA, because the value restore is set ({_PROCEDURE})")
    unspecified = Cluster(ca="", zone="", datacenter="")
    return saved_ca.encode(steps.choose_cluster(layout, id, unspecified, paths=(), header=None))


def stage(layout: Layout, source: BinaryIO, zone: str, force: bool) -> backup.Header:
    """Verify a CA file that is followed by a backup, and store both. Raises SetupError, OSError."""
    if layout.cert.exists():
        hint = f"run `discovery snapshot restore --force`, or install again with restore=true ({_PROCEDURE})"
        raise SetupError("this pod does not wait for a backup, because it already has a CA", hint)
    with tempfile.TemporaryDirectory(dir=layout.data_dir) as directory:
        ca_file = Path(directory, "ca")
        backup_file = Path(directory, "backup")
        _split(source, ca_file, backup_file)
        try:
            saved = saved_ca.decode(user_files.read_pem(ca_file))
            _check_can_sign(saved)
        except (ValueError, InvalidInput, user_files.InvalidFile) as error:
            raise SetupError(f"cannot use the CA file: {error}", f"use an intact copy, and {_INPUT_HINT}") from error
        try:
            store, header = bootstrap.load(backup_file)
        except CorruptData as error:
            raise SetupError(f"cannot use the backup: {error.detail}", "try again, or use another backup") from error
        if not force:
            _check_zone(header, zone)
            _check_ca(store, saved)

        given = Cluster(ca="", zone=zone, datacenter="")
        cluster = steps.choose_cluster(layout, header.node, given, [ca_file], header)
        steps.stage_restore(layout, backup_file, header)
    write(layout.data_dir / CA_FILE, saved_ca.encode(cluster), PRIVATE)  # last, because it lets the nodes start
    return header


def _split(source: BinaryIO, ca_file: Path, backup_file: Path) -> None:
    pem, magic, start = source.read(limits.PEM_FILE_BYTES_MAX).partition(backup.MAGIC)
    if not magic:
        raise SetupError("the input holds no backup", _INPUT_HINT)
    rest = iter(lambda: source.read(user_files.BLOCK_BYTES), b"")
    atomic_file.create(ca_file, pem, durable=False)
    atomic_file.create(backup_file, itertools.chain([magic, start], rest), durable=False)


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


@click.command()
@click.option("--force", is_flag=True, help="Accept a backup of another zone, or one that was taken under another CA")
def main(force: bool) -> None:
    """Start this release from the CA file and the backup on stdin, in that order."""
    try:
        header = stage(Layout(Path(), SYSTEM_DATA_DIR), sys.stdin.buffer, os.environ["DISCOVERY_ZONE"], force)
    except SetupError as error:
        output.fail(str(error), hint=error.hint)
    except OSError as error:
        output.fail(f"cannot store the backup: {error}", hint="fix the cause, then run this command again")
    click.echo(f"the nodes now start from the backup of {output.timestamp(header.time_ms / 1000)}")


if __name__ == "__main__":
    main()
