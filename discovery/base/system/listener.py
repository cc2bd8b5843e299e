"""The HTTP listener on which a helper process, such as the container tracker or a sync, serves health and metrics."""

import asyncio
import contextlib
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping

from aiohttp import web
from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from discovery.base.syntax import inputs
from discovery.base.system import log
from discovery.base.system.loop_lag import LoopLag
from discovery.base.system.tasks import measure_lag

type Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


class _OwnMetrics(Collector):
    """The metrics that every process has."""

    def __init__(self) -> None:
        self._lag = LoopLag()

    async def measure(self, app: web.Application) -> AsyncIterator[None]:
        """Measure the lag while the application runs."""
        task = asyncio.create_task(measure_lag(self._lag))
        yield
        task.cancel()
        await asyncio.wait([task])

    def collect(self) -> Iterator[Metric]:
        text = "Longest delay of the event loop in the last minute"
        yield GaugeMetricFamily("discovery_loop_lag_seconds", text, self._lag.seconds)
        yield CounterMetricFamily("discovery_log_dropped_lines", "Lines that the log did not take", log.queue.dropped)


async def listen(address: str, metrics: Callable[[], bytes], routes: Mapping[str, Handler]) -> web.AppRunner:
    """Serve ``metrics`` at ``/metrics``, and GET on ``routes``, until the returned runner is cleaned up.

    Raises:
        OSError: ``address`` (``IP:PORT``) cannot be bound.
    """
    own = _OwnMetrics()
    registry = CollectorRegistry()
    registry.register(own)

    async def get_metrics(request: web.Request) -> web.Response:
        body = metrics() + generate_latest(registry)
        return web.Response(body=body, headers={"Content-Type": "text/plain; version=0.0.4"})

    app = web.Application()
    app.cleanup_ctx.append(own.measure)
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
