"""The HTTP listener on which a helper process, such as the container tracker or a sync, serves health and metrics."""

import asyncio
import contextlib
import threading
from collections.abc import Awaitable, Callable, Iterator, Mapping

from aiohttp import web

from discovery.base.syntax import inputs

type Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


async def listen(address: str, metrics: Callable[[], bytes], routes: Mapping[str, Handler]) -> web.AppRunner:
    """Serve ``metrics`` at ``/metrics``, and GET on ``routes``, until the returned runner is cleaned up.

    Raises:
        OSError: ``address`` (``IP:PORT``) cannot be bound.
    """

    async def get_metrics(request: web.Request) -> web.Response:
        return web.Response(body=metrics(), headers={"Content-Type": "text/plain; version=0.0.4"})

    app = web.Application()
    app.add_routes(web.get(path, handler) for path, handler in {"/metrics": get_metrics, **routes}.items())
    probes = routes.keys() & {"/healthz", "/readyz"}
    app.add_routes(web.options(path, routes[path]) for path in probes)  # HAProxy's default method
    runner = web.AppRunner(app, access_log=None, handle_signals=False, shutdown_timeout=1.0)
    await runner.setup()
    try:
        await web.TCPSite(runner, *inputs.split_host_port(address)).start()
    except OSError:
        await runner.cleanup()
        raise
    return runner


@contextlib.contextmanager
def listen_in_thread(address: str, metrics: Callable[[], bytes], routes: Mapping[str, Handler]) -> Iterator[None]:
    """Run :func:`listen` in a thread, for a process that has no event loop."""
    with contextlib.closing(asyncio.new_event_loop()) as loop:
        runner = loop.run_until_complete(listen(address, metrics, routes))
        thread = threading.Thread(target=loop.run_forever, name="listener", daemon=True)
        thread.start()
        try:
            yield
        finally:
            loop.call_soon_threadsafe(loop.stop)
            thread.join()
            loop.run_until_complete(runner.cleanup())
