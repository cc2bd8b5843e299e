"""Add to each claim the cluster address that the overlay process has installed for its container.

The claims of a new container wait briefly for that process, so that no caller caches the container's bridge address.
If the process does not answer, they are registered without a cluster address.
"""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, NamedTuple, cast

from msgspec.structs import replace

from discovery import limits
from discovery.conditions import Condition
from discovery.containers.model.desired import Claim
from discovery.containers.model.overlay_files import LOG_HINT, REPORT, ClusterAddress, Report
from discovery.containers.tracker.plan import Cause
from discovery.containers.tracker.sink import ClaimSink
from discovery.system.state_file import StateFile
from discovery.traffic.hosts import OVERLAY_INTERFACE
from discovery.traffic.reach import CLUSTER_ADDRESS, CLUSTER_PORTS, CLUSTER_PORTS_MAX

HOLD_S: Final = 5.0
POLL_S: Final = 0.1
SILENT_S_MAX: Final = 20.0
SILENT: Final = Condition(
    "overlay",
    "has an overlay process that does not respond, so new containers get no cluster address",
    f"see {LOG_HINT} for the cause, and run `discovery overlay add` on it",
)
ABANDONED: Final = Condition(
    "overlay",
    "still has the overlay's tunnel, but does not update its peers because containers.overlay is not set",
    "run `discovery overlay remove` or `discovery overlay add` on it",
)


def conditions_without_overlay() -> Sequence[Condition]:
    """Return the conditions of a daemon whose configuration has no overlay."""
    try:
        socket.if_nametoindex(OVERLAY_INTERFACE)
    except OSError:
        return ()
    return (ABANDONED,)


class _Wanted(NamedTuple):
    claims: Sequence[Claim]
    cause: Cause
    held_until_s: float


class ClusterAddresses:
    """A :class:`ClaimSink` that passes the claims on to ``sink``."""

    def __init__(self, sink: ClaimSink, directory: Path, clock: Callable[[], float] = time.monotonic) -> None:
        self._sink = sink
        self._clock = clock
        self._report = StateFile(directory / REPORT, Report())
        self._heard_s = clock()
        self._wanted: dict[str, _Wanted] = {}
        self._held: set[str] = set()

    def conditions(self) -> Sequence[Condition]:
        """Return the conditions of the overlay process."""
        return (SILENT,) if self._is_silent() else self._report.value.conditions

    def _is_silent(self) -> bool:
        return self._clock() - self._heard_s >= SILENT_S_MAX

    def set_claims(self, container: str, claims: Sequence[Claim], cause: Cause) -> None:
        previous = self._wanted.pop(container, None)
        if not claims:
            self._held.discard(container)
            self._sink.set_claims(container, claims, cause)
            return
        held_until_s = self._clock() + HOLD_S
        if previous is not None:
            is_same_run = previous.claims[0].started_at == claims[0].started_at
            if is_same_run:
                held_until_s = previous.held_until_s
            else:
                self._sink.set_claims(container, (), cause)  # those of the previous run must not wait
        self._wanted[container] = _Wanted(claims, cause, held_until_s)
        self._publish(container)

    async def report_stop(self, container: str) -> None:
        await self._sink.report_stop(container)

    async def run(self) -> None:
        """Follow the overlay's report until canceled."""
        while True:
            await asyncio.sleep(POLL_S)
            self.update()

    def update(self) -> None:
        """Pass on the claims whose cluster address has changed, or that have waited long enough."""
        before = self._report.value.containers
        due = set(self._held)
        if self._report.refresh():
            self._heard_s = self._clock()
            due.update(id for id in self._wanted if before.get(id) != self._report.value.containers.get(id))
        for container in due:
            wanted = self._wanted[container]
            if _is_of_run(before.get(container), wanted.claims):
                # The overlay may be the first to see an exit. The bridge address must not be registered meanwhile.
                self._wanted[container] = wanted._replace(held_until_s=self._clock() + HOLD_S)
            self._publish(container)

    def _publish(self, container: str) -> None:
        claims, cause, held_until_s = self._wanted[container]
        entry = self._report.value.containers.get(container)
        self._held.discard(container)
        if entry is not None and _is_of_run(entry, claims):
            claims = [_with_address(claim, entry) for claim in claims]
        elif self._clock() < held_until_s and not self._is_silent():
            self._held.add(container)
            return
        self._sink.set_claims(container, claims, cause)


def _is_of_run(entry: ClusterAddress | None, claims: Sequence[Claim]) -> bool:
    return entry is not None and entry.started_at == claims[0].started_at


def _with_address(claim: Claim, entry: ClusterAddress) -> Claim:
    if claim.key not in entry.instances:
        return claim
    meta = dict(cast(dict[str, str], claim.body["meta"]))
    added = {CLUSTER_ADDRESS: entry.address, CLUSTER_PORTS: ",".join(entry.ports[:CLUSTER_PORTS_MAX])}
    if entry.private is not None:
        added |= entry.private.to_meta()
    for key, value in added.items():
        if value and len(meta) < limits.META_PAIRS_MAX:  # the registry would refuse the whole instance
            meta[key] = value
    return replace(claim, body={**claim.body, "meta": meta})
