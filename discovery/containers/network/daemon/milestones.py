"""Track up to which revision this host's kernel has the registry's active hosts, projects and openings. No I/O."""

from collections.abc import Callable

from discovery.base.model import Change, Handover, ServiceRecord
from discovery.base.reserved_keys import openings
from discovery.cluster.store import Store
from discovery.containers.model.overlay_files import Milestone


class Milestones:
    """The milestones of one host. Most revisions change none of those rules, and need no milestone of their own.

    Attributes:
        is_due: the rules have changed since the last milestone.
        on_awaited: called when the kernel has a change for which a command waits, so that the nodes hear of it at once.
    """

    def __init__(self, host: str) -> None:
        self.is_due = True
        self.on_awaited: Callable[[], None] = lambda: None
        self._host = host
        self._last = Milestone()
        self._reported: Milestone | None = None
        self._awaited_revision = 0

    def note(self, change: Change, revision: int) -> None:
        """Note a change of a service's settings, a project or an opening."""
        self.is_due = True
        if self._is_awaited(change):
            self._awaited_revision = revision

    def _is_awaited(self, change: Change) -> bool:
        if not isinstance(change.record, ServiceRecord):
            return change.kind == "delete" and change.name.startswith(openings.PREFIX)
        active_host = change.record.spec.active_host
        handover = Handover.of(active_host)
        return self._host in (handover.fencing if handover else [active_host])

    def begin(self, store: Store) -> Milestone:
        """Return a new milestone. Send it after the records of this state, or of a later one."""
        self.is_due = False
        self._last = Milestone(store.history, store.revision)
        return self._last

    def reach(self, reported: Milestone | None) -> None:
        """Note the milestone in a report of the container process."""
        self._reported = reported
        if reported is not None and 0 < self._awaited_revision <= reported.revision:
            self._awaited_revision = 0
            self.on_awaited()

    def installed_revision(self, store: Store) -> int | None:
        """Return the revision up to which the kernel has the rules, or ``None`` if the process does not say."""
        if self._reported is None:
            return None
        if self._reported.history != store.history:
            return 0
        is_current = self._reported == self._last and not self.is_due
        return store.revision if is_current else self._reported.revision
