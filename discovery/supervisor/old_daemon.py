"""Refuse a running daemon that is older than the previous release, after this version was installed over it."""

from pathlib import Path

import msgspec

from discovery.base import feature_levels
from discovery.base.errors import ConfigError
from discovery.supervisor import upgrade_status


def refuse(directory: Path) -> None:
    """Raise ConfigError if the supervisor with this private directory is below the floor."""
    try:
        content = (directory / upgrade_status.FILE).read_bytes()
    except OSError:  # it is only starting, so it has the installed version
        return
    version = msgspec.json.decode(content, type=upgrade_status.Progress).version
    if feature_levels.is_below_floor(version):
        raise ConfigError(feature_levels.refusal(f"the running daemon (version {version})"))
