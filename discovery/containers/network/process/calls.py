"""Read the kernel's counts of calls, name them, and give the daemon the totals. No packet passes through here."""

import asyncio
import logging
import secrets
import time
from collections import deque
from collections.abc import Iterator, Mapping
from itertools import islice
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from discovery.base import limits
from discovery.base.conditions import Condition
from discovery.base.system.saved_copy import SavedCopy
from discovery.base.system.state_file import StateFile
from discovery.base.traffic import projects, reach
from discovery.base.traffic.calls import HostCalls
from discovery.client.protocol import Unreachable, path, with_query
from discovery.containers.network.kernel import control
from discovery.containers.network.kernel.call_counts import Readings
from discovery.containers.network.model import calls
from discovery.containers.network.model.calls import Callee, Counted, Situation
from discovery.containers.tracker.daemon import Daemon

logger: Final = logging.getLogger(__name__)

FILE: Final = "calls.json"
SAVE_INTERVAL_S: Final = 30.0
LOOKUP_VALID_S: Final = 30.0
LOOKUPS_MAX: Final = 256  # for one round
RETRY_S: Final = 1.0
ROUNDS_MAX: Final = 1800  # that wait for their names while the daemon is stopped


class Saved(msgspec.Struct, frozen=True):
    """The totals of a boot, and the kernel's counts that they include. After a crash, the rest is read again."""

    boot: str = ""
    totals: HostCalls = HostCalls()
    readings: Readings = Readings()


class CallCounter:
    """The calls from this host. Run :meth:`run` and ``saved`` as tasks."""

    def __init__(self, directory: Path, boot: str, daemon: Daemon, kernel: control.Kernel) -> None:
        self.saved: Final = SavedCopy(StateFile(directory / FILE, Saved()), "its counts of calls")
        last = self.saved.value if self.saved.value.boot == boot else Saved(boot)
        self._state = replace(last, totals=replace(last.totals, run=secrets.token_hex(8)))
        self._daemon = daemon
        self._kernel = kernel
        kernel.readings = self._collected = last.readings
        self._situation: Situation | None = None
        self._rounds: deque[tuple[list[Counted], Readings]] = deque(maxlen=ROUNDS_MAX)
        self._has_lost_rounds = False
        self._has_rounds = asyncio.Event()
        self._callees: dict[str, tuple[float, Callee | None]] = {}  # by cluster address, after the time of the lookup
        self._refusals = calls.Refusals()
        self._fenced = calls.FencedCalls()
        daemon.link.send(self._state.totals)

    def conditions(self) -> Iterator[Condition]:
        """Yield the conditions about the callers that keep being refused."""
        if self._situation is not None:
            yield from self._refusals.conditions(self._situation.openings, time.monotonic())
            yield from self._fenced.conditions(self._situation, time.monotonic())

    async def collect(self, situation: Situation, *, must_read: bool) -> None:
        """Take the calls under the last plan, before the next one is applied."""
        before, self._situation = self._situation or situation, situation
        if not (must_read or self._kernel.has_new_calls):
            return
        try:
            connections, refusals = await asyncio.to_thread(self._kernel.read_calls)
        except OSError as error:  # the rules matter more, and applying them may repair this
            logger.info("cannot read the counts of calls, will retry: %s", error)
            return
        if self._kernel.readings != self._collected or connections:  # a set that was emptied must be saved too
            self._collected = self._kernel.readings
            found = calls.counted(connections, refusals, before, situation, time.time_ns() // 1_000_000)
            self._has_lost_rounds |= len(self._rounds) == ROUNDS_MAX
            self._rounds.append((list(found), self._kernel.readings))
            self._has_rounds.set()

    async def run(self) -> None:
        """Name the collected calls until canceled. No rule waits for that."""
        while await self._has_rounds.wait():
            found, readings = self._rounds.popleft()
            if not self._rounds:
                self._has_rounds.clear()
            # A scan of the range must not cause a request for each address. Those that have answered come first.
            found.sort(
                key=lambda each: each.address_to_look_up == each.call.called and each.refused >= each.connections
            )
            wanted = dict.fromkeys(filter(None, (each.address_to_look_up for each in found)))
            addresses = islice(wanted, LOOKUPS_MAX)
            self._add(found, {address: await self._callee(address) for address in addresses}, readings)

    def _add(self, found: list[Counted], callees: Mapping[str, Callee | None], readings: Readings) -> None:
        tallies = []
        for each in found:
            callee = callees.get(each.address_to_look_up)
            tallies.append(each.tally(callee))
            self._refusals.note(tallies[-1], callee, time.monotonic())
            self._fenced.note(each, time.monotonic())
        totals = self._state.totals.plus(tallies)
        if readings.was_full or self._has_lost_rounds:
            totals = replace(totals, is_truncated=True)
        self._state = Saved(self._state.boot, totals, readings)
        self.saved.set(self._state)
        self._daemon.link.send(totals)

    async def _callee(self, address: str) -> Callee | None:
        """Return the container at a cluster address. One that has just gone is still the one that was meant."""
        looked_up_s, last = self._callees.get(address, (-LOOKUP_VALID_S, None))
        if last is not None and time.monotonic() - looked_up_s < LOOKUP_VALID_S:
            return last
        found = await self._look_up(address)
        if found is not None:
            self._callees[address] = time.monotonic(), found
        is_in_quarantine = time.monotonic() - looked_up_s < limits.OVERLAY_QUARANTINE_S
        return found or (last if is_in_quarantine else None)

    async def _look_up(self, address: str) -> Callee | None:
        while True:
            try:
                response = await self._daemon.client.send("GET", with_query(path("instances"), {"address": address}))
                break
            except Unreachable:
                await asyncio.sleep(RETRY_S)
        listed = response.value["instances"] if response.ok else ()
        found = [Callee(each["namespace"], each["service"], each["meta"]) for each in listed]
        holders = [each for each in found if each.meta.get(reach.CLUSTER_ADDRESS) == address]
        # A container can have further services beside that of its project.
        return max(
            holders, key=lambda each: each.meta.get(projects.PROJECT, "").startswith(f"{each.service}."), default=None
        )
