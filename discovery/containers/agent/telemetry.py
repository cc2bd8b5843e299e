"""What the agent tells: log lines, metrics, and the last things that happened.

Everything that happens goes to the log with its fields; the last few hundred are kept for ``/events`` of the agent's
own listener, and counted for ``/metrics``.
"""

from __future__ import annotations

import logging
import time
from collections import deque
from typing import Any, Final

from prometheus_client import CollectorRegistry, Counter, Gauge, generate_latest

from discovery import limits
from discovery.containers.model.desired import Key

logger: Final = logging.getLogger(__name__)


class Telemetry:
    """Of one agent."""

    def __init__(self) -> None:
        self.recent_events: deque[dict[str, Any]] = deque(maxlen=limits.AGENT_EVENTS_MAX)
        self._refusals: dict[tuple[str, str], dict[Key | None, tuple[str, ...]]] = {}
        self._unreachable = False
        self._registry = CollectorRegistry()

        def counter(name: str, text: str, *labels: str) -> Counter:
            return Counter(f"discovery_containers_{name}", text, labels, registry=self._registry)

        def gauge(name: str, text: str, *labels: str) -> Gauge:
            return Gauge(f"discovery_containers_{name}", text, labels, registry=self._registry)

        self._up = gauge("engine_up", "Whether the engine answers", "engine")
        self._running = gauge("living", "Living containers with labels of ours", "engine")
        self._unwatched = gauge("unwatched", "Those whose process the kernel does not show us", "engine")
        self._registered = gauge("registered", "Instances registered by this agent")
        self._reachable = gauge("registry_up", "Whether a server of the registry answers")
        self._refused = gauge("refused", "Containers that are not registered, for a fault in labels or a taken id")
        self._connects = counter("engine_connects", "Times the engine's events were subscribed", "engine")
        self._engine_failures = counter(
            "engine_failures", "Times the engine could not be reached or did not answer", "engine"
        )
        self._events = counter("engine_events", "Events of containers", "engine")
        self._listings = counter("listings", "Times all containers were listed and inspected", "engine")
        self._deaths = counter("deaths", "Deaths, by what told of them: kernel or engine", "engine", "source")
        self._changes = counter("changes", "Changes made in the registry", "what")
        self._heartbeats = counter("heartbeats", "Leases renewed, or found lost", "result")
        self._refusals_total = counter("refusals", "Containers refused", "kind")
        self._registry_failures = counter("registry_failures", "Requests that no server could serve")

    def exposition(self) -> bytes:
        """The text of ``/metrics``."""
        return generate_latest(self._registry)

    def _add_event(self, kind: str, **fields: Any) -> None:
        self.recent_events.append({"time": round(time.time(), 3), "kind": kind, **fields})

    # Engines

    def engine_status(self, path: str, up: bool, text: str) -> None:
        """An engine came or went."""
        self._up.labels(path).set(up)
        (self._connects if up else self._engine_failures).labels(path).inc()
        logger.log(logging.INFO if up else logging.WARNING, "engine %s", text, extra={"engine": path})
        self._add_event("engine_up" if up else "engine_away", engine=path, detail=text)

    def engine_event(self, path: str) -> None:
        """An engine told of something."""
        self._events.labels(path).inc()

    def resynced(self, path: str, living: int, unwatched: int) -> None:
        """All containers of an engine were looked at."""
        self._listings.labels(path).inc()
        self._running.labels(path).set(living)
        self._unwatched.labels(path).set(unwatched)

    def container_died(self, path: str, source: str, name: str, detail: str) -> None:
        """A container died."""
        self._deaths.labels(path, source).inc()
        logger.info("container %s died: %s", name, detail, extra={"engine": path, "source": source})
        self._add_event("died", engine=path, container=name, detail=detail)

    # Registry

    def registry_changed(self, what: str, key: Key, detail: str) -> None:
        """Something was changed in the registry."""
        self._changes.labels(what).inc()
        self.registry_reachable()
        logger.info("%s %s/%s/%s: %s", what, *key, detail)
        self._add_event(what, namespace=key[0], service=key[1], id=key[2], detail=detail)

    def set_registered(self, count: int) -> None:
        """So many instances are registered."""
        self._registered.set(count)

    def leases_renewed(self, kept: int, lost: int) -> None:
        """A batch of heartbeats was answered."""
        self.registry_reachable()
        self._heartbeats.labels("renewed").inc(kept)
        self._heartbeats.labels("lost").inc(lost)

    def registry_reachable(self) -> None:
        """A server answered."""
        self._reachable.set(1)
        if self._unreachable:
            logger.info("the registry answers again")
        self._unreachable = False

    def registry_unreachable(self, text: str) -> None:
        """No server answered; said once until one does."""
        self._registry_failures.inc()
        self._reachable.set(0)
        if not self._unreachable:
            logger.warning("no server of the registry answers: %s", text)
            self._add_event("registry_away", detail=text)
        self._unreachable = True

    # Refusals

    def report_refusal(self, container: str, name: str, kind: str, *texts: str, key: Key | None = None) -> None:
        """A container is not registered, and why; said once for each reason. It runs on.

        Args:
            key: of the instance, where the others of the container may fare differently.
        """
        said = self._refusals.setdefault((container, kind), {})
        if said.get(key) == texts:
            return
        said[key] = texts
        self._update_refused_gauge()
        self._refusals_total.labels(kind).inc()
        for text in texts:
            logger.warning("container %s is not registered: %s", name, text, extra={"container": container[:12]})
            self._add_event("refused", container=name, id=container[:12], detail=text)

    def clear_refusals(self, container: str, *kinds: str, key: Key | None = None) -> None:
        """What was wrong with a container in these ways is right now, with one instance or all; or it is gone."""
        for kind in kinds:
            said = self._refusals.get((container, kind), {})
            said.pop(key, None)
            if key is None or not said:
                self._refusals.pop((container, kind), None)
        self._update_refused_gauge()

    def _update_refused_gauge(self) -> None:
        self._refused.set(len({container for container, _ in self._refusals}))


INVALID_LABELS: Final = "labels"
ID_TAKEN: Final = "id_taken"
REJECTED_BY_REGISTRY: Final = "registry"
