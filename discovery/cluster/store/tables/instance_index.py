"""Find the instances with an address, a host name or certain metadata, without reading the others."""

from typing import Final

from discovery.base.model import CONTAINER_HOST, Instance
from discovery.base.traffic.reach import CLUSTER_ADDRESS, HOST_ADDRESS

Names = tuple[str, str, str]
"""The namespace, service and ID of an instance."""

Term = str | tuple[str, str]
"""An address, a host name in lower case, or a metadata pair with a key in :data:`INDEXED_META`."""

INDEXED_META: Final = frozenset({CONTAINER_HOST, CLUSTER_ADDRESS, HOST_ADDRESS})  # trackers and operators ask by these


def terms_of(spec: Instance, indexed_host: str) -> tuple[Term, ...]:
    """Return the terms of an instance. They omit ``indexed_host``, under which the catalog lists it already."""
    terms: tuple[Term, ...] = spec.addresses
    host = (spec.host or spec.node).lower()
    if host != indexed_host:
        terms += (host,)
    for pair in spec.meta:
        key, _ = pair
        if key in INDEXED_META:
            terms += (pair,)
    return terms


class InstanceIndex:
    """The instances of each term. Most addresses have only one, which is stored without a set to save memory.

    Args:
        base: an index that this one extends without copying or changing it. Its instances cannot be removed.
    """

    __slots__ = ("_base", "_entries")

    def __init__(self, base: InstanceIndex | None = None) -> None:
        self._base = base
        self._entries: dict[Term, Instance | set[Names]] = {}

    def add(self, terms: tuple[Term, ...], names: Names, spec: Instance) -> None:
        """List an instance under its terms."""
        for term in terms:
            entry = self._entries.setdefault(term, spec)
            if isinstance(entry, set):
                entry.add(names)
            elif entry is not spec:
                self._entries[term] = {_names_of(entry), names}

    def discard(self, terms: tuple[Term, ...], names: Names) -> None:
        """Remove an instance from those of its terms that list it."""
        for term in terms:
            entry = self._entries.get(term)
            if isinstance(entry, set):
                entry.discard(names)
                if not entry:
                    del self._entries[term]
            elif entry is not None and _names_of(entry) == names:
                del self._entries[term]

    def find(self, term: Term) -> set[Names]:
        """Return a new set of the instances with a term."""
        found = set() if self._base is None else self._base.find(term)
        entry = self._entries.get(term)
        if isinstance(entry, set):
            found |= entry
        elif entry is not None:
            found.add(_names_of(entry))
        return found


def _names_of(spec: Instance) -> Names:
    return spec.namespace, spec.service, spec.id
