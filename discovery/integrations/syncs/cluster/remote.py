"""Find a server of a discovery cluster whose state is current, and read from it.

A server is *current* if it answers a strong read. That fails on a node that has lost its quorum, and times out on one
that lags. Reading needs only ``read:NAMESPACE``.
"""

import contextlib
import functools
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import msgspec

from discovery.base.credentials import client_tls
from discovery.base.retry.server_list import ServerList
from discovery.base.system import threads
from discovery.base.text import printable
from discovery.client.http import BodyReader, Client, ContextFactory
from discovery.client.login import Login
from discovery.client.problem import format_problem
from discovery.client.protocol import Response, Unreachable, path, with_query
from discovery.client.servers import to_list
from discovery.client.service_state import parse_default_min_healthy
from discovery.integrations.syncs.engine.model import SourceUnavailable

TIMEOUT_S: Final = 2.0  # longer than an election
PAGE_SIZE: Final = 1000
HISTORY: Final = "x-registry-history"
_SOURCE_REMEDIES: Final = {
    f"--ca-file or {client_tls.CA_VARIABLE}": "--source-ca",
    "expects HTTPS: use ": "expects HTTPS: pass its CA with --source-ca, and use ",
    "send the header Authorization: Bearer TOKEN (CLI: --token-file)": "pass --source-token-file",
}

Json = Mapping[str, Any]
"""An instance as the API returns it."""


class Identity(msgspec.Struct, frozen=True):
    """The properties that distinguish one cluster from another.

    Args:
        site: its datacenter in lower case.
        history: the ID of its sequence of revisions. A restore changes it.
    """

    site: str
    history: str


class Server(msgspec.Struct, frozen=True):
    """A server that was current when it was selected, and the history that it had then."""

    url: str
    history: str


class Remote:
    """The servers of one cluster, and the credentials for them. Any thread may call its methods.

    Args:
        urls: the configured servers, or a list that other clients share.
        token_file: a file that is read for every request, so that the token can be rotated.
        is_source: error messages recommend the ``--source-*`` options instead of those for the local cluster.

    Attributes:
        verify: raises SourceUnavailable if a server belongs to the wrong cluster.
        verified: the identity at the last server that was selected.
    """

    def __init__(
        self,
        urls: Sequence[str] | ServerList,
        token: str | Login = "",
        token_file: Path | None = None,
        tls_context: ContextFactory = client_tls.context,
        is_source: bool = False,
    ) -> None:
        self.servers: Final = to_list(urls, learns=True)
        self._token = token
        # A disk that hangs must not hold up the requests that renew the sync's leases.
        self._token_file = client_tls.TokenFile(token_file, token) if token_file and isinstance(token, str) else None
        self._tls_context = functools.partial(client_tls.promptly, tls_context)
        self.verify: Callable[[Identity], object] = lambda _: None
        self.verified: Identity | None = None
        self._is_source = is_source
        self._read_lock = threading.Lock()
        self._reader: tuple[Client, Server] | None = None

    @property
    def urls(self) -> list[str]:
        """The servers to try."""
        return self.servers.attempts()

    def client(self, url: str, timeout_s: float = TIMEOUT_S) -> Client:
        """Return a new client of one server."""
        if self._token_file is not None:
            self._token = self._token_file()
        return Client(
            self.servers,
            self._token,
            timeout_s,
            tls_context=self._tls_context,
            only=url,
            current_token=self._token_file,
        )

    def send(self, client: Client, target: str, read_body: BodyReader | None = None) -> Response:
        """Send a GET request and return the response, whatever its status. Raises SourceUnavailable."""
        try:
            return client.get(target) if read_body is None else client.send("GET", target, read_body=read_body)
        except Unreachable as error:
            raise self._failure(printable(str(error).partition("\n")[2].strip())) from None

    def _failure(self, reason: str) -> SourceUnavailable:
        if self._is_source:
            for remedy, replacement in _SOURCE_REMEDIES.items():
                reason = reason.replace(remedy, replacement)
        return SourceUnavailable(reason)

    def _get(self, client: Client, target: str) -> Response:
        response = self.send(client, target)
        if not response.ok:
            raise self._failure(str(rejection(response)))
        return response

    def identity(self) -> Identity:
        """Return the identity of the cluster, from the first server that responds. Raises SourceUnavailable."""
        return next(_results(self.urls, self._identity_at))

    def identities(self) -> dict[str, Identity]:
        """Return the identity at each server that responds, by URL. Raises SourceUnavailable if none does."""
        return dict(_results(self.urls, lambda url: (url, self._identity_at(url))))

    def _identity_at(self, url: str) -> Identity:
        with self.client(url) as client:
            return self._identify(client)

    def _identify(self, client: Client) -> Identity:
        response = self._get(client, path("cluster"))
        with parsing(response.server):
            identity = Identity(response.json()["datacenter"].lower(), response.headers[HISTORY])
        if not identity.history:
            raise SourceUnavailable(f"{response.server}: the server has not received the state of its cluster yet")
        return identity

    def select(self, namespace: str, urls: Sequence[str]) -> Server:
        """Return a preferred server if one is current, or else the first to prove it. Raises SourceUnavailable."""
        if urls[0] in self.servers.preferred and len(urls) > 1:
            with contextlib.suppress(SourceUnavailable):
                return self.select(namespace, urls[:1])
        server, self.verified = next(_results(urls, lambda url: self._check(url, namespace)))
        return server

    def current(self, namespace: str, urls: Sequence[str]) -> list[str]:
        """Return all of ``urls`` that are current. Raises SourceUnavailable if none is."""
        return [server.url for server, _ in _results(urls, lambda url: self._check(url, namespace))]

    def _check(self, url: str, namespace: str) -> tuple[Server, Identity]:
        with self.client(url) as client:
            identity = self._identify(client)
            server = Server(url, identity.history)
            self.probe(client, server, namespace)
            self.verify(identity)
            return server, identity

    def probe(self, client: Client, server: Server, namespace: str) -> int:
        """Check that a server is current, and return the revision of the namespace. Raises SourceUnavailable."""
        response = self._strong_read(client, server, path("namespaces", namespace, "services"), {"limit": 1})
        with parsing(server.url):
            return int(response.headers["x-registry-index"])

    def default_min_healthy_ppm(self, url: str, namespace: str, service: str) -> int:
        """Return the cluster's default, which comes with any list that has suspects. Raises SourceUnavailable."""
        target = path("namespaces", namespace, "services", service, "instances")
        with self.client(url) as client:
            response = self._get(client, with_query(target, {"limit": 1, "consistency": "strong"}))
        return parse_default_min_healthy(response.headers)

    def _strong_read(self, client: Client, server: Server, target: str, query: Mapping[str, object]) -> Response:
        response = self._get(client, with_query(target, {**query, "consistency": "strong"}))
        require_history(server, response.headers.get(HISTORY))
        return response

    def instances(self, namespace: str, service: str, timeout_s: float) -> list[Json]:
        """Return the instances of a service as of this call or later. Raises SourceUnavailable."""
        with self._read_lock:
            if self._reader is not None:
                with contextlib.suppress(SourceUnavailable):
                    return self._list(*self._reader, namespace, service, timeout_s)
                self._reader[0].close()
                self._reader = None
            server = self.select(namespace, self.urls)
            self._reader = self.client(server.url), server
            return self._list(*self._reader, namespace, service, timeout_s)

    def _list(self, client: Client, server: Server, namespace: str, service: str, timeout_s: float) -> list[Json]:
        client.timeout_s = timeout_s
        target = path("namespaces", namespace, "services", service, "instances")
        views: list[Json] = []
        after = None
        while True:
            query = {"limit": PAGE_SIZE, "after": after, "consul": "true"}
            response = self._strong_read(client, server, target, query)
            with parsing(server.url):
                page = response.json()
                views += page["instances"]
                if (after := page.get("next")) is None:
                    return views


def rejection(response: Response) -> SourceUnavailable:
    """Return the exception for an error response."""
    return SourceUnavailable(" ".join(format_problem(response).split()))


def require_history(server: Server, history: str | None) -> None:
    """Raise SourceUnavailable if a response is not from the cluster that was verified."""
    if history != server.history:
        raise SourceUnavailable(f"{server.url}: the cluster was restored or replaced")


@contextlib.contextmanager
def parsing(url: str) -> Iterator[None]:
    """Turn the errors of parsing a response into SourceUnavailable."""
    try:
        yield
    except (ValueError, LookupError, TypeError, AttributeError, RecursionError) as error:
        raise SourceUnavailable(
            f"{url}: cannot parse the response ({type(error).__name__}); is it a discovery server?"
        ) from None


def _results[T](urls: Sequence[str], attempt: Callable[[str], T]) -> Iterator[T]:
    """Yield the results as they arrive. All servers are tried at once, so that their timeouts do not add up.

    Raises:
        SourceUnavailable: all attempts failed.
    """

    def run(url: str) -> T | SourceUnavailable:
        try:
            return attempt(url)
        except SourceUnavailable as error:
            return error

    reasons = []
    for outcome in threads.as_completed(run, urls):
        if isinstance(outcome, SourceUnavailable):
            reasons.append(str(outcome))
        else:
            yield outcome
    if len(reasons) == len(urls):
        raise SourceUnavailable("; ".join(sorted(set(reasons))))
