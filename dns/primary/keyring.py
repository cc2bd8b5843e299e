"""The TSIG keys of a worker: read from their files, and again when these change."""

from __future__ import annotations

import contextlib
import logging
import os
from collections.abc import Mapping
from typing import Final

from discovery.security.tsig_keyfile import Key, InvalidKeyFile, load

log: Final = logging.getLogger(__name__)


class KeyFiles:
    """Keys by name, in lower case without a final dot.

    Args:
        files: path by name.

    Attributes:
        keys: those that could be read. A file that does not fit any more is named in the log, its key stays as it was.
    """

    def __init__(self, files: Mapping[str, str]) -> None:
        self.keys: dict[str, Key] = {}
        self._files = {name.removesuffix(".").lower(): path for name, path in files.items()}
        self._versions: dict[str, tuple[int, int, int]] = {}
        self.reload()

    def reload(self) -> bool:
        """Read files that have changed; whether a key is another now."""
        before = dict(self.keys)
        for name, path in self._files.items():
            version = _version(path)
            if version != self._versions.get(name):
                self._versions[name] = version
                self._read(name, path)
        return self.keys != before

    def _read(self, name: str, path: str) -> None:
        try:
            self.keys[name] = load(name, path)
        except InvalidKeyFile as problem:
            log.error("the file of a TSIG key does not fit", extra={"key": name, "path": path, "why": str(problem)})


def _version(path: str) -> tuple[int, int, int]:
    """What changes when the file does."""
    with contextlib.suppress(OSError):
        stat = os.stat(path)
        return stat.st_ino, stat.st_mtime_ns, stat.st_size
    return 0, 0, 0
