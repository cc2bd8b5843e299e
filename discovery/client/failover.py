"""Decide which server gets a request next, with which token, and when the request ends. Free of I/O.

A request moves to the next server after a connection error, a timeout, a result from another program, or status 429,
502, 503 or 504. The blocking and the asyncio transport drive these generators. They perform each :class:`Attempt`, and
send back its response, or the reason why there was none.
"""

import contextlib
from collections.abc import Callable, Generator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from http import HTTPStatus
from typing import Any, Final, NamedTuple, cast

from discovery.base.retry.server_list import InvalidServer, ServerList
from discovery.client.login import Login
from discovery.client.protocol import (
    API,
    FAILOVER_STATUSES,
    OUTCOME_UNKNOWN,
    Request,
    Response,
    Sleep,
    Stream,
    Unreachable,
)

_UNEXAMINED_STATUSES: Final = frozenset({401, 403, 429})  # a server sends these before it looks up an idempotency key
_REGISTRY_PATHS: Final = (API, "/v1/")  # `/healthz` is also asked of syncs and trackers
_FOREIGN: Final = (
    "it is not a discovery server; check the address and the port, and that any proxy passes on the X-Registry headers"
)

type Failures = Sequence[tuple[str, Response | str]]
"""The URL of each server that was tried, with its error response or the reason why it sent none."""
type Steps[T] = Generator[Attempt | Sleep, Any, T]


def are_foreign(failures: Failures) -> bool:
    """Return whether another program has responded at every server's address."""
    return bool(failures) and all(result == _FOREIGN for _, result in failures)


class Attempts:
    """The attempts of one request at its servers, which together decide what is known about a write."""

    def __init__(self, method: str, path: str, headers: Mapping[str, str]) -> None:
        self._is_write = method not in ("GET", "HEAD") and path != f"{API}login"  # a login only precedes a request
        self._has_key = "Idempotency-Key" in headers
        self._is_for_registry = path.startswith(_REGISTRY_PATHS)
        self._sent = 0
        self._refused = 0

    def sending(self) -> None:
        """Record that a connection is open, and that the request starts to leave."""
        self._sent += 1

    def refused(self) -> None:
        """Record that the last attempt has certainly had no effect."""
        self._refused += 1

    def check_origin(self, status: int, headers: Mapping[str, str]) -> None:
        """Raise InvalidServer if the head of a response would pass as a result, but no node or edge has sent it.

        Other errors keep their meaning, because a proxy in front of a server may refuse a request itself.
        """
        is_result = 200 <= status < 300 or status == HTTPStatus.NOT_FOUND
        if not is_result or not self._is_for_registry:
            return
        if any(name.startswith("x-registry-") for name in headers):
            return
        if status == HTTPStatus.NOT_FOUND:
            self.refused()  # a success stays unknown: a proxy may have passed the write on, and removed the headers
        raise InvalidServer(_FOREIGN)

    def answered(self, response: Response) -> None:
        """Record the response to the last attempt. Unlike a server, a proxy may send 503 after it has forwarded it."""
        is_not_applied = response.status == 503 and b'"/problems/' in response.body
        if is_not_applied or 300 <= response.status < 500:
            self.refused()

    @property
    def outcome(self) -> str:
        """What became of a write that no server has confirmed. It is empty for a read."""
        if not self._is_write:
            return ""
        if self._sent > self._refused:
            return OUTCOME_UNKNOWN
        return "the write was not applied" if self._sent else "the write was not sent"

    def final(self, response: Response) -> Response:
        """Return the response that ends the request, with ``may_be_applied`` set."""
        if response.ok or self.outcome != OUTCOME_UNKNOWN:
            return response
        # If an earlier attempt with this key had succeeded, the server would have repeated its result.
        if self._has_key and response.status < 500 and response.status not in _UNEXAMINED_STATUSES:
            return response
        return replace(response, may_be_applied=True)


class Attempt(NamedTuple):
    """A request for one server. ``headers`` replace those of ``request``, and ``record`` must learn of its progress."""

    url: str
    request: Request | Stream
    headers: Mapping[str, str]
    record: Attempts


class Failover:
    """The way of requests through a list of servers.

    Args:
        give_up: ends a request that no server could serve, by raising Unreachable or by choosing one of the responses.
            It also gets :attr:`Attempts.outcome`.
        only: the one server of the list to use, or empty.
        is_aborted: whether the caller has interrupted the transport. A failure is then no fault of the server.
    """

    def __init__(
        self,
        servers: ServerList,
        give_up: Callable[[Failures, str], Response],
        only: str = "",
        is_aborted: Callable[[], bool] = lambda: False,
    ) -> None:
        self._servers = servers
        self._give_up = give_up
        self._only = only
        self._is_aborted = is_aborted

    def send(
        self,
        request: Request | Stream,
        read_token: Callable[[], str] = lambda: "",
        failover_on: frozenset[int] = FAILOVER_STATUSES,
    ) -> Steps[Response]:
        """Send a request to the first server that can serve it. ``read_token`` returns the current token, if any."""
        if isinstance(request, Request):
            method, route = request.method, request.route
        else:
            method, route = "GET", ServerList.attempts
        record = Attempts(method, request.path, request.headers)
        failures = []
        urls = [self._only] if self._only else route(self._servers)
        for url in urls:
            token = read_token()
            result: Response | str = yield self._attempt(url, request, token, record)
            is_refused = isinstance(result, Response) and result.status == HTTPStatus.UNAUTHORIZED
            # A daemon that restarts replaces its token file, perhaps while this request was on its way.
            if is_refused and (current := read_token()) != token:
                result = yield self._attempt(url, request, current, record)
            if isinstance(result, Response) and result.status not in failover_on:
                return record.final(result)
            failures.append((url, result))
            if not self._is_aborted():
                self._servers.failed(url)
        return record.final(self._give_up(failures, record.outcome))

    def send_logged_in(
        self, request: Request | Stream, login: Login, timeout_s: float, failover_on: frozenset[int] = FAILOVER_STATUSES
    ) -> Steps[Response]:
        """Like :meth:`send`, with the token of a login. The steps include the login's own requests and pauses."""
        with contextlib.closing(login.authorize(timeout_s)) as operation:
            resume: Callable[[], Request | Sleep | str] = partial(next, operation)
            while True:
                try:
                    step = resume()
                except StopIteration as end:
                    return cast(Response, end.value)
                try:
                    response = yield from self._perform(step, request, failover_on)
                    resume = partial(operation.send, response)
                except Unreachable as error:
                    resume = partial(operation.throw, error)

    def _perform(
        self, step: Request | Sleep | str, request: Request | Stream, failover_on: frozenset[int]
    ) -> Steps[Response | None]:
        """Perform a step of :meth:`Login.authorize`."""
        if isinstance(step, str):  # the token for the caller's request
            return (yield from self.send(request, lambda: step, failover_on))
        if isinstance(step, Request):
            return (yield from self.send(step))
        yield step
        return None

    def _attempt(self, url: str, request: Request | Stream, token: str, record: Attempts) -> Attempt:
        headers = {**self._servers.request_headers(), **request.headers}
        if token:
            headers["Authorization"] = f"Bearer {token}"
        return Attempt(url, request, headers, record)
