"""Route each request to its handler, and turn every error into a response.

There is no middleware chain. :meth:`Dispatcher.handle` does everything that all requests need, because at 10,000
heartbeats a second each microsecond costs 1% of a core.
"""

import contextlib
import logging
from collections.abc import Callable
from functools import partial
from typing import Final

from aiohttp import EMPTY_PAYLOAD, hdrs, web

from discovery.api.admission import Admission
from discovery.api.consul_wire import paths as consul_paths
from discovery.api.edge.routes import KeyReads, is_key_read
from discovery.api.http import problem, read_budget
from discovery.api.http.body import read_body
from discovery.api.http.chunked import Transfers, is_large
from discovery.api.http.compression import Compressor
from discovery.api.http.problem import TEXT, BadRequest, ReadRejected
from discovery.api.http.request_guard import UnknownHost
from discovery.api.http.server import connection_of
from discovery.api.refusal_notes import RefusalNotes
from discovery.api.request import edge_level, local_reads, member_news
from discovery.api.request.application import Application
from discovery.api.request.context import CLIENT, IDEMPOTENCY_KEY, LEVEL, Call
from discovery.api.request.facts import Fact
from discovery.api.request.reads import ReadPipeline
from discovery.api.request.router import Endpoint, Route, Router
from discovery.api.responses import Responses
from discovery.api.schema.codec import reject
from discovery.base import limits
from discovery.base.errors import Forbidden, MethodNotAllowed, NotFound, RegistryError, Unauthorized
from discovery.cluster.registry import forwarded, unconfirmed
from discovery.cluster.registry.metrics import HttpCounters

logger: Final = logging.getLogger(__name__)


class Dispatcher:
    """Takes each request from its connection through admission and authorization to its handler.

    Args:
        key_reads: where an edge reads the keys that it has no copy of; ``None`` on a node.
    """

    def __init__(
        self,
        app: Application[Call],
        router: Router,
        admission: Admission,
        responses: Responses,
        key_reads: KeyReads | None,
        refusal_notes: RefusalNotes,
        now: Callable[[], float],
    ) -> None:
        self._app: Final = app
        self._router: Final = router
        self._admission: Final = admission
        self._responses: Final = responses
        self._key_reads: Final = key_reads
        self._refusal_notes: Final = refusal_notes
        self._now: Final = now
        self._reads: Final = ReadPipeline(app.coalescer, Compressor(), responses.encoder)
        self.transfers: Final = Transfers()
        self.counters: Final = HttpCounters()
        self.reads_rejected = 0

    async def handle(self, request: web.BaseRequest) -> web.StreamResponse:
        """Handle one request. Raises nothing but CancelledError."""
        started = self._now()
        route_name = "unmatched"
        response: web.StreamResponse
        is_forwarded = CLIENT in request.headers
        try:
            if request.protocol.writing_paused:
                await _drain(request)
            path, query = self._admission.target(request, is_forwarded, started)

            match = self._router.match(path)
            if match is None:
                response = self._no_route(request.method, path, query)
            else:
                route, parameters = match
                route_name = route.name
                if is_forwarded:
                    if LEVEL in request.headers:  # an edge omits it when it relays a request that it does not trust
                        edge_level.require_floor(request.headers[LEVEL])
                    with forwarded.serving(forwarded.ForwardedRequest(started, connection_of(request).is_abandoned)):
                        response = await self._dispatch(request, route, parameters, query)
                    self._app.watches.hurry(request.remote)  # the edge responds once its copy shows the result
                else:
                    response = await self._dispatch(request, route, parameters, query)
        except RegistryError as error:
            if isinstance(error, ReadRejected):
                self.reads_rejected += 1
            if route_name == "unmatched":
                await self._note_early_refusal(request, error)
            response = self._responses.error(request, error)
            if isinstance(error, UnknownHost):
                response.force_close()
        except Exception as error:
            logger.exception("internal error in a request handler; please report it", extra={"route": route_name})
            response = self._responses.error(request, problem.internal_error(error))

        if response.status >= 500 and route_name != "readyz" and self._admission.callers.uses_balancer(request):
            response.force_close()  # the client can get to another node only with a new connection
        self.counters.count(route_name, request.method, response.status, self._now() - started)
        return response

    async def _dispatch(
        self, request: web.BaseRequest, route: Route, parameters: dict[str, str], query: str
    ) -> web.StreamResponse:
        """Admit and authorize a request, run its handler, and choose how to send the response."""
        method = request.method
        endpoint = route.methods.get("GET" if method == "HEAD" else method)
        if endpoint is None or (endpoint.kind == "stream" and method == "HEAD"):
            if method == "OPTIONS":
                return await self._options(request, route, parameters, query)
            return self._method_not_allowed(request, route)
        call = Call(self._app, request, parameters, query)
        await self._admission.admit(call, route, endpoint)

        authorizer = self._admission.authorizer
        end_token_checks = None
        try:
            if CLIENT in request.headers:
                authorizer = await self._admission.admit_forwarded(call)
            if authorizer is not None:
                await authorizer.authorize(call, endpoint)
                if method != "GET" and not call.registry.has_leader():  # this node may have missed a revocation
                    end_token_checks = unconfirmed.begin(partial(authorizer.recheck, call.access))

            response = await self._run_handler(call, route, endpoint, query)
        except NotFound as error:
            response = self._responses.error(request, error)
        except RegistryError as error:
            if authorizer is not None and isinstance(error, Unauthorized | Forbidden):
                authorizer.log_denial(call, error)
            await self._refusal_notes.note(call, route, endpoint, error)
            raise
        finally:
            if end_token_checks is not None:
                end_token_checks()
            if self._key_reads is not None:
                self._key_reads.finish(call)

        if member_news.HEADER in request.headers and endpoint.permission != "open":
            self._app.member_news.add(request, call.access, response)
        if endpoint.permission == "read" and method != "HEAD" and is_large(response):
            return await self.transfers.send(request, response)
        if route.foreign_api:  # native handlers serialize their own responses
            return self._responses.serialized(request, response)
        return response

    async def _note_early_refusal(self, request: web.BaseRequest, error: RegistryError) -> None:
        """Note a refusal that came before the routing, such as that of an unknown ``Host``."""
        path, _, query = request.raw_path.partition("?")
        with contextlib.suppress(RegistryError):  # the path may be invalid too
            if match := self._router.match(path):
                route, parameters = match
                if endpoint := route.methods.get(request.method):
                    await self._refusal_notes.note(Call(self._app, request, parameters, query), route, endpoint, error)

    async def _run_handler(self, call: Call, route: Route, endpoint: Endpoint, query: str) -> web.StreamResponse:
        """Prepare what the handler of an authorized request needs, and run it."""
        if self._key_reads is not None and is_key_read(call):
            endpoint = self._key_reads.start(endpoint, call)
        if self._app.view.edition:  # this host knows of changes that the cluster lacks
            call.edition = local_reads.edition_for(call)

        if endpoint.kind in ("read", "stream"):
            return await self._reads.respond(call, endpoint)
        if endpoint.kind == "write":
            if query or IDEMPOTENCY_KEY in call.request.headers:
                _check_write_options(call)
            if call.request.content is not EMPTY_PAYLOAD and not endpoint.streams_body:
                await self._read_body(call, endpoint)
        elif route.name == "metrics":
            await read_budget.wait_in_lane(route.name)
        response: web.StreamResponse = await endpoint.handler(call)
        return response

    def _no_route(self, method: str, path: str, query: str) -> web.Response:
        if method == "OPTIONS" and path == "*":  # the server as a whole (RFC 9110 section 9.3.7)
            return self._responses.build(204, None, "", {hdrs.ALLOW: "DELETE, GET, HEAD, OPTIONS, POST, PUT"})
        if method in ("GET", "HEAD"):  # a write is not redirected, because curl -f takes a 301 for success
            if redirect := consul_paths.redirect(path, query):  # like Consul, for a base URL with a trailing slash
                return self._responses.build(301, b"", TEXT, redirect)
            # Relative links would break below /ui/. The redirect is relative too, for a proxy that adds a prefix.
            if path in ("/ui/", "/docs/"):
                return self._responses.build(302, None, "", {hdrs.LOCATION: ".." + path.removesuffix("/")})

        suggestion = self._router.nearest(path)
        hint = f"did you mean {suggestion}? " if suggestion else "the API is under /api/v1. "
        raise NotFound(f"no such path; {hint}See /docs for all paths")

    async def _options(
        self, request: web.BaseRequest, route: Route, parameters: dict[str, str], query: str
    ) -> web.Response:
        """List the methods of a route. A health route adds its status, because HAProxy probes with OPTIONS."""
        status = 204
        if "GET" in route.methods and Fact.REPORTS_HEALTH in route.methods["GET"].facts:
            try:
                response = await self._dispatch(request.clone(method="HEAD"), route, parameters, query)
            except RegistryError as error:
                response = self._responses.error(request, error)
            status = response.status
        return self._responses.build(status, None, "", {hdrs.ALLOW: route.allow})

    def _method_not_allowed(self, request: web.BaseRequest, route: Route) -> web.Response:
        response = self._responses.error(request, MethodNotAllowed(f"{route.pattern} allows only {route.allow}"))
        response.headers[hdrs.ALLOW] = route.allow
        return response

    async def _read_body(self, call: Call, endpoint: Endpoint) -> None:
        call.body = await read_body(self._app.bodies, call.request, endpoint.body_max or limits.HTTP_BODY_BYTES_MAX)
        takes_body = endpoint.body is not None or endpoint.body_max
        if call.body and not takes_body and call.body.strip() not in (b"", b"{}", b"null"):
            reject("body", "must be empty for this endpoint")


def _check_write_options(call: Call) -> None:
    visible = call.option("visible")
    if visible is not None and visible != "cluster":
        reject("visible", "must be cluster", visible)
    call.idempotency_key()  # reject an invalid key even on endpoints that do not store it


async def _drain(request: web.BaseRequest) -> None:
    """Wait until the client has read the earlier responses on this connection."""
    try:
        await request.writer.drain()
    except ConnectionError:
        raise BadRequest("the client disconnected") from None
