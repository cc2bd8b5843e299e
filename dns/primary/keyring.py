"""Loads a worker's TSIG keys and reloads them when their files change."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Final

from discovery.security.tsig_keyfile import InvalidKeyFile, Key, load
from discovery.system import file_changes

log: Final = logging.getLogger(__name__)


class KeyFiles:
    """TSIG keys loaded from files.

    Args:
        files: paths by key name.

    Attributes:
        keys: the loaded keys by lower-case name without the final dot. If a file becomes invalid, the error is logged
            and the previous key stays in use.
    """

    def __init__(self, files: Mapping[str, str]) -> None:
        self.keys: dict[str, Key] = {}
        self._files = {name.removesuffix(".").lower(): path for name, path in files.items()}
        self._versions: dict[str, file_changes.Version | None] = {}
        self.reload()

    def reload(self) -> bool:
        """Reload the files that have changed. Return whether any key changed."""
        before = dict(self.keys)
        for name, path in self._files.items():
            version = file_changes.version(path)
            if name not in self._versions or version != self._versions[name]:
                self._versions[name] = version
                self._read(name, path)
        return self.keys != before

    def _read(self, name: str, path: str) -> None:
        try:
            self.keys[name] = load(name, path)
        except InvalidKeyFile as error:
            log.error("cannot load TSIG key file", extra={"key": name, "path": path, "error": str(error)})
