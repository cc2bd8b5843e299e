"""What the children of earlier releases need from the supervisor. They run under it during an upgrade."""

from __future__ import annotations

from typing import Final

EXPLICIT_DNS_SETTINGS: Final = ("node", "consul_auto", "max_answers", "service_ttl")
"""The settings that are passed even at their default. A worker's own defaults differ, the last in release 0.1.0."""


def reports_only_reload_errors(version: str) -> bool:
    """Return whether a node process can report a failed upgrade only as a failed reload."""
    return version == "0.9.0"
