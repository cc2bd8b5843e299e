"""The zones of a DNS server, and which of their names are free for aliases and static records. No I/O.

Names are text in lower case, without the final dot.
"""

from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

CONSUL_ZONE: Final = "consul"
"""The name of the Consul zone where none is configured."""
RESERVED_LABELS: Final = ("svc", "dns", "dns-version")
"""The labels directly below the apex of the main zone whose names the server generates."""
REVERSE_ROOTS: Final = ("in-addr.arpa", "ip6.arpa")
_REVERSE_SUFFIXES: Final = tuple(f".{root}" for root in REVERSE_ROOTS)


def is_within(name: str, zone: str) -> bool:
    """Return whether a name is at or below the apex of a zone. No name is within the empty string."""
    return bool(zone) and (name == zone or name.endswith(f".{zone}"))


def is_reverse(name: str) -> bool:
    """Return whether a name is at or below ``in-addr.arpa`` or ``ip6.arpa``."""
    return f".{name}".endswith(_REVERSE_SUFFIXES)


def forward_zones(entries: Iterable[str]) -> tuple[str, ...]:
    """Return the zones that the entries of ``dns.forward`` name, as in ``ZONE=ADDRESS``."""
    zones = (entry.partition("=")[0] for entry in entries if "=" in entry and entry[:1] != "/")
    return tuple(filter(None, (zone.strip().lower().removesuffix(".") for zone in zones)))


class Zones(NamedTuple):
    """The zones that one node or edge serves. A name belongs to the innermost zone that contains it.

    Attributes:
        main: the zone of the service names.
        consul: the names of the Consul zone.
        extra: the zones that hold only aliases and static records.
        forwarded: the zones that have their own upstream servers.
    """

    main: str
    consul: tuple[str, ...] = ()
    extra: tuple[str, ...] = ()
    forwarded: tuple[str, ...] = ()

    def _consul_zone_of(self, name: str) -> str:
        return next((zone for zone in self.consul if is_within(name, zone)), "")

    def extra_zone_rule(self, zone: str) -> str | None:
        """Return the rule that an extra zone violates, or ``None``. It may contain other zones."""
        if not zone or "*" in zone:
            return "must not be the root or a wildcard"
        if is_within(zone, self.main):
            return f"must not be at or below the main zone {self.main}, which can hold such names itself"
        if consul := self._consul_zone_of(zone):
            return f"must not be at or below the Consul zone {consul}; choose another name or --dns-consul-zone"
        if zone in self.forwarded:
            return "must not be forwarded too; remove it from --dns-forward, or forward only a part of it"
        return None

    def reserved_rule(self, name: str) -> str | None:
        """Return the rule that keeps aliases and static records from a name, or ``None`` if there is none."""
        if not is_within(name, self.main):
            return f"must not be in the Consul zone {consul}" if (consul := self._consul_zone_of(name)) else None
        if name == self.main:
            return f"must not be the apex of the main zone; use a name below it, such as www.{self.main}"
        relative = name.removesuffix(f".{self.main}")
        label = relative.rpartition(".")[2]
        if label == "*":
            return (
                "must not be a wildcard at the apex of the main zone, which would match every name that a search list "
                f"completes; use a longer name, such as *.apps.{self.main}"
            )
        if label in RESERVED_LABELS:
            return f"must not be at or below {label}.{self.main}, where the server generates the names"
        services = f"svc.{self.main}"
        if is_within(relative, services) or (relative[:2] == "*." and is_within(services, relative[2:])):
            return f"must not match the name of a service after a search list has appended {self.main} to it"
        return None

    def alias_rule(self, alias: str) -> str | None:
        """Return the rule that an alias violates, such as ``must not be …``, or ``None`` if it is allowed."""
        if (rule := self.reserved_rule(alias)) is not None or is_within(alias, self.main):
            return rule
        zone = max((zone for zone in self.extra if is_within(alias, zone)), key=len, default="")
        if not zone or is_reverse(alias):
            served = ", ".join([self.main, *(zone for zone in self.extra if not is_reverse(zone))])
            return (
                f"must be in a zone that this server serves ({served}); an operator can add one with --dns-extra-zone"
            )
        for forwarded in self.forwarded:
            if len(forwarded) > len(zone) and is_within(alias, forwarded):
                return f"must not be in {forwarded}, which this server forwards"
        return None


def ancestors(name: str) -> Iterator[str]:
    """Yield the names above a name, nearest first, without the root."""
    while name := name.partition(".")[2]:
        yield name


class AliasIndex:
    """The service of each alias, and the names that have an alias below them. A change takes one step per label."""

    __slots__ = ("_below", "_owners")

    def __init__(self) -> None:
        self._owners: dict[str, tuple[str, str]] = {}
        self._below: dict[str, int] = {}

    def __len__(self) -> int:
        return len(self._owners)

    def owner(self, alias: str) -> tuple[str, str] | None:
        """Return the namespace and name of the service that has exactly this alias. Wildcards are not expanded."""
        return self._owners.get(alias)

    def has_below(self, name: str) -> bool:
        """Return whether an alias lies strictly below a name."""
        return name in self._below

    def add(self, alias: str, owner: tuple[str, str]) -> None:
        """Give an alias to a service, even if another service has it."""
        if alias not in self._owners:
            for name in ancestors(alias):
                self._below[name] = self._below.get(name, 0) + 1
        self._owners[alias] = owner

    def remove(self, alias: str, owner: tuple[str, str]) -> None:
        """Remove an alias, unless another service has taken it over."""
        if self._owners.get(alias) != owner:
            return
        del self._owners[alias]
        for name in ancestors(alias):
            self._below[name] -= 1
            if not self._below[name]:
                del self._below[name]
