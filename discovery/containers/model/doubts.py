"""The report in which the tracker tells its daemon which containers seem to hang."""

from __future__ import annotations

from typing import Final

import msgspec

from discovery.model import Doubt

DOUBTS_MAX: Final = 128
"""The instances in one report. With names of the greatest length, it still fits in a datagram."""


class DoubtReport(msgspec.Struct, frozen=True):
    """The namespace, service and ID of all instances that the tracker doubts now. It replaces the previous report."""

    doubts: tuple[tuple[tuple[str, str, str], Doubt], ...]
