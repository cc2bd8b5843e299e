"""Run the loops of a sync in threads, and restart them after any failure.

The follower of each scope is such a loop. A command can add further ones as a :class:`Task`, for data other than the
instances that the reconciler writes.
"""

import logging
import threading
import time
from collections.abc import Callable, Sequence
from typing import Final, Protocol

from discovery.base.retry.backoff import retry_delay_s
from discovery.client.http import Client
from discovery.integrations.syncs.engine.model import Outage, RunSettings, SourceUnavailable, excerpt
from discovery.integrations.syncs.engine.registry import ConcurrentWrite, PermanentError, TemporaryError
from discovery.integrations.syncs.engine.telemetry import Telemetry

logger: Final = logging.getLogger(__name__)

RESTART_S_MAX: Final = 2.0  # short, because it adds to the time to converge after an outage
STABLE_S: Final = 10.0  # a loop that has run for this long is restarted without delay
_EXPECTED: Final = (SourceUnavailable, TemporaryError, PermanentError, ConcurrentWrite)


def start_loop(
    name: str, loop: Callable[[], None], on_failure: Callable[[str], bool], stopped: threading.Event
) -> threading.Thread:
    """Start a thread that calls ``loop`` until ``stopped`` is set, with backoff.

    Args:
        on_failure: receives the reason why ``loop`` ended, and returns whether that is new and should be logged.
    """

    def supervise() -> None:
        failures = 0
        while not stopped.is_set():
            started_at = time.monotonic()
            bug: BaseException | None = None
            try:
                loop()
                reason = "internal error: it stopped without a reason"
            except _EXPECTED as error:
                reason = str(error)
            except BaseException as error:  # a thread gets no KeyboardInterrupt, and SystemExit would end it silently
                reason, bug = f"internal error: {type(error).__name__}: {error}", error
            if stopped.is_set():
                return
            if on_failure(reason := excerpt(reason)):
                logger.warning("cannot follow %s: %s; retrying", excerpt(name), reason, exc_info=bug)
            failures = failures + 1 if time.monotonic() - started_at < STABLE_S else 1
            stopped.wait(retry_delay_s(failures, RESTART_S_MAX))

    thread = threading.Thread(target=supervise, name=name, daemon=True)
    thread.start()
    return thread


class Task(Protocol):
    """A loop that runs next to the reconciler."""

    @property
    def name(self) -> str:
        """A short, constant name for messages."""

    def run(self, context: TaskContext) -> None:
        """Work until ``context.stopped`` is set, and call :meth:`TaskContext.completed` after each pass.

        Raises:
            SourceUnavailable, TemporaryError, PermanentError: the sync is not ready, and calls this method again.
        """


class TaskContext:
    """The services of the engine for one task.

    Attributes:
        sync: the name of the sync, as ``KIND/NAME``.
        client: the task's own connection to the registry.
        stopped: set when the task must return. With ``--once``, the first completed pass sets it.
        metrics: where the task may register further metrics.
    """

    def __init__(self, task: Task, sync: str, settings: RunSettings, client: Client, telemetry: Telemetry) -> None:
        self.sync: Final = sync
        self.settings: Final = settings
        self.client: Final = client
        self.stopped: Final = threading.Event()
        self.metrics: Final = telemetry.metrics
        self._task = task
        self._outage = Outage()
        self._telemetry = telemetry
        self._problems: Sequence[str] = ("not synced yet",)

    def may_write(self, action: str, target: str) -> bool:
        """Count a write that the task is about to send. With ``--dry-run``, print it instead and return false.

        Args:
            action: a constant word such as ``put-key``, which becomes the label ``kind`` of the metric.
        """
        if self.settings.dry_run:
            self._telemetry.planned(action, target)
            return False
        self._telemetry.writes.labels(action).inc()
        return True

    def completed(self, problems: Sequence[str] = (), *, outage: str = "") -> None:
        """Record that a pass is complete, and what it could not sync. Each problem is logged once.

        Args:
            outage: why it could sync nothing. Each reason is logged once, until a pass has none.
        """
        texts = [excerpt(problem) for problem in problems]
        new = sorted(set(texts).difference(self._problems))
        if outage := excerpt(outage):
            texts.insert(0, outage)
            if self._outage.failed(outage):
                new.insert(0, outage)
        else:
            self._outage.end()
        for text in new:
            logger.warning("%s is not fully synced: %s", self._task.name, text)
        self._problems = texts
        if self.settings.once:
            self.stopped.set()

    def problems(self) -> list[str]:
        """Return the reasons why the task is not ready. Any thread may call this."""
        return [f"{self._task.name}: {problem}" for problem in self._problems]

    def start(self) -> threading.Thread:
        """Run the task in a new thread."""
        return start_loop(self._task.name, lambda: self._task.run(self), self._failed, self.stopped)

    def _failed(self, reason: str) -> bool:
        self.client.close()
        self.client.rotate()
        self._problems = (reason,)
        if self.settings.once:
            self.stopped.set()
        return self._outage.failed(reason)
