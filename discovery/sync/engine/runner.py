"""Run one replica of a sync: its reconciler, its tasks and its listener."""

from __future__ import annotations

import contextlib
import signal
import threading
import time
from collections.abc import Callable, Sequence
from typing import Final

from discovery.client.http import Client
from discovery.sync.engine import health
from discovery.sync.engine.model import Owner, Source
from discovery.sync.engine.reconciler import Reconciler
from discovery.sync.engine.settings import Settings
from discovery.sync.engine.tasks import Task, TaskContext
from discovery.sync.engine.telemetry import Telemetry
from discovery.sync.engine.work_queue import WorkQueue

TASK_STOP_S: Final = 5.0  # how long tasks may take to clean up after a signal


class SyncError(Exception):
    """The sync cannot run, or has not converged with ``--once``. The message says why."""


def run(
    owner: Owner, source: Source | None, queue: WorkQueue, tasks: Sequence[Task], settings: Settings, *,
    connect: Callable[[], Client], listen: str = "",
) -> None:  # fmt: skip
    """Run until a signal arrives or, with ``settings.once``, until the work is done. Raises SyncError.

    Args:
        source: ``None`` if only the tasks run.
    """
    stopped = threading.Event()
    with contextlib.ExitStack() as stack:
        client = stack.enter_context(connect())
        reconciler = None if source is None else Reconciler(client, source, queue, owner, settings.ttl_s)
        telemetry = Telemetry(time.monotonic) if reconciler is None else reconciler.telemetry
        contexts = [TaskContext(task, owner.sync, settings, connect(), telemetry) for task in tasks]

        def problems() -> list[str]:
            return [*(reconciler.problems() if reconciler else ()), *(p for task in contexts for p in task.problems())]

        def reconnect() -> None:  # resolve the names again, since one may have led to the wrong host
            client.close()
            client.rotate()

        try:
            if listen:
                stack.enter_context(health.serve(listen, telemetry, problems))
        except OSError as error:
            raise SyncError(f"cannot listen on {listen}: {error.strerror}; change --listen") from error
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, lambda *_: stopped.set())
        if source is not None and reconciler is not None:
            if settings.once:
                raise SyncError("--once and --dry-run are not available yet")
            telemetry.metrics.register(source)
            source.start()
            stack.callback(source.stop)
        threads = [context.start() for context in contexts]
        if reconciler is not None:
            reconciler.run(stopped.is_set, reconnect)
        while any(thread.is_alive() for thread in threads) and not stopped.wait(0.1):
            telemetry.progress()
        for context, thread in zip(contexts, threads, strict=True):
            context.stopped.set()
            thread.join(TASK_STOP_S)
        if settings.once and (remaining := problems()):
            raise SyncError(f"the sync has not converged: {'; '.join(remaining)}")
