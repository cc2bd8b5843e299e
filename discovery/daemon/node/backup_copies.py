"""Run ``backup.copy_command`` for each new backup, so that a copy leaves the host.

The command and its output may hold credentials. Conditions and log lines therefore quote neither, and the output of a
failure goes to a file that only the daemon's user can read.
"""

import asyncio
import contextlib
import logging
import os
import threading
from collections import deque
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from discovery.base.conditions import Condition
from discovery.base.config import copy_command
from discovery.base.config.schema import Config
from discovery.base.retry.backoff import retry_delay_s
from discovery.base.system import atomic_file, programs
from discovery.cluster.feed.frames import Sample

logger: Final = logging.getLogger(__name__)

OUTPUT_FILE: Final = "backup-copy-output"
RETRY_S_MIN: Final = 2.0
RETRY_S_MAX: Final = 60.0
KILL_WAIT_S: Final = 5.0
_OUTPUT_BYTES_MAX: Final = 64 * 1024
_CHECKSUM_BYTES: Final = 32  # at the end of a backup
_OWN_VARIABLES: Final = ("DISCOVERY_", "NOTIFY_SOCKET", "WATCHDOG_", "LISTEN_")  # prefixes: our tokens, and systemd's
_MANUAL: Final = "docs/recovery.md, Copy backups off the host"


class BackupCopies:
    """The copies of one node's backups. They run one at a time, and never hold up the next backup."""

    def __init__(self, config: Config) -> None:
        self._command = config.backup.copy_command
        self._timeout_s = config.backup.copy_timeout
        self._output_file = Path(config.data_dir, OUTPUT_FILE).absolute()
        self._pending: deque[Path] = deque(maxlen=config.backup.keep)  # oldest first; the node keeps no more than that
        self._has_new = asyncio.Event()
        self._failure: Condition | None = None

    def add(self, backup: Path) -> None:
        """Note a new backup."""
        if self._command:
            self._pending.append(backup.absolute())  # so it is never taken for an option, or for a remote's name
            self._has_new.set()

    async def run(self) -> None:
        """Copy backups until canceled. After an outage the newest goes first, because a rebuild needs that one."""
        failures = 0
        while True:
            if not self._pending:
                await self._has_new.wait()
            self._has_new.clear()
            if await self._copy(self._pending[-1]):
                failures = 0
                continue
            failures += 1
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(retry_delay_s(failures, RETRY_S_MAX, min_s=RETRY_S_MIN)):
                    await self._has_new.wait()

    async def _copy(self, backup: Path) -> bool:
        """Try to copy a backup, unless it has been deleted. Return whether it needs no further attempt."""
        if await asyncio.to_thread(os.path.exists, backup):
            if (failure := await self._attempt(backup)) is not None:
                self._fail(failure)
                return False
            self._failure = None
            logger.info("copied the backup %s", backup)
        if backup in self._pending:  # newer ones may have displaced it
            self._pending.remove(backup)
        return True

    async def _attempt(self, backup: Path) -> Condition | None:
        canceled = threading.Event()
        # A program that waits for a dead network file system can survive SIGKILL, and then the thread does not return.
        overdue = asyncio.get_running_loop().call_later(self._timeout_s + KILL_WAIT_S, self._fail, self._too_slow())
        try:
            return await asyncio.to_thread(self._execute, backup, canceled)
        finally:
            overdue.cancel()
            canceled.set()

    def _execute(self, backup: Path, canceled: threading.Event) -> Condition | None:
        """Run the command, and return its failure. It blocks."""
        args = copy_command.arguments(self._command, str(backup))
        environment = {name: value for name, value in os.environ.items() if not name.startswith(_OWN_VARIABLES)}
        try:
            code, output = programs.run(args, environment, self._timeout_s, canceled, slice(-_OUTPUT_BYTES_MAX, None))
        except OSError as error:
            remedy = f"install its program where the daemon's user can run it, which is not in /home ({_MANUAL})"
            return _condition(f"cannot start ({error.strerror})", remedy)

        has_printed = _is_backup(output, backup)
        with contextlib.suppress(OSError):  # a full disk has a condition of its own
            if code == 0 or has_printed:
                self._output_file.unlink(missing_ok=True)
            elif not canceled.is_set():
                temporary = self._output_file.with_suffix(".part")
                atomic_file.write(self._output_file, output, temporary=temporary, durable=False)
        if has_printed:
            remedy = f"make it store the backup at the destination, and print only messages ({_MANUAL})"
            return _condition("printed the backup or other binary data", remedy)
        if code == 0:
            return None
        if code is None:
            return self._too_slow()
        ending = f"was killed by signal {-code}" if code < 0 else f"exited with code {code}"
        return _condition(ending, f"read its output in {self._output_file} on that host, and fix the cause ({_MANUAL})")

    def _too_slow(self) -> Condition:
        remedy = f"check its destination and its output in {self._output_file}, or raise backup.copy_timeout"
        return _condition(f"did not finish within {self._timeout_s} s", remedy)

    def _fail(self, failure: Condition) -> None:
        if failure != self._failure:
            logger.error("backup copy failed: this node %s", failure.what)
        self._failure = failure

    def samples(self) -> Iterator[Sample]:
        """Yield the metric of the copies."""
        yield Sample("backup_copy_failing", (), int(self._failure is not None))

    def conditions(self) -> Iterator[Condition]:
        """Yield a condition if the last attempt has failed."""
        if self._failure is not None:
            yield self._failure


def _is_backup(output: bytes, backup: Path) -> bool:
    """Return whether a program's output is the backup, as it is or compressed, instead of messages."""
    if b"\0" in output:
        return True
    with contextlib.suppress(OSError), backup.open("rb") as file:
        file.seek(-_CHECKSUM_BYTES, os.SEEK_END)
        return file.read() in output
    return False


def _condition(ending: str, remedy: str) -> Condition:
    return Condition("backup_copy", f"cannot copy its backups off the host: backup.copy_command {ending}", remedy)
