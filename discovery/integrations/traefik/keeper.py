"""The leader's task that stores what Traefik's names mean, so that no stop or start of a container changes it."""

import math
from collections.abc import Iterator
from typing import Final

import msgspec

from discovery.base import feature_levels
from discovery.base.command import Delete, Put
from discovery.base.conditions import Condition
from discovery.base.errors import RegistryError
from discovery.base.reserved_keys import project_keys, route_keys
from discovery.base.traffic import traefik
from discovery.cluster.registry.leader_loop import LeaderLoop
from discovery.cluster.registry.service import Registry
from discovery.cluster.store import Store
from discovery.integrations.traefik import host_names
from discovery.integrations.traefik.projects import Projects

ACTOR: Final = "traefik"
FAILING_S_MAX: Final = 15.0  # an election is over by then


class RouteKeeper(LeaderLoop):
    """The task. It writes nothing in a cluster whose containers have no Traefik labels."""

    INTERVAL_S = 0.5

    def __init__(self, registry: Registry) -> None:
        super().__init__(registry.lead)
        self._registry = registry
        self._surveyed = (0, "")  # a term and a history
        self._has_old_routers = False
        self.reset()
        registry.conditions.append(self.conditions)
        # At once, or the first containers of a new cluster would pass for those of an earlier release.
        registry.waiting.on_replaced.append(self._survey)

    def _survey(self) -> None:
        """Find out whether containers with labels are older than the records, once for each term and history."""
        store = self._registry.store
        if self._lead.ready and self._surveyed != (self._lead.term, store.history):
            self._surveyed = (self._lead.term, store.history)
            self._has_old_routers = store.key(route_keys.ADOPTION) is None and any(self._registry.traefik.awaited())

    def reset(self) -> None:
        self._planned_version = -1
        self._planned_s = -math.inf
        self._failure: tuple[float, str] | None = None  # since when writes fail, and the last cause

    async def work(self) -> bool:
        """Write what is due. Raises RegistryError."""
        registry, board = self._registry, self._registry.traefik
        store, now_s = registry.store, self._lead.now()
        self._survey()
        if not (board.offers or self._has_old_routers or store.key(route_keys.ADOPTION)):
            return True
        await board.repeat_expired()
        if registry.level < feature_levels.ROUTE_NAMES:
            self._has_old_routers = True
            return True
        if self._planned_version == board.version and now_s - self._planned_s < traefik.REPEAT_S:
            return True

        version = board.version
        await self._write(now_s)
        self._planned_version, self._planned_s = version, now_s
        return True

    async def _write(self, now_s: float) -> None:
        registry, board = self._registry, self._registry.traefik
        projects = Projects.of(registry.store, board.offers, registry.level)
        if projects.adoption is None and self._has_old_routers and board.lacks_labels():
            return
        try:
            for command in plan(projects, has_old_routers=self._has_old_routers):
                await registry.write(command, actor=ACTOR)
        except RegistryError as error:
            self._failure = (self._failure[0] if self._failure else now_s, error.detail)
            raise
        self._failure = None
        self._has_old_routers = False

    def conditions(self) -> Iterator[Condition]:
        """Yield why the names cannot be stored."""
        if self._failure is not None and self._lead.now() - self._failure[0] >= FAILING_S_MAX:
            what = f"cannot store the names of Traefik's routes, so new routes wait: {self._failure[1]}"
            yield Condition("traefik", what, "correct that cause; it retries by itself")


def plan(projects: Projects, *, has_old_routers: bool) -> list[Put | Delete]:
    """Return the writes that bring the records up to date.

    Args:
        has_old_routers: containers with labels were registered before the records existed.
    """
    # The catalog waits for the adoption, so that comes last.
    keeps_all = has_old_routers and projects.adoption is None
    return [*_plan_host_names(projects, keeps_all=keeps_all), *_plan_adoption(projects, has_old_routers)]


def _plan_host_names(projects: Projects, *, keeps_all: bool) -> Iterator[Put | Delete]:
    store = projects.store
    keys = [key for key, _ in store.keys(route_keys.HOSTS)]
    stored = {key: record for key in keys if (record := projects.host_name(key))}
    containers = [each for namespace in projects.offers for each in projects.containers(namespace)]
    containers.sort(key=lambda each: each.revision)
    found = [router for each in containers if keeps_all or not each.is_expired for router in host_names.routers(each)]

    services = {service for record in stored.values() for service in record.uses}
    known = {each for each in services if projects.knows_labels(each.partition(".")[2], each.partition(".")[0])}
    recorded = {key.removeprefix(project_keys.PREFIX) for key, _ in store.keys(project_keys.PREFIX)}
    records = host_names.plan(stored, found, known, recorded, keeps_all=keeps_all)
    for key in sorted({*keys, *records}):
        yield from _store(store, key, records.get(key))


def _plan_adoption(projects: Projects, has_old_routers: bool) -> Iterator[Put | Delete]:
    if projects.adoption is not None:
        namespaces = list(projects.adoption.borrowed)
    else:
        namespaces = sorted(projects.offers) if has_old_routers else []
    borrowed = {namespace: tuple(sorted(projects.borrowed(namespace))) for namespace in namespaces}
    adoption = route_keys.Adoption({namespace: names for namespace, names in borrowed.items() if names})
    return _store(projects.store, route_keys.ADOPTION, adoption)


def _store(store: Store, key: str, record: msgspec.Struct | None) -> Iterator[Put | Delete]:
    """Yield the write that stores a record, or deletes it for ``None``, if it has changed."""
    stored = store.key(key)
    if record is None:
        if stored is not None:
            yield Delete(key, if_revision=stored.mod_revision)
        return
    value = msgspec.json.encode(record, order="deterministic")
    if stored is None or stored.value != value:
        yield Put(key, value, if_revision=0 if stored is None else stored.mod_revision)
