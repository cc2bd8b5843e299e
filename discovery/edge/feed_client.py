"""How an edge follows the nodes over HTTP: one at a time, another when that one is silent, behind or without a leader.

Within one history it never takes an older state than it has. It takes another history only if that comes from a restore
or the operator named it: a newly bootstrapped cluster would empty DNS. A strong read must also confirm that history, so
that a node which missed the restore cannot bring back the previous state.
"""

from __future__ import annotations

import asyncio
import logging
import random
import ssl
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NoReturn

import aiohttp

from discovery import limits
from discovery.edge.replica import Replica
from discovery.errors import ConfigError, CorruptData, Unavailable
from discovery.feed import edge_frames, frames
from discovery.security import client_tls
from discovery.store.apply import restore

logger: Final = logging.getLogger(__name__)

PATH: Final = "/api/v1/feed"
CLUSTER_PATH: Final = "/api/v1/cluster"
CONNECT_TIMEOUT_S: Final = 2.0
READ_TIMEOUT_S: Final = 3.0  # a node says something every second
SNAPSHOT_READ_TIMEOUT_S: Final = 30.0
RETRY_S_MIN: Final = 0.1
RETRY_S_MAX: Final = 1.0
WARNING_INTERVAL_S: Final = 10.0
TLS_CONTEXT_TTL_S: Final = 60.0  # for which certificates of authorities are not read again
_FAILURES: Final = (aiohttp.ClientError, OSError, TimeoutError, frames.FeedError, CorruptData, ValueError)


class FollowError(OSError):
    """The node is no good now; the text says why."""


class FeedClient:
    """Keeps a replica in step.

    Args:
        urls: of the nodes. Each follower begins with another, so that many spread over them.
        token_file: with the token to show, read again for each connection; empty: none.
        zone: that the cluster must serve; empty: any.
        accept_history: id of a history to follow even if it does not come from a restore.

    Attributes:
        url: of the node that is followed, or that was last.
        following: whether one is.
        begun: set once one was: the state was the latest then.
        switches: how often it went to another one.
        states: how many whole states were read.
    """

    def __init__(
        self, replica: Replica, urls: Sequence[str], token_file: str = "", zone: str = "", accept_history: str = ""
    ) -> None:
        self._replica = replica
        self._urls = random.sample(urls, len(urls))  # no secret
        self._token_file = token_file
        self._zone = zone
        self._accept_history = accept_history
        self._refused_histories: dict[str, str] = {}  # the last one, by node URL
        self._session: aiohttp.ClientSession | None = None
        self._made_contact = self._corrupt = False
        self._warned_at = float("-inf")
        self._tls: tuple[float, ssl.SSLContext] | None = None
        self.url = self._urls[0]
        self.following = False
        self.synced = asyncio.Event()
        self.switches = 0
        self.snapshots = 0
        replica.fetch_latest_revision = self.latest_revision

    async def run(self) -> None:
        """Follow for ever. Raises ConfigError: the cluster serves another zone, and nothing is known yet."""
        pause_s = RETRY_S_MIN
        async with aiohttp.ClientSession(cookie_jar=aiohttp.DummyCookieJar()) as self._session:
            while True:
                reasons = []
                self._made_contact = False
                for _ in self._urls:
                    reasons.append(f"{self.url}: {await self._attempt()}")
                    self._next_node()
                    if self._made_contact:
                        break
                pause_s = RETRY_S_MIN if self._made_contact else min(2 * pause_s, RETRY_S_MAX)
                self._log_failures(reasons)
                await asyncio.sleep(pause_s * random.random())  # noqa: S311 -- so that many do not come at once

    def _log_failures(self, reasons: Sequence[str]) -> None:
        """Say why the feed ended; while no node is any good, now and then."""
        now = asyncio.get_running_loop().time()
        if self._made_contact:
            logger.info("the feed ended: %s", "; ".join(reasons))
            self._warned_at = float("-inf")
        elif now - self._warned_at >= WARNING_INTERVAL_S:
            logger.warning("no node can be followed, answering on from what is known: %s", "; ".join(reasons))
            self._warned_at = now

    def _next_node(self) -> None:
        if len(self._urls) > 1:
            self.switches += 1
        self._urls.append(self._urls.pop(0))
        self.url = self._urls[0]

    async def _attempt(self) -> str:
        """Follow the present node until that ends; why it did."""
        try:
            while True:
                if self._corrupt or not self._replica.store.history or not await self._follow_changes():
                    await self._load_snapshot()
        except _FAILURES as problem:
            return str(problem) or type(problem).__name__
        finally:
            self.following = False

    def _get(
        self, query: dict[str, str], silent_s: float, path: str = PATH, *, anonymous: bool = False
    ) -> aiohttp.client._RequestContextManager:
        assert self._session is not None
        token = Path(self._token_file).read_text("ascii").strip() if self._token_file and not anonymous else ""
        return self._session.get(
            self.url + path,
            params=query,
            headers={"Authorization": f"Bearer {token}"} if token else {},
            ssl=self._tls_context() if self.url.startswith("https:") else True,
            timeout=aiohttp.ClientTimeout(total=None, sock_connect=CONNECT_TIMEOUT_S, sock_read=silent_s),
        )

    def _tls_context(self) -> ssl.SSLContext:
        now = asyncio.get_running_loop().time()
        if self._tls is None or now - self._tls[0] >= TLS_CONTEXT_TTL_S:
            self._tls = now, client_tls.context()
        return self._tls[1]

    async def _requires_token(self, feed_response: aiohttp.ClientResponse) -> bool:
        """Find out whether the node refuses anonymous reads. Raises Left if its answer is inconclusive.

        Once per connection is enough, because a node ends its feeds when it closes. Probing works with every version.
        """
        if not self._token_file:
            return feed_response.status == 401
        async with self._get({}, READ_TIMEOUT_S, CLUSTER_PATH, anonymous=True) as response:
            if response.status in (401, 403):
                return True
            await _check_response(response)
            return False

    # Changes

    async def _follow_changes(self) -> bool:
        """Apply what comes; false when the node has not kept all that is missing here."""
        store = self._replica.store
        async with self._get({"history": store.history, "since": str(store.revision)}, READ_TIMEOUT_S) as response:
            if response.status == 410:
                return False
            if response.status in (200, 401) and response.headers.get("X-Registry-History") == store.history:
                self._replica.token_required = await self._requires_token(response)
            await _check_response(response)
            splitter = frames.Splitter()
            async for data in response.content.iter_any():
                for body in splitter.push(data):
                    self._handle_frame(edge_frames.decode(body))
        raise FollowError("the connection ended")

    def _handle_frame(self, frame: edge_frames.Frame) -> None:
        match frame:
            case edge_frames.Groups():
                self._apply(frame)
            case edge_frames.State():
                self._replica.update_node_state(frame)
                self._on_node_state(frame)
            case edge_frames.End():
                raise FollowError(frame.detail)

    def _apply(self, frame: edge_frames.Groups) -> None:
        try:
            self._replica.apply(frame)
        except CorruptData:
            self._corrupt = True  # half a change may be in it
            raise

    def _on_node_state(self, state: edge_frames.State) -> None:
        """The node is there; but one that has lost the others may not be the best to follow."""
        if not self.following:
            self.following = self._made_contact = True
            self.synced.set()
            logger.info("following %s from revision %d", self.url, self._replica.store.revision)
        if state.stale_ms >= READ_TIMEOUT_S * 1000 and len(self._urls) > 1:
            self._made_contact = False
            raise FollowError(f"it has known no leader for {state.stale_ms / 1000:.0f} s")

    # Whole states

    async def _load_snapshot(self) -> None:
        """Go on from the state of the node as it is now."""
        async with self._get({}, SNAPSHOT_READ_TIMEOUT_S) as response:
            await _check_response(response)
            self._check_snapshot(response)
            await self._confirm_history(response.headers["X-Registry-History"])
            token_required = await self._requires_token(response)
            pieces = [data async for data in response.content.iter_any()]
        store = await asyncio.to_thread(edge_frames.unpack, pieces)
        self._corrupt = False
        self.snapshots += 1
        logger.info("read the state at revision %d, %d bytes", store.revision, sum(map(len, pieces)))
        self._replica.token_required = token_required
        self._replica.install(store)

    def _check_snapshot(self, response: aiohttp.ClientResponse) -> None:
        headers, own = response.headers, self._replica.store
        if self._zone and (zone := headers["X-Registry-Zone"]) != self._zone:
            text = f"the cluster of {self.url} serves the zone {zone}: give --zone {zone}"
            raise FollowError(text) if own.history else ConfigError(text)  # what is answered already goes on
        history, revision = headers["X-Registry-History"], int(headers["X-Registry-Revision"])
        if history == own.history and revision < own.revision:
            raise FollowError(f"it is at revision {revision}, before {own.revision}")
        if own.history in ("", history):
            return
        if int(headers["X-Registry-Staleness-Ms"]) >= limits.STALE_AFTER_S * 1000:
            raise FollowError("it has another history and knows no leader")
        if history == self._accept_history:
            return
        if history in self._replica.previous_histories:
            self._refuse_history(history, "its cluster has been replaced; stop that node")
        if revision < restore.STEP:  # a new cluster counts from 0
            self._refuse_history(history, "its cluster is new; restore a backup there (docs/recovery.md)")

    async def _confirm_history(self, history: str) -> None:
        """Before changing to another history, raise Left unless a strong read at the node still shows it.

        A node that is catching up knows a leader while it serves the history from before a restore.
        """
        if self._replica.store.history in ("", history):
            return
        async with self._get({"consistency": "strong"}, limits.BARRIER_TIMEOUT_S, CLUSTER_PATH) as response:
            await _check_response(response)
            if response.headers["X-Registry-History"] != history:
                raise FollowError("it served a history that a restore has replaced")

    def _refuse_history(self, history: str, advice: str) -> NoReturn:
        """Raise Left with the remedy, and log it at once the first time."""
        reason = f"{advice}, or discard the state of this edge by restarting it with --accept-history {history}"
        if self._refused_histories.get(self.url) != history:
            self._refused_histories[self.url] = history
            logger.warning("refusing to follow an unrelated cluster: %s: %s", self.url, reason)
        raise FollowError(reason)

    # Strong reads

    async def latest_revision(self) -> int:
        """A revision that holds all that was acknowledged before this call. Raises Unavailable."""
        try:
            async with self._get({"consistency": "strong"}, limits.BARRIER_TIMEOUT_S, CLUSTER_PATH) as response:
                await _check_response(response)
                if response.headers["X-Registry-History"] != self._replica.store.history:
                    raise FollowError("it has another history")
                return int(response.headers["X-Registry-Revision"])
        except _FAILURES as problem:
            raise Unavailable(f"no node confirms what is the latest: {self.url}: {problem}") from None


async def _check_response(response: aiohttp.ClientResponse) -> None:
    """Raise Left unless the answer is a good one, and a node's: a proxy may say 200 to everything."""
    if response.status != 200:
        text = await response.content.read(limits.HTTP_HEADER_BYTES_MAX)
        raise FollowError(f"answered {response.status}: {text.decode('utf-8', 'replace')}")
    if "X-Registry-History" not in response.headers:
        raise FollowError("something answers there that is no node")
