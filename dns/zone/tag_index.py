"""The published instances of a service by tag, as names in Consul's form ask for them.

Pure. Kept only where there is a zone of such names. That nobody has a tag takes one look-up to find out; who meets the
criteria of a prepared query is looked for once and then kept up, so that no question costs a walk over all.
"""

from __future__ import annotations

from typing import Final

from discovery.dns.zone.instance import Addresses, Member
from discovery.dns.zone.priority import PriorityRotor

CRITERIA_MAX: Final = 64  # different ones of queries for a service; beyond they are looked for anew
Criteria = tuple[tuple[str, str], ...]


class Group:
    """Instances that have something in common."""

    __slots__ = ("addresses", "members")

    def __init__(self) -> None:
        self.addresses = Addresses()
        self.members: PriorityRotor[Member] = PriorityRotor()

    def add(self, member: Member) -> None:
        """Count an instance in."""
        ttl = member.spec.dns_ttl
        self.members.add(member, ttl, member.spec.priority)
        for data in member.addresses:
            self.addresses.add(data, ttl, member.spec.priority)

    def remove(self, member: Member) -> None:
        """Count an instance out."""
        ttl = member.spec.dns_ttl
        self.members.remove(member, ttl, member.spec.priority)
        for data in member.addresses:
            self.addresses.remove(data, ttl, member.spec.priority)


class Tagged:
    """Instances by tag in lower case, as DNS compares them; all of them by ``b""``."""

    __slots__ = ("_chosen", "_groups")

    def __init__(self) -> None:
        self._groups: dict[bytes, Group] = {}
        self._chosen: dict[Criteria, Group] | None = None

    def of(self, tag: bytes) -> Group | None:
        """Those that have a tag; ``None``: nobody has it."""
        return self._groups.get(tag)

    def chosen(self, criteria: Criteria) -> Group:
        """Those that meet all criteria, see :func:`discovery.core.consul_names.shown`."""
        if self._chosen is None or len(self._chosen) >= CRITERIA_MAX:
            self._chosen = {}
        known = self._chosen.get(criteria)
        if known is not None:
            return known
        found = self._chosen[criteria] = Group()
        everybody = self._groups.get(b"")
        for member in everybody.members if everybody is not None else ():
            if meets(member, criteria):
                found.add(member)
        return found

    def add(self, member: Member) -> None:
        """An instance was published."""
        for criteria, group in (self._chosen or {}).items():
            if meets(member, criteria):
                group.add(member)
        for tag in _tags(member):
            if tag not in self._groups:
                self._groups[tag] = Group()
            self._groups[tag].add(member)

    def remove(self, member: Member) -> None:
        """It is published no longer."""
        for criteria, group in (self._chosen or {}).items():
            if meets(member, criteria):
                group.remove(member)
        for tag in _tags(member):
            group = self._groups[tag]
            group.remove(member)
            if not group.members:
                del self._groups[tag]


def meets(member: Member, criteria: Criteria) -> bool:
    """Whether an instance has all tags, but none with a ``!``, and all metadata."""
    tags = {tag.lower() for tag in member.spec.tags}
    meta = {f"{name}={value}" for name, value in member.spec.meta}
    return all(
        wanted in meta if kind == "meta" else (wanted[1:] not in tags if wanted.startswith("!") else wanted in tags)
        for kind, wanted in criteria
    )


def _tags(member: Member) -> frozenset[bytes]:
    return frozenset([b"", *(tag.encode().lower() for tag in member.spec.tags)])
