"""A full disk for :mod:`discovery.base.system.atomic_file`."""

import os
from typing import IO, Any


def open_full(descriptor: int, mode: str) -> IO[Any]:
    """Stand in for that module's ``open``: the file is created, but its content does not fit."""
    os.close(descriptor)
    return open("/dev/full", mode)
