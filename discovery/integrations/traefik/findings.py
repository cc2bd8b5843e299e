"""Tell ``discovery status`` which routers are closed or left out, and why."""

import math
import shlex
from collections.abc import Iterator, Sequence
from typing import Final

from discovery.base.conditions import Condition
from discovery.base.reserved_keys import route_keys
from discovery.base.text import brief
from discovery.base.traffic.traefik import REPEAT_S, Name, definitions
from discovery.cluster.registry.service import Registry
from discovery.integrations.traefik import host_names
from discovery.integrations.traefik.labels import Container
from discovery.integrations.traefik.projects import Projects, middlewares

CONDITION: Final = "traefik_routes"
_MATCH_OPTIONS: Final = (".rule", ".entrypoints", ".priority", ".tls")


class RouteMonitor:
    """The conditions of a node that a Traefik polls. Without one, the labels may be meant for the Docker provider."""

    def __init__(self, registry: Registry) -> None:
        self._registry = registry
        self._found: list[Condition] = []
        self._found_s = -math.inf

    def conditions(self) -> list[Condition]:
        """Return the current conditions."""
        registry, board = self._registry, self._registry.traefik
        proxies = board.proxies()
        if not proxies:
            return []
        if registry.lead.now() - self._found_s >= REPEAT_S:  # it reads all labels
            self._found_s = registry.lead.now()
            self._found = list(find(Projects.of(registry.store, board.offers, registry.level), proxies))
        return self._found


def find(projects: Projects, proxies: Sequence[tuple[str, str]]) -> Iterator[Condition]:
    """Yield the conditions for some Traefiks, each given by its environment and its namespace."""
    containers = [each for namespace in sorted(projects.offers) for each in projects.containers(namespace)]
    for environment in sorted({environment for environment, _ in proxies}):
        seen = [each for each in containers if each.environment == environment]
        yield from _closed_routers(projects, seen, [proxy for place, proxy in proxies if place == environment])
        yield from _contested_routers(projects, [each for each in seen if not each.is_expired])


def _closed_routers(projects: Projects, containers: Sequence[Container], proxies: Sequence[str]) -> Iterator[Condition]:
    defined = set()
    for (scope, name), definers in middlewares(containers).items():
        defined.add((name.protocol, f"{name.text}:{scope}"))
        if len({_options(each, name) for each in definers}) > 1:
            services = brief(sorted(each.offer.service for each in definers))
            what = f"has Traefik's middleware {name.text}:{scope} in different forms on {services}, which closes it"
            yield Condition(CONDITION, what, "define it on one service, or in the same way on all")

    users: dict[str, set[str]] = {}
    borrowed = {namespace: projects.borrowed(namespace) for namespace in projects.offers}
    for container in (each for each in containers if not each.is_expired):
        translators = [projects.translator(container, each, borrowed[container.offer.namespace]) for each in proxies]
        for user, reference in container.middleware_references():
            meanings = [translator.qualified("middlewares", reference) for translator in translators]
            if not any((user.protocol, meaning) in defined for meaning in meanings):
                users.setdefault(meanings[0], set()).add(f"{user.text}:{container.scope}")

    for missing, names in sorted(users.items()):
        bare = missing.partition(":")[0]
        others = sorted(name for _, name in defined if name.partition(":")[0] == bare and name != missing)
        remedy = "start the container that defines it, or correct the label"
        if others:
            remedy += f"; for that of another project, write {brief(others)}"
        what = f"has closed Traefik's {brief(sorted(names))}, because no container defines the middleware {missing}"
        yield Condition(CONDITION, what, remedy)


def _contested_routers(projects: Projects, containers: Sequence[Container]) -> Iterator[Condition]:
    left_out: dict[tuple[host_names.Refusal, str], set[str]] = {}
    by_match: dict[tuple[str, frozenset[tuple[str, str]]], set[str]] = {}
    for container in containers:
        refusals = projects.left_out(container)
        for router in host_names.routers(container):
            if refusal := refusals.get(router.name):
                left_out.setdefault((refusal, container.scope), set()).add(f"{router.name.text}:{container.scope}")
            else:
                match = frozenset(pair for pair in _options(container, router.name) if pair[0] in _MATCH_OPTIONS)
                by_match.setdefault((min(router.paths), match), set()).add(container.scope)

    for (refusal, project), names in sorted(left_out.items()):
        name, _ = route_keys.host_of(refusal.key)
        what = f"leaves out Traefik's router {brief(sorted(names))}, because"
        move = _move_command(refusal.key, project)
        if refusal.reason == "host":
            share = f"give the container of {refusal.holder} the label {host_names.SHARE_LABEL}={project}"
            remedy = f"change its rule, or run {move}. To share the name by paths, {share}"
            yield Condition(CONDITION, f"{what} {name} belongs to {refusal.holder}", remedy)
        elif refusal.reason == "path":
            remedy = f"give it another PathPrefix, or run {move}"
            yield Condition(CONDITION, f"{what} {refusal.holder} routes the same path of {name}", remedy)

    for (key, _), scopes in by_match.items():
        if len(scopes) > 1:  # both ran at the upgrade, and only an operator knows which is meant
            name, _ = route_keys.host_of(key)
            what = f"has the same rule for {name} in {brief(sorted(scopes))}, so Traefik chooses one"
            yield Condition(CONDITION, what, f"run {_move_command(key, 'PROJECT')}")


def _move_command(key: str, project: str) -> str:
    name, environment = route_keys.host_of(key)
    option = ["--environment", environment] if environment else []
    return f"`{shlex.join(['discovery', 'traefik', 'move', name, project, *option])}`"


def _options(container: Container, name: Name) -> frozenset[tuple[str, str]]:
    labels = definitions(container.offer.labels)
    return frozenset((label.option.lower(), label.value) for label in labels if label.name == name)
