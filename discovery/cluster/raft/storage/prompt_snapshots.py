"""The snapshots of a running node. Their reads happen in threads, because the engine calls them on the event loop."""

import contextlib
from collections.abc import Callable
from functools import partial
from typing import Final

from discovery.base.system.disk_thread import DiskThread
from discovery.cluster.raft.protocol.types import SnapshotFile
from discovery.cluster.raft.storage.disk import Disk
from discovery.cluster.raft.storage.snapshots import SnapshotStore

WAIT_S: Final = 0.005  # enough for the page cache; one pass may ask for several chunks for each follower


class _ChunkReader:
    """The reads of one transfer. The outcome of a slow one is kept until the engine asks again."""

    def __init__(self, file: SnapshotFile) -> None:
        self._file = file
        self._thread = DiskThread("snapshot transfer")
        self._outcomes: dict[tuple[int, int], bytes | OSError] = {}  # at most one

    def __call__(self, offset: int, size: int) -> bytes:
        outcome = self._outcomes.get((offset, size))
        if outcome is None:
            self._thread.run(partial(self._read, offset, size), WAIT_S)
            outcome = self._outcomes[offset, size]
        if isinstance(outcome, OSError):
            raise FileNotFoundError(str(outcome))  # a network disk may report a timeout, which would mean to ask again
        return outcome

    def _read(self, offset: int, size: int) -> None:
        if (offset, size) in self._outcomes:  # the engine has asked again during that read
            return
        try:
            self._outcomes = {(offset, size): self._file.read(offset, size)}
        except OSError as error:
            self._outcomes = {(offset, size): error}


class PromptSnapshotStore(SnapshotStore):
    """A store whose disk may hang. The simulator needs the plain one, which has no threads."""

    def __init__(self, disk: Disk) -> None:
        super().__init__(disk)
        self._thread = DiskThread("free space")
        self._free_bytes = 0

    def reader(self, file: SnapshotFile) -> Callable[[int, int], bytes]:
        """Return a function like ``file.read``, which raises TimeoutError until it has the data."""
        return _ChunkReader(file)

    def free_bytes(self) -> int:
        """Return the free space on the disk, or its last known value if the disk is slow."""
        with contextlib.suppress(TimeoutError):
            self._thread.run(self._measure, WAIT_S)
        return self._free_bytes

    def _measure(self) -> None:
        self._free_bytes = self.disk.free_bytes()
