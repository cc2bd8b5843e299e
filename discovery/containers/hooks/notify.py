"""Telling the attendant of this host about a container, and starting it when it does not run. Ends at once."""

from __future__ import annotations

import sys

from discovery.containers.hooks.records import Folder, Record

ATTENDANT = "discovery.cli.attend"


def tell(folder: Folder, key: str, record: Record) -> None:
    """There is a container. Raises :class:`OSError`."""
    folder.write(key, record)
    _rouse(folder, key)


def part(folder: Folder, key: str) -> bool:
    """It is gone. Returns whether it was known. Raises :class:`OSError`."""
    known = folder.part(key)
    if known:
        _rouse(folder, key)
    return known


def _rouse(folder: Folder, key: str) -> None:
    if not folder.poke(key):
        start(folder)


def start(folder: Folder) -> None:
    """Start the attendant, in a session of its own and with nothing open whose end anybody waits for.

    One too many ends by itself.
    """
    import subprocess  # only here: most hooks find one that runs

    line = [sys.executable, "-P", "-m", ATTENDANT, folder.path]
    null = subprocess.DEVNULL
    process = subprocess.Popen(line, stdin=null, stdout=null, stderr=null, cwd="/", start_new_session=True)  # noqa: S603
    process.returncode = 0  # nobody waits for it
