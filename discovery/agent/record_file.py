"""Save an agent's record in ``host.json``.

The file's modification time shows when the agent last ran. After a long stop, old check results must not count.
"""

from __future__ import annotations

import contextlib
import hashlib
import logging
import math
import os
import secrets
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final, Literal

import msgspec

from discovery.agent.declarations import Declaration, Declarations
from discovery.agent.entries import Name
from discovery.agent.record import ABSENCE_S, Contents, HostRecord
from discovery.command import Deregister
from discovery.system import atomic_file

log: Final = logging.getLogger(__name__)

FILE: Final = "host.json"
_BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")
_BOOT_VARIABLE: Final = "DISCOVERY_TESTING_BOOT_ID"


class _Saved(msgspec.Struct):
    format: Literal[1]
    agent: str
    id: str
    boot: str
    contents: Contents
    vouchers: list[tuple[Name, str]] = []
    declarations: list[tuple[Name, Declaration]] = []


def _earlier_stops(contents: Contents) -> Iterator[tuple[Name, Declaration]]:
    """Yield a declaration for each process that a version up to 0.9 has saved as stopped."""
    stopped = set(contents.stopped)
    for name, item in contents.items:
        entry = item.entry
        if name in stopped and entry.location is not None and not entry.is_container:
            removal = Deregister(*entry.location, holder=entry.lease)
            yield name, Declaration(contents.history, contents.revision, entry, removal, follows_removal=True)


def boot_id() -> str:
    """Return an ID that changes when the host reboots, but not when a container restarts; empty if there is none."""
    try:
        text = os.environ.get(_BOOT_VARIABLE) or _BOOT_ID.read_text()
    except OSError:
        return ""
    return hashlib.blake2b(text.encode(), digest_size=8).hexdigest()


class RecordFile:
    """The record in a data directory, which the caller has locked. All methods but :meth:`encode` block.

    Args:
        is_upgrade: as in :meth:`Declarations.load`.

    Attributes:
        vouchers: the saved vouchers of the entries.
        declarations: those of the host, which are saved with the record.
        error: why the last write failed; ``None`` if it succeeded.
    """

    def __init__(self, directory: Path, agent: str, boot: str, *, is_upgrade: bool = False) -> None:
        self._is_upgrade: Final = is_upgrade
        self._path: Final = directory / FILE
        self._agent: Final = agent
        self._boot: Final = boot
        self.error: OSError | None = None
        self.declarations: Final = Declarations(agent)
        self.vouchers: dict[Name, str] = {}

    def open_record(self, now: float) -> HostRecord:
        """Return the saved record. If there is none, save an empty one, which later copies the registry's entries."""
        try:
            saved = msgspec.json.decode(self._path.read_bytes(), type=_Saved)
            absent_s = abs(time.time() - self._path.stat().st_mtime) if saved.boot == self._boot else math.inf
            contents = saved.contents
            if saved.agent != self._agent:
                self._warn_of_new_id(saved)
                contents = Contents()
            else:
                declared = [*_earlier_stops(contents), *saved.declarations]
                self.declarations.load(declared, now, was_absent=absent_s > ABSENCE_S, is_upgrade=self._is_upgrade)
                self.vouchers = dict(saved.vouchers)
            record = HostRecord(self._agent, saved.id, self._boot, contents, now, absent_s)
        except (OSError, ValueError, msgspec.MsgspecError) as error:
            if not isinstance(error, FileNotFoundError):
                log.warning("cannot read %s; taking this host's services from the registry: %s", self._path, error)
            record = HostRecord(self._agent, secrets.token_hex(8), self._boot, Contents(), now)
        self.write(self.encode(record, self.vouchers))
        return record

    def _warn_of_new_id(self, saved: _Saved) -> None:
        """Say that the entries stay behind. They belong to the former name in the registry, as do their vouchers."""
        log.warning(
            "the ID of this agent has changed from %r to %r, so it drops the %d services and checks in its record; "
            "register them again and remove the former member, or restart with that --id",
            saved.agent,
            self._agent,
            len(saved.contents.items),
        )

    def encode(self, record: HostRecord, vouchers: Mapping[Name, str]) -> bytes:
        """Return the content of the file."""
        saved = _Saved(
            format=1,
            agent=record.agent,
            id=record.id,
            boot=record.boot,
            contents=record.contents(),
            vouchers=list(vouchers.items()),
            declarations=list(self.declarations.items.items()),
        )
        return msgspec.json.encode(saved)

    def write(self, data: bytes) -> bool:
        """Replace the file, and return whether that succeeded."""
        try:
            atomic_file.write(self._path, data, temporary=self._path.with_suffix(".new"))
        except OSError as error:
            if self.error is None or error.errno != self.error.errno:
                log.warning("cannot save the record of this host's services, will retry: %s", error)
            self.error = error.with_traceback(None)
            return False
        self.error = None
        return True

    def touch(self) -> None:
        """Update the modification time. If the disk seems full, try a write, so that ``error`` shows it early."""
        with contextlib.suppress(OSError):
            os.utime(self._path)
            disk = os.statvfs(self._path)
            lacks_space = disk.f_blocks > 0 and disk.f_bavail == 0
            lacks_inodes = disk.f_files > 0 and disk.f_favail == 0
            if lacks_space or lacks_inodes:
                self.write(self._path.read_bytes())
