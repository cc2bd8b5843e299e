"""Decide which services are down or degraded. Metrics, ``discovery status`` and the web UI show the result. No I/O."""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Set
from typing import Final, Literal

import msgspec

from discovery.base import limits
from discovery.base.model import DRILL_NAMESPACE, OWN_SERVICE, STATUSES, Handover, Instance, contenders, in_force
from discovery.base.naming import sites
from discovery.cluster.store import Store
from discovery.cluster.store.tables.catalog import ServiceState
from discovery.cluster.store.tables.instance_index import Names
from discovery.cluster.store.tables.losses import Crashes, Loss

State = Literal["down", "degraded", "drained", "ok"]
STATES: Final[tuple[State, ...]] = ("down", "degraded", "drained", "ok")  # from worst to best
COUNTED: Final = (*STATUSES, "suspect")  # a suspect that counts as failed is not among the ready instances
_ESCAPES: Final = str.maketrans({"\\": r"\\", '"': r"\"", "\n": r"\n"})


class ServiceHealth(msgspec.Struct, frozen=True, gc=False):
    """The state of a service, its instances by status, its loss if that still counts, and any crash loop.

    Args:
        maintenance_hosts: the hosts in maintenance on which it has or had instances, sorted.
    """

    namespace: str
    service: str
    state: State
    counts: Mapping[str, int]
    loss: Loss | None
    loop: Crashes | None
    maintenance_hosts: list[str]


def is_surveyed(namespace: str, service: str) -> bool:
    """Return whether a service can have an outage. The nodes, drills and other sites have their own reports."""
    return (namespace, service) != OWN_SERVICE and namespace != DRILL_NAMESPACE and not sites.is_mirror(namespace)


def failed_suspects(store: Store, now_ms: int) -> set[Names]:
    """Return the instances that have been suspect for longer than a reload takes. Those that are ready count as failed.

    ``store`` must be the replicated state, because the marks that an agent adds to its own view have no time.
    """
    failed = set()
    for names in store.suspects:
        record = store.instance(*names)
        if record is not None and now_ms - record.marked_ms >= limits.SUSPECT_FAILED_MS:
            failed.add(names)
    return failed


def _ids_by_service(instances: Iterable[Names]) -> dict[tuple[str, str], list[str]]:
    ids: dict[tuple[str, str], list[str]] = {}
    for namespace, service, id in instances:
        ids.setdefault((namespace, service), []).append(id)
    return ids


def _has_no_active_host(service: ServiceState) -> bool:
    active_host = None if service.record is None else in_force(service.record.spec.active_host)
    return bool(contenders(active_host) or Handover.of(active_host))


class Survey:
    """The number of services in each state, and the health of the worst ``limits.SURVEY_SERVICES_MAX``.

    Args:
        suspects: the result of :func:`failed_suspects`.
    """

    def __init__(self, store: Store, now_ms: int, suspects: Set[Names] = frozenset()) -> None:
        self._store = store
        self._impaired = _ids_by_service(store.impaired)
        self._suspects = _ids_by_service(suspects)
        self._added: set[tuple[str, str]] = set()
        self._populated: Counter[str] = Counter()  # the added services with instances, by namespace
        self._now_ms = now_ms
        self.totals = dict.fromkeys(STATES, 0)
        self._kept: dict[State, list[ServiceHealth]] = {state: [] for state in STATES}

    def add(self, service: ServiceState, loss: Loss | None, crashes: Crashes | None = None) -> None:
        """Count a service once. The time that it takes follows its impaired instances."""
        key = (service.namespace, service.name)
        if key in self._added:
            return
        self._added.add(key)
        if service.instances:
            self._populated[service.namespace] += 1
        if loss is not None and loss.until_ms <= self._now_ms:
            loss = None
        hosts = set(self._store.away_with(*key))
        if not (service.instances or loss or hosts):
            return

        counts = {"ready": service.ready}
        for spec in self._unready(service):
            counts[spec.status] = counts.get(spec.status, 0) + 1
            if spec.status == "maintenance":
                hosts.update(self._store.maintenance_over(spec))
        if suspects := self._count_suspects(service):
            counts["suspect"] = suspects
            counts["ready"] -= suspects

        state: State = "ok" if counts["ready"] else "drained"
        if loss or suspects or "not_ready" in counts:
            serves_unready = service.record is not None and service.record.spec.publish_not_ready
            state = "degraded" if counts["ready"] or (serves_unready and "not_ready" in counts) else "down"
        if state == "drained" and _has_no_active_host(service):  # nobody has asked for that, and every call fails
            state = "down"
        loop = crashes if crashes is not None and crashes.is_loop(self._now_ms) else None
        if loop and state == "ok":
            state = "degraded"
        self.totals[state] += 1
        if len(self._kept[state]) < limits.SURVEY_SERVICES_MAX:
            self._kept[state].append(ServiceHealth(*key, state, counts, loss, loop, sorted(hosts)))

    def _unready(self, service: ServiceState) -> list[Instance]:
        def among(ids: Iterable[str]) -> list[Instance]:
            records = map(service.instances.get, ids)
            return [record.spec for record in records if record is not None and record.spec.status != "ready"]

        unready = among(self._impaired.get((service.namespace, service.name), ()))
        if len(unready) < len(service.instances) - service.ready:  # another has failed since the survey began
            return among(service.instances)
        return unready

    def _count_suspects(self, service: ServiceState) -> int:
        """Count only the ready ones: a drained suspect is no outage, and one that is not ready has failed already."""
        records = map(service.instances.get, self._suspects.get((service.namespace, service.name), ()))
        return sum(record is not None and record.spec.status == "ready" for record in records)

    @property
    def is_full(self) -> bool:
        """Whether more healthy services would change only the totals."""
        return self.totals["ok"] >= limits.SURVEY_SERVICES_MAX

    def add_rest(self, namespace: str, populated: int) -> None:
        """Count the rest of a namespace as healthy. It has ``populated`` services with instances in all."""
        self.totals["ok"] += max(0, populated - self._populated[namespace])

    def worst(self) -> list[ServiceHealth]:
        """Return the services that fit within the limit, worst first."""
        return [health for state in STATES for health in self._kept[state]][: limits.SURVEY_SERVICES_MAX]

    def metric_lines(self) -> Iterator[str]:
        """Yield the lines of the Prometheus text format. The library could not pause between thousands of them."""
        worst = self.worst()
        shown = Counter(health.state for health in worst)
        yield metric_header("discovery_services", "Services by state.")
        yield from (f'discovery_services{{state="{state}"}} {total}\n' for state, total in self.totals.items())
        yield metric_header("discovery_services_omitted", "Services without series of their own, because of the limit.")
        for state, total in self.totals.items():
            yield f'discovery_services_omitted{{state="{state}"}} {total - shown[state]}\n'
        yield metric_header("discovery_service_state", "1 for a service that is down, degraded or drained.")
        for health in worst:
            if health.state != "ok":
                yield f'discovery_service_state{{{_labels(health)},state="{health.state}"}} 1\n'
        yield metric_header("discovery_service_instances", "Instances by status.")
        for health in worst:
            for status in filter(health.counts.__contains__, COUNTED):
                yield f'discovery_service_instances{{{_labels(health)},status="{status}"}} {health.counts[status]}\n'
            if health.loss:
                yield f'discovery_service_instances{{{_labels(health)},status="lost"}} {health.loss.count}\n'
        yield metric_header("discovery_service_crashes", "Crashes in a row of a service that is in a crash loop.")
        for health in worst:
            if health.loop:
                impact = "down" if health.loop.was_down else "degraded"
                yield f'discovery_service_crashes{{{_labels(health)},impact="{impact}"}} {health.loop.count}\n'


def metric_header(name: str, text: str, kind: str = "gauge") -> str:
    """Return the lines that introduce a metric in the Prometheus text format."""
    return f"# HELP {name} {text}\n# TYPE {name} {kind}\n"


def _labels(health: ServiceHealth) -> str:
    return f'namespace="{health.namespace.translate(_ESCAPES)}",service="{health.service.translate(_ESCAPES)}"'
