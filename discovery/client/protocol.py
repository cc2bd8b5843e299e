"""Requests, responses and operations, shared by the blocking and the asyncio client. Free of I/O.

An *operation* is a generator that yields what it needs (a :class:`Request`, :class:`Stream` or :class:`Sleep`) and
returns its result. A runner performs each of these and sends back the response, or throws :class:`Unreachable`.
"""

import contextlib
import json
import uuid
from collections.abc import Awaitable, Callable, Generator, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final, cast
from urllib.parse import quote, urlencode

from discovery.base.retry.server_list import ServerList

COMMITTED: Final = {"X-Registry-View": "off"}
"""The headers of a read that must not show what only the server's own host knows."""
API: Final = "/api/v1/"
ENCODING_ERRORS: Final = "surrogateescape"  # send non-UTF-8 arguments unchanged, and let the server validate them
FAILOVER_STATUSES: Final = frozenset({429, 502, 503, 504})
"""A request moves to the next server after these statuses, a connection error or a timeout."""
CONNECT_TIMEOUT_S: Final = 2.0
HEARTBEATS_PER_TTL: Final = 3
LINE_BYTES_MAX: Final = 4 * 1024 * 1024  # of one line in a stream; a value of 512 KiB takes about 700 KiB
OUTCOME_UNKNOWN: Final = "the write was sent, but its outcome is unknown"
_CLIENT_NAME: Final = uuid.uuid4().hex[:12]

type Clock = Callable[[], float]
type Route = Callable[[ServerList], Iterable[str]]
"""Chooses the servers that a request tries, in order."""


def new_idempotency_key() -> str:
    """Return a unique key that names this process, so that it is accepted when another has filled the table."""
    return f"client:{_CLIENT_NAME}:{uuid.uuid4().hex}"


class Unreachable(Exception):
    """No server could serve the request.

    Args:
        reason: what failed at each server.
        outcome: what became of a write. It starts the message.
        is_foreign: another program has responded at every server's address.
    """

    def __init__(self, reason: str = "", outcome: str = "", is_foreign: bool = False) -> None:
        super().__init__(f"{outcome}: {reason}" if outcome else reason)
        self.reason = reason
        self.may_be_applied = outcome == OUTCOME_UNKNOWN
        self.is_foreign = is_foreign


@dataclass(frozen=True)
class Response:
    """A complete HTTP response. Header names are lower case.

    Attributes:
        may_be_applied: it is an error, but this attempt at a write, or an earlier one, may have succeeded.
    """

    status: int
    headers: Mapping[str, str]
    body: bytes
    server: str
    may_be_applied: bool = False

    @property
    def ok(self) -> bool:
        """Whether the request succeeded."""
        return 200 <= self.status < 300

    def json(self) -> Any:
        """Parse the body as JSON. Raises :class:`ValueError` if it is invalid."""
        return json.loads(self.body)


@dataclass(frozen=True)
class Request:
    """A request for the first server that can serve it. ``timeout_s`` applies to each server."""

    method: str
    path: str
    body: bytes | None = None
    headers: Mapping[str, str] = field(default_factory=dict)
    timeout_s: float | None = None
    route: Route = ServerList.attempts


@dataclass(frozen=True)
class Stream:
    """A GET request whose successful response is read line by line, until it ends or the connection fails.

    Attributes:
        on_headers: receives the headers of a successful response, and returns whether to read its body.
        on_line: receives each line, and returns whether to continue.
        timeout_s: the time that each server has to start its response.
        quiet_s: the stream ends after this time without data.
    """

    path: str
    on_headers: Callable[[Mapping[str, str]], bool]
    on_line: Callable[[bytes], bool]
    timeout_s: float
    quiet_s: float
    headers: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class Sleep:
    """A pause. It ends early if the runner is woken."""

    seconds: float


type Operation[T] = Generator[Request | Stream | Sleep, Any, T]


def drive[Step, T](operation: Generator[Step, Any, T], perform: Callable[[Step], object]) -> T:
    """Run an operation to its end and return its result."""
    with contextlib.closing(operation):
        try:
            step = next(operation)
            while True:
                try:
                    response = perform(step)
                except Unreachable as error:
                    step = operation.throw(error)
                else:
                    step = operation.send(response)
        except StopIteration as end:
            return cast(T, end.value)


async def drive_async[Step, T](operation: Generator[Step, Any, T], perform: Callable[[Step], Awaitable[object]]) -> T:
    """Like :func:`drive`, with asyncio."""
    with contextlib.closing(operation):
        try:
            step = next(operation)
            while True:
                try:
                    response = await perform(step)
                except Unreachable as error:
                    step = operation.throw(error)
                else:
                    step = operation.send(response)
        except StopIteration as end:
            return cast(T, end.value)


def failing_over_until[T](is_late: Callable[[], bool], operation: Operation[T]) -> Operation[T | None]:
    """Run an operation, but abandon it and return ``None`` if a server fails once ``is_late`` holds."""
    is_abandoned = False

    def shortened(route: Route, servers: ServerList) -> Iterator[str]:
        nonlocal is_abandoned
        for url in route(servers):
            yield url
            if is_late():
                is_abandoned = True
                return

    resume: Callable[[], Request | Stream | Sleep] = partial(next, operation)
    with contextlib.closing(operation):
        while not is_abandoned:
            try:
                step = resume()
            except StopIteration as end:
                return cast(T, end.value)
            if isinstance(step, Request):
                step = replace(step, route=partial(shortened, step.route))
            try:
                response = yield step
                resume = partial(operation.send, response)
            except Unreachable as error:
                resume = partial(operation.throw, error)
    return None


def path(*segments: str) -> str:
    """Return a path under ``/api/v1/``, with each segment percent-encoded."""
    return API + "/".join(quote(segment, safe="", errors=ENCODING_ERRORS) for segment in segments)


def instance_path(key: tuple[str, str, str]) -> str:
    """Return the API path of an instance, given its namespace, service and id."""
    namespace, service, id = key
    return path("namespaces", namespace, "services", service, "instances", id)


def with_query(path: str, query: Mapping[str, object]) -> str:
    """Append the parameters of ``query`` that are not ``None`` to ``path``. A list repeats its parameter."""
    parameters = {name: value for name, value in query.items() if value is not None and value != ()}
    return f"{path}?{urlencode(parameters, doseq=True, errors=ENCODING_ERRORS)}" if parameters else path


def content_type(path: str) -> str:
    """Return the media type of a request body for ``path``."""
    return "application/octet-stream" if path.startswith((f"{API}kv/", f"{API}snapshot")) else "application/json"
