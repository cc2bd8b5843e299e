"""Save an agent's record in ``host.json``.

The file's modification time shows when the agent last ran. After a long stop, old check results must not count.
"""

import contextlib
import hashlib
import logging
import math
import os
import secrets
import time
from pathlib import Path
from typing import Final, Literal

import msgspec

from discovery.base.system import atomic_file
from discovery.cluster.store import Store
from discovery.host.agent import record_format_1
from discovery.host.agent.proofs import Proofs
from discovery.host.agent.record import Contents, HostRecord

logger: Final = logging.getLogger(__name__)

FILE: Final = "host.json"
_BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")
_BOOT_VARIABLE: Final = "DISCOVERY_TESTING_BOOT_ID"


class _Header(msgspec.Struct):
    format: Literal[1, 2]
    agent: str
    id: str
    boot: str


class _Saved(_Header):
    contents: Contents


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
        is_upgrade: this process takes over from a running one.

    Attributes:
        error: why the last write failed; ``None`` if it succeeded.
    """

    def __init__(self, directory: Path, agent: str, boot: str, *, is_upgrade: bool = False) -> None:
        self._is_upgrade: Final = is_upgrade
        self._path: Final = directory / FILE
        self._agent: Final = agent
        self._boot: Final = boot
        self.error: OSError | None = None

    def open_record(self, proofs: Proofs, store: Store, now: float) -> HostRecord:
        """Return the saved record. If there is none, save an empty one, which later copies the registry's entries."""
        try:
            data = self._path.read_bytes()
            header = msgspec.json.decode(data, type=_Header)
            absent_s = abs(time.time() - self._path.stat().st_mtime) if header.boot == self._boot else math.inf
            id = header.id
            contents = self._decode(data, header, proofs)
        except (OSError, ValueError, msgspec.MsgspecError) as error:
            if not isinstance(error, FileNotFoundError):
                logger.warning("cannot read %s; taking this host's services from the registry: %s", self._path, error)
            absent_s = 0.0
            id = secrets.token_hex(8)
            contents = Contents()
        record = HostRecord(self._agent, id, self._boot, proofs.or_default)
        record.load(contents, store, now, absent_s, is_upgrade=self._is_upgrade)
        self.write(self.encode(record))
        return record

    def _decode(self, data: bytes, header: _Header, proofs: Proofs) -> Contents:
        if header.format == 1:
            contents = record_format_1.read(data, proofs.load)
        else:
            contents = msgspec.json.decode(data, type=_Saved, dec_hook=lambda _, text: proofs.load(str(text))).contents
        if header.agent == self._agent:
            return contents
        # The entries belong to the former name in the registry, as do their vouchers.
        logger.warning(
            "the ID of this agent has changed from %r to %r, so it drops the %d services and checks in its record; "
            "register them again and remove the former member, or restart with that --id",
            header.agent,
            self._agent,
            sum(row.entry is not None for row in contents.rows),
        )
        return Contents()

    def encode(self, record: HostRecord) -> bytes:
        """Return the content of the file."""
        saved = _Saved(2, record.agent, record.id, record.boot, record.contents())
        return msgspec.json.encode(saved, enc_hook=lambda proof: proof.saved)

    def write(self, data: bytes) -> bool:
        """Replace the file, and return whether that succeeded."""
        try:
            atomic_file.write(self._path, data, temporary=self._path.with_suffix(".new"))
        except OSError as error:
            if self.error is None or error.errno != self.error.errno:
                logger.warning("cannot save the record of this host's services, will retry: %s", error)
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
