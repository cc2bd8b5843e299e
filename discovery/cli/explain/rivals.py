"""Describe two live processes that compete for one instance ID. No I/O."""

from typing import Final

from discovery.api.schema.responses.rivals import RivalView

CODE: Final = "competing_processes"
LISTED_MAX: Final = 5
REMEDY: Final = (
    "stop the one that gets no calls, which is usually the older, or give each its own ID (docs/reference/holders.md)"
)


def describe(rival: RivalView) -> str:
    """Say which of the two gets the calls."""
    if rival.address and rival.address != rival.holder:
        other = f"the one at {rival.address}"
    elif rival.source:
        other = f"the one that calls from {rival.source}"
    else:
        other = "the other"
    return f"the instance is at {rival.holder}, and {other} has claimed its ID for {rival.duration:.0f} s"
