"""A client for the HTTP API of a Consul cluster. Every read is consistent, so a server without a leader fails it."""

import contextlib
import os
import queue
import ssl
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from http import HTTPStatus
from pathlib import Path
from typing import Final

import httpx2
import msgspec

from discovery.base import limits
from discovery.base.credentials import client_tls
from discovery.base.retry.server_list import ServerList
from discovery.base.system import user_files
from discovery.integrations.syncs import source_http
from discovery.integrations.syncs.engine.model import SourceIdentity
from discovery.integrations.syncs.source_http import RequestFailed

TOKEN_VARIABLE: Final = "CONSUL_HTTP_TOKEN"  # noqa: S105
TOKEN_FILE_VARIABLE: Final = "CONSUL_HTTP_TOKEN_FILE"  # noqa: S105
TIMEOUT_S: Final = 30.0  # enough to encode a large catalog
WAIT_S: Final = 30  # the duration of a blocking query
PROBE_INTERVAL_S: Final = 2.0
PROBE_TIMEOUT_S: Final = 5.0
QUERY_GAP_S: Final = 0.2  # between two responses to a watch, so that a busy catalog does not overload the servers
_PROBE_PATH: Final = "/v1/catalog/service/consul"
_AUTHORIZATIONS_MAX: Final = 64  # in one request

Params = Mapping[str, str]


class _Authorization(msgspec.Struct, rename="pascal"):
    allow: bool


class _Server(msgspec.Struct, rename="pascal"):
    id: str = msgspec.field(name="ID", default="")
    datacenter: str = ""


_SERVERS: Final = msgspec.json.Decoder(list[_Server])
_AUTHORIZATIONS: Final = msgspec.json.Decoder(list[_Authorization])


class Response(msgspec.Struct, frozen=True):
    """A response of Consul.

    Args:
        index: its ``X-Consul-Index``, or 0.
        filtered: ACLs have removed some results. Consul reports this from version 1.11, except to anonymous clients.
    """

    status: int
    body: bytes
    index: int
    filtered: bool

    def decode[T](self, decoder: msgspec.json.Decoder[T]) -> T:
        """Decode the body. Raises RequestFailed."""
        try:
            return decoder.decode(self.body)
        except (ValueError, RecursionError) as error:
            raise RequestFailed(f"cannot decode the response of Consul: {error}", self.status) from None


def token_source(file: Path | str | None) -> Callable[[], str]:
    """Return a function that returns the current token, from ``file`` or else from Consul's environment variables.

    Raises:
        user_files.InvalidFile: the file cannot be read now. Later, its previous token applies in that case.
        RequestFailed: the variable is invalid.
    """
    path = file or os.environ.get(TOKEN_FILE_VARIABLE)
    token = user_files.read_token(path) if path else os.environ.get(TOKEN_VARIABLE, "").strip()
    if not (token.isascii() and token.isprintable()):  # the HTTP library would quote it in an error
        raise RequestFailed(f"{TOKEN_VARIABLE} must contain one token and nothing else")
    return client_tls.TokenFile(path or "", token)


class ConsulClient:
    """A client that uses one address until it fails, and then the next. Thread-safe.

    Args:
        urls: servers or agents of one datacenter, as ``http://HOST:PORT`` or ``https://HOST:PORT``.
        tls: returns the TLS context. It is called again after a connection has failed, so that files can be renewed.

    Attributes:
        identity: the datacenter and its servers as of the last probe, once the token has been allowed to read them.
    """

    def __init__(
        self,
        urls: Sequence[str],
        token: Callable[[], str] = lambda: "",
        tls: Callable[[], ssl.SSLContext] = client_tls.verifying_context,
    ) -> None:
        self.identity: SourceIdentity | None = None
        self._servers = ServerList([url.rstrip("/") for url in urls], time.monotonic)
        self._token = token
        self._tls = tls
        self._http = self._connect()

    def _connect(self) -> httpx2.Client:
        has_tls = any(url.startswith("https:") for url in self._servers.urls)
        return source_http.connect(self._tls() if has_tls else None)

    def close(self) -> None:
        """Close all connections."""
        self._http.close()

    def get(
        self, path: str, params: Params | None = None, *, accept: Collection[int] = (), timeout_s: float = TIMEOUT_S
    ) -> Response:
        """Read a percent-encoded ``path``. ``accept`` lists valid statuses other than 200. Raises RequestFailed."""
        return self.request("GET", path, {**(params or {}), "consistent": ""}, accept=accept, timeout_s=timeout_s)

    def request(
        self,
        method: str,
        path: str,
        params: Params | None = None,
        body: object = None,
        *,
        accept: Collection[int] = (),
        timeout_s: float = TIMEOUT_S,
    ) -> Response:
        """Send a request that is safe to repeat, to each address in turn until one responds. Raises RequestFailed.

        A ``body`` that is not bytes is sent as JSON.
        """
        errors = []
        for url in self._servers.order():
            try:
                response = self._send(url, method, path, params, body, accept, timeout_s)
            except RequestFailed as error:
                if error.status in (HTTPStatus.BAD_REQUEST, HTTPStatus.FORBIDDEN, HTTPStatus.REQUEST_ENTITY_TOO_LARGE):
                    raise
                errors.append(error)
                self._servers.failed(url)
                continue
            self._servers.served(url)
            return response
        raise RequestFailed("; ".join(map(str, errors)), errors[0].status)

    def unreadable(self, resources: Sequence[tuple[str, str]], timeout_s: float = TIMEOUT_S) -> list[tuple[str, str]]:
        """Return the resources, such as ``("service", "web")``, that the token may not read. Raises RequestFailed.

        An empty name stands for the default of its kind. Consul can report this from version 1.7.
        """
        denied = []
        for start in range(0, len(resources), _AUTHORIZATIONS_MAX):
            batch = resources[start : start + _AUTHORIZATIONS_MAX]
            body = [{"Resource": resource, "Segment": name, "Access": "read"} for resource, name in batch]
            absent = HTTPStatus.UNAUTHORIZED, HTTPStatus.NOT_FOUND  # ACLs are disabled, or Consul is older
            response = self.request("POST", "/v1/internal/acl/authorize", body=body, accept=absent, timeout_s=timeout_s)
            if response.status in absent:
                break
            results = response.decode(_AUTHORIZATIONS)
            if len(results) != len(batch):
                raise RequestFailed(f"cannot decode the response of Consul: expected {len(batch)} authorizations")
            denied += [resource for resource, result in zip(batch, results, strict=True) if not result.allow]
        return denied

    def watch(
        self, path: str, stopped: threading.Event, params: Params | None = None, *, accept: Collection[int] = ()
    ) -> Iterator[Response]:
        """Yield the result of a read, and again after each change and every :data:`WAIT_S`, until ``stopped`` is set.

        Each result is complete, also when the index has gone backward.

        Raises:
            RequestFailed: no address responds, the cluster has no leader, or it rejects the token.
        """
        servers, index = self._probe(), 0
        while not stopped.is_set():
            blocking = {"index": str(index), "wait": f"{WAIT_S}s"} if index else {}
            pending = self._start(path, {**(params or {}), **blocking}, accept)
            result = None
            while result is None and not stopped.is_set():
                with contextlib.suppress(queue.Empty):
                    result = pending.get(timeout=PROBE_INTERVAL_S)
                if result is None and (current := self._probe()) != servers:
                    servers, index = current, 0  # the query may hang, or wait for an index of a previous cluster
                    break
            if isinstance(result, Exception):
                raise result
            if result is not None:
                index = max(result.index, 1)
                resume_at = time.monotonic() + QUERY_GAP_S
                yield result
                stopped.wait(max(0.0, resume_at - time.monotonic()))

    def _probe(self) -> tuple[str, bytes]:
        """Check the leader and the token, which a blocked query does not. Return the address and the servers."""
        body = self.get(_PROBE_PATH, timeout_s=PROBE_TIMEOUT_S).body
        with contextlib.suppress(msgspec.DecodeError):  # the watch reports a server that is not Consul
            if servers := _SERVERS.decode(body):
                ids = (f"{server.datacenter}/{server.id}" for server in servers if server.id)
                self.identity = SourceIdentity.of(servers[0].datacenter, ids, self._servers.urls)
        return self._servers.order()[0], body

    def _start(self, path: str, params: Params, accept: Collection[int]) -> queue.SimpleQueue[Response | Exception]:
        """Start a read of the current address, and return the queue that gets its result."""
        results: queue.SimpleQueue[Response | Exception] = queue.SimpleQueue()
        url = self._servers.order()[0]

        def run() -> None:
            query = {**params, "consistent": ""}
            try:
                results.put(self._send(url, "GET", path, query, None, accept, WAIT_S + TIMEOUT_S))
            except Exception as error:
                self._servers.failed(url)
                results.put(error)

        threading.Thread(target=run, name="consul-query", daemon=True).start()
        return results

    def _send(
        self,
        url: str,
        method: str,
        path: str,
        params: Params | None,
        body: object,
        accept: Collection[int],
        timeout_s: float,
    ) -> Response:
        token = self._token()
        headers = {b"X-Consul-Token": token.encode()} if token else {}
        content = body if body is None or isinstance(body, bytes) else msgspec.json.encode(body)
        timeout = httpx2.Timeout(timeout_s, connect=min(timeout_s, PROBE_TIMEOUT_S))
        deadline = time.monotonic() + timeout_s
        try:
            with self._http.stream(
                method, url + path, params=params, content=content, headers=headers, timeout=timeout
            ) as response:
                data = source_http.read_body(response, limits.CONSUL_SOURCE_BYTES_MAX, deadline)
        except source_http.FAILURES as error:
            if url.startswith("https:"):
                self._http = self._connect()  # other threads may still use the previous one
            reason = source_http.quote(source_http.describe_error(error, url), token) or "timed out"
            raise RequestFailed(f"cannot reach Consul at {url}: {reason}") from None
        status = response.status_code
        if "X-Registry-History" in response.headers:
            raise RequestFailed(f"{url} is a discovery agent, not Consul; use the address of a Consul server")
        if status != HTTPStatus.OK and status not in accept:
            text = source_http.quote(data[:4096].decode(errors="replace"), token)
            raise RequestFailed(f"Consul at {url} returned {status} for {path}: {text}", status)
        if method == "GET" and response.headers.get("X-Consul-KnownLeader") == "false":
            raise RequestFailed(f"Consul at {url} has no leader", HTTPStatus.INTERNAL_SERVER_ERROR)
        index = response.headers.get("X-Consul-Index", "")
        filtered = response.headers.get("X-Consul-Results-Filtered-By-ACLs") == "true"
        return Response(status, data, int(index) if index.isdecimal() else 0, filtered)
