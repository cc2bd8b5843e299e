"""The edge's client of the change feed, an HTTP stream of every change that a node applies.

An edge switches to another node if the current one is silent, stale or behind.
It learns the members from the status that the node sends every second.

A *history* is a sequence of revisions with a random id; each bootstrap or restore starts a new one. Within one history,
the edge never accepts a state older than its own. It accepts another history only if that comes from a restore or the
operator named it, because a newly bootstrapped cluster would empty DNS. A linearizable (strong) read must also confirm
that history, so that a node which missed the restore cannot bring back the previous state.
"""

import asyncio
import contextlib
import logging
import math
import random
import re
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NoReturn

import aiohttp
import msgspec

from discovery.api.agents.check_secrets import CheckDefinitions
from discovery.api.edge.upstream import ResettingConnector
from discovery.base import feature_levels, limits
from discovery.base.access import acl
from discovery.base.conditions import Condition
from discovery.base.credentials import client_tls
from discovery.base.errors import ConfigError, CorruptData, NotApplied, Unavailable
from discovery.base.retry.backoff import retry_delay_s
from discovery.base.retry.server_list import ServerList, entries
from discovery.base.system import user_files
from discovery.base.system.disk_thread import DiskThread
from discovery.base.system.tasks import wait_for_event
from discovery.client.async_http import describe_error
from discovery.cluster.catalog.checks.custody import Version
from discovery.cluster.feed import edge_frames, frames
from discovery.cluster.registry import lost_data
from discovery.cluster.store.apply import restore
from discovery.cluster.store.replica import change_sets
from discovery.daemon.edge.own_secrets import Refused
from discovery.daemon.edge.replica import Replica

logger: Final = logging.getLogger(__name__)

PATH: Final = "/api/v1/feed"
CLUSTER_PATH: Final = "/api/v1/cluster"
CONNECT_TIMEOUT_S: Final = (1.5, 2.0)
"""It ends before the kernel slows its retransmission of SYN, and is random so that the edges of a site drift apart."""
HEDGE_S: Final = 0.5  # a strong read also asks the next node after this time
READ_TIMEOUT_S: Final = 2.5
"""A node sends its state every second. If its host dies, the edge must learn that from another node within 3 s."""
LEAVE_STALE_S: Final = 3.0  # an edge that leaves its node during an election may turn to the dead leader
LATE_S: Final = 1.0  # a stale edge leaves a node whose frames are under way for this long
TRANSFER_TIMEOUT_S: Final = 30.0  # while a snapshot or a backlog fills a slow link
AVOID_S: Final = 3.0  # after the followed node has failed a write, the others get the writes first for this long
RETRY_S_MAX: Final = 1.0
WARNING_INTERVAL_S: Final = 10.0
SECRETS_RETRY_S: Final = 2.0
_DRIFT_MAX: Final = 0.001  # how much slower than this host's clock the node's may run; NTP slews by half of that
_CERTIFICATE_DATES: Final = re.compile("certificate (is not yet valid|has expired)")
_REFUSED_TOKEN: Final = Condition(
    "token",
    "has a token that the nodes refuse: it was revoked or has expired, or another host has joined with its name",
    "run `discovery tokens join --edge` on a node, and the printed command on this edge's host; "
    "if another host has its name, add `--id NEW_NAME`",
)
_NO_EDGE_TOKEN: Final = Condition(
    "token",
    "cannot follow the nodes, because it has no token of an edge",
    "run `discovery tokens create edges --allow read --allow register:system/agents` on a node, "
    "and pass that token to this edge with --token-file",
)
_OLD_CLUSTER: Final = Condition(
    "old_cluster", f"refuses a cluster that is older than {feature_levels.FLOOR_RELEASE}", feature_levels.REMEDY
)
_FAILURES: Final = (aiohttp.ClientError, OSError, TimeoutError, frames.FeedError, CorruptData, ValueError)


class FollowError(OSError):
    """The current node cannot be followed. The message gives the reason."""

    def __init__(self, reason: str, condition: Condition | None = None) -> None:
        super().__init__(reason)
        self.condition = condition  # what to report, if the failure lasts until an operator acts


class Transit:
    """How long the frames of one connection were under way, without comparing the clocks of two hosts.

    A frame's delay counts from that of the quickest one. The first is the response's header, with no queue ahead.
    On a link that is slower than the changes, frames queue up in socket buffers, and each is late by the whole queue.
    """

    def __init__(self) -> None:
        self._least_offset_s = math.inf
        self._arrived_s = 0.0

    def delay_s(self, sent_ms: int | None, arrived_s: float) -> float:
        """Return the delay of a frame from the node's clock and this host's, or 0 if the node has sent none."""
        if sent_ms is None:
            return 0.0
        offset_s = arrived_s - sent_ms / 1000
        self._least_offset_s = min(self._least_offset_s + (arrived_s - self._arrived_s) * _DRIFT_MAX, offset_s)
        self._arrived_s = arrived_s
        return offset_s - self._least_offset_s


class FeedClient:
    """Keeps a replica up to date.

    Args:
        urls: the node URLs. They are shuffled, so that edges spread across the nodes.
        token_file: a token file that is read for each connection, or empty.
        zone: the zone that the cluster must serve, or empty for any.
        accept_history: id of a history to follow even if it does not come from a restore.

    Attributes:
        servers: the configured nodes and the members, for all requests of this edge.
        url: the current node, or the last one that was tried.
        following: whether a node is being followed.
        on_follow: gets the URL of each current node that the edge starts to follow.
        synced: set once the replica has caught up with a node for the first time.
        needs_snapshot: the replica's state must be replaced before changes can be applied to it.
        switches: the number of switches to another node.
        snapshots: the number of full snapshots loaded.
    """

    def __init__(
        self, replica: Replica, urls: Sequence[str], token_file: str = "", zone: str = "", accept_history: str = ""
    ) -> None:
        self._replica = replica
        self.servers = ServerList(random.sample(urls, len(urls)), lambda: asyncio.get_running_loop().time())
        self._token_file = token_file
        self._token = ""
        self._disk = DiskThread("feed token")
        self._zone = zone
        self._accept_history = accept_history
        self._refused_histories: dict[str, str] = {}  # the last one, by node URL
        self._slow_urls: set[str] = set()  # the nodes whose feed has started, but timed out before its first state
        self._session: aiohttp.ClientSession | None = None
        self._made_contact = False
        self._following_timeout: asyncio.Timeout | None = None
        self._successor = ""
        self._reasons: Sequence[str] = ()  # why the last attempts ended
        self._refusals: dict[str, Condition] = {}  # by node URL, what an operator must repair since its last attempt
        self._next_read: asyncio.Task[int] | None = None
        self._reading_done = asyncio.Event()
        self._reading_done.set()
        self.needs_snapshot = False
        self._warned_at = float("-inf")
        self._returning: asyncio.Task[None] | None = None
        self.url = self.servers.configured[0]
        self.following = False
        self.on_follow: Callable[[str], None] = lambda url: None
        self.synced = asyncio.Event()
        self.switches = 0
        self.snapshots = 0
        replica.fetch_latest_revision = self.latest_revision
        replica.secrets.ask = self._ask_for_secrets

    async def run(self) -> None:
        """Follow the nodes until canceled.

        Raises ConfigError if the cluster serves another zone and no state is known.
        """
        failures, clock = 0, asyncio.get_running_loop().time
        connector = ResettingConnector()
        async with aiohttp.ClientSession(connector=connector, cookie_jar=aiohttp.DummyCookieJar()) as self._session:
            recovering = asyncio.create_task(self._recover_secrets(), name="check secrets")
            try:
                while True:
                    started = clock()
                    self._log_failures(await self._try_nodes())
                    failures = 1 if self._made_contact else failures + 1
                    # The jitter keeps edges from reconnecting all at once. Attempts that timed out have waited enough.
                    delay_s = retry_delay_s(failures, RETRY_S_MAX) * random.random()  # noqa: S311
                    await asyncio.sleep(delay_s if self._made_contact else max(0.0, started + delay_s - clock()))
            finally:
                recovering.cancel()
                if self._returning is not None:
                    self._returning.cancel()

    async def _try_nodes(self) -> list[str]:
        """Follow the first node that can be followed until it fails. Return why each attempt ended."""
        urls = dict.fromkeys(filter(None, [self._successor, *self.servers.order()]))
        self._refusals = {url: condition for url, condition in self._refusals.items() if url in urls}
        reasons, self._made_contact, self._successor = [], False, ""
        for url in urls:
            self.switches += url != self.url
            self.url = url
            reasons.append(f"{url}: {await self._attempt()}")
            self.servers.failed(url)
            if self._made_contact or self._successor:
                break
        return reasons

    def _log_failures(self, reasons: Sequence[str]) -> None:
        """Log why the feed ended. While no node can be followed, warn at intervals."""
        self._reasons = reasons
        now = asyncio.get_running_loop().time()
        if self._made_contact:
            logger.info("stopped receiving changes from the node, reconnecting: %s", "; ".join(reasons))
            self._warned_at = float("-inf")
        elif now - self._warned_at >= WARNING_INTERVAL_S:
            logger.warning("cannot follow any node, serving the last known state: %s", "; ".join(reasons))
            self._warned_at = now

    def conditions(self) -> Iterator[Condition]:
        """Yield a condition if a node and this edge refuse each other, or the edge the dates of all certificates."""
        yield from dict.fromkeys(self._refusals.values())
        yield from self._replica.secrets.conditions()
        if self._reasons and not self.following and all(map(_CERTIFICATE_DATES.search, self._reasons)):
            remedy = "compare `date -u` here and on the nodes. If both are right, run `discovery status` on a node"
            yield Condition("clock", "rejects the dates of the nodes' certificates, so its clock may be wrong", remedy)

    def related(self, urls: Sequence[str]) -> list[str]:
        """Return the nodes that are not known to be unrelated or too old. Raises NotApplied if there is none."""
        related = [url for url in urls if url not in self._refused_histories]
        if not related:
            raise NotApplied(f"this edge refuses to follow an unrelated cluster; see its log: {', '.join(urls)}")
        if recent := [url for url in related if self._refusals.get(url) is not _OLD_CLUSTER]:
            return recent
        raise NotApplied(feature_levels.refusal("the cluster"))

    def followed_first(self) -> list[str]:
        """Return the :meth:`related` nodes for a write. It becomes visible soonest if it goes to the followed node."""
        urls = self.servers.order()
        is_first = self.following and not self.servers.has_failed(self.url, AVOID_S)
        return self.related(list(dict.fromkeys([self.url, *urls])) if is_first else urls)

    async def _attempt(self) -> str:
        """Follow the current node until it fails, and return the reason."""
        try:
            while True:
                if self.needs_snapshot or not self._replica.store.history or not await self._follow_changes():
                    await self._load_snapshot()
        except _FAILURES as error:
            self._note_refusal(error)
            return f"switching to {self._successor}" if self._successor else describe_error(error)
        finally:
            self.following = False

    def _note_refusal(self, error: Exception) -> None:
        self._refusals.pop(self.url, None)
        if isinstance(error, FollowError) and error.condition is not None:
            self._refusals[self.url] = error.condition
        elif _is_unknown_ca(error):
            self._refusals[self.url] = lost_data.other_ca(self._raft_addresses())

    def _raft_addresses(self) -> list[str]:
        return [member.raft for member in self._replica.status().members]

    async def _check_feed_response(self, response: aiohttp.ClientResponse) -> None:
        """Like :func:`_check_response`, but tell a refused token from another cluster, which knows no token of ours."""
        if response.status in (401, 403) and (history := response.headers.get("X-Registry-History")):
            self._check_history(history, int(response.headers.get("X-Registry-Revision", "0")))
        if response.status == 403 and "X-Registry-History" in response.headers:  # and so is not from a proxy
            raise FollowError(f"status 403: {await _error_text(response)}", _NO_EDGE_TOKEN)
        await _check_response(response)

    def _current_token(self) -> str:
        """Return the token in the file, or the last one while the disk hangs. Raises InvalidFile."""

        def read() -> None:
            self._token = user_files.read_token(self._token_file)

        try:
            self._disk.run(read)
        except TimeoutError:
            if not self._token:
                raise
        return self._token

    def _request(
        self,
        query: dict[str, str],
        read_timeout_s: float,
        path: str = PATH,
        *,
        url: str = "",
        anonymous: bool = False,
        body: object = None,
    ) -> contextlib.AbstractAsyncContextManager[aiohttp.ClientResponse]:
        assert self._session is not None
        token = self._current_token() if self._token_file and not anonymous else ""
        level = {edge_frames.LEVEL_HEADER: str(feature_levels.LEVEL)}
        url, connect_s = url or self.url, random.uniform(*CONNECT_TIMEOUT_S)  # noqa: S311 -- jitter
        # The name of a spare may be valid only in another network, and a lookup of it may hang.
        lookup_and_connect_s = None if url in self.servers.regular else connect_s
        return self._session.request(
            "GET" if body is None else "POST",
            url + path,
            params=query,
            json=body,
            allow_redirects=False,
            headers=level | ({"Authorization": f"Bearer {token}"} if token else {}),
            ssl=client_tls.context().recent() if url.startswith("https:") else True,
            timeout=aiohttp.ClientTimeout(
                total=None, connect=lookup_and_connect_s, sock_connect=connect_s, sock_read=read_timeout_s
            ),
        )

    async def _anonymous_policy(self, feed_response: aiohttp.ClientResponse) -> str:
        """Return the node's ``http.anonymous``. Raises FollowError if its response is inconclusive.

        Once per connection is enough, because a node ends its feeds when it starts to require tokens. If it has refused
        the edge's token, the response does not say, so the edge sends a request without one.
        """
        headers = feed_response.headers
        if (stated := headers.get(edge_frames.ANONYMOUS_HEADER, "")) in acl.ANONYMOUS:
            return stated
        if (is_required := headers.get(edge_frames.TOKEN_REQUIRED_HEADER)) is not None:
            return "operate" if is_required == "false" else "none"
        if not self._token_file and feed_response.status == 401:
            return "none"
        async with self._request({}, READ_TIMEOUT_S, CLUSTER_PATH, anonymous=True) as response:
            if response.status in (401, 403):
                return "none"
            await _check_response(response)
            return acl.READ_SERVICES  # the response proves no more

    # Changes

    async def _follow_changes(self) -> bool:
        """Apply changes as they arrive. Return false if the node has compacted changes that the replica lacks."""
        try:
            async with asyncio.timeout(None) as self._following_timeout:
                return await self._read_changes()
        finally:
            self._following_timeout = None

    async def _read_changes(self) -> bool:
        """Open the feed and read it.

        Short timeouts detect a failed node soon, but may never let a backlog pass a slow link. A feed that times out
        before the node's first state is therefore repeated with long timeouts, until that state arrives.
        """
        context = client_tls.context() if self.url.startswith("https:") else None
        tls = context and context.recent()
        store, is_slow = self._replica.store, self.url in self._slow_urls

        def must_reconnect() -> bool:
            has_new_trust = context is not None and context.recent() is not tls  # the node's CA may have been dropped
            return has_new_trust or self.needs_snapshot or (is_slow and self.url not in self._slow_urls)

        query = {"history": store.history, "since": str(store.revision)}
        async with self._request(query, TRANSFER_TIMEOUT_S if is_slow else READ_TIMEOUT_S) as response:
            if response.status == 410:
                return False
            try:
                await self._read_frames(response, must_reconnect)
            except TimeoutError:
                if not self.following:
                    self._slow_urls.add(self.url)
                raise
        return True

    async def _read_frames(self, response: aiohttp.ClientResponse, must_reconnect: Callable[[], bool]) -> None:
        headers_at = asyncio.get_running_loop().time()
        is_own_cluster = response.headers.get("X-Registry-History") == self._replica.store.history
        if is_own_cluster and response.status in (200, 401, 403):
            self._replica.anonymous = await self._anonymous_policy(response)
        await self._check_feed_response(response)
        _check_level(response)
        splitter, transit = frames.Splitter(), Transit()
        if (started_ms := response.headers.get(edge_frames.CLOCK_HEADER)) is not None:
            transit.delay_s(int(started_ms), headers_at)
        async for data in response.content.iter_any():
            if must_reconnect():
                return
            if not (bodies := splitter.push(data)):  # over a slow link, one frame of changes can take minutes
                self._replica.note_receiving()
            for body in bodies:
                await self._handle_frame(edge_frames.decode(body), transit)
        raise FollowError("the connection was closed")

    async def _handle_frame(self, frame: edge_frames.Frame, transit: Transit) -> None:
        match frame:
            case edge_frames.ChangeSets():
                await self._apply(frame)
            case edge_frames.State():
                delay_s = transit.delay_s(frame.clock_ms, asyncio.get_running_loop().time())
                self._replica.update_node_state(frame, delay_s)
                self._on_node_state(frame)
                if delay_s >= LATE_S and self._replica.stale:  # another link may be faster
                    raise FollowError(f"its changes arrive {delay_s:.0f} s late")
            case edge_frames.End():
                raise FollowError(frame.detail)

    async def _apply(self, frame: edge_frames.ChangeSets) -> None:
        self._replica.note_receiving()
        received = await self._replica.secrets.complete_changes(list(change_sets(frame.rows)), self._replica.store)
        try:
            self._replica.apply(received, frame.side_data)
        except CorruptData:
            self.needs_snapshot = True  # the change may have been applied in part
            raise

    def _on_node_state(self, state: edge_frames.State) -> None:
        """Record that the node is up. Raise FollowError if it is stale and there are other nodes to try."""
        if state.leader is not None and state.stale_ms < limits.STALE_AFTER_S * 1000:
            urls = entries(state.members)
            self.servers.learn(self._replica.store.history, random.sample(urls, len(urls)))
            if not self.following:
                self.servers.served(self.url)
        must_leave = state.stale_ms >= LEAVE_STALE_S * 1000 and len(self.servers.urls) > 1
        if not self.following:
            self.following = self._made_contact = True
            self._refused_histories.pop(self.url, None)
            self._refusals.clear()
            self._slow_urls.clear()
            self.synced.set()
            if not must_leave:
                logger.info("following %s from revision %d", self.url, self._replica.store.revision)
                self.on_follow(self.url)
        if preferred := self.servers.claim_return(self.url):
            self._returning = asyncio.create_task(self._return_to(preferred), name="return")
        if must_leave:
            self._made_contact = False
            raise FollowError(f"the node has had no leader, or has lagged, for {state.stale_ms / 1000:.0f} s")

    async def _return_to(self, url: str) -> None:
        """Follow a preferred server again if it answers a strong read."""
        if isinstance(await self._revision_at(url), int):
            self._switch_to(url)
        else:
            self.servers.failed(url)

    def _switch_to(self, url: str) -> None:
        timeout = self._following_timeout
        if url != self.url and timeout is not None and not timeout.expired():
            self._successor = url
            timeout.reschedule(0)

    # Snapshots

    async def _load_snapshot(self) -> None:
        """Replace the replica's state with a snapshot from the current node."""
        async with self._request({}, TRANSFER_TIMEOUT_S) as response:
            await self._check_feed_response(response)
            _check_level(response)
            self._check_snapshot(response)
            chunks = []
            async for data in response.content.iter_any():
                chunks.append(data)
                self._replica.note_receiving()
        # On a slow link, these requests would time out behind the snapshot. Now they can reuse its connection.
        await self._confirm_history(response.headers["X-Registry-History"])
        anonymous = await self._anonymous_policy(response)
        store = await asyncio.to_thread(edge_frames.unpack, chunks, self._replica.store)
        store = await self._replica.secrets.complete_state(store, self._replica.store)
        self.needs_snapshot = False
        self.snapshots += 1
        logger.info("loaded a snapshot at revision %d, %d bytes", store.revision, sum(map(len, chunks)))
        self._replica.anonymous = anonymous
        self._replica.install(store)

    def _check_snapshot(self, response: aiohttp.ClientResponse) -> None:
        headers, own = response.headers, self._replica.store
        if self._zone and (zone := headers["X-Registry-Zone"]) != self._zone:
            text = f"the cluster of {self.url} serves the zone {zone}: use --zone {zone}"
            raise FollowError(text) if own.history else ConfigError(text)  # an edge that is serving keeps running
        history, revision = headers["X-Registry-History"], int(headers["X-Registry-Revision"])
        if history == own.history and revision < own.revision:
            raise FollowError(f"the node is at revision {revision}, behind this edge at {own.revision}")
        if own.history in ("", history):
            return
        if int(headers["X-Registry-Staleness-Ms"]) >= limits.STALE_AFTER_S * 1000:
            raise FollowError(
                "the node has no leader, and its history ID differs from this edge's (another cluster, or a restore)"
            )
        self._check_history(history, revision)

    def _check_history(self, history: str, revision: int) -> None:
        """Raise FollowError unless a node's history is this edge's, comes from a restore, or the operator named it."""
        if self._replica.store.history in ("", history) or history == self._accept_history:
            return
        if history in self._replica.previous_histories:
            advice = "its cluster has been replaced; stop that node"
            self._refuse_history(history, advice, lost_data.replaced_cluster(history))
        if revision < restore.STEP:  # a restore advances the revision by at least STEP; a new cluster counts from 0
            advice = "its cluster was newly bootstrapped; restore a backup there (docs/recovery.md)"
            self._refuse_history(history, advice, lost_data.new_cluster(history, self._raft_addresses()))

    async def _confirm_history(self, history: str) -> None:
        """Before changing to another history, raise FollowError unless a strong read at the node still shows it.

        A node that is catching up knows a leader while it serves the history from before a restore.
        """
        if self._replica.store.history in ("", history):
            return
        async with self._request({"consistency": "strong"}, limits.BARRIER_TIMEOUT_S, CLUSTER_PATH) as response:
            await _check_response(response)
            if response.headers["X-Registry-History"] != history:
                raise FollowError("the node sent outdated state from before a backup was restored")

    def _refuse_history(self, history: str, advice: str, condition: Condition) -> NoReturn:
        """Raise FollowError with the remedy. Log it only the first time for each node and history."""
        reason = f"{advice}, or discard the state of this edge by restarting it with --accept-history {history}"
        if self._refused_histories.get(self.url) != history:
            self._refused_histories[self.url] = history
            logger.warning("refusing to follow an unrelated cluster: %s: %s", self.url, reason)
        raise FollowError(reason, condition)

    # The secrets of checks

    async def _ask_for_secrets(self, history: str, versions: Sequence[Version]) -> list[str | None]:
        """Ask the current node for the definitions of checks. Raises Refused, or another OSError."""
        path = f"/api/v1/agents/{self._replica.node_id}/checks/secrets"
        # Over a slow link, the response queues behind the backlog of the feed.
        timeout_s = READ_TIMEOUT_S if self.following else TRANSFER_TIMEOUT_S
        try:
            async with self._request({}, timeout_s, path, body={"history": history, "records": versions}) as response:
                if response.status in (401, 403, 404, 405):
                    raise Refused(f"{self.url}: status {response.status}: {await _error_text(response)}")
                await _check_response(response)
                return msgspec.json.decode(await response.read(), type=CheckDefinitions).definitions
        except (aiohttp.ClientError, TimeoutError, ValueError) as error:
            raise FollowError(describe_error(error)) from error

    async def _recover_secrets(self) -> None:
        """Load the state again once the secrets that it lacks can be had. No revision would bring them."""
        while True:
            await asyncio.sleep(SECRETS_RETRY_S)
            is_due = self.following and self._replica.secrets.are_lacking
            if is_due and await self._replica.secrets.have_become_available(self._replica.store.history):
                self.needs_snapshot = True

    # Strong reads

    async def latest_revision(self) -> int:
        """Return a revision that includes every write acknowledged before this call. Raises Unavailable.

        All calls that arrive while the nodes are being asked share the next request.
        """
        if self._next_read is None:
            self._next_read = asyncio.create_task(self._read_revision(), name="strong read")
            self._next_read.add_done_callback(lambda task: task.cancelled() or task.exception())  # all may have left
        return await asyncio.shield(self._next_read)

    async def _read_revision(self) -> int:
        """Ask the current node, and then one more whenever a node fails or is slow. The first revision counts."""
        await wait_for_event(self._reading_done, HEDGE_S)  # a request that hangs must not hold up later ones
        self._next_read, done = None, asyncio.Event()
        self._reading_done = done
        reasons = dict.fromkeys([self.url, *self.servers.order()], "timed out")
        urls = list(reasons)
        asking: dict[asyncio.Task[int | str], str] = {}
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(limits.BARRIER_TIMEOUT_S):
                    while urls or asking:
                        if urls:
                            asking[asyncio.create_task(self._revision_at(urls[0]))] = urls[0]
                            del urls[0]
                        ended, _ = await asyncio.wait(asking, timeout=HEDGE_S, return_when=asyncio.FIRST_COMPLETED)
                        for task in ended:
                            url, result = asking.pop(task), task.result()
                            if isinstance(result, int):
                                if result > self._replica.store.revision:  # the current node may never send it
                                    self._switch_to(url)
                                return result
                            reasons[url] = result
        finally:
            done.set()
            for task in asking:
                task.cancel()
        details = "; ".join(f"{url}: {reason}" for url, reason in reasons.items())
        raise Unavailable(f"cannot confirm the latest revision with any node: {details}")

    async def _revision_at(self, url: str) -> int | str:
        """Return the revision of a strong read at a node, or the reason why it failed."""
        try:
            async with self._request(
                {"consistency": "strong"}, limits.BARRIER_TIMEOUT_S, CLUSTER_PATH, url=url
            ) as response:
                await _check_response(response)
                if response.headers["X-Registry-History"] != self._replica.store.history:
                    return "the node's history ID differs from this edge's (another cluster, or a restore)"
                await response.read()  # so that the connection is reused
                return int(response.headers["X-Registry-Revision"])
        except _FAILURES as error:
            return describe_error(error)


def _check_level(response: aiohttp.ClientResponse) -> None:
    """Raise FollowError if a node reports a level below the floor. An edge that has reached no node reports 0."""
    level = int(response.headers.get(edge_frames.LEVEL_HEADER, feature_levels.BASE))
    if 0 < level < feature_levels.FLOOR:
        raise FollowError(feature_levels.refusal("the cluster"), _OLD_CLUSTER)


def _is_unknown_ca(error: Exception) -> bool:
    if not isinstance(error, aiohttp.ClientConnectorCertificateError):
        return False
    return getattr(error.certificate_error, "verify_code", None) in client_tls.UNKNOWN_CA_CODES


async def _error_text(response: aiohttp.ClientResponse) -> str:
    return (await response.content.read(limits.HTTP_HEADER_BYTES_MAX)).decode("utf-8", "replace")


async def _check_response(response: aiohttp.ClientResponse) -> None:
    """Raise FollowError unless the response is a 200 from a node. A proxy might return 200 for everything."""
    if response.status != 200:
        condition = _REFUSED_TOKEN if response.status == 401 else None
        raise FollowError(f"status {response.status}: {await _error_text(response)}", condition)
    if "X-Registry-History" not in response.headers:
        raise FollowError("the server is not a discovery node")
