"""Scheduled backups: write this node's state to a directory at an interval and delete the oldest files.

The schedule follows from the file names, so it survives restarts. A node considers only its own files of the current
history (the id of the revision sequence that a bootstrap or restore starts). Nodes can therefore share a directory,
and a new, empty cluster never deletes the backups of its predecessor.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Iterable, Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import discovery
from discovery.config.schema import Backup
from discovery.errors import RegistryError
from discovery.feed.frames import Sample
from discovery.registry.service import Registry
from discovery.store.snapshot import backup
from discovery.store.snapshot.writer import Snapshot
from discovery.system import atomic_file

logger: Final = logging.getLogger(__name__)

POLL_S: Final = 1.0
RETRY_S: Final = 30.0


def _name_format(node: str, history: str) -> str:
    return f"discovery-%Y%m%dT%H%M%SZ-{node}-{history}.snapshot"


def file_name(node: str, history: str, time_s: float) -> str:
    """Return the name of a backup taken at a Unix time."""
    return datetime.fromtimestamp(int(time_s), UTC).strftime(_name_format(node, history))


def own_backups(names: Iterable[str], node: str, history: str, now_s: float) -> list[tuple[float, str]]:
    """Return the Unix time and name of a node's backups of one history, oldest first.

    Files dated in the future are skipped, so that a clock error neither postpones nor displaces new backups.
    """
    backups = []
    for name in names:
        with contextlib.suppress(ValueError):
            time_s = datetime.strptime(name, _name_format(node, history)).replace(tzinfo=UTC).timestamp()
            if time_s <= now_s:
                backups.append((time_s, name))
    return sorted(backups)


class BackupScheduler:
    """The scheduled backups of one node. ``clock`` returns Unix time in seconds."""

    def __init__(
        self,
        registry: Registry,
        config: Backup,
        zone: str,
        clock: Callable[[], float] = time.time,
        datacenter: str = "",
    ) -> None:
        self._registry = registry
        self._config = config
        self._directory = Path(config.dir)
        self._zone, self._datacenter = zone, datacenter
        self._clock = clock
        self._started_s = clock()
        self._history = ""
        self._newest_s: float | None = None
        self._failing = False

    async def run(self) -> None:
        """Take backups until canceled."""
        while True:
            await self.step()
            await asyncio.sleep(min(RETRY_S, self._config.interval) if self._failing else POLL_S)

    async def step(self) -> None:
        """Take a backup if one is due. A failure is logged and shown in the metrics."""
        history = self._registry.store.history
        if not history:
            return
        try:
            if history != self._history:
                backups = await asyncio.to_thread(self._list, history)
                self._history, self._newest_s = history, backups[-1][0] if backups else None
                self._started_s, self._failing = self._clock(), False
            if self._newest_s is None or not 0 <= self._clock() - self._newest_s < self._config.interval:
                await self._back_up()
                self._failing = False
        except RegistryError as error:  # no quorum, which has alerts of its own; the backup becomes overdue
            logger.debug("scheduled backup postponed: %s", error.detail)
        except OSError as error:
            self._failing = True
            logger.error("scheduled backup to %s failed: %s", self._directory, error)

    def samples(self) -> Iterator[Sample]:
        """Yield the backup metrics."""
        now_s, due_s = self._clock(), self._started_s
        if self._newest_s is not None:
            due_s = max(due_s, self._newest_s + self._config.interval)
            yield Sample("backup_age_seconds", (), max(0.0, now_s - self._newest_s))
        yield Sample("backup_overdue_seconds", (), max(0.0, now_s - due_s))
        yield Sample("backup_failing", (), int(self._failing))

    async def _back_up(self) -> None:
        await self._registry.barrier()  # a partitioned node must not save old data under a new date
        snapshot, time_s = self._registry.store.snapshot(), int(self._clock())
        await asyncio.to_thread(self._write, snapshot, time_s)
        self._newest_s = time_s
        await asyncio.to_thread(self._prune, snapshot.head.history)

    def _list(self, history: str) -> list[tuple[float, str]]:
        names = [file.name for file in self._directory.iterdir()] if self._directory.exists() else []
        return own_backups(names, self._registry.node_id, history, self._clock())

    def _write(self, snapshot: Snapshot, time_s: int) -> None:
        node = self._registry.node_id
        head = backup.header(
            snapshot,
            version=discovery.__version__,
            node=node,
            zone=self._zone,
            time_ms=time_s * 1000,
            datacenter=self._datacenter,
        )
        file = self._directory / file_name(node, head.history, time_s)
        self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        temporary = self._directory / f".discovery-{node}-{head.history}.part"
        atomic_file.write(file, backup.write(snapshot, head), temporary=temporary)
        logger.info("saved a scheduled backup of revision %d to %s", head.revision, file)

    def _prune(self, history: str) -> None:
        for _, name in self._list(history)[: -self._config.keep]:
            (self._directory / name).unlink(missing_ok=True)
