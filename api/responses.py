"""Build responses with the headers that all of them have, and serialize the small ones without aiohttp."""

from collections.abc import Mapping
from typing import Final

from aiohttp import hdrs, web
from multidict import istr

from discovery.api.consul_wire import paths as consul_paths
from discovery.api.http import problem
from discovery.api.http.chunked import is_large
from discovery.api.http.problem import TEXT
from discovery.api.http.raw_response import RawEncoder, has_bytes_body, is_keep_alive
from discovery.api.request.context import HISTORY, JSON, REVISION
from discovery.base.errors import RegistryError, Unauthorized
from discovery.cluster.registry.served import ServedRegistry

CSP: Final = "default-src 'none'; frame-ancestors 'none'"
_NODE: Final = istr("X-Registry-Node")
_NOSNIFF: Final = istr("X-Content-Type-Options")
_CSP: Final = istr("Content-Security-Policy")


class Responses:
    """The responses of one node or edge. Each names the node, and the state that it was in."""

    def __init__(self, registry: ServedRegistry) -> None:
        self._registry: Final = registry
        self._common_headers: Final[dict[str, str]] = {
            _NODE: registry.node_id,
            _NOSNIFF: "nosniff",
            _CSP: CSP,
            hdrs.SERVER: "discovery",
        }
        self.encoder: Final = RawEncoder(self._common_headers)
        self._head_key: object = None  # the inputs of the cached head prefix
        self._head_prefix = b""

    def build(
        self, status: int, body: bytes | None, content_type: str, headers: Mapping[str, str] | None = None
    ) -> web.Response:
        """Return a response with the common headers."""
        all_headers = self._headers(headers)
        if body is not None:
            all_headers.setdefault(hdrs.CONTENT_TYPE, content_type)
        return web.Response(status=status, body=body, headers=all_headers)

    def json(
        self, request: web.BaseRequest, status: int, body: bytes | None, headers: Mapping[str, str]
    ) -> web.StreamResponse:
        """Return a JSON response like :meth:`build`, but already serialized for most clients. For hot paths."""
        if not is_keep_alive(request):
            return self.build(status, body, JSON, headers)
        store = self._registry.store
        key = (status, store.revision, store.history, headers)
        if key != self._head_key:  # thousands of heartbeats arrive between two revisions
            self._head_prefix = self.encoder.head_prefix(status, {**self._state_headers(), **headers})
            self._head_key = key
        return self.encoder.json(self._head_prefix, status, body)

    def stream(self, content_type: str, headers: Mapping[str, str]) -> web.StreamResponse:
        """Return a streamed 200 response with the common headers."""
        return web.StreamResponse(headers={hdrs.CONTENT_TYPE: content_type, **self._headers(headers)})

    def serialized(self, request: web.BaseRequest, response: web.StreamResponse) -> web.StreamResponse:
        """Serialize a small 200 response, which is cheaper than letting aiohttp send it. Return any other as it is."""
        if request.method == "HEAD" or not has_bytes_body(response) or response.status != 200:
            return response
        stays_open = is_keep_alive(request) and request.content.is_eof()
        if not stays_open or is_large(response):
            return response
        return self.encoder.encode(response)

    def problem(self, error: RegistryError) -> web.Response:
        """Return the error as problem+json."""
        return self.build(error.status, problem.body(error), problem.CONTENT_TYPE, problem.headers(error))

    def error(self, request: web.BaseRequest, error: RegistryError) -> web.Response:
        """Return the error in the format of the requested API: Consul clients expect plain text."""
        if request.raw_path.startswith(consul_paths.PREFIX):
            # Consul's 401 means that ACLs are disabled
            status = 403 if isinstance(error, Unauthorized) else error.status
            return self.build(status, problem.plain_text(error), TEXT, problem.headers(error))
        return self.problem(error)

    def raw_problem(self, error: RegistryError) -> bytes:
        """Return the error as a serialized response, for a connection without a valid request."""
        response = self.problem(error)
        body = response.body
        assert isinstance(body, bytes)
        response.headers[hdrs.CONTENT_LENGTH] = str(len(body))
        response.headers[hdrs.CONNECTION] = "close"
        head = "".join(f"{name}: {value}\r\n" for name, value in response.headers.items())
        return f"HTTP/1.1 {error.status} {response.reason}\r\n{head}\r\n".encode() + body

    def _headers(self, extra: Mapping[str, str] | None) -> dict[str, str]:
        headers = self._state_headers() | self._common_headers
        if extra:
            headers.update(extra)
        return headers

    def _state_headers(self) -> dict[str, str]:
        """Return the headers that identify the current state."""
        store = self._registry.store
        return {REVISION: str(store.revision), HISTORY: store.history}
