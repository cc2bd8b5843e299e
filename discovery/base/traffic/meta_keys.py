"""The keys of an instance's metadata that the core reads. They are a stored format."""

from typing import Final

PROCESS_STAMP: Final = "eureka.lastDirtyTimestamp"
"""Identifies the process of a client that cannot name a lease. ``0`` identifies none."""

CHECKED_BY: Final = "checked.by"
"""Names the client that runs the instance's checks itself, and reports their result as its status."""
OTHER_NAMES: Final = frozenset({"eureka.vipAddress", "eureka.secureVipAddress"})
"""Each lists further services whose calls the instance attracts, separated by commas."""
