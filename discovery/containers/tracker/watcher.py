"""Pass the registrations that one engine's running containers should have (claims) to the reconciler.

The kernel is authoritative about exits. Once a container's process has exited, that incarnation (one run of the
container) is dead even if the engine reports it as running. Pidfds report exits while the engine is unavailable too.
They are used only once the engine's pids are known to be valid here (:mod:`discovery.containers.linux.pidfd`).
"""

import asyncio
import contextlib
import itertools
import logging
import signal
from collections.abc import Callable, Collection, Iterator, Sequence
from functools import partial
from typing import Final

from discovery.base.errors import FieldError
from discovery.containers.linux import pidfd
from discovery.containers.model.container import Container
from discovery.containers.model.desired import Claim, Options, desired_state
from discovery.containers.tracker.checker import ClaimChecker
from discovery.containers.tracker.engine import EngineUnavailable, Event
from discovery.containers.tracker.exits import ExitCauses
from discovery.containers.tracker.inventory import CONCURRENT_INSPECTIONS_MAX, Inventory, Reader
from discovery.containers.tracker.plan import Cause, ClaimSink
from discovery.containers.tracker.tasks import TrackerTasks
from discovery.containers.tracker.telemetry import INVALID_LABELS, Telemetry

logger: Final = logging.getLogger(__name__)


class EngineWatcher(Reader):
    """The running containers of one engine that may provide a service.

    Args:
        on_resync: called after each resync.

    Attributes:
        on_exit: called when a container has left ``running``.
    """

    def __init__(
        self,
        inventory: Inventory,
        sink: ClaimSink,
        options: Options,
        telemetry: Telemetry,
        tasks: TrackerTasks,
        on_resync: Callable[[], None],
    ) -> None:
        self.inventory: Final = inventory
        self.running: Final[dict[str, Container]] = {}
        self.on_exit: Callable[[], None] = lambda: None
        self.checker: Final = ClaimChecker(sink, options.host, telemetry, tasks)

        self._options = options
        self._telemetry = telemetry
        self._on_resync = on_resync
        self._start_task = partial(tasks.spawn, "watcher")
        self._trusts_pids = False
        self._distrust_logged = False
        self._watches: dict[str, pidfd.ProcessWatch] = {}  # of the runs in `running`
        self._exited: dict[str, tuple[str, int]] = {}  # the runs whose end the engine may not know of yet
        self._exits = ExitCauses(inventory, sink, tasks, self.running, self._watches)
        inventory.readers.append(self)
        telemetry.running.labels(inventory.engine.path).set_function(lambda: len(self.running))
        telemetry.unwatched.labels(inventory.engine.path).set_function(self._count_unwatched)

    def _count_unwatched(self) -> int:
        return len(self.running.keys() - self._watches.keys())

    def on_connect(self) -> None:
        engine = self.inventory.engine
        self._trusts_pids = engine.is_socket and pidfd.is_local_engine(engine.path)

    async def before_first_resync(self, ids: Collection[str]) -> None:
        """Test a few containers' pids first, so that a container without a process is not registered meanwhile."""

        async def probe(id: str) -> None:
            with contextlib.suppress(EngineUnavailable):
                container = await self.inventory.engine.inspect(id)
                if container is not None and container.alive:
                    self._test_pid(container)

        if not self._trusts_pids:
            await asyncio.gather(*map(probe, itertools.islice(ids, CONCURRENT_INSPECTIONS_MAX)))

    def on_event(self, event: Event) -> None:
        container = self.running.get(event.id)
        # The engine reports every signal as "kill", including a SIGHUP that only reloads the configuration.
        if event.action == "kill" and container is not None and event.signal in (container.stop_signal, signal.SIGTERM):
            self._exits.start_draining(container)
            self._update_claims(container)

    def on_inspection(self, id: str, container: Container | None) -> None:
        if container is None or not container.alive:
            self._on_not_running(id, container)
        elif self._exited.get(id) != container.incarnation and self.inventory.is_candidate(container.labels):
            self._on_running(container)

    def on_resync(self) -> None:
        for id in self._exited.keys() - self.inventory.containers.keys():
            del self._exited[id]
        if self._count_unwatched() and not self._trusts_pids and not self._distrust_logged:
            self._distrust_logged = True
            logger.info(
                "cannot see the containers' processes, so exits are detected only through the engine's events; "
                "run the tracker in the engine's PID namespace to detect them sooner",
                extra={"engine": self.inventory.engine.path},
            )
        self._on_resync()

    # Starts and exits

    def _test_pid(self, container: Container) -> None:
        """Start to trust the engine's pids if this container's pid is valid here."""
        if not self._trusts_pids and pidfd.is_in_container_cgroup(container.pid, container.id):
            self._trusts_pids = True
            if self._count_unwatched():
                self.inventory.request_resync()  # opens their pidfds

    def _on_running(self, container: Container) -> None:
        self._test_pid(container)
        self._exited.pop(container.id, None)
        if container.id not in self._watches or self.running[container.id].incarnation != container.incarnation:
            self._exits.note_new_run(container.id)
            self._close_watch(container.id)
            if self._trusts_pids and not self._watch_process(container):
                self._on_not_running(container.id, None)
                return
        self.running[container.id] = container
        self._update_claims(container)

    def _watch_process(self, container: Container) -> bool:
        """Open a pidfd for the container's process. Return False if the process has already exited.

        The pid may have been reused since the inspection, so the container is inspected again once the pidfd is open.
        """
        try:
            if pidfd.is_pid_reused(container.pid, container.id, container.started_at):
                raise pidfd.ProcessGone
            watch = pidfd.ProcessWatch(container.pid, lambda: self._on_process_exit(container))
        except pidfd.ProcessGone:
            self._exited[container.id] = container.incarnation
            detail = "process is gone, but the engine reports it as running"
            self._telemetry.container_died(self.inventory.engine.path, "kernel", container.id, container.name, detail)
            return False
        except OSError as error:
            logger.warning(
                "cannot watch process %d of container %s, relying on engine events: %s",
                container.pid,
                container.name,
                error,
            )
            return True
        self._watches[container.id] = watch
        self.inventory.schedule_inspection(container.id)
        return True

    def _close_watch(self, id: str) -> None:
        if watch := self._watches.pop(id, None):
            watch.close()

    def _update_claims(self, container: Container) -> None:
        desired = desired_state(container, self._options, stopping=self._exits.is_draining(container))
        if desired.skipped:
            self._telemetry.container_skipped(container.id, container.name, desired.skipped)
        for warning in desired.warnings:
            self._telemetry.container_warning(container.id, container.name, warning)
        errors = tuple(map(_format_error, desired.errors))
        if errors:
            self._telemetry.report_refusal(container.id, container.name, INVALID_LABELS, *errors)
        else:
            self._telemetry.clear_refusal(container.id)
        detail = "; ".join(errors) if errors else desired.skipped
        self.checker.set_claims(container.id, desired.claims, Cause(detail=detail))

    def _on_not_running(self, id: str, inspection: Container | None) -> None:
        """Handle a container that the engine reports as stopped or missing."""
        container = self.running.pop(id, None)
        self._close_watch(id)
        if container is not None:
            self._deregister(container, "engine", self._exits.from_engine(container, inspection))

    def _on_process_exit(self, container: Container) -> None:
        """Handle a process exit reported by the pidfd."""
        self._exited[container.id] = container.incarnation
        self._start_task(self._handle_exit(container, self._watches.pop(container.id)))

    async def _handle_exit(self, container: Container, watch: pidfd.ProcessWatch) -> None:
        """Wait briefly for the exit status, then deregister the container unless an engine event already did."""
        code, oom = await self._exits.exit_status(container, watch)
        # The container may have restarted during the wait, and its new run must stay registered.
        current = self.running.get(container.id)
        if current is not None and current.incarnation == container.incarnation:
            del self.running[container.id]
            self._deregister(current, "kernel", self._exits.conclude(current, code, oom=oom))

    def _deregister(self, container: Container, source: str, cause: Cause) -> None:
        self._telemetry.container_died(self.inventory.engine.path, source, container.id, container.name, cause.detail)
        self.checker.set_claims(container.id, (), cause)
        self.on_exit()

    def visible(self) -> Iterator[tuple[int, Sequence[Claim]]]:
        """Yield the pid and the claims of each registered container whose pid is valid here."""
        for id, (claims, _) in self.checker.claims.items():
            if self.is_visible(id):
                yield self.running[id].pid, claims

    def processes(self) -> Iterator[tuple[Container, int]]:
        """Yield each running container whose pid is valid here, with the identity of its process."""
        for id, watch in self._watches.items():
            yield self.running[id], watch.identity

    def is_visible(self, id: str) -> bool:
        """Return whether a running container's pid is valid here."""
        return id in self._watches

    def has_exited(self, container: Container) -> bool:
        """Return whether the kernel has reported the exit of a container that may still be in ``running``."""
        return self._exited.get(container.id) == container.incarnation

    def close(self) -> None:
        """Close all pidfds."""
        for watch in self._watches.values():
            watch.close()


def _format_error(error: FieldError) -> str:
    text = f"{error.field} {error.rule}"
    if error.value not in (None, ""):
        text += f" (got {error.value!r})"
    return text
