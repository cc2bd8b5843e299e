"""The names of a host's containers, and who asks for them. The daemon saves them for its next start. No I/O."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from discovery.base import limits
from discovery.base.conditions import Condition
from discovery.base.text import brief
from discovery.base.traffic.container_names import UNKNOWN_PROJECT
from discovery.base.traffic.projects import CallerGroup, ContainerService

PROJECTS_FILE: Final = "projects.json"  # in the data directory
NAMES_FILE: Final = "project-names.json"
_CONDITION: Final = "project_names"
NamesByEngine = dict[str, dict[str, list[str]]]
"""By the engine's URL and the name, the sources of the queries for it."""


class EngineProjects(msgspec.Struct, frozen=True):
    """What one engine adds to its host's ``container_services`` and ``caller_projects``."""

    services: tuple[ContainerService, ...] = ()
    callers: dict[str, CallerGroup] = {}


class HostProjects(msgspec.Struct, frozen=True):
    """The content of :data:`PROJECTS_FILE`."""

    by_engine: dict[str, EngineProjects] = {}


class HostNames(msgspec.Struct, frozen=True):
    """The private projects and the project names, each by the URL of their engine."""

    projects: dict[str, EngineProjects] = {}
    project_names: NamesByEngine = {}

    def without_callers(self) -> HostNames:
        """Return what still holds while nobody follows the containers."""
        return replace(self, projects={url: replace(each, callers={}) for url, each in self.projects.items()})

    def project_callers(self, engines: Iterable[str]) -> dict[str, list[str]]:
        """Return the project names of some engines, with the subnets of their callers."""
        callers: dict[str, list[str]] = {}
        for url in engines:
            for name, subnets in self.project_names.get(url, {}).items():
                callers.setdefault(name, []).extend(subnets)
        return callers

    def services(self, engines: Iterable[str]) -> tuple[ContainerService, ...]:
        """Return the services of some engines."""
        return merged(service for engine in self._of(engines) for service in engine.services)

    def callers(self, engines: Iterable[str]) -> dict[str, CallerGroup]:
        """Return the group of each source of queries. Where engines disagree, it is unknown."""
        callers: dict[str, CallerGroup] = {}
        for engine in self._of(engines):
            for source, group in engine.callers.items():
                if callers.setdefault(source, group) != group:
                    callers[source] = UNKNOWN_PROJECT
        return callers

    def _of(self, engines: Iterable[str]) -> list[EngineProjects]:
        return [self.projects[url] for url in engines if url in self.projects]


def merged(services: Iterable[ContainerService]) -> tuple[ContainerService, ...]:
    """Return one entry for each service, in order."""
    by_name: dict[tuple[str, str], ContainerService] = {}
    for service in services:
        first = by_name.get((service.namespace, service.name), service)
        # The numbered names of replicas come last, because they can be many.
        aliases = sorted({*first.aliases, *service.aliases}, key=lambda name: (name[-1].isdigit(), name))
        hostnames = {*first.hostnames, *service.hostnames}
        copies = [each for each in (first, service) if each.is_in_project or each.is_apart]
        by_name[service.namespace, service.name] = replace(
            first,
            is_in_project=first.is_in_project or service.is_in_project,
            aliases=tuple(aliases),
            hostnames=tuple(name for name in aliases if name in hostnames),
            networks=tuple(sorted({*first.networks, *service.networks})),
            is_apart=first.is_apart or service.is_apart,
            is_replicated=first.is_replicated or service.is_replicated,
            is_standby=bool(copies) and all(each.is_standby for each in copies),
        )
    return tuple(by_name[name] for name in sorted(by_name))


def bounded(services: Sequence[ContainerService]) -> tuple[ContainerService, ...]:
    """Return as much of a host's services as the registry takes."""
    kept = []
    for service in services[: limits.HOST_CONTAINER_SERVICES_MAX]:
        aliases = service.aliases[: limits.CONTAINER_ALIASES_MAX]
        hostnames = tuple(name for name in service.hostnames if name in aliases)
        networks = service.networks[: limits.CONTAINER_NETWORKS_MAX]
        kept.append(replace(service, aliases=aliases, hostnames=hostnames, networks=networks))
    return tuple(kept)


def exceeded_limits(services: Sequence[ContainerService], contested: Sequence[str]) -> Iterator[Condition]:
    """Yield a condition for each limit that drops some of a host's names.

    Args:
        contested: the names of its containers that services of the cluster have too.
    """
    if len(services) > (limit := limits.HOST_CONTAINER_SERVICES_MAX):
        what = f"has containers of more than {limit} services, so DNS does not know the names of all"
        yield Condition(_CONDITION, what, "remove stopped containers, or move some to other hosts")
    if len(contested) > (limit := limits.HOST_PROJECT_NAMES_MAX):
        what = f"has more than {limit} containers that are named like a service, so other hosts do not know them all"
        yield Condition(_CONDITION, what, "rename some of them", "advice")

    limit = limits.CONTAINER_ALIASES_MAX
    if lost := [f"{name} of {each.name}.{each.namespace}" for each in services for name in each.aliases[limit:]]:
        what = f"has more than {limit} names for one service, so other hosts cannot resolve {brief(lost)}"
        yield Condition(_CONDITION, what, "remove aliases, or spread the replicas over more hosts")
    limit = limits.CONTAINER_NETWORKS_MAX
    if crowded := [f"{each.name}.{each.namespace}" for each in services if len(each.networks) > limit]:
        what = f"has {brief(crowded)} on more than {limit} networks, the last of which do not span hosts"
        yield Condition(_CONDITION, what, "connect it to fewer networks")
