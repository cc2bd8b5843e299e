"""Read the list of syncs, for the commands that mark mirrored instances as stale. No I/O."""

from typing import Final

from discovery.client import http
lazy from discovery.api.schema.responses.syncs import Syncs

PATH: Final = http.path("syncs")


def stale(body: Syncs | None) -> dict[str, str]:
    """Return the reason for each stale sync in a response. ``None`` stands for a request that failed."""
    if body is None:
        return {}
    return {entry.sync: entry.reason for entry in body.syncs if entry.stale}
