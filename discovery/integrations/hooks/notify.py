"""Notify the attendant about a container, and start the attendant if it is not running. Never blocks."""

import os
import sys
lazy import subprocess  # usually the attendant is already running

from discovery.integrations.hooks.records import Record, RecordDirectory

ATTENDANT_MODULE = "discovery.integrations.hooks.attend"


def report_started(records: RecordDirectory, key: str, record: Record) -> None:
    """Write the record of a started container and wake the attendant. Raises :class:`OSError`."""
    records.write(key, record)
    wake_attendant(records, key)


def report_stopped(records: RecordDirectory, key: str) -> bool:
    """Mark a container as gone and wake the attendant. Return whether it had a record. Raises :class:`OSError`."""
    tracked = records.mark_gone(key)
    if tracked:
        wake_attendant(records, key)
    return tracked


def wake_attendant(records: RecordDirectory, *keys: str) -> None:
    """Have the attendant read these records, and start it if necessary. Raises :class:`OSError`."""
    if not all(map(records.notify, keys)):
        start_attendant(records)


def start_attendant(records: RecordDirectory) -> None:
    """Start the attendant in its own session, without inherited pipes that the runtime would wait on.

    If another attendant is already running, the new one exits.
    """
    command = [sys.executable, "-P", "-m", ATTENDANT_MODULE, os.path.abspath(records.path)]
    null = subprocess.DEVNULL
    process = subprocess.Popen(command, stdin=null, stdout=null, stderr=null, cwd="/", start_new_session=True)  # noqa: S603
    process.returncode = 0  # never waited for; this suppresses the ResourceWarning
