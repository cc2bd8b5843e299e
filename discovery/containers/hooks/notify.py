"""Telling the attendant of this host about a container, and starting it when it does not run. Ends at once."""

from __future__ import annotations

import sys

from discovery.containers.hooks.records import Record, RecordDirectory

HOOK_AGENT_MODULE = "discovery.cli.attend"


def report_started(folder: RecordDirectory, key: str, record: Record) -> None:
    """There is a container. Raises :class:`OSError`."""
    folder.write(key, record)
    _wake_agent(folder, key)


def report_stopped(folder: RecordDirectory, key: str) -> bool:
    """It is gone. Returns whether it was known. Raises :class:`OSError`."""
    known = folder.mark_gone(key)
    if known:
        _wake_agent(folder, key)
    return known


def _wake_agent(folder: RecordDirectory, key: str) -> None:
    if not folder.notify(key):
        start_agent(folder)


def start_agent(folder: RecordDirectory) -> None:
    """Start the attendant, in a session of its own and with nothing open whose end anybody waits for.

    One too many ends by itself.
    """
    import subprocess  # only here: most hooks find one that runs

    line = [sys.executable, "-P", "-m", HOOK_AGENT_MODULE, folder.path]
    null = subprocess.DEVNULL
    process = subprocess.Popen(line, stdin=null, stdout=null, stderr=null, cwd="/", start_new_session=True)  # noqa: S603
    process.returncode = 0  # nobody waits for it
