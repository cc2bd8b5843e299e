"""The node's part of ``discovery recover --live``: recover the data directory before Raft opens it.

The command leaves a request in the directory and stops the node process, which the supervisor starts again. The request
names the cluster to replace, so it has no effect once that is done. It stays while the directory is being rewritten, so
the next start finishes an interrupted recovery. In a pod, nobody could run a command beside a node that fails to start.
"""

import logging
from pathlib import Path
from typing import Final

import msgspec

from discovery.base.errors import DiskFull
from discovery.base.system import atomic_file
from discovery.cluster.raft.recovery import open_survivor
from discovery.cluster.raft.storage.data_dir import IDENTITY_FILE, stored_identity

logger: Final = logging.getLogger(__name__)

FILE: Final = "recovery-pending"
START_WITHIN_S: Final = 120.0
"""An older request is dropped: its command has given up, and the quorum may have returned since."""


class PendingRecovery(msgspec.Struct, frozen=True):
    """The id of the cluster to replace, the path for the copy of the directory, and the Unix time of the command."""

    cluster: str
    copy: str
    requested_at: float


def request(data_dir: Path, pending: PendingRecovery) -> None:
    """Make the next node process recover the directory. Raises OSError."""
    node = (data_dir / IDENTITY_FILE).stat()
    atomic_file.write(data_dir / FILE, msgspec.json.encode(pending), owner=(node.st_uid, -1))


def run_pending(data_dir: Path, now: float) -> None:
    """Carry out a request, if there is one. Blocks.

    Raises:
        DiskFull, OSError: the directory is partly rewritten, and the next call continues.
        ConfigError, CorruptData: as :func:`open_survivor`.
    """
    file = data_dir / FILE
    if not file.exists():
        return
    pending = msgspec.json.decode(file.read_bytes(), type=PendingRecovery)
    identity = stored_identity(data_dir)
    is_recent = abs(now - pending.requested_at) < START_WITHIN_S
    if identity.cluster == pending.cluster and (is_recent or identity.recovering):
        _recover(data_dir, Path(pending.copy))
    file.unlink(missing_ok=True)


def _recover(data_dir: Path, copy: Path) -> None:
    try:
        with open_survivor(data_dir) as survivor:
            survivor.recover(copy)
    except (DiskFull, OSError) as error:
        if stored_identity(data_dir).recovering:
            raise
        logger.error("recovery failed, starting with the unchanged data: %s", error.__cause__ or error)
    else:
        logger.info("recovered as a cluster of one; the previous data is in %s", copy)
