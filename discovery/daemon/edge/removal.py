"""An edge's memory of its removal, so that it serves nothing after a restart, even if no node is reachable."""

import contextlib
import logging
from pathlib import Path
from typing import Final

from discovery.base.system.disk_thread import DiskThread
from discovery.daemon.edge.replica import Replica

logger: Final = logging.getLogger(__name__)

FILE: Final = "removed"
REASON: Final = "this edge was removed from the cluster: stop it, or run `discovery join` with a new token for an edge"


class Removal:
    """Whether the cluster has removed this edge. A file in the data directory exists while that is so."""

    def __init__(self, data_dir: Path, replica: Replica) -> None:
        self._file = data_dir / FILE
        self._replica = replica
        self._disk = DiskThread("removal")
        self.update(self._file.exists())

    def update(self, is_removed: bool) -> None:
        """Stop or resume serving, according to the cluster's response to a registration or a renewal."""
        if is_removed == bool(self._replica.removal):
            return
        self._replica.set_removal(REASON if is_removed else "")
        if is_removed:
            logger.warning("no longer serving DNS or the API: %s", REASON)
        with contextlib.suppress(OSError):  # after a restart, the edge then asks a node again
            self._disk.run(self._file.touch if is_removed else self._file.unlink)
