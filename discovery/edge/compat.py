"""Judge the state that an edge of an earlier release has saved, and send its nodes only fields that they know."""

from __future__ import annotations

from pathlib import Path
from typing import Any, Final

import msgspec

from discovery import feature_levels, service_settings
from discovery.command import PortState
from discovery.feed import frames
from discovery.feed.compat import RECORDS_LEVEL
from discovery.reserved_keys.agents import AgentInfo

LEGACY_STATE_FILE: Final = "edge.state"
"""Written by release 0.1.0, which cannot read newer records and receives substitutes for them."""
INCOMPLETE_FORMAT: Final = 1
"""The format of a copy from the state that an edge of release 0.1.0 saved. It has no mirrors and may lack policies."""
OUTDATED_FORMAT: Final = 3
"""The format of a copy from the state that an edge of 0.7.0 to 0.10.0 saved. It may lack settings of services."""


def newest_state(path: Path) -> Path:
    """Return the file to load in place of ``path``. After a downgrade, the legacy file is the newer one."""
    legacy = path.with_name(LEGACY_STATE_FILE)
    return legacy if legacy.exists() else path


def remove_replaced_state(path: Path) -> None:
    """Remove the legacy file, now that ``path`` is saved."""
    path.with_name(LEGACY_STATE_FILE).unlink(missing_ok=True)


def copy_format(path: Path, level: int) -> int:
    """Return the copy format that a file can provide, if a version of this feature level saved it."""
    if path.name == LEGACY_STATE_FILE or level < RECORDS_LEVEL:
        return INCOMPLETE_FORMAT
    if level < min(service_settings.LEVEL, feature_levels.supported()):
        return OUTDATED_FORMAT
    return frames.FORMAT


def agent_fields(agent: AgentInfo) -> dict[str, Any]:
    """Return the fields of an agent without the unset ones, which a node of release 0.7.0 rejects."""
    fields = msgspec.structs.asdict(agent)
    if agent.network is None:
        del fields["network"]
    if not agent.ca:
        del fields["ca"]
    if not agent.record:
        del fields["record"], fields["boot"]
    return fields


def port_fields(port: PortState) -> dict[str, Any]:
    """Return the fields of a port without an unset doubt, which a node of release 0.10.0 rejects."""
    fields = msgspec.structs.asdict(port)
    if port.doubt is None:
        del fields["doubt"]
    return fields
