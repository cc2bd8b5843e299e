"""Read the overlay's settings from the daemon's configuration file, and notice when they change."""

from __future__ import annotations

import contextlib
from pathlib import Path

from discovery.config.loader import load_with_errors
from discovery.containers.model import overlay_files


class SettingsFile:
    """The configuration at the start of the process.

    Attributes:
        error: why the overlay cannot run with it, or empty. Other sections may name files that this process cannot
            read, so their errors do not count.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._modified_ns = path.stat().st_mtime_ns
        self.config, raw = load_with_errors(path, {}, {})
        self.directory = Path(self.config.data_dir, overlay_files.DIRECTORY)
        self.error = ""
        for error in raw.errors:
            if any(fault.field.startswith("containers.") for fault in error.errors):
                self.error = error.detail
                break
        if not self.error and not self.config.containers.overlay:
            self.error = f"{path} is invalid, or does not set containers.overlay"

    def is_outdated(self) -> bool:
        """Return whether the file now has other valid settings for containers."""
        with contextlib.suppress(OSError):  # an editor is replacing it
            if self._path.stat().st_mtime_ns != self._modified_ns:
                current = SettingsFile(self._path)
                self._modified_ns = current._modified_ns
                return not current.error and current.config.containers != self.config.containers
        return False
