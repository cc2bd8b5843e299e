"""Request handling shared by all Consul endpoints: parameters, JSON, blocking queries, headers and plain-text errors.

This follows Consul's API documentation ("Blocking queries", "Consistency modes") and what its clients send. JSON is
accepted with any Content-Type. Field names are *folded*: case and underscores are ignored. Query flags may omit their
value. Booleans and durations follow :mod:`discovery.base.syntax.inputs`. Authorization happens before these handlers.

A *topic* is a part of the state that a blocking query waits on, such as a service or a key prefix. The *read budget*
limits the time that reads take per event loop iteration. The *coalescer* lets identical requests share one response.
"""

import asyncio
import contextlib
import re
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final
from urllib.parse import unquote_plus

import msgspec
from aiohttp import hdrs, web

from discovery.api.http import problem, read_budget
from discovery.api.http.body import read_body
from discovery.api.http.chunked import SINGLE_WRITE_BYTES
from discovery.api.http.problem import TEXT, BadRequest, ReadRejected
from discovery.api.http.raw_response import is_shareable
from discovery.api.http.server import Connection, connection_of
from discovery.api.request import editions
from discovery.api.request.blocking import check_open, wait_for_revision
from discovery.api.request.coalescing import Flight, Key, ResponseReady
from discovery.api.request.context import JSON, Call
from discovery.api.request.pagination import in_slices
from discovery.api.schema.codec import has_too_many_values
from discovery.base import limits
from discovery.base.errors import RegistryError, Unavailable
from discovery.base.naming import sites
from discovery.base.reserved_keys import catalog_names, sync_keys
from discovery.base.syntax import inputs
from discovery.cluster.catalog.fields import (
    ConsulError,
    KnownFields,
    duration_ms,
    fold_keys,
    reject,
)
from discovery.cluster.registry.topics import Topic
from discovery.cluster.registry.waiters import Waiter, WaiterSet

WAIT_MS_DEFAULT: Final = 300_000
WAIT_MS_MAX: Final = 600_000

INDEX_HEADER: Final = "X-Consul-Index"
_EMPTY_HEADERS: Final[Mapping[str, str]] = {hdrs.CONTENT_TYPE: TEXT, hdrs.CONTENT_LENGTH: "0"}
_AGENT_PATHS: Final = "/v1/agent/"
_ANY_DATACENTER_PATHS: Final = (_AGENT_PATHS, "/v1/catalog/datacenters", "/v1/coordinate/datacenters")
_ADDRESS_PATHS: Final = ("/v1/health/service/", "/v1/catalog/service/", "/v1/query/")
_MIRRORED_PATHS: Final = ("/v1/catalog/", "/v1/health/")
_REQUIRED_PARAMETERS: Final = {"id": "ID", "name": "name", "node": "node name", "state": "check state"}
_BLOCKING_PARAMETERS: Final = frozenset({"index", "wait"})
_WAIT_PARAMETERS: Final = _BLOCKING_PARAMETERS | {"consistent", "leader", "max_stale"}
_encode: Final = msgspec.json.Encoder().encode


Envelope = tuple[Mapping[str, object], str] | None


class ConsulRequest:
    """A request to the Consul API, with methods to parse it and to build its response.

    Attributes:
        call: the underlying request context; ``call.parameters`` are the decoded path parameters.
        shared: the response in preparation, if other requests wait for it too.
        site: the other site whose mirror the request reads, or an empty string.
    """

    __slots__ = ("_values", "call", "shared", "site")

    def __init__(self, call: Call) -> None:
        self.call = call
        self.shared: Flight | None = None
        self.site = ""
        self._values = _parse_query(call.raw_query)

    # Query

    def param(self, name: str) -> str:
        """Return the first value of a query parameter."""
        return self._values[name][0] if name in self._values else ""

    def params(self, name: str) -> list[str]:
        """Return all values of a query parameter."""
        return self._values.get(name, [])

    def has(self, name: str) -> bool:
        """Return whether a query parameter is present."""
        return name in self._values

    def flag(self, name: str) -> bool:
        """Parse a boolean parameter, whose value is optional (``?stale``, ``?passing=1``)."""
        if name not in self._values:
            return False
        value = self._values[name][0]
        try:
            return not value or inputs.boolean(value)
        except inputs.InvalidValue as error:
            reject(f"Invalid {name}: {error}")

    def present(self, name: str) -> bool:
        """Parse a flag for which any value but an explicit false means true. Some clients send ``recurse=None``."""
        try:
            return self.flag(name)
        except ConsulError:
            return True

    def number(self, name: str) -> int | None:
        """Parse an unsigned 64-bit parameter, or return ``None`` if it is absent."""
        if name not in self._values:
            return None
        value = self.param(name)
        if not re.fullmatch(r"[0-9]{1,20}", value) or int(value) >= 2**64:
            reject(f"Invalid {name}: must be a non-negative integer")
        return int(value)

    @property
    def datacenter(self) -> str:
        """The name of the datacenter that the request is for."""
        return self.site or self.call.app.agent.datacenter

    @property
    def namespace(self) -> str:
        """The namespace that has the services of that datacenter."""
        return catalog_names.site_namespace(self.site)

    @property
    def known_index(self) -> int:
        """The ``?index=`` of a blocking query. It is 0 if the parameter is absent or has no value."""
        return (self.number("index") or 0) if self.param("index") else 0

    def check_datacenter(self) -> None:
        """Set :attr:`site` from ``?dc=``. As in Consul, endpoints of the agent itself ignore that parameter."""
        name, request = self.param("dc") or self.param("datacenter"), self.call.request
        if not name or name == self.datacenter or request.path.startswith(_ANY_DATACENTER_PATHS):
            return
        is_read = request.method in ("GET", "HEAD") and request.path.startswith(_MIRRORED_PATHS)
        if not (is_read and self._is_site(name)):
            self.require_own_datacenter(name)
        self.site = name

    def require_own_datacenter(self, name: str) -> None:
        """Reject a datacenter other than this cluster's. An empty name is accepted."""
        if name in ("", self.call.app.agent.datacenter):
            return
        if not self._is_site(name):
            reject("No path to datacenter", 500)
        reject(
            f"Datacenter {name} is a read-only mirror that serves only catalog and health reads: "
            "send this request to an agent of that datacenter"
        )

    def _is_site(self, name: str) -> bool:
        """Return whether a site has a sync or mirrored instances. One that has lost all its instances still exists."""
        prefix = sync_keys.prefix(name, sync_keys.CLUSTER)
        return bool(sites.NAME.fullmatch(name) and self.call.store.keys(prefix, None, 1)) or name in self.sites()

    def sites(self) -> list[str]:
        """Return the names of the mirrored sites, in order."""
        return [site for site in self.call.store.all_sites() if site != self.call.app.agent.datacenter]

    def _stale_ms(self, site: str) -> int | None:
        """Return how long the sync of a site has been unable to reach it, or ``None`` if the mirror is current."""
        mark = self.call.store.key(sync_keys.stale_key(sync_keys.site_sync(site)))
        if mark is None:
            return None
        stale = sync_keys.decode_stale(mark.value)
        return 0 if stale is None else max(0, int(1000 * (time.time() - stale.since)))

    # Body

    async def raw_body(self, max_bytes: int = limits.HTTP_BODY_BYTES_MAX) -> bytes:
        """Read the body as bytes."""
        return self.call.body or await read_body(self.call.app.bodies, self.call.request, max_bytes)

    async def body(
        self, max_bytes: int = limits.HTTP_BODY_BYTES_MAX, *, known: KnownFields | None = None
    ) -> dict[str, Any]:
        """Read the body with :func:`decode_object`. An empty body is an empty object."""
        data = await self.raw_body(max_bytes)
        return decode_object(data, known) if data.strip() else {}

    # Reading

    async def wait(self, *watched: Topic, consistent: bool = False) -> None:
        """Block until a watched topic exceeds ``?index=``, if that is given, and then :meth:`admit` the read."""
        self.call.topics = watched
        if _WAIT_PARAMETERS.isdisjoint(self._values):
            await self.admit(consistent=consistent)
            return
        index = self.known_index
        wait_s = self._wait_s()
        if self.flag("consistent") and self.present("stale"):
            reject("Cannot specify ?stale with ?consistent, conflicting semantics.")
        consistent = self.needs_leader() or consistent
        woken = False
        async with self._quorum():
            if index:
                if await catch_up(self.call, index, wait_s):
                    woken = await self._wait_after(index, wait_s, consistent)
                self.call.app.recheck_token(self.call)
            if consistent or self.needs_leader():  # the copy may have aged during the wait
                await self.call.registry.barrier()
        await self.admit(woken=woken and not consistent)

    async def _wait_after(self, index: int, wait_s: float, consistent: bool) -> bool:
        call = self.call
        if call.edition:
            wait_s = editions.wait_s(index, call.view_index, wait_s)
            index = call.store.revision
        key = self._coalescing_key() if is_shareable(call.request) and not consistent else None
        return await wait_for_change(call, call.topics, index, wait_s, key)

    def needs_leader(self) -> bool:
        """Return whether the request has ``?consistent`` or ``?leader``, or the state is older than ``?max_stale=``."""
        if self.flag("consistent") or self.present("leader"):
            return True
        bound = self.param("max_stale")
        return bool(bound) and self.call.registry.staleness_ms() > duration_ms("max_stale", bound)

    def _quorum(self) -> contextlib.AbstractAsyncContextManager[None]:
        """Return a context in which a ``?consistent`` read fails soon after the quorum is lost."""
        return self.call.app.quorum.required() if self.flag("consistent") else contextlib.nullcontext()

    async def admit(self, *, consistent: bool = False, woken: bool = False) -> None:
        """Wait for the read budget, after a read barrier if ``consistent``.

        Every read whose cost grows with the state calls this or :meth:`wait`, once, before it reads the state.
        Exceptions of ``call.app.coalescer.admit`` propagate to :func:`with_plain_errors`.
        """
        call = self.call
        if consistent:
            await call.registry.barrier()
        self.shared = await call.app.coalescer.admit(call.request, self._coalescing_key, woken)
        call.app.recheck_token(call)

    async def wait_until_differs[Version, Result](
        self, known: object, read: Callable[[], tuple[Version, Result]], *watched: Topic
    ) -> tuple[Version, Result]:
        """Call ``read`` until the version that it returns differs from ``known`` or the wait times out.

        This implements blocking queries whose clients track a hash or an event ID instead of a revision.
        """
        clock = asyncio.get_running_loop().time
        end = clock() + self._wait_s()
        self.call.app.coalescer.release(self.shared)  # other requests must not inherit this wait
        self.shared = None
        while True:
            await read_budget.wait_in_lane(self.call.request.path)
            self.call.app.recheck_token(self.call)
            revision, result = self.call.store.revision, read()
            left_s = end - clock()
            if result[0] != known or left_s <= 0 or self.call.registry.waiting.closed:
                return result
            async with self._quorum():
                await wait_for_change(self.call, watched, revision, left_s)

    def _wait_s(self) -> float:
        wait_ms = duration_ms("wait", self.param("wait")) if self.param("wait") else WAIT_MS_DEFAULT
        return min(wait_ms, WAIT_MS_MAX) / 1000

    def _coalescing_key(self) -> Key | None:
        """Return the key under which requests share a response.

        It includes the agent that the client called and the local address, which some responses report. Only responses
        under ``/v1/agent/`` may also depend on the client's address or ``Accept`` header, so that the watchers of a
        service on different hosts still share one, unless their hosts get different addresses.
        """
        request = self.call.request
        if request.method != "GET" or request.transport is None or self.call.edition:
            return None
        call = self.call
        path, _, _ = request.raw_path.partition("?")
        query = ((name, *values) for name, values in self._values.items() if name not in _BLOCKING_PARAMETERS)
        agent = (call.forwarded and call.forwarded.agent, str(request.transport.get_extra_info("sockname")))
        client = (call.caller, request.headers.get(hdrs.ACCEPT)) if request.path.startswith(_AGENT_PATHS) else None
        viewpoint = call.viewpoint if request.path.startswith(_ADDRESS_PATHS) else None
        return ("consul", path, *sorted(query), agent, client, viewpoint, call.access)

    def index(self, *watched: Topic) -> int:
        """Return the ``X-Consul-Index`` of these topics. It is never 0, and never decreases in the same cluster."""
        return max(1, *(self.call.registry.waiting.index(topic) for topic in watched))

    def respond(self, value: object, *watched: Topic, status: int = 200, index: int = 0) -> web.Response:
        """Return a JSON read response. Its index is ``index`` if given, or else that of the watched topics."""
        return self._read_response(_encode(value), index or self.index(*watched), JSON, status)

    async def respond_list(
        self, items: Iterable[object], *watched: Topic, index: int = 0, envelope: Envelope = None
    ) -> web.Response:
        """Return a JSON list as a read response, yielding to other tasks while it is encoded.

        The index is taken before encoding, so a change in the meantime wakes the client's next blocking query. An item
        of ``None`` is omitted; it lets a long scan of skipped items yield too. A caller that has yielded since it read
        the state passes the ``index`` of that read.
        """
        index = index or self.index(*watched)
        parts = [_encode(item) async for item in in_slices(items) if item is not None]
        return self._read_response(_wrap(b"[%b]" % b",".join(parts), envelope), index)

    async def respond_map(
        self, items: Iterable[tuple[str, object] | None], *watched: Topic, index: int = 0, envelope: Envelope = None
    ) -> web.Response:
        """Like :meth:`respond_list`, but return an object from (name, value) pairs. The last duplicate name wins.

        Args:
            index: the index at the start of the read, instead of that of the watched topics.
            envelope: an outer object, and the name of the field in which to nest the result.
        """
        index = index or self.index(*watched)
        encoded = {item[0]: _encode(item[1]) async for item in in_slices(items) if item is not None}
        parts = [b"%b:%b" % (_encode(name), item) async for name, item in in_slices(encoded.items())]
        return self._read_response(_wrap(b"{%b}" % b",".join(parts), envelope), index)

    def respond_bytes(
        self, body: bytes, content_type: str, *watched: Topic, status: int = 200, index: int = 0
    ) -> web.Response:
        """Like :meth:`respond`, but with a raw body."""
        return self._read_response(body, index or self.index(*watched), content_type, status)

    def respond_encoded(self, body: bytes, index: int) -> web.StreamResponse:
        """Return encoded JSON as a read response. It is serialized at once if no later step needs its parts."""
        call = self.call
        is_final = self.shared is None and len(body) <= SINGLE_WRITE_BYTES and "pretty" not in self._values
        if is_final and call.request.method == "GET":
            return call.responses.json(call.request, 200, body, self.read_headers(index))
        return self._read_response(body, index)

    def query_meta(self, index: int, consistency: str = "") -> dict[str, object]:
        """Return the fields that Consul adds to the body of some reads, besides its headers.

        Args:
            consistency: Consul's name for the mode of the read; empty for a transaction, which is never stale.
        """
        has_leader, staleness_ms = self._contact()
        return {
            "Index": index,
            "LastContact": staleness_ms * 1_000_000 if consistency else 0,
            "KnownLeader": has_leader,
            "ConsistencyLevel": consistency,
        }

    def _contact(self) -> tuple[bool, int]:
        """Return whether the data come from a known leader, and their age. A stale site has no known leader."""
        registry = self.call.registry
        if self.site and (stale_ms := self._stale_ms(self.site)) is not None:
            return False, max(stale_ms, registry.staleness_ms())
        return registry.has_leader(), registry.staleness_ms()

    def _read_response(self, body: bytes, index: int, content_type: str = JSON, status: int = 200) -> web.Response:
        return self.call.responses.build(status, body, content_type, self.read_headers(index))

    def read_headers(self, index: int) -> dict[str, str]:
        """Return the headers with which Consul describes the state that it has read."""
        has_leader, staleness_ms = self._contact()
        if self.call.edition:
            index = self.call.view_index
        return {
            INDEX_HEADER: str(index),
            "X-Consul-Knownleader": "true" if has_leader else "false",
            "X-Consul-Lastcontact": str(staleness_ms),
        }

    # Writing

    def respond_empty(self) -> web.StreamResponse:
        """Return 200 without a body, already serialized if the connection stays open."""
        call = self.call
        if call.request.content.is_eof():
            return call.responses.json(call.request, 200, None, _EMPTY_HEADERS)
        return call.responses.build(200, b"", TEXT)

    def respond_bool(self, value: bool) -> web.StreamResponse:
        """Return the ``true`` or ``false`` of a write whose body has been read, already serialized if possible."""
        if "pretty" in self._values:
            return self.respond_json(value)
        return self.call.responses.json(self.call.request, 200, b"true" if value else b"false", {})

    def respond_json(self, value: object, status: int = 200) -> web.Response:
        """Return a JSON response without the index headers of a read."""
        return self.call.responses.build(status, _encode(value), JSON)


def _wrap(body: bytes, envelope: Envelope) -> bytes:
    """Nest an encoded value in its envelope, if there is one."""
    return body if envelope is None else b"%b,%b:%b}" % (_encode(envelope[0])[:-1], _encode(envelope[1]), body)


def filter_items[Item: Mapping[str, Any]](
    predicate: Callable[[Item], bool], items: Iterable[Item | None]
) -> Iterator[Item | None]:
    """Replace the items that do not match with ``None``, so that a long scan can still yield."""
    return (item if item is not None and predicate(item) else None for item in items)


Handler = Callable[[ConsulRequest], Awaitable[web.StreamResponse]]


def with_plain_errors(handler: Handler) -> Callable[[Call], Awaitable[web.StreamResponse]]:
    """Adapt a handler for the route table. Errors become plain text with the status that Consul would use."""

    async def handle(call: Call) -> web.StreamResponse:
        request = None
        try:
            request = ConsulRequest(call)
            request.check_datacenter()
            for name, value in call.parameters.items():
                if not value and name in _REQUIRED_PARAMETERS:
                    reject(f"Missing {_REQUIRED_PARAMETERS[name]} in the path")
            response = await handler(request)
            if not isinstance(response, web.Response):  # already streamed or serialized
                return response
            if request.has("pretty"):
                _indent(response)
            if request.shared is not None:
                index = int(response.headers.get(INDEX_HEADER, 0))
                await call.app.coalescer.publish(request.shared, response, index, call.request)
            return response
        except ResponseReady as ready:
            return ready.response
        except ReadRejected:
            raise  # keeps its 503 and Retry-After
        except ConsulError as rejection:
            return call.responses.build(rejection.status, rejection.text.encode(), TEXT)
        except RegistryError as error:
            status = _STATUS.get(error.status, error.status)
            return call.responses.build(status, problem.plain_text(error), TEXT, problem.headers(error))
        finally:
            if request is not None:
                call.app.coalescer.release(request.shared)

    handle.__doc__ = handler.__doc__
    return handle


def _indent(response: web.Response) -> None:
    """Indent a JSON body as Consul does."""
    if response.content_type == JSON and isinstance(response.body, bytes) and response.body:
        response.body = msgspec.json.format(response.body, indent=4) + b"\n"


_STATUS: Final[Mapping[int, int]] = {401: 403, 503: 500, 504: 500}
"""Consul returns 500 for temporary failures, and its clients retry on that. Its 401 means that ACLs are disabled."""


# Go's conventions for queries, JSON and durations


def _parse_query(raw: str) -> dict[str, list[str]]:
    values: dict[str, list[str]] = {}
    if not raw:
        return values
    parts = [part for part in raw.split("&", limits.QUERY_PARAMETERS_MAX + 1) if part]
    if len(parts) > limits.QUERY_PARAMETERS_MAX:
        reject(f"Too many query parameters: at most {limits.QUERY_PARAMETERS_MAX}")
    is_encoded = "%" in raw or "+" in raw
    for part in parts:
        name, _, value = part.partition("=")
        if is_encoded:
            name, value = unquote_plus(name), unquote_plus(value)
        values.setdefault(name, []).append(value)
    return values


def decode_json(data: bytes) -> Any:
    """Decode JSON. Raises :class:`ConsulError`."""
    if has_too_many_values(data):
        reject(f"Request decode failed: more than {limits.JSON_VALUES_MAX} values")
    try:
        return msgspec.json.decode(data.decode("utf-8-sig"))
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        reject(f"Request decode failed: {error}")


def decode_folded(data: bytes, known: KnownFields | None = None) -> Any:
    """Decode JSON and fold its field names. Raises :class:`ConsulError`, also for a field that is not ``known``."""
    value = decode_json(data)
    if known is not None and (unknown := known.find_unknown(value)):
        reject(f"Request decode failed: {unknown}")
    try:
        return fold_keys(value)
    except RecursionError:
        reject("Request decode failed: nested too deeply")


def decode_object(data: bytes, known: KnownFields | None = None) -> dict[str, Any]:
    """Decode a JSON object with :func:`decode_folded`. Raises :class:`ConsulError`."""
    value = decode_folded(data, known)
    if not isinstance(value, dict):
        reject("Request decode failed: must be a JSON object")
    return value


def local_address(request: ConsulRequest) -> str:
    """Return the local address on which the client reached this node."""
    connection = request.call.request.protocol
    assert isinstance(connection, Connection)
    return connection.local or "127.0.0.1"


# Blocking queries


async def catch_up(call: Call, index: int, wait_s: float) -> bool:
    """Wait until this node has applied ``index``, so that a client's index never goes backwards. Return whether it has.

    An index ahead of the whole cluster comes from elsewhere: from before a new bootstrap, or from Consul itself. Such a
    client must get a response, because Consul clients reset their index when it is lower, but not after an error.

    Raises:
        Unavailable: if the cluster's revision cannot be determined.
    """
    if _reached(call, index):
        return True
    try:
        await wait_for_revision(call, index, min(wait_s, limits.AHEAD_S_MAX))
    except Unavailable:
        await call.registry.barrier()
    return _reached(call, index)


def _reached(call: Call, index: int) -> bool:
    return index <= max(1, call.store.revision)  # revision 0 is reported as index 1


async def wait_for_change(
    call: Call, watched: Sequence[Topic], index: int, wait_s: float, key: Key | None = None
) -> bool:
    """Wait until one of the topics exceeds ``index``. Return false after a timeout, or if one already exceeds it.

    A shutdown ends the wait like a timeout.

    Args:
        key: identifies the response if it can be shared with other requests.

    Raises:
        Unavailable: if this node was removed from the cluster.
        Overloaded: if too many requests are waiting.
        BadRequest: if the client disconnected.
        ResponseReady: if a shared response was sent to the client meanwhile.
    """
    waiting, app = call.registry.waiting, call.app
    future: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
    woken = False
    waiters: list[Waiter] = []
    connection = connection_of(call.request)
    if connection.transport is None:  # it disconnected while queued, so nothing would end the wait
        raise BadRequest("the client disconnected")
    try:
        for topic in watched:
            waiter = waiting.add_waiter(topic, index, future)
            if waiter is None:
                return False
            waiters.append(waiter)
        waiter_set = WaiterSet(waiters)
        with app.long_polls.track(call, waiter_set.close), app.coalescer.subscribe(key, connection, index):
            connection.long_poll = waiter_set
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(wait_s):
                    woken = await future
    finally:
        connection.long_poll = None
        for added in waiters:
            added.close()
    check_open(call, connection)
    return woken
