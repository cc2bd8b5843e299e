"""Decide which project a host name belongs to, and which routers are left out. No I/O.

A record changes only on the word of a service's registered containers. Their absence changes nothing.
"""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Final, Literal, NamedTuple

from msgspec.structs import replace

from discovery.base.reserved_keys import route_keys
from discovery.base.reserved_keys.route_keys import HostName, Use
from discovery.base.traffic.traefik import Name, definitions
from discovery.integrations.traefik import rules
from discovery.integrations.traefik.labels import Container, namespace_of

SHARE_LABEL: Final = "traefik.discovery.share-with"

type Lookup = Callable[[str], HostName | None]
"""Returns the record below a key."""


class Router(NamedTuple):
    """A router that names hosts.

    Args:
        service: ``SERVICE.NAMESPACE`` of its container.
        project: the scope of its container.
        paths: by the key of each host name.
        guests: the projects that its container lets use other paths.
    """

    name: Name
    service: str
    project: str
    paths: Mapping[str, frozenset[str]]
    guests: frozenset[str] = frozenset()


class Refusal(NamedTuple):
    """Why a router is left out.

    Args:
        holder: the project that has the host name or the path.
    """

    reason: Literal["not_stored", "host", "path"]
    key: str
    holder: str = ""


def routers(container: Container) -> Iterator[Router]:
    """Yield the routers of a container that name hosts."""
    offer = container.offer
    named = (each.strip() for each in offer.labels.get(SHARE_LABEL, "").split(","))
    guests = frozenset(namespace_of(each, container.environment) for each in named if each)
    for label in definitions(offer.labels):
        if label.name.kind != "routers" or label.option.lower() != ".rule":
            continue
        paths: dict[str, frozenset[str]] = {}
        for place in sorted(rules.places(label.value)):
            key = route_keys.host_key(place.host, container.environment)
            paths[key] = paths.get(key, frozenset()) | {place.path}
        if paths:
            yield Router(label.name, f"{offer.service}.{offer.namespace}", container.scope, paths, guests)


def refusal(router: Router, lookup: Lookup) -> Refusal | None:
    """Return why Traefik must not get a router. It gets none before its places are stored, so never two for one."""
    if conflict := _conflict(router, lookup):
        return conflict
    for key, paths in router.paths.items():
        record = lookup(key)
        if record is None:
            return Refusal("not_stored", key)
        use = record.uses.get(router.service)
        if not _has_all_paths(record, router.project) and (use is None or not paths.issubset(use.paths)):
            return Refusal("not_stored", key)
    return None


def _has_all_paths(record: HostName, project: str) -> bool:
    return project == record.owner or project in record.kept


def _conflict(router: Router, lookup: Lookup) -> Refusal | None:
    for key, paths in router.paths.items():
        record = lookup(key)
        if record is None or _has_all_paths(record, router.project):
            continue
        uses = record.uses.values()
        if not any(use.project == record.owner and router.project in use.guests for use in uses):
            return Refusal("host", key, record.owner)
        for use in uses:
            if use.project != router.project and not paths.isdisjoint(use.paths):
                return Refusal("path", key, use.project)
    return None


def plan(
    stored: Mapping[str, HostName],
    found: Sequence[Router],
    known: Collection[str],
    projects: Collection[str],
    *,
    keeps_all: bool = False,
) -> dict[str, HostName]:
    """Return all records as they should be, by key.

    Args:
        found: the routers of the registered containers, oldest first.
        known: the services that are registered, and of whose containers all labels are known.
        projects: the Compose projects that have a record.
        keeps_all: the routers worked before there were records, so none is left out.
    """
    wanted: dict[str, list[Router]] = {}
    for router in found:
        for key in router.paths:
            wanted.setdefault(key, []).append(router)

    records = {}
    for key, record in stored.items():
        if remaining := _without_given_up(key, record, wanted.get(key, ()), known, projects):
            records[key] = remaining

    for router in found:
        if keeps_all or _conflict(router, records.get) is None:
            for key in router.paths:
                record = _with_use(key, records.get(key, HostName(router.project)), router)
                if keeps_all and not _has_all_paths(record, router.project):
                    record = replace(record, kept=(*record.kept, router.project))
                records[key] = record
    return {key: replace(record, is_project=record.owner in projects) for key, record in records.items()}


def _with_use(key: str, record: HostName, router: Router) -> HostName:
    use = record.uses.get(router.service)
    if use is None or use.project != router.project:
        use = Use(router.project)
    paths, guests = router.paths[key].union(use.paths), router.guests.union(use.guests)
    use = Use(router.project, tuple(sorted(paths)), tuple(sorted(guests)))
    return replace(record, uses=record.uses | {router.service: use})


def _without_given_up(
    key: str, record: HostName, wanted: Sequence[Router], known: Collection[str], projects: Collection[str]
) -> HostName | None:
    """Return a record without what its services no longer route, or ``None`` if the name is free."""
    is_released = record.is_project and record.owner not in projects
    uses = {}
    for service, use in record.uses.items():
        own = [router for router in wanted if (router.service, router.project) == (service, use.project)]
        if service in known and own:
            paths = tuple(path for path in use.paths if any(path in router.paths[key] for router in own))
            guests = tuple(guest for guest in use.guests if any(guest in router.guests for router in own))
            uses[service] = Use(use.project, paths, guests)
        elif service not in known and not (is_released and use.project == record.owner):
            uses[service] = use

    users = {use.project for use in uses.values()}
    awaits_owner = not is_released and all(use.project != record.owner for use in record.uses.values())  # after a move
    if awaits_owner or record.owner in users or any(router.project == record.owner for router in wanted):
        return replace(record, uses=uses, kept=tuple(project for project in record.kept if project in users))
    if not users:
        return None
    heir, *others = sorted(users)  # the routers of all keep working
    return HostName(heir, uses, tuple(others))
