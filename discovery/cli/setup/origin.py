"""What ``discovery init`` starts from: a new or a saved CA, and an empty state or a backup."""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from discovery.access import join_token
from discovery.cli.common import output
from discovery.cli.setup import saved_ca
from discovery.cli.setup.configuration import Cluster
from discovery.cli.setup.errors import SetupError
from discovery.cli.setup.layout import PRIVATE, Layout, write
from discovery.config.schema import Config
from discovery.node import bootstrap
from discovery.security import ca
from discovery.store.snapshot.backup import Header
from discovery.system import backup_file, user_files

verify: Final = bootstrap.verify


def choose_cluster(layout: Layout, id: str, given: Cluster, paths: Sequence[Path], header: Header | None) -> Cluster:
    """Return the CA and the settings of the cluster.

    Args:
        given: the settings on the command line. They precede those of the backup, and then those of the saved CA.
        paths: the values of ``--ca``. Without any, a CA in the data directory is used.
        header: that of the backup to restore.
    """
    if not paths and layout.ca_key.exists():
        paths = (layout.ca_key,)
        output.note(f"note: using the CA in {layout.tls_dir}")
    if paths:
        saved = saved_ca.read(paths)
    elif header is None:
        authority = ca.new_authority(f"discovery cluster of {id}"[:64], ca.CA_DAYS, time.time())
        saved = Cluster(authority.cert.decode(), "", "", ca_key=authority.key.decode())
    else:
        hint = "if the CA is lost, run `discovery init`, then `discovery snapshot restore`, and set up each edge again"
        raise SetupError("--restore needs --ca, so that edges and clients trust the new nodes", hint)
    zone, datacenter = ("", "") if header is None else (header.zone, header.datacenter)
    if zone and saved.zone and zone != saved.zone and not given.zone:
        message = f"the backup is of the zone {zone}, but the CA was saved from a cluster of the zone {saved.zone}"
        raise SetupError(message, "check that both files are of one cluster, or choose the zone with --zone")
    defaults, datacenter = Config(), given.datacenter or datacenter or saved.datacenter
    if header is not None and not datacenter:
        output.note(
            f"note: neither file names the datacenter, so it is {defaults.datacenter}. If the edges have another, "
            f"set `datacenter` in {layout.config} and restart this node before you add more"
        )
    return dataclasses.replace(
        saved,
        zone=given.zone or zone or saved.zone or defaults.zone,
        datacenter=datacenter or defaults.datacenter,
        cert_lifetime=given.cert_lifetime or saved.cert_lifetime or defaults.tls.cert_lifetime,
    )


def files(layout: Layout) -> tuple[Path, Path, Path, Path]:
    """Return the files that :func:`stage` writes."""
    directory, backup = layout.data_dir, layout.backup
    return backup.with_suffix(".part"), backup, directory / bootstrap.PENDING_FILE, directory / bootstrap.REBUILT_FILE


def stage(layout: Layout, backup: Path, header: Header) -> None:
    """Make the node restore a backup when it first starts."""
    temporary, copy, pending, rebuilt = files(layout)
    backup_file.write_atomically(copy, temporary, backup_file.read_blocks(backup))
    write(pending, str(copy), PRIVATE)
    write(rebuilt, bootstrap.describe(header), PRIVATE)


def check_repeated(layout: Layout, paths: Sequence[Path], backup: Path | None) -> None:
    """Check that a host that is already set up has the CA and the backup on the command line."""
    aside = f"to start over, stop the daemon, and move {layout.config} and {layout.data_dir} aside"
    if paths and saved_ca.read(paths).ca not in join_token.certificates(user_files.read_pem(layout.ca)):
        raise SetupError("this host is already set up with another CA", aside)
    if backup is None:
        return
    rebuilt = layout.data_dir / bootstrap.REBUILT_FILE
    if not rebuilt.exists() or rebuilt.read_text("utf-8") != bootstrap.describe(verify(backup)):
        hint = f"to replace its data, run `discovery snapshot restore --force`; {aside}"
        raise SetupError("this host is already a node of a cluster that was not rebuilt from this backup", hint)
