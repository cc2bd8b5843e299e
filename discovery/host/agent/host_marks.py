"""Decide which marks of suspect instances count for the callers on this host. No I/O.

The host's own findings count before the registry has them. A stale store's marks of other hosts no longer do.
"""

from collections.abc import Container, Mapping
from typing import NamedTuple

from msgspec.structs import replace

from discovery.base.model import ChangeSet, InstanceRecord, PortFinding
from discovery.base.traffic import marks
from discovery.cluster.store import Store
from discovery.host.agent import entries
from discovery.host.agent.entries import Location


class HostMarks(NamedTuple):
    """What a host knows about marks.

    Args:
        findings: what it has found against the ports of its instances; ``None`` until this process has looked.
    """

    agent: str
    is_stale: bool = False
    findings: Mapping[Location, PortFinding] | None = None

    def _suspects_in_doubt(self, store: Store) -> bool:
        return self.is_stale or self.agent in store.suspect_hosts

    def may_change_with(self, store: Store, change_set: ChangeSet) -> bool:
        """Return whether a revision may have changed the result of :meth:`remarked`."""
        if store.suspects and self._suspects_in_doubt(store):
            return True
        if not self.findings:
            return False
        return any((each.namespace, each.service, each.name) in self.findings for each in change_set.changes)

    def remarked(self, store: Store, without: Container[Location]) -> list[InstanceRecord]:
        """Return the stored instances that have other marks on this host, with those marks."""
        locations = set(self.findings or ())
        if self._suspects_in_doubt(store):
            locations.update(store.suspects)
        remarked = []
        for location in sorted(locations):
            stored = None if location in without else store.instance(*location)
            if stored is not None and (shown := self.believed(store, stored)) is not stored:
                remarked.append(shown)
        return remarked

    def believed(self, store: Store, record: InstanceRecord) -> InstanceRecord:
        """Return an instance with the marks that count on this host. It is the same object if they are the same."""
        spec = marks.believed(record.spec, self.agent, is_stale=self.is_stale)
        is_here = marks.host_of(spec) == self.agent  # a container may claim the ID of another host's instance
        finding = self._finding(store, entries.location_of(spec)) if is_here else None
        if finding or self.is_stale:
            spec = marks.with_port_finding(spec, finding)
        return record if spec is record.spec else replace(record, spec=spec)

    def _finding(self, store: Store, location: Location) -> PortFinding | None:
        """Return what this host has found against an instance's port. A new process starts from the stored marks."""
        if self.findings is not None:
            return self.findings.get(location)
        stored = store.instance(*location)
        if stored is None or marks.host_of(stored.spec) != self.agent:
            return None
        return marks.port_finding(stored.spec)
