"""Forward the requests that an edge cannot serve from its copy, and respond once that copy shows their result."""

import asyncio
import contextlib
import string
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from typing import Any, Final
from urllib.parse import quote

import aiohttp
import msgspec
from aiohttp import hdrs, web

from discovery.api.auth import Authorizer, request_token
from discovery.api.caller import ANONYMOUS
from discovery.api.consul_wire import paths as consul_paths
from discovery.api.edge import renewals
from discovery.api.edge.fences import CheckFences
from discovery.api.edge.identity import Identity, is_relayed
from discovery.api.edge.renewals import Batcher, Credentials
from discovery.api.edge.upstream import (
    ATTEMPT_TIMEOUT_S,
    HISTORY,
    REPEATED,
    Reply,
    Request,
    Upload,
    Upstream,
)
from discovery.api.http import problem
from discovery.api.http.body import read_body, stream_body
from discovery.api.http.problem import TEXT
from discovery.api.http.server import connection_of
from discovery.api.request import senders
from discovery.api.request.blocking import check_open
from discovery.api.request.context import REVISION, VISIBLE, Call
from discovery.api.request.facts import Fact
from discovery.api.request.fence import Fence
from discovery.api.request.router import Endpoint
from discovery.api.schema import codec
from discovery.base import limits
from discovery.base.access import acl
from discovery.base.errors import Conflict, Forbidden, NotApplied, Overloaded, ServerError, Unavailable
from discovery.base.model import Token, lease_text
from discovery.base.reserved_keys.agents import TTL_MS
from discovery.base.system import resources
from discovery.cluster.feed.edge_frames import TOKEN_REQUIRED_HEADER
from discovery.cluster.registry.served import ServedRegistry
from discovery.cluster.registry.topics import ANYTHING
from discovery.host.agent.loop import AgentLoop

RETRY_S: Final = 5.0  # long enough for an election or the restart of a node
LAST_READ_TIMEOUT_S: Final = 2.0  # how long a forwarded blocking query may delay a shutdown
OUTAGE_MS: Final = 10_000  # after this long without a leader, each node is tried only once
RENEWAL_ATTEMPT_S: Final = limits.HEARTBEAT_TIMEOUT_S + 0.5
REGISTRATION_WAIT_S: Final = 2.0
POLL_S: Final = 0.02
BLOCKING_READS_MAX: Final = limits.FOLLOWERS_PER_CLIENT_MAX  # a node accepts no more from one host

_CREDENTIALS: Final = (hdrs.AUTHORIZATION.lower(), ANONYMOUS.lower())
_NOT_RELAYED: Final = frozenset(
    {
        "connection",
        "content-length",
        "date",
        "keep-alive",
        "server",
        "transfer-encoding",
        "x-registry-node",
        REPEATED.lower(),
    }
)

_Beat = tuple[str, ...]


class _NoAgent:
    registered = is_contested = False
    refusal = "it does not register as one"


async def _never_visible(history: str, revision: int) -> bool:
    return False


class Link(msgspec.Struct, frozen=True):
    """What the API of an edge needs to forward requests.

    Args:
        token: returns the edge's own token, or an empty string.
        caught_up: waits briefly until the edge and its DNS workers serve a revision of a history, and returns whether
            they do.
    """

    upstream: Upstream
    registration: AgentLoop | _NoAgent = _NoAgent()
    token: Callable[[], str] = lambda: ""
    caught_up: Callable[[str, int], Awaitable[bool]] = _never_visible


class Forwarder:
    """The handler of all endpoints that an edge forwards. The edge has authorized the request by its own policy."""

    def __init__(
        self,
        link: Link,
        registry: ServedRegistry,
        anonymous: str,
        authorizer: Authorizer | None,
        local_token: Token | None,
    ) -> None:
        self._link: Final = link
        self._registry: Final = registry
        self._identity: Final = Identity(anonymous, authorizer, link.token, local_token)
        self._heartbeats: Final = Batcher(self._send_heartbeats)
        self._renewals: Final = Batcher(self._send_renewals)
        self._fences: Final = CheckFences(lambda: registry.store)
        self._blocking_reads = 0

    async def forward(self, endpoint: Endpoint, call: Call) -> web.StreamResponse:
        """Return the node's response to the request. Raises RegistryError."""
        try:
            require_copy(call)
            if self._link.registration.is_contested:
                await self._require_name(call)
            headers = self._identity.client_headers(call) | self._identity.limits(call)
            if (renewed := await self._renew_in_batch(endpoint, call, headers)) is not None:
                return call.heartbeat_response(renewed)
            request = await self._request(endpoint, call, headers)
            # A lock's holder must learn of a cut at once, also from the reads with which it retries.
            needs_quorum = (request.blocks or Fact.SHOWS_KEYS in call.facts) and _is_consistent(call)
            async with call.app.quorum.required() if needs_quorum else contextlib.nullcontext():
                reply = await self._send(call, request)
        except ServerError as error:
            if not call.request.raw_path.startswith(consul_paths.PREFIX):
                raise
            # Consul clients retry after a 500.
            return call.responses.build(500, problem.plain_text(error), TEXT, problem.headers(error))
        if reply.stream is not None:
            return await (self._relay_watch if request.is_watch else _relay_stream)(call, reply, reply.stream)
        response = _relay(call, reply)
        if reply.status < 300 and _changes_state(call):
            visible = await self._wait_until_visible(call, reply)
            if call.option("visible") and response.headers.get(VISIBLE) == "false":
                visible = False  # the client asked about all nodes, and X-Registry-Missing omits the one that responded
            if VISIBLE in response.headers or not visible:
                response.headers[VISIBLE] = "true" if visible else "false"
        return response

    async def require_operator(self, call: Call) -> None:
        """Check the ``operate`` permission for a request that the edge serves itself. Raises RegistryError.

        An edge that inherits its policy knows only whether anonymous clients may read, so it asks a node.
        """
        if not self._identity.inherits_policy or call.access is not acl.FULL or self._identity.has_local_token(call):
            return
        token = request_token(call)
        headers: dict[str, str] = {hdrs.AUTHORIZATION: f"Bearer {token}"} if token and token.isprintable() else {}
        reply = await self._link.upstream.send(Request("GET", "/api/v1/tokens?limit=1", headers, repeatable=True))
        if reply.status != 200:
            raise reply.error()

    async def _require_name(self, call: Call) -> None:
        """Hold a write until the edge has its name. The applications on a copied host have the original's IDs too.

        Raises Conflict or NotApplied.
        """
        if not _changes_state(call) or is_relayed(call):
            return
        registration = self._link.registration
        for _ in range(round(TTL_MS / 1000 / POLL_S)):
            if not registration.is_contested:
                return
            if registration.refusal:
                raise Conflict(f"this edge accepts no writes, because {registration.refusal}")
            await asyncio.sleep(POLL_S)
        raise NotApplied("this edge has not registered as an agent yet, and nothing was changed; retry")

    async def _request(self, endpoint: Endpoint, call: Call, headers: Mapping[str, str]) -> Request:
        method = call.request.method
        is_backup = Fact.TRANSFERS_BACKUP in call.facts
        body: bytes | Upload = call.body
        if is_backup and method == "PUT":
            body = Upload(stream_body(call.request))
        elif endpoint.kind == "plain" and method not in ("GET", "HEAD"):
            body = call.body or await read_body(call.app.bodies, call.request, limits.HTTP_BATCH_BYTES_MAX)
        is_agent = not is_relayed(call) and await self._is_agent(call)
        is_renewal = Fact.CHANGES_NO_STATE in call.facts or Fact.REPORTS_CHECK in call.facts
        has_key = call.has_idempotency_key and Fact.HONORS_IDEMPOTENCY_KEY in call.facts
        is_watch = call.route in ("watch", "feed")
        blocks = _blocks(call)
        is_quick_key_read = (Fact.SHOWS_KEYS in call.facts or is_watch) and not blocks
        attempt_s = RENEWAL_ATTEMPT_S if is_renewal else ATTEMPT_TIMEOUT_S
        if isinstance(body, Upload) or blocks:
            attempt_s += limits.HTTP_RESTORE_S_MAX if is_backup else limits.WAIT_S_MAX
        return Request(
            method,
            _target(call.request.raw_path),
            {**headers, **await self._identity.description(call, is_agent=is_agent)},
            body,
            repeatable=method in ("GET", "HEAD") or is_renewal or has_key,
            attempt_s=attempt_s,
            retry_s=0.0 if is_relayed(call) else self._retry_s(),  # only the first edge of a chain waits
            streams=(is_backup or is_watch) and method == "GET",
            history=self._history,
            is_renewal=is_renewal,
            blocks=blocks,
            is_watch=is_watch,
            needs_leader=(method not in ("GET", "HEAD") and not is_renewal and not is_backup) or is_quick_key_read,
        )

    def _history(self) -> str:
        return self._registry.store.history

    def _retry_s(self) -> float:
        return RETRY_S if self._registry.staleness_ms() < OUTAGE_MS else 0.0

    def _waits_for_agent(self, call: Call) -> bool:
        """Return whether a request waits for the edge to register. During an outage, most fail fast instead."""
        if not self._registry.level:  # the edge has reached no node since it started
            return False
        # The outage may just have ended. A node would then register the instance as that of a remote client.
        is_registration = Fact.REGISTERS_INSTANCE in call.facts or Fact.REGISTERS_INSTANCES in call.facts
        return is_registration or self._retry_s() > 0

    async def _is_agent(self, call: Call) -> bool:
        """Return whether this edge is an agent. Raises Forbidden or NotApplied if it must be one."""
        registration = self._link.registration
        if not registration.registered and self._waits_for_agent(call):
            for _ in range(round(REGISTRATION_WAIT_S / POLL_S)):
                if registration.registered or registration.refusal:
                    break
                await asyncio.sleep(POLL_S)
        if registration.registered or Fact.NEEDS_AGENT not in call.facts:
            return registration.registered
        if not registration.refusal:
            raise NotApplied("this edge has not registered as an agent yet, and nothing was changed; retry")
        # As remote clients of one node, two hosts would overwrite each other's IDs.
        raise Forbidden(f"this edge cannot accept /v1/agent writes, because it is not an agent: {registration.refusal}")

    async def _send(self, call: Call, request: Request) -> Reply:
        if request.blocks:
            return await self._send_blocking(call, request)
        if Fact.REPORTS_CHECK not in call.facts:
            return await self._link.upstream.send(request)

        def send_fenced(fence: Fence) -> Awaitable[Reply]:
            return self._link.upstream.send(
                msgspec.structs.replace(request, headers={**request.headers, **fence.headers})
            )

        if is_relayed(call) and (received := Fence.of(call.request.headers)) is not None:
            return await send_fenced(received)
        return await self._fences.send(call.parameters["id"], send_fenced)

    async def _send_blocking(self, call: Call, request: Request) -> Reply:
        if resources.is_used_up(self._blocking_reads, BLOCKING_READS_MAX, resources.WAITING_SHARE / 2):  # two sockets
            raise Overloaded(
                f"this edge already forwards {self._blocking_reads} blocking queries; "
                "let it answer those of keys itself with `discovery settings --edge-keys`"
            )
        self._blocking_reads += 1
        try:
            return await self._while_wanted(call, lambda: self._link.upstream.send(request))
        except Unavailable:
            if not self._registry.waiting.closed:
                raise
            check_open(call, connection_of(call.request))
            return await self._send_without_wait(request)
        finally:
            self._blocking_reads -= 1

    async def _send_without_wait(self, request: Request) -> Reply:
        """Return the response that a blocking query would get if it timed out now. Raises ServerError."""
        path, _, query = request.target.partition("?")
        parameters = [part for part in query.split("&") if not part.startswith("wait=")]
        parameters.append("wait=1ms")
        target = path + "?" + "&".join(parameters)
        if self._registry.staleness_ms() < OUTAGE_MS:  # otherwise, trying would only delay the client's failover
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(LAST_READ_TIMEOUT_S):
                    return await self._link.upstream.send(msgspec.structs.replace(request, target=target, retry_s=0.0))
        raise Unavailable("this edge is shutting down and cannot reach a node; repeat the query")

    async def _relay_watch(self, call: Call, reply: Reply, source: aiohttp.ClientResponse) -> web.StreamResponse:
        """Relay a watch. If it is cut short, the client sees a broken connection and resumes."""
        try:
            return await self._while_wanted(call, lambda: _relay_stream(call, reply, source))
        except Unavailable:
            if call.request.transport is not None:
                call.request.transport.abort()
            raise
        finally:
            source.close()

    async def _while_wanted[T](self, call: Call, start: Callable[[], Awaitable[T]]) -> T:
        """Run a long exchange. Raises Unavailable when its client disconnects or the edge shuts down."""
        connection = connection_of(call.request)
        waiter = self._registry.waiting.add_waiter(ANYTHING, 2**63 - 1)
        if waiter is None:
            raise Unavailable("this edge is shutting down; use a node")
        exchange = asyncio.ensure_future(start())
        connection.long_poll = waiter
        try:
            await asyncio.wait((exchange, waiter.future), return_when=asyncio.FIRST_COMPLETED)
            if not exchange.done():
                raise Unavailable("this edge is shutting down or has loaded a new state; repeat the query")
            return exchange.result()
        finally:
            connection.long_poll = None
            waiter.close()
            exchange.cancel()

    async def _wait_until_visible(self, call: Call, reply: Reply) -> bool:
        revision = reply.headers.get(REVISION, "")
        if Fact.CHANGES_TOKENS in call.facts:  # they have no revision
            try:
                async with asyncio.timeout(limits.TOKEN_CATCH_UP_S_MAX):
                    await self._registry.wait_for_tokens()
            except TimeoutError, Unavailable:
                return False
        return revision.isdecimal() and await self._link.caught_up(reply.headers[HISTORY], int(revision))

    # Batches

    async def _renew_in_batch(self, endpoint: Endpoint, call: Call, headers: Mapping[str, str]) -> object | None:
        """Return the response body if the request is a renewal that succeeded in a batch. Raises ServerError."""
        is_lease = Fact.RENEWS_LEASE in call.facts
        is_native_heartbeat = Fact.RENEWS_INSTANCE in call.facts and "lease" in endpoint.query
        if not (is_lease or is_native_heartbeat) or is_relayed(call):
            return None
        credentials = tuple(sorted(item for item in headers.items() if item[0].lower() in _CREDENTIALS))
        if is_lease:
            return await self._renewals.submit(
                credentials, lease_text(codec.lease_id("lease", call.parameters["lease"]))
            )
        names = (call.parameters["namespace"], call.parameters["service"], call.parameters["id"])
        record, holder = call.store.instance(*names), call.lease_option()
        if record is None or holder not in (0, record.lease) or not (lease := call.store.brief_lease(record.lease)):
            return None
        registrant = record.registrant
        if not holder and registrant and registrant.is_disputed and registrant.source != senders.source_of(call):
            return None  # the node must see who sends it
        # With the lease, the node confirms that the TTL in this edge's copy is that of the instance.
        if not lease.ttl_ms or await self._heartbeats.submit(credentials, (*names, lease_text(lease.id))) is None:
            return None
        return {"ttl": codec.seconds(lease.ttl_ms), "remaining": codec.seconds(lease.ttl_ms)}

    async def _send_heartbeats(self, credentials: Credentials, beats: Sequence[_Beat]) -> dict[_Beat, bool]:
        result = await self._post_batch("/api/v1/heartbeats", credentials, {"instances": beats})
        if result is None:
            return {}
        failed = {tuple(names) for names in (*result["missing"], *result["conflict"])}
        return {beat: True for beat in beats if beat[:3] not in failed}

    async def _send_renewals(self, credentials: Credentials, ids: Sequence[str]) -> dict[str, object]:
        result = await self._post_batch(renewals.PATH, credentials, {"leases": ids})
        return {} if result is None else {lease["id"]: lease for lease in result["leases"]}

    async def _post_batch(self, path: str, credentials: Credentials, body: object) -> Any:
        """Return the node's result, or ``None`` if it refused the batch. Raises ServerError if no node can serve it."""
        headers = {**dict(credentials), **self._identity.own_description("127.0.0.1", "remote")}
        request = Request(
            "POST",
            path,
            headers,
            codec.encode(body),
            repeatable=True,
            attempt_s=RENEWAL_ATTEMPT_S,
            retry_s=self._retry_s(),
            history=self._history,
            is_renewal=True,
        )
        reply = await self._link.upstream.send(request)
        if reply.not_applied:
            raise reply.error()
        return msgspec.json.decode(reply.body) if reply.status == 200 else None


def require_copy(call: Call) -> None:
    """Raise Unavailable until the edge has a state, and with it a history ID."""
    if not call.store.history:
        raise Unavailable("this edge has not received the cluster's state yet; try another edge or a node")


def _changes_state(call: Call) -> bool:
    return call.request.method not in ("GET", "HEAD") and Fact.CHANGES_NO_STATE not in call.facts


def _blocks(call: Call) -> bool:
    return call.request.method in ("GET", "HEAD") and any(
        part.startswith(("index=", "wait=")) for part in call.raw_query.split("&")
    )


def _is_consistent(call: Call) -> bool:
    is_read = call.request.method in ("GET", "HEAD")
    return is_read and any(part.startswith(("consistent", "consistency=strong")) for part in call.raw_query.split("&"))


def _target(raw: str) -> str:
    """Return the path and query, also of an absolute target, with any raw non-ASCII bytes percent-encoded."""
    if not raw.startswith("/"):
        raw = "/" + raw.partition("://")[2].partition("/")[2]
    return quote(raw, safe=string.punctuation, errors="surrogateescape")


def _relayed_headers(reply: Reply) -> dict[str, str]:
    return {name: value for name, value in reply.headers.items() if name.lower() not in _NOT_RELAYED}


def _relay(call: Call, reply: Reply) -> web.Response:
    response = call.responses.build(reply.status, reply.body or None, "")
    response.headers.popall(hdrs.CONTENT_TYPE, None)
    response.headers.update(_relayed_headers(reply))
    if reply.is_repeat and is_relayed(call):
        response.headers[REPEATED] = "true"
    return response


async def _relay_stream(call: Call, reply: Reply, source: aiohttp.ClientResponse) -> web.StreamResponse:
    response = call.responses.stream("", {})
    response.headers.update(_relayed_headers(reply))
    if TOKEN_REQUIRED_HEADER in response.headers and call.app.anonymous_policy() in acl.HIDES_KEYS:
        response.headers[TOKEN_REQUIRED_HEADER] = "true"  # the edge that reads this feed inherits this one's policy
    complete = False
    try:
        with contextlib.suppress(aiohttp.ClientError, OSError):
            await response.prepare(call.request)
            async for chunk in _chunks(source):
                await response.write(chunk)
            await response.write_eof()
            complete = True
    finally:
        source.close()
        if not complete and call.request.transport is not None:
            call.request.transport.abort()  # a truncated file must not look complete
    return response


async def _chunks(source: aiohttp.ClientResponse) -> AsyncIterator[bytes]:
    while True:
        async with asyncio.timeout(limits.HTTP_SEND_S_MAX):
            chunk = await source.content.readany()
        if not chunk:
            return
        yield chunk
