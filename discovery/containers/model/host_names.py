"""The names of a host's containers, and who asks for them. The daemon saves them for its next start. No I/O."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import msgspec
from msgspec.structs import replace

from discovery import limits
from discovery.traffic.container_names import UNKNOWN_PROJECT
from discovery.traffic.projects import CallerGroup, ContainerService

PROJECTS_FILE: Final = "projects.json"  # in the data directory
NAMES_FILE: Final = "project-names.json"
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
        del aliases[limits.CONTAINER_ALIASES_MAX :]
        networks = sorted({*first.networks, *service.networks})
        by_name[service.namespace, service.name] = replace(
            first,
            is_in_project=first.is_in_project or service.is_in_project,
            aliases=tuple(aliases),
            hostnames=tuple(name for name in aliases if name in first.hostnames + service.hostnames),
            networks=tuple(networks[: limits.CONTAINER_NETWORKS_MAX]),
            is_apart=first.is_apart or service.is_apart,
            is_replicated=first.is_replicated or service.is_replicated,
        )
    return tuple(by_name[name] for name in sorted(by_name))
