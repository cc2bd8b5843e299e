"""A fake container engine that can hang, drop events and return inconsistent state on demand.

It serves the API paths that the agent uses on a Unix socket, from a dictionary of inspections. It fails the test of any
client that sends a request which might change a real engine.
"""

import asyncio
import json
import time
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from aiohttp import web

from discovery.containers.model.releases import Release
from harness.containers import harmless


class FakeEngine:
    """A fake engine. Use it as an async context manager.

    Attributes:
        containers: the inspections by container id. Tests modify them directly.
        requests: the paths of all requests so far.
        responsive: while it is cleared, all requests hang.
        inspections_released: while it is cleared, inspections read the state but delay their response.
        subscriptions_released: while it is cleared, subscriptions get no response headers and miss all events.
        version_delay_s: how long the response to a request for the version takes.
        tcp_url: the URL of the same API on a loopback port.
        error_statuses: the error status to return, by path.
        overrides: the JSON body to return instead of the normal one, by path.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.url = f"unix://{path}"
        self.containers: dict[str, dict[str, Any]] = {}
        self.requests: list[str] = []
        self.error_statuses: dict[str, int] = {}
        self.overrides: dict[str, Any] = {}
        self.responsive = asyncio.Event()
        self.responsive.set()
        self.inspections_released = asyncio.Event()
        self.inspections_released.set()
        self.subscriptions_released = asyncio.Event()
        self.subscriptions_released.set()
        self.version_delay_s = 0.0
        self.tcp_url = ""
        self._request_lines: list[str] = []
        self._streams: dict[web.StreamResponse, asyncio.Event] = {}
        self._runner: web.AppRunner | None = None

    async def __aenter__(self) -> Self:
        app = web.Application(middlewares=[self._intercept])
        app.router.add_get("/_ping", self._ping)
        app.router.add_get("/version", self._version)
        app.router.add_get("/v1.41/version", self._version)
        app.router.add_get("/v1.41/events", self._events)
        app.router.add_get("/v1.41/containers/json", self._list)
        app.router.add_get("/v1.41/containers/{id}/json", self._inspect)
        self._runner = web.AppRunner(app, access_log=None, shutdown_timeout=0.1)
        await self._runner.setup()
        await web.UnixSite(self._runner, str(self.path)).start()
        await web.TCPSite(self._runner, "127.0.0.1", 0).start()
        self.tcp_url = f"tcp://127.0.0.1:{self._runner.addresses[-1][1]}"
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.responsive.set()
        self.inspections_released.set()
        self.subscriptions_released.set()
        await self.end_streams()
        assert self._runner is not None
        await self._runner.cleanup()
        assert not (others := harmless.others(self._request_lines)), f"these may change an engine: {others}"

    @web.middleware
    async def _intercept(self, request: web.Request, handler: Any) -> web.StreamResponse:
        self._request_lines.append(f"{request.method} {request.path_qs}")
        self.requests.append(request.path.removeprefix("/v1.41"))
        await self.responsive.wait()
        if (status := self.error_statuses.get(self.requests[-1])) is not None:
            return web.json_response({"message": "refused"}, status=status)
        if self.requests[-1] in self.overrides:
            return web.json_response(self.overrides[self.requests[-1]])
        response: web.StreamResponse = await handler(request)
        return response

    def pose_as(self, release: Release) -> None:
        """Describe itself as that release of Docker or Podman does."""
        name = "Podman Engine" if release.product == "Podman" else "Engine"
        self.overrides["/version"] = {"Version": release.version, "ApiVersion": "1.41", "Components": [{"Name": name}]}
        if release.product == "Podman":
            self.overrides["/v4.0.0/libpod/info"] = {"host": {"networkBackend": release.backend}}
        else:
            self.overrides["/info"] = {"FirewallBackend": {"Driver": release.backend}}

    async def _ping(self, request: web.Request) -> web.Response:
        return web.Response(text="OK")

    async def _version(self, request: web.Request) -> web.Response:
        await asyncio.sleep(self.version_delay_s)
        return web.json_response({"Version": "1", "ApiVersion": "1.41", "Components": [{"Name": "Fake"}]})

    async def _list(self, request: web.Request) -> web.Response:
        entries = [
            {
                "Id": id,
                "Names": [inspection["Name"]],
                "Labels": inspection["Config"]["Labels"],
                "State": inspection["State"]["Status"],
            }
            for id, inspection in self.containers.items()
        ]
        return web.json_response(entries)

    async def _inspect(self, request: web.Request) -> web.Response:
        inspection = self.containers.get(request.match_info["id"])
        text = json.dumps(inspection or {"message": "no such container"})
        await self.inspections_released.wait()
        return web.Response(text=text, status=200 if inspection else 404, content_type="application/json")

    async def _events(self, request: web.Request) -> web.StreamResponse:
        await self.subscriptions_released.wait()
        stream = web.StreamResponse()
        stream.content_type = "application/json"
        await stream.prepare(request)
        self._streams[stream] = asyncio.Event()
        try:
            await self._streams[stream].wait()
        finally:
            del self._streams[stream]
        return stream

    # Events

    async def emit(self, action: str, id: str, kind: str = "container", **attributes: str) -> None:
        """Send an event. Container events carry a ``discovery.service`` label."""
        labels = {"discovery.service": "web"} if kind == "container" else {}
        actor = {"ID": id, "Attributes": {**labels, **attributes}}
        event = {"Type": kind, "Action": action, "Actor": actor, "timeNano": time.time_ns()}
        await self.write(json.dumps(event).encode())

    async def write(self, line: bytes) -> None:
        """Send a raw line to all event subscribers."""
        for stream in tuple(self._streams):
            await stream.write(line + b"\n")

    @property
    def listeners(self) -> int:
        """The number of event subscribers."""
        return len(self._streams)

    async def end_streams(self) -> None:
        """Close all event streams, as an engine does when it stops."""
        for closed in self._streams.values():
            closed.set()
        await asyncio.sleep(0)
