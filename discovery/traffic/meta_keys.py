"""The keys of an instance's metadata that the core reads. They are a stored format, which the Eureka API writes."""

from __future__ import annotations

from typing import Final

PROCESS_STAMP: Final = "eureka.lastDirtyTimestamp"
"""Identifies the process of a client that cannot name a lease. ``0`` identifies none."""
PRIVATE_MARKER: Final = PROCESS_STAMP
"""Marks metadata that can have credentials under any key, as that of Spring applications does."""
OTHER_NAMES: Final = frozenset({"eureka.vipAddress", "eureka.secureVipAddress"})
"""Each lists further services whose calls the instance attracts, separated by commas."""
