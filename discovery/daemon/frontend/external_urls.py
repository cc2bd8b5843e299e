"""The external URLs that a node has had. An earlier one keeps working, and its load balancer still hides addresses."""

import contextlib
from pathlib import Path
from typing import Final

from discovery.base.system import atomic_file, user_files

FILE: Final = "external-urls"
URLS_MAX: Final = 16


def remember(directory: Path, current: str) -> tuple[str, ...]:
    """Store the current URL, which may be empty, and return it with the earlier ones."""
    try:
        stored = user_files.read_text(directory / FILE).split()
    except user_files.InvalidFile:
        stored = []
    urls = [url for url in dict.fromkeys((current, *stored)) if url][:URLS_MAX]
    if urls != stored:
        with contextlib.suppress(OSError):  # a node must start on a full disk, which it reports anyway
            atomic_file.write(directory / FILE, "\n".join(urls).encode())
    return tuple(urls)
