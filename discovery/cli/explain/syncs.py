"""Read the list of syncs, for the commands that mark mirrored instances as stale. No I/O."""

from collections.abc import Mapping
from typing import Any, Final

from discovery.client import http

PATH: Final = http.path("syncs")


def stale(body: Mapping[str, Any] | None) -> dict[str, str]:
    """Return the reason for each stale sync in a response. ``None`` stands for a request that failed."""
    return {entry["sync"]: entry["reason"] for entry in (body or {}).get("syncs", ()) if entry["stale"]}
