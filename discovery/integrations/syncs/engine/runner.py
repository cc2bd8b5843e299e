"""Run one replica of a sync: its reconciler, its tasks and its listener."""

import contextlib
import gc
import signal
import sys
import threading
import time
from collections.abc import Callable, Sequence
from typing import Final

import msgspec
from aiohttp import web
from prometheus_client import generate_latest

from discovery.base.system import log
from discovery.base.system.listener import listen_in_thread
from discovery.base.system.process import SignalFlag
from discovery.client.http import Client
from discovery.integrations.syncs.engine.model import Key, Owner, RunSettings
from discovery.integrations.syncs.engine.plan import DeleteInstance, PutInstance, Write
from discovery.integrations.syncs.engine.reconciler import Reconciler
from discovery.integrations.syncs.engine.registry import PermanentError, RequestPool, TemporaryError
from discovery.integrations.syncs.engine.source import Source
from discovery.integrations.syncs.engine.source_status import SourceConflict
from discovery.integrations.syncs.engine.tasks import Task, TaskContext
from discovery.integrations.syncs.engine.telemetry import Telemetry
from discovery.integrations.syncs.engine.work_queue import WorkQueue
from discovery.integrations.syncs.engine.writer import WRITE_LABELS

TASK_STOP_S: Final = 5.0  # how long tasks may take to clean up after a signal
PATIENCE_S: Final = 5.0  # how long --once waits for a failure to end
PROBLEMS_SHOWN_MAX: Final = 20
_GC_THRESHOLD: Final = 50_000  # a listing allocates several containers per record, and none is in a cycle
_TICK_S: Final = 0.05
_INTERRUPTED: Final = "interrupted by a signal"


class SyncError(Exception):
    """The sync cannot run, or has not converged with ``--once``. The message says why."""


def run(
    owner: Owner,
    source: Source | None,
    queue: WorkQueue,
    tasks: Sequence[Task],
    settings: RunSettings,
    *,
    connect: Callable[[], Client],
    listen: str = "",
) -> None:
    """Run until a signal arrives or, with ``settings.once``, until the work is done. Raises SyncError.

    Args:
        source: ``None`` if only the tasks run.
    """
    stopped = SignalFlag()
    with contextlib.ExitStack() as stack:
        stack.callback(gc.set_threshold, *gc.get_threshold())
        gc.set_threshold(_GC_THRESHOLD)
        replica = None if source is None else _Replica(owner, source, queue, settings, connect, stack, stopped)
        telemetry = replica.reconciler.telemetry if replica else Telemetry(time.monotonic, has_reconciler=False)
        contexts = [TaskContext(task, owner.sync, settings, connect(), telemetry) for task in tasks]

        def task_problems() -> list[str]:
            return [problem for context in contexts for problem in context.problems()]

        def readiness() -> list[str]:
            return [*(replica.reconciler.problems() if replica else ()), *task_problems()]

        try:
            if listen:
                stack.enter_context(_serve(listen, telemetry, readiness))
        except OSError as error:
            raise SyncError(f"cannot listen on {listen}: {error.strerror}; change --listen") from error
        stopped.set_on(signal.SIGTERM, signal.SIGINT)
        threads = [context.start() for context in contexts]

        def has_tasks() -> bool:
            return any(thread.is_alive() for thread in threads)

        try:
            problems = replica.run(has_tasks) if replica else []
            while settings.once or replica is None:
                telemetry.progress()
                if not has_tasks() or stopped.is_set_after(_TICK_S):
                    break
        except SourceConflict as error:
            _stop_tasks(contexts, threads)  # they use the same source
            if replica and not settings.once:
                replica.reconciler.keep_data(lambda: stopped.is_set, replica.reconnect)
            raise SyncError(str(error)) from error
        finally:
            _stop_tasks(contexts, threads)
        if settings.once:
            _conclude([*problems, *task_problems()], telemetry, settings, replica)


def _serve(
    address: str, telemetry: Telemetry, problems: Callable[[], Sequence[str]]
) -> contextlib.AbstractContextManager[None]:
    """Return a context that serves ``/healthz``, ``/readyz`` and ``/metrics``. Entering it may raise OSError."""

    async def report(request: web.Request) -> web.Response:
        lines = ["the reconciler is not making progress"] if telemetry.stalled() else []
        if request.path == "/readyz":  # an outage of the source or the registry is not a reason for a restart
            lines += problems()
        return web.Response(status=503 if lines else 200, text="\n".join(lines or ["ok"]) + "\n")

    return listen_in_thread(
        address, lambda: generate_latest(telemetry.metrics), {"/healthz": report, "/readyz": report}
    )


def _stop_tasks(contexts: Sequence[TaskContext], threads: Sequence[threading.Thread]) -> None:
    for context in contexts:
        context.stopped.set()
    deadline = time.monotonic() + TASK_STOP_S
    for thread in threads:
        thread.join(max(0.0, deadline - time.monotonic()))


def _conclude(problems: Sequence[str], telemetry: Telemetry, settings: RunSettings, replica: _Replica | None) -> None:
    """Report the result of ``--once`` on stderr, or raise SyncError."""
    if problems:
        more = len(problems) - PROBLEMS_SHOWN_MAX
        lines = [*problems[:PROBLEMS_SHOWN_MAX], *([f"and {more} more"] if more > 0 else [])]
        heading = "the plan is incomplete" if settings.dry_run else "the sync has not converged"
        raise SyncError("\n  ".join([f"{heading}:", *lines]))
    if settings.dry_run:
        sentences = [f"Planned writes: {telemetry.planned_count}. Nothing was changed."]
    else:
        sentences = ["In sync."]
        if replica is not None:
            sentences.append(f"The mirrored services expire in {replica.lasts_s:g} s, unless a sync runs before then.")
    if replica is not None and (skipped := replica.source.skipped_count()):
        sentences.append(f"Skipped records: {skipped}.")
    log.flush()  # the result comes last
    sys.stderr.write(" ".join(sentences) + "\n")


class _Replica:
    """The reconciler with its source and its connections, which ``stack`` closes.

    Attributes:
        lasts_s: for how long the data outlives the process, once it has run.
    """

    def __init__(
        self,
        owner: Owner,
        source: Source,
        queue: WorkQueue,
        settings: RunSettings,
        connect: Callable[[], Client],
        stack: contextlib.ExitStack,
        stopped: SignalFlag,
    ) -> None:
        self.lasts_s = settings.ttl_s
        self.source = source
        self._settings = settings
        self._stopped = stopped
        self._client = stack.enter_context(connect())
        self._pool = stack.enter_context(contextlib.closing(RequestPool(connect)))
        self._failing_since: float | None = None
        self.reconciler: Final = Reconciler(self._client, source, queue, owner, settings, pool=self._pool)
        self.reconciler.telemetry.metrics.register(source)
        stack.callback(source.stop)

    def run(self, has_tasks: Callable[[], bool]) -> list[str]:
        """Do the work that the settings ask for, and return why the registry does not match the source."""
        self.source.start()
        if self._settings.dry_run:
            return self._preview()
        once = self._settings.once
        self.reconciler.run(lambda: self._stopped.is_set or (once and self._is_done(has_tasks)), self.reconnect)
        problems = [_INTERRUPTED] if self._stopped.is_set else self._problems()
        if not self.reconciler.telemetry.registry_problem:  # otherwise the requests would delay the exit
            try:
                self.lasts_s = self.reconciler.leave()
            except (TemporaryError, PermanentError) as error:
                problems.append(f"registry: {error}")
        return problems

    def reconnect(self) -> None:
        """Resolve the names again, since one may have led to the wrong host."""
        self._client.close()
        self._client.rotate()
        self._pool.disconnect()

    def _problems(self) -> list[str]:
        return [*self.reconciler.problems(), *self.reconciler.telemetry.service_problems()]

    def _is_done(self, has_tasks: Callable[[], bool]) -> bool:
        """Return whether ``--once`` has converged or given up. Until the tasks end, the leases need renewals."""
        is_idle = self.reconciler.is_idle()
        if is_idle and not self._problems():
            return not has_tasks()
        is_failing = is_idle or bool(self.source.health().outage or self.reconciler.telemetry.registry_problem)
        return self._is_out_of_patience(is_failing)

    def _is_out_of_patience(self, is_failing: bool) -> bool:
        now = time.monotonic()
        self._failing_since = (self._failing_since or now) if is_failing else None
        return self._failing_since is not None and now - self._failing_since >= PATIENCE_S

    def _preview(self) -> list[str]:
        """Print the writes that would be sent."""
        telemetry = self.reconciler.telemetry
        while problems := list(self.source.problems()):
            state = self.source.health()
            if self._stopped.is_set_after(_TICK_S) or self._is_out_of_patience(bool(state.outage) or state.connected):
                return problems
            telemetry.progress()
        try:
            for key, plan, texts in self.reconciler.preview():
                if self._stopped.is_set:
                    return [_INTERRUPTED]
                telemetry.progress()
                problems += [f"{'/'.join(key)}: {text}" for text in texts]
                for write in plan.writes:
                    telemetry.planned(WRITE_LABELS[type(write)], _describe(key, write))
        except (TemporaryError, PermanentError) as error:
            problems.append(f"registry: {error}")
        return problems


def _describe(key: Key, write: Write) -> str:
    """Return the target of a write and its main data."""
    service = "/".join(key)
    if isinstance(write, DeleteInstance):
        return f"{service}/{write.id}"
    if isinstance(write, PutInstance):
        ports = ",".join(str(port["port"]) for port in write.body.get("ports", ())) or "-"
        return f"{service}/{write.id} {','.join(write.body['addresses'])} {ports} {write.body['status']}"
    return f"{service} {msgspec.json.encode(write.settings).decode()}"
