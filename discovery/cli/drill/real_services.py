"""Watch the instances and sessions that do not belong to the drill.

The drill watches every node, so a node that it has frozen or cut off delays no observation. Unlike polling DNS, a watch
misses no short absence, and costs nothing for an instance that does not change.
"""

import asyncio
import contextlib
import time
from collections.abc import AsyncGenerator
from typing import Any, Final

import aiohttp
import msgspec

from discovery.api.schema.responses.watch import WatchLine
from discovery.api.schema.responses.whoami import Whoami
from discovery.cli.drill.cluster import API_ERRORS, READ_TIMEOUT, TargetCluster
from discovery.cli.drill.report.impact import AtRisk, InstanceHistory, Resource
from discovery.cli.drill.workload import poll

SESSION_NAME: Final = "discovery drill"  # of the drill's own sessions
RECONNECT_S: Final = 0.5
LINE_BYTES_MAX: Final = 2**20
WATCH_TIMEOUT: Final = aiohttp.ClientTimeout(connect=5.0, sock_read=30.0)  # a node sends something every 15 s


class RealServices:
    """The real instances and sessions of a cluster.

    Attributes:
        unknown: by subject, a message about what the drill could not observe.
    """

    def __init__(self, target: TargetCluster) -> None:
        self.history = InstanceHistory()
        self.unknown: dict[str, str] = {}
        self._target = target
        self._sessions: dict[str, Resource] = {}
        self._revision: int | None = None

    async def read(self) -> AtRisk:
        """Read the current instances and sessions."""
        url = self._target.urls[0]
        with contextlib.suppress(*API_ERRORS):  # the reads below report a cluster that fails
            identity = await self._target.get(url, "/api/v1/whoami", Whoami, READ_TIMEOUT)
            if "read" not in identity.everywhere:
                self.unknown["permission"] = (
                    "the token cannot see all real instances and sessions: give it the rule `read`"
                )
        try:
            await self._read_instances(url)
        except API_ERRORS as error:
            self._note_failure("instances", error)
        await self.ended_sessions()  # this also stores the current ones
        return AtRisk(self.history.published, sorted(self._sessions.values()), list(self.unknown.values()))

    async def ended_sessions(self) -> list[Resource]:
        """Return the sessions that have ended since the last call."""
        errors = []
        for url in self._target.urls:
            try:
                listed = await self._target.get(url, "/v1/session/list?consistent", list[dict[str, Any]], READ_TIMEOUT)
            except API_ERRORS as error:
                errors.append(error)
                continue
            before = self._sessions
            self._sessions = {item["ID"]: _session(item) for item in listed if item["Name"] != SESSION_NAME}
            return sorted(before[id] for id in before.keys() - self._sessions.keys())
        self._note_failure("sessions", errors[0])
        return []

    async def follow(self) -> None:
        """Record the changes since :meth:`read` until cancelled."""
        if self._revision is not None:
            await asyncio.gather(*map(self._follow, self._target.urls))

    async def wait_for_return(self, since: float, timeout_s: float, stop: asyncio.Event) -> None:
        """Wait for the instances that left after ``since``, so that the report can say how long they were gone."""
        await poll(lambda: stop.is_set() or not self.history.has_absent(since), timeout_s)

    async def _read_instances(self, url: str) -> None:
        state = []
        async with contextlib.aclosing(self._watch(url, "")) as changes:
            async for change in changes:
                if change.kind == "synced":
                    self._revision = change.revision
                    break
                state.append(change)
            else:
                raise ValueError(f"{url} ended the watch")
        # The settings of a service decide which of its instances are in DNS, so they come first.
        for change in sorted(state, key=lambda change: change.resource != "service"):
            self.history.observe(change, time.monotonic())

    async def _follow(self, url: str) -> None:
        while True:
            since = self._revision
            try:
                async for change in self._watch(url, f"?since={since}"):
                    self.history.observe(change, time.monotonic())
                    if not change.more:
                        self._revision = max(self._revision or 0, change.revision)
            except aiohttp.ClientResponseError as error:
                is_refused = error.status in (401, 403, 410)
                has_any_watch_advanced = since != self._revision
                if is_refused and not has_any_watch_advanced:
                    self._note_failure("instances", error)
            except API_ERRORS:
                pass  # the other nodes report the changes meanwhile
            await asyncio.sleep(RECONNECT_S)

    async def _watch(self, url: str, query: str) -> AsyncGenerator[WatchLine]:
        async with self._target.http.get(
            f"{url}/api/v1/watch{query}",
            headers={"X-Registry-View": "off"},
            timeout=WATCH_TIMEOUT,
            read_bufsize=LINE_BYTES_MAX,
            raise_for_status=True,
        ) as response:
            async for line in response.content:
                yield msgspec.json.decode(line, type=WatchLine)

    def _note_failure(self, subject: str, error: Exception) -> None:
        if "permission" not in self.unknown:  # otherwise the cause is already reported
            self.unknown[subject] = f"cannot read the real {subject}: {str(error) or type(error).__name__}"


def _session(session: Any) -> Resource:
    """Name a session. Its whole ID would let the readers of a report release its locks."""
    return Resource(session["Node"], f"{session['Name']} [{session['ID'][:8]}]".strip())
