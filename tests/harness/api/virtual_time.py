"""A registry in virtual time whose real API a synchronous client calls without a socket."""

import asyncio
import io
import re
from collections.abc import Callable, Mapping
from contextlib import closing
from dataclasses import replace
from typing import Any, Final
from urllib.parse import unquote

import uvloop

from discovery.api.app import ApiSettings
from discovery.api.request.senders import NEW_PROCESS
from discovery.base import errors, model
from discovery.base.command import Command, Failure, Register, Revoke, TxnDone, Written
from discovery.client.protocol import API, Response
from discovery.cluster.store import Outcome
from discovery.cluster.store.failure_text import to_exception
from harness.api.registry import MemoryRegistry
from harness.api.server import make_server

PAGE_SIZE: Final = 2  # smaller than any client's limit, so that lists are paginated
_ERRORS: Final = {
    400: errors.InvalidInput,
    403: errors.Forbidden,
    412: errors.PreconditionFailed,
    503: errors.NotApplied,
}
_INSTANCE_WRITE: Final = re.compile(r"POST registrations|(PUT|DELETE) namespaces/.*/instances/")


class _Pipe(asyncio.Transport):
    """A connection to the HTTP server that exists only in memory."""

    version = "1.1"

    def __init__(self, server: asyncio.Protocol) -> None:
        super().__init__({"peername": ("127.0.0.1", 40_000), "sockname": ("127.0.0.1", 8500)})
        self._server = server
        self._received = b""
        server.connection_made(self)

    def send(self, method: str, target: str, body: bytes, headers: str = "") -> asyncio.Future[Response]:
        self._response: asyncio.Future[Response] = asyncio.get_running_loop().create_future()
        head = (
            f"{method} {target} HTTP/{self.version}\r\nHost: 127.0.0.1\r\n{headers}Content-Length: {len(body)}\r\n\r\n"
        )
        self._server.data_received(head.encode() + body)
        return self._response

    def write(self, data: Any) -> None:
        self._received += data
        head, _, body = self._received.partition(b"\r\n\r\n")
        status_line, *lines = head.decode().split("\r\n")
        headers = {name.lower(): value for name, _, value in (line.partition(": ") for line in lines)}
        if self.is_complete(headers, body):
            self._received = b""
            self._response.set_result(Response(int(status_line.split()[1]), headers, body, ""))

    def is_complete(self, headers: Mapping[str, str], body: bytes) -> bool:
        return len(body) >= int(headers.get("content-length", 0))

    def is_closing(self) -> bool:
        return False

    def close(self) -> None:
        asyncio.get_running_loop().call_soon(self._server.connection_lost, None)


class _WatchPipe(_Pipe):
    """A connection whose response ends once its watch has caught up. HTTP/1.0 keeps the body free of chunks."""

    version = "1.0"

    def is_complete(self, headers: Mapping[str, str], body: bytes) -> bool:
        return super().is_complete(headers, body) if "content-length" in headers else b'"synced"' in body


class TimedRegistry(MemoryRegistry):
    """A registry whose leases expire as a test advances ``now``. It owns an event loop, so call :meth:`close`.

    Attributes:
        now: the virtual time in seconds.
        deadlines: when each lease expires, oldest lease first.
        failures: the status to return, by request prefix (``PUT leases``). The prefix of an instance's ``PUT`` also
            fails that item of a bulk registration.
        write_s: the time that a request to write instances takes.
        after_write: called after each command.
        after_request: called with each request that was served.
    """

    def __init__(self) -> None:
        self.now = self.write_s = 0.0
        self.deadlines: dict[int, float] = {}
        self.failures: dict[str, int] = {}
        self.after_write: Callable[[], object] = lambda: None
        self.after_request: Callable[[str], object] = lambda request: None
        self._reads: dict[tuple[str, int], Response] = {}
        super().__init__()
        self.loop = uvloop.new_event_loop()
        self.loop.run_until_complete(self._connect())

    async def _connect(self) -> None:
        self._server = make_server(self, ApiSettings())
        self._pipe = _Pipe(self._server())

    def close(self) -> None:
        """Stop the server and the event loop."""
        self._server.pre_shutdown()
        self.loop.run_until_complete(self._server.shutdown(1))
        for task in asyncio.all_tasks(self.loop):  # a strong watch starts one
            task.cancel()
        self.loop.run_until_complete(asyncio.sleep(0))
        self.loop.close()

    def send(
        self,
        method: str,
        path: str,
        body: bytes | None,
        read_body: Callable[[Any], bytes] | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> Response:
        """Serve one request, unless ``failures`` has a status for it. A watch needs ``read_body``."""
        self.expire()
        request = f"{method} {unquote(path.removeprefix(API).partition('?')[0])}?"
        if (status := self._failure(request)) != 200:
            return Response(status, {}, b'{"detail": "refused"}', "")
        if _INSTANCE_WRITE.match(request):
            self.now += self.write_s
        if read_body is not None:
            response = self.loop.run_until_complete(self._watch(path))
            response = replace(response, body=read_body(io.BytesIO(response.body))) if response.ok else response
        else:
            announcement = f"{NEW_PROCESS}: true\r\n" if str(NEW_PROCESS) in (headers or {}) else ""
            response = self._read(path) if method == "GET" else self._serve(method, path, body or b"", announcement)
        self.after_request(request)
        return response

    def _read(self, path: str) -> Response:
        """Repeat the API's response until the next command, because most requests are the polls of an idle client."""
        if (key := (path, self.level)) not in self._reads:
            self._reads[key] = self._serve("GET", re.sub(r"\blimit=\d{2,}", f"limit={PAGE_SIZE}", path), b"")
        return self._reads[key]

    def _serve(self, method: str, target: str, body: bytes, headers: str = "") -> Response:
        response = self.loop.run_until_complete(self._exchange(method, target, body, headers))
        assert response.status != 500, response.body
        return response

    async def _exchange(self, method: str, target: str, body: bytes, headers: str = "") -> Response:
        return await self._pipe.send(method, target, body, headers)

    async def _watch(self, target: str) -> Response:
        with closing(_WatchPipe(self._server())) as pipe:
            return await pipe.send("GET", target, b"")

    def _failure(self, request: str) -> int:
        return next((status for prefix, status in self.failures.items() if request.startswith(prefix)), 200)

    def apply(self, command: Command) -> Any:
        """Apply a command, and raise its failure."""
        if isinstance(result := super().apply(command), Failure):
            raise to_exception(result)
        return result

    async def write(self, command: Command, **options: Any) -> Written | TxnDone:
        if isinstance(command, Register):
            spec = command.instance
            status = self._failure(f"PUT namespaces/{spec.namespace}/services/{spec.service}/instances/{spec.id}?")
            if status != 200:
                raise _ERRORS[status]("refused")
        return await super().write(command, **options)

    def _applied(self, outcome: Outcome) -> None:
        super()._applied(outcome)
        self._reads.clear()
        for effect in outcome.leases:
            if effect.kind == "started":
                self.deadlines[effect.id] = self.now + effect.ttl_ms / 1000
            elif effect.kind == "gone":
                del self.deadlines[effect.id]
        self.after_write()

    def _renew(self, id: int) -> model.Lease | None:
        if (lease := super()._renew(id)) is not None:
            self.deadlines[id] = self.now + lease.ttl_ms / 1000
        return lease

    def revoke(self, lease: int) -> None:
        """End a lease."""
        self.apply(Revoke(lease))

    def expire(self) -> None:
        """End the leases that are due."""
        for lease in [lease for lease, deadline in self.deadlines.items() if deadline <= self.now]:
            self.revoke(lease)

    def pods(self, service: str = "web", namespace: str = "default") -> list[str]:
        """Return the IDs of a service's instances without the prefix that names their Kubernetes cluster."""
        return sorted(id.partition(":")[2] for id in self.store.instances(namespace, service))

    def settings(self, service: str = "web") -> model.Service:
        """Return a service's settings, or the defaults."""
        record = self.store.service("default", service)
        return record.spec if record else model.Service("default", service)
