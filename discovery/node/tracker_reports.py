"""Receive the conditions and doubts of the daemon's container tracker, and notice when it stops reporting.

The tracker is another process, and must be able to report that it cannot use the API. It therefore sends its
reports to a datagram socket in the supervisor's directory.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Final

import msgspec

from discovery.conditions import Condition
from discovery.containers.model.doubts import DoubtReport
from discovery.model import Doubt

OnDoubts = Callable[[Mapping[tuple[str, str, str], Doubt]], None]

SILENT_S_MAX: Final = 20.0
REPORT_BYTES_MAX: Final = 65_536
_DECODER: Final[msgspec.json.Decoder[tuple[Condition, ...] | DoubtReport]] = msgspec.json.Decoder(
    tuple[Condition, ...] | DoubtReport
)
STARTING: Final = Condition("tracker", "is starting its container tracker", "wait a few seconds", "advice")
SILENT: Final = Condition(
    "tracker",
    "has a container tracker that does not respond, so its containers leave DNS",
    "see the daemon's log for the cause, and restart the daemon",
)


class TrackerReports:
    """The latest report of the tracker.

    Args:
        path: the socket; empty if the daemon runs no tracker.
        on_doubts: receives the instances whose containers seem to hang.
    """

    def __init__(self, path: str, on_doubts: OnDoubts, clock: Callable[[], float] = time.monotonic) -> None:
        self._path = path
        self._on_doubts = on_doubts
        self._clock = clock
        self._reported: Sequence[Condition] = (STARTING,)
        self._reported_at = clock()

    def conditions(self) -> Sequence[Condition]:
        """Return the tracker's conditions."""
        if not self._path:
            return ()
        return self._reported if self._clock() - self._reported_at < SILENT_S_MAX else (SILENT,)

    async def run(self, on_report: Callable[[], None] = lambda: None) -> None:
        """Receive reports until canceled."""
        if not self._path:
            return
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sock:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(self._path)  # that of the previous node process
            sock.bind(self._path)
            self._reported_at = self._clock()
            while True:
                data = await asyncio.get_running_loop().sock_recv(sock, REPORT_BYTES_MAX)
                try:
                    report = _DECODER.decode(data)
                except msgspec.MsgspecError:  # a tracker of another version
                    on_report()
                    continue
                if isinstance(report, DoubtReport):
                    self._on_doubts(dict(report.doubts))
                    continue
                self._reported = report
                self._reported_at = self._clock()
                on_report()
