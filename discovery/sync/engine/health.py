"""The health endpoints and metrics of a reconciler."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager

from aiohttp import web
from prometheus_client import generate_latest

from discovery.sync.engine.telemetry import Telemetry
from discovery.system.listener import listen_in_thread


def serve(address: str, telemetry: Telemetry, problems: Callable[[], Sequence[str]]) -> AbstractContextManager[None]:
    """Return a context that serves ``/healthz``, ``/readyz`` and ``/metrics``. Entering it may raise OSError."""

    def stall() -> list[str]:
        return ["the reconciler is not making progress"] if telemetry.stalled() else []

    async def healthz(request: web.Request) -> web.Response:
        return _response(stall())  # an outage of the source or the registry is not a reason for a restart

    async def readyz(request: web.Request) -> web.Response:
        return _response([*stall(), *problems()])

    return listen_in_thread(
        address, lambda: generate_latest(telemetry.metrics), {"/healthz": healthz, "/readyz": readyz}
    )


def _response(problems: Sequence[str]) -> web.Response:
    return web.Response(status=503 if problems else 200, text="\n".join(problems or ["ok"]) + "\n")
