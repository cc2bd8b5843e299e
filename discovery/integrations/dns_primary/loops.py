"""Finds the CNAME loops that a transfer would hold, and what their names get instead. No I/O.

The rule is that of queries (:mod:`discovery.dns.lookup.cname_chain`): a name in a loop gets the addresses of its
instances' nodes, or else the host name of another instance. If no name in the loop has either, all lose their CNAME.
Only the node of a mirrored instance is known here. Other nodes change without a new serial, so a secondary would keep
an old address.
"""

from collections.abc import Generator, Iterable, Mapping
from typing import Final, NamedTuple

from discovery.base.model import host_name
from discovery.base.naming.zones import AliasIndex, ancestors, is_within
from discovery.dns.lookup import cname_chain
from discovery.dns.protocol import name
from discovery.dns.zone.instance import NO_ADDRESSES, Addresses, PublishedInstance
from discovery.dns.zone.origin import Origin, key_of
from discovery.integrations.dns_primary import records
from discovery.integrations.dns_primary.journal import ServiceKey, ServiceState

_STEP_INSTANCES: Final = 256

Loops = dict[ServiceKey, dict[bytes, Addresses]]
"""By service and owner, the addresses or host names that replace a CNAME. If they are empty, it is omitted."""


class _Cname(NamedTuple):
    """The CNAME at the name of a service or host, and the instances that it was chosen from."""

    service: ServiceKey
    target: bytes
    instances: list[PublishedInstance]


def may_affect(origin: Origin, states: Iterable[ServiceState]) -> Generator[None, None, bool]:
    """Return whether any of these services has an alias or a CNAME into the zone. No other matters to a loop."""
    for state in states:
        if (state.settings is not None and state.settings.aliases) or (yield from _points_into_zone(origin, state)):
            return True
        yield
    return False


def _points_into_zone(origin: Origin, state: ServiceState) -> Generator[None, None, bool]:
    if state.settings is not None and state.settings.external_name:
        return _is_in_zone(origin, state.settings.external_name)
    if isinstance(state.instances, bytes) and not state.overridden:
        return origin.name.encode() in state.instances.lower()  # may be wrongly true, but needs no unpacking
    for number, instance in enumerate(state.published().values(), 1):
        target = host_name(instance.spec if isinstance(instance, PublishedInstance) else instance)
        if target is not None and _is_in_zone(origin, target):
            return True
        if not number % _STEP_INSTANCES:
            yield
    return False


def _is_in_zone(origin: Origin, target: str) -> bool:
    return is_within(key_of(name.from_text(target)), origin.name)


def find(origin: Origin, states: Mapping[ServiceKey, ServiceState]) -> Generator[None, None, Loops]:
    """Return the replacements that leave no loop. They do not depend on the order of ``states``.

    Args:
        states: at least the services for which :func:`may_affect` holds.
    """
    graph = _Graph(origin)
    for key, state in states.items():
        yield from graph.add(key, state)
        yield
    return (yield from graph.break_loops())


class _Graph:
    """The CNAMEs that point into the zone. An alias is not a name of its own here: it stands for its service."""

    def __init__(self, origin: Origin) -> None:
        self._origin = origin
        self._aliases = AliasIndex()
        self._cnames: dict[bytes, _Cname] = {}
        self._looped: dict[bytes, set[bytes]] = {}  # by owner, the names that it has been in a loop with
        self._replaced: dict[bytes, Addresses] = {}

    def add(self, key: ServiceKey, state: ServiceState) -> Generator[None]:
        """Add the aliases and CNAMEs of a service."""
        for alias in records.transferred_aliases(self._origin, state.settings):
            self._aliases.add(alias, key)
        if (yield from _points_into_zone(self._origin, state)):
            roster = yield from state.build_roster(self._origin, key)
            for cname in records.cnames(roster):
                if cname is not None:
                    self._cnames[cname[0]] = _Cname(key, *cname[1:])
                yield

    def break_loops(self) -> Generator[None, None, Loops]:
        """Follow each chain, and break every loop on the way."""
        finite: set[bytes] = set()
        for start in sorted(self._cnames):
            chain: dict[bytes, None] = {}
            owner: bytes | None = start
            while owner is not None and owner in self._cnames and owner not in finite:
                if owner in chain:
                    loop = [chain.popitem()[0]]
                    while loop[-1] != owner:
                        loop.append(chain.popitem()[0])
                    yield from self._break(set(loop))
                else:
                    chain[owner] = None
                    owner = self._next(owner)
                yield
            finite.update(chain)
        loops: Loops = {}
        for owner, addresses in self._replaced.items():
            loops.setdefault(self._cnames[owner].service, {})[owner] = addresses
        return loops

    def _next(self, owner: bytes) -> bytes | None:
        replaced = self._replaced.get(owner)
        target = self._cnames[owner].target if replaced is None else records.cname_target(replaced)
        return None if target is None else self._without_alias(target)

    def _break(self, loop: set[bytes]) -> Generator[None]:
        """Give each name in a loop its way out. That may form another loop, but never the same one again."""
        exits = {}
        for owner in loop:
            self._looped[owner] = self._looped[owner] | loop if owner in self._looped else loop
            if (addresses := self._way_out(owner)) is not None:
                exits[owner] = addresses
            yield
        self._replaced |= exits or dict.fromkeys(loop, NO_ADDRESSES)

    def _way_out(self, owner: bytes) -> Addresses | None:
        looped, without_nodes = self._looped[owner], records.SingleServiceZone(self._origin)
        return cname_chain.addresses_outside_loop(
            without_nodes, self._cnames[owner].instances, lambda target: self._without_alias(target) in looped
        )

    def _without_alias(self, target: bytes) -> bytes:
        """Return the name of the service whose alias matches ``target`` (RFC 4592), or else ``target``."""
        if not target or not self._aliases:
            return target
        text, aliases = key_of(name.from_wire(target)), self._aliases
        existing = (item for item in (text, *ancestors(text)) if aliases.owner(item) or aliases.has_below(item))
        closest = next(existing, None)
        service = None if closest is None else aliases.owner(text if closest == text else f"*.{closest}")
        return target if service is None else self._origin.new_roster(*service).wire
