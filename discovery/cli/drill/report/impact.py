"""What happens to the real instances and sessions of a cluster during a drill. No I/O."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from discovery.api.schema.responses.instances import InstanceView
from discovery.api.schema.responses.watch import WatchLine
from discovery.base.model import DRILL_NAMESPACE, OWN_SERVICE
from discovery.base.traffic.health import is_published
from discovery.cli.drill.report.observations import Span

SUSPECT: Final = "suspect"
_DRILL_SERVICES: Final = ("default/drill-storm-", "default/drill-edge-", f"{DRILL_NAMESPACE}/")


@dataclass(frozen=True, order=True)
class Resource:
    """A real instance, named ``NAMESPACE/SERVICE/ID``, or a session. ``host`` is empty if it has none."""

    host: str
    name: str


@dataclass(frozen=True)
class AtRisk:
    """The real instances in DNS and the sessions before a drill. ``unknown`` says what the drill cannot observe."""

    instances: Sequence[Resource] = ()
    sessions: Sequence[Resource] = ()
    unknown: Sequence[str] = ()


@dataclass(frozen=True)
class Absence:
    """A period in which a real instance was out of DNS, or suspect.

    Args:
        reason: the reason for its removal, its status, or :data:`SUSPECT`.
        returned: false if the period had not ended when the drill stopped watching.
    """

    instance: Resource
    reason: str
    seconds: float
    returned: bool


@dataclass(frozen=True)
class Outage:
    """A period in which every instance of a real service, named ``NAMESPACE/SERVICE``, was absent."""

    service: str
    seconds: float
    returned: bool


@dataclass(frozen=True)
class Impact:
    """The real instances and sessions that were affected during one scenario. It is false if there are none."""

    left_dns: Sequence[Absence] = ()
    suspected: Sequence[Absence] = ()
    ended_sessions: Sequence[Resource] = ()
    unreachable_services: Sequence[Outage] = ()

    def __bool__(self) -> bool:
        return bool(self.left_dns or self.suspected or self.ended_sessions or self.unreachable_services)


@dataclass
class _Period:
    instance: Resource
    reason: str
    begin: float
    end: float | None = None

    def to_absence(self, now: float) -> Absence:
        seconds = (self.end or now) - self.begin
        return Absence(self.instance, self.reason, seconds, returned=self.end is not None)


class _ServiceHistory:
    """The periods in which a service had no instance that was in DNS and not suspect."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._reachable: set[str] = set()
        self._down_since: float | None = None
        self._ended: list[Span] = []

    def set_reachable(self, instance: str, is_reachable: bool, now: float) -> None:
        if is_reachable:
            self._reachable.add(instance)
            if self._down_since is not None:
                self._ended.append(Span(self._down_since, now))
                self._down_since = None
        elif instance in self._reachable:
            self._reachable.remove(instance)
            if not self._reachable:
                self._down_since = now

    def outages(self, span: Span, now: float) -> Iterator[Outage]:
        """Yield the outages that began in ``span``."""
        for period in self._ended:
            if span.contains(period.begin):
                yield Outage(self._name, period.seconds, returned=True)
        if self._down_since is not None and span.contains(self._down_since):
            yield Outage(self._name, now - self._down_since, returned=False)


class InstanceHistory:
    """The absences of real instances, from the watches of several nodes. The first report of a change counts."""

    def __init__(self) -> None:
        self._revisions: dict[str, int] = {}
        self._publishes_not_ready: dict[str, bool] = {}
        self._published: dict[str, Resource] = {}
        self._open: dict[str, _Period] = {}
        self._periods: list[_Period] = []
        self._services: dict[str, _ServiceHistory] = {}

    @property
    def published(self) -> list[Resource]:
        """The real instances that are in DNS."""
        return sorted(self._published.values())

    def has_absent(self, since: float) -> bool:
        """Return whether an instance that left after ``since`` has yet to return."""
        return any(period.begin >= since for period in self._open.values())

    def observe(self, change: WatchLine, now: float) -> None:
        """Record an object of ``GET /api/v1/watch``."""
        if change.resource not in ("service", "instance"):
            return
        service = f"{change.namespace}/{change.service}"
        if service.startswith(_DRILL_SERVICES) or (change.namespace, change.service) == OWN_SERVICE:
            return
        name = f"{service}/{change.id or ''}"
        if change.revision <= self._revisions.get(name, -1):
            return
        self._revisions[name] = change.revision

        if change.resource == "service":
            self._publishes_not_ready[service] = bool(change.settings and change.settings.publish_not_ready)
            return

        if change.kind == "delete" or not change.instance:
            self._leave(name, change.reason or "", now)
        elif is_published(change.instance.status, self._publishes_not_ready.get(service, False)):
            self._publish(name, change.instance, now)
        else:
            self._leave(name, change.instance.status, now)
        is_reachable = name in self._published and name not in self._open
        self._services.setdefault(service, _ServiceHistory(service)).set_reachable(name, is_reachable, now)

    def impact(self, span: Span, ended_sessions: Sequence[Resource], now: float) -> Impact:
        """Return the absences and outages that began in ``span``, the longest first."""
        absences = [period.to_absence(now) for period in self._periods if span.contains(period.begin)]
        absences.sort(key=lambda absence: -absence.seconds)
        left_dns = [absence for absence in absences if absence.reason != SUSPECT]
        suspected = [absence for absence in absences if absence.reason == SUSPECT]
        outages = [outage for service in self._services.values() for outage in service.outages(span, now)]
        outages.sort(key=lambda outage: -outage.seconds)
        return Impact(left_dns, suspected, ended_sessions, outages)

    def _publish(self, name: str, instance: InstanceView, now: float) -> None:
        is_still_suspect = name in self._published and name in self._open and instance.suspect
        self._published[name] = Resource(instance.host or "", name)
        if is_still_suspect:
            return
        self._end_period(name, now)
        if instance.suspect:
            self._begin_period(self._published[name], SUSPECT, now)

    def _leave(self, name: str, reason: str, now: float) -> None:
        if instance := self._published.pop(name, None):
            self._end_period(name, now)
            self._begin_period(instance, reason, now)

    def _begin_period(self, instance: Resource, reason: str, now: float) -> None:
        period = _Period(instance, reason, now)
        self._open[instance.name] = period
        self._periods.append(period)

    def _end_period(self, name: str, now: float) -> None:
        if period := self._open.pop(name, None):
            period.end = now
