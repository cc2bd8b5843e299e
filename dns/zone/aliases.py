"""A DNS worker's index of the aliases that its zones allow. No I/O."""

from collections.abc import Callable, Collection, Container, Iterable
from typing import Final, Protocol

from discovery.base.mappings import add_counts
from discovery.base.naming import name_text
from discovery.base.naming.zones import AliasIndex, Zones, ancestors, is_within

ServiceKey = tuple[str, str]


class Aliases(Protocol):
    """The aliases that lookups read. Names are text, as in :mod:`discovery.base.naming.zones`."""

    @property
    def top_labels(self) -> Container[bytes]:
        """The labels directly below the apex of the main zone that have an alias or a static record at or below."""

    def owner(self, alias: str) -> ServiceKey | None:
        """Return the service that has exactly this alias."""

    def has_below(self, name: str) -> bool:
        """Return whether an alias lies strictly below a name."""


def top_label(name: str, zone: str) -> bytes | None:
    """Return the label of a name that is directly below the apex of a zone, or ``None`` if it has none."""
    is_below = name != zone and is_within(name, zone)
    return name_text.unescape(name[: -len(zone) - 1].rpartition(".")[2]) if is_below else None


class AliasTable(AliasIndex):
    """The :class:`Aliases` of a worker. It ignores those that ``zones`` do not allow, which other nodes may serve.

    Args:
        static_labels: the top labels of the static records.

    Attributes:
        on_change: called after each update, because names that are cached as nonexistent may exist now.
    """

    __slots__ = ("_zones", "on_change", "top_labels")

    def __init__(self, zones: Zones, static_labels: Iterable[bytes]) -> None:
        super().__init__()
        self.top_labels: Final = dict.fromkeys(static_labels, 1)  # how many reasons each has to be listed
        self.on_change: Callable[[], None] | None = None
        self._zones = zones

    def update(self, service: ServiceKey, old: Collection[str], new: Collection[str]) -> set[ServiceKey]:
        """Replace the aliases of a service. Return the services that may have answered for the added names."""
        for alias in old:
            if alias not in new and self.owner(alias) == service:
                self.remove(alias, service)
                self._count_label(alias, -1)
        displaced: set[ServiceKey | None] = set()
        for alias in new:
            previous = self.owner(alias)
            if previous == service or self._zones.alias_rule(alias) is not None:
                continue
            displaced |= {previous, *[self.owner(f"*.{name}") for name in (alias, *ancestors(alias))]}
            self.add(alias, service)
            if previous is None:
                self._count_label(alias, 1)
        if self.on_change is not None:
            self.on_change()
        return {key for key in displaced if key is not None}

    def _count_label(self, alias: str, step: int) -> None:
        label = top_label(alias, self._zones.main)
        if label is not None:
            add_counts(self.top_labels, [label], step)
