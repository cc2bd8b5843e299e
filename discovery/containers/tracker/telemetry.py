"""The container tracker's logs, metrics, conditions and recent events.

A refusal is the reason why a container is not registered: invalid labels, an instance id that is in use, or a
rejection by the registry.

Each event is logged with its fields and counted for ``/metrics``. The last few hundred are served at ``/events`` on the
tracker's listener.
"""

import logging
import time
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any, Final

from prometheus_client import CollectorRegistry, Counter, Gauge, generate_latest

from discovery.base import limits
from discovery.base.conditions import Condition
from discovery.containers.model.desired import Key

logger: Final = logging.getLogger(__name__)

NOTICES_PER_CONTAINER_MAX: Final = 32
OUTAGE_S_MIN: Final = 5.0  # an election or a restart of the daemon is not a condition
RETRY_S_MAX: Final = 20.0  # a failed request is repeated within this time, unless it is no longer needed
_LOGGED_ERRORS_MAX: Final = 16
_LOG: Final = "the tracker's log (`journalctl -u 'discovery*'` or, without systemd, discovery.log)"
_REJECTED_REMEDY: Final = (
    "check the container's labels, such as discovery.namespace. To let an edge use other namespaces, run `discovery "
    "tokens join --edge --containers` on a node, with --namespace for each one or without it for all, and then the "
    "printed command on the edge's host"
)

# Kinds of refusal, used as values of the metric label "kind".
INVALID_LABELS: Final = "labels"
ID_TAKEN: Final = "id_taken"
REJECTED_BY_REGISTRY: Final = "registry"
# Log text by kind of change. Any other kind is the instance's new status.
_CHANGE_TEXTS: Final = {
    "registered": "registered",
    "updated": "updated",
    "removed": "deregistered",
    "left": "was not deregistered because another client now holds its id",
}


class Telemetry:
    """The metrics and recent events of one tracker."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self.recent_events: deque[dict[str, Any]] = deque(maxlen=limits.AGENT_EVENTS_MAX)
        self._refusals: dict[str, dict[Key | None, tuple[str, str, tuple[str, ...]]]] = {}  # kind, name and messages
        self._notices: dict[str, set[str]] = {}
        self._engine_errors: dict[str, str] = {}
        self._registry_error = ""
        self._logged_errors: deque[str] = deque(maxlen=_LOGGED_ERRORS_MAX)  # those of the current outage
        self._failing_since = self._failed_at = 0.0
        self._registry = CollectorRegistry()

        def counter(name: str, text: str, *labels: str) -> Counter:
            return Counter(f"discovery_containers_{name}", text, labels, registry=self._registry)

        def gauge(name: str, text: str, *labels: str) -> Gauge:
            return Gauge(f"discovery_containers_{name}", text, labels, registry=self._registry)

        self._up = gauge("engine_up", "Whether the engine is reachable", "engine")
        self.running = gauge("living", "Running containers known to the tracker", "engine")
        self.unwatched = gauge("unwatched", "Running containers whose process the tracker cannot watch", "engine")
        self.registered = gauge("registered", "Instances registered by this tracker")
        self._reachable = gauge("registry_up", "Whether a registry server is reachable")
        refused = gauge("refused", "Containers not registered: invalid labels, id in use, or rejected")
        refused.set_function(lambda: len(self._refusals))
        self._connects = counter("engine_connects", "Subscriptions to the engine's event stream", "engine")
        self._engine_failures = counter("engine_failures", "Failed or lost connections to the engine", "engine")
        self.events = counter("engine_events", "Container events received from the engine", "engine")
        self.listings = counter("listings", "Full resyncs (list and inspect all containers)", "engine")
        self._deaths = counter("deaths", "Container exits, by source: kernel or engine", "engine", "source")
        self._changes = counter("changes", "Changes made in the registry", "what")
        self._heartbeats = counter("heartbeats", "Heartbeats, by result: renewed or lost", "result")
        self._refusals_total = counter("refusals", "Refused registrations, by kind", "kind")
        self._registry_failures = counter("registry_failures", "Registry requests that failed on every server")

    def exposition(self) -> bytes:
        """Return the body of ``/metrics``."""
        return generate_latest(self._registry)

    def conditions(self) -> Iterator[Condition]:
        """Yield what keeps containers from being registered."""
        for path, error in self._engine_errors.items():
            what = f"cannot reach the container engine at {path}, so it registers no new containers: {error}"
            remedy = (
                "start the engine. If access is denied, repeat `discovery init` or `discovery join` with --containers "
                "as root. If the engine is gone, remove it from containers.engines and restart the daemon"
            )
            yield Condition("engine", what, remedy)
        now = self._clock()
        if self._registry_error and now - self._failing_since >= OUTAGE_S_MIN and now - self._failed_at < RETRY_S_MAX:
            remedy = f"correct any other problem of this host or the cluster first; {_LOG} has the details"
            yield Condition("registration", f"cannot register its containers: {self._registry_error}", remedy)
        for kind in (REJECTED_BY_REGISTRY, INVALID_LABELS, ID_TAKEN):
            refusals = (refusal for by_key in self._refusals.values() for refusal in by_key.values())
            if by_name := {name: messages[0] for found, name, messages in refusals if found == kind}:
                yield _refusal_condition(kind, by_name)

    def _add_event(self, kind: str, **fields: Any) -> None:
        self.recent_events.append({"time": round(time.time(), 3), "kind": kind, **fields})

    # Engines

    @property
    def unreachable_engines(self) -> int:
        """The number of engines whose last connection has failed."""
        return len(self._engine_errors)

    def engine_status(self, path: str, up: bool, detail: str) -> None:
        """Record that an engine became available or unavailable. Each change of the reason is logged."""
        self._up.labels(path).set(up)
        (self._connects if up else self._engine_failures).labels(path).inc()
        if up:
            self._engine_errors.pop(path, None)
            logger.info("connected to container engine: %s", detail, extra={"engine": path})
        elif self._engine_errors.get(path) != detail:
            self._engine_errors[path] = detail
            logger.warning("container engine is unavailable: %s", detail, extra={"engine": path})
        self._add_event("engine_up" if up else "engine_away", engine=path, detail=detail)

    def container_died(self, path: str, source: str, id: str, name: str, detail: str) -> None:
        """Record a container exit, which ends its refusals. ``source`` is ``kernel`` or ``engine``."""
        self._refusals.pop(id, None)
        self._deaths.labels(path, source).inc()
        logger.info("container %s died: %s", name, detail, extra={"engine": path, "source": source})
        self._add_event("died", engine=path, container=name, detail=detail)

    # Notices

    def container_skipped(self, id: str, name: str, reason: str) -> None:
        """Log why a container provides no service, unless that was already logged."""
        if self._is_new_notice(id, reason):
            logger.info("skipping container %s: %s", name, reason, extra={"container": id[:12]})

    def container_warning(self, id: str, name: str, message: str) -> None:
        """Warn about the settings of a registered container, unless that was already logged."""
        if self._is_new_notice(id, message):
            logger.warning("container %s needs attention: %s", name, message, extra={"container": id[:12]})
            self._add_event("warning", container=name, id=id[:12], detail=message)

    def _is_new_notice(self, id: str, message: str) -> bool:
        logged = self._notices.setdefault(id, set())
        is_new = message not in logged and len(logged) < NOTICES_PER_CONTAINER_MAX
        if is_new:
            logged.add(message)
        return is_new

    def forget_notices(self, id: str) -> None:
        """Forget what was logged about a container that has been removed."""
        self._notices.pop(id, None)

    # Registry

    def registry_changed(self, change: str, key: Key, detail: str) -> None:
        """Record a successful change in the registry."""
        self._changes.labels(change).inc()
        self.registry_reachable()
        logger.info("instance %s/%s/%s %s: %s", *key, _CHANGE_TEXTS.get(change, f"is now {change}"), detail)
        self._add_event(change, namespace=key[0], service=key[1], id=key[2], detail=detail)

    def leases_renewed(self, renewed: int, lost: int) -> None:
        """Record the result of a heartbeat batch."""
        self.registry_reachable()
        self._heartbeats.labels("renewed").inc(renewed)
        self._heartbeats.labels("lost").inc(lost)

    def registry_reachable(self) -> None:
        """Record that a server responded."""
        self._reachable.set(1)
        if self._registry_error:
            logger.info("registry is reachable again")
        self._registry_error = ""
        self._logged_errors.clear()

    def registry_unreachable(self, detail: str) -> None:
        """Record that no server responded. Each reason is logged once per outage."""
        self._registry_failures.inc()
        self._reachable.set(0)
        now = self._clock()
        if not self._registry_error or now - self._failed_at >= RETRY_S_MAX:
            self._failing_since = now
        if detail not in self._logged_errors:
            self._logged_errors.append(detail)
            logger.warning("registry is unreachable: %s", detail)
            self._add_event("registry_away", detail=detail)
        self._registry_error, self._failed_at = detail, now

    # Refusals

    def report_refusal(self, container: str, name: str, kind: str, *messages: str, key: Key | None = None) -> None:
        """Report why a container is not registered. Each reason is reported once. The container keeps running.

        Args:
            key: the affected instance, if the container's other instances may still be registered.
        """
        reported = self._refusals.setdefault(container, {})
        if reported.get(key) == (kind, name, messages):
            return
        reported[key] = kind, name, messages
        self._refusals_total.labels(kind).inc()
        for message in messages:
            logger.warning("container %s is not registered: %s", name, message, extra={"container": container[:12]})
            self._add_event("refused", container=name, id=container[:12], detail=message)

    def clear_refusal(self, container: str, key: Key | None = None) -> None:
        """End the refusal that was reported with these arguments."""
        self._refusals.get(container, {}).pop(key, None)
        if not self._refusals.get(container):
            self._refusals.pop(container, None)


def _refusal_condition(kind: str, messages: dict[str, str]) -> Condition:
    """Describe the containers with one kind of refusal. Only the registry's refusals are not the container's fault."""
    name, *others = messages
    what = f"has not registered the container {name}{f' and {len(others)} more' if others else ''}: {messages[name]}"
    log = f"On that host, {_LOG} has the error of each container"
    if kind == REJECTED_BY_REGISTRY:
        return Condition("registration", what, f"{_REJECTED_REMEDY}. {log}")
    return Condition("container_labels", what, f"create the container again with corrected labels. {log}", "advice")
