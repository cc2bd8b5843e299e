"""The instances that this host's agent has overridden, because it knows better than the registry. No I/O."""

from collections.abc import Callable
from typing import Final

from discovery.base.model import Instance
from discovery.base.traffic.hosts import Hosts
from discovery.cluster.feed.frames import InstanceKey
from discovery.dns.zone.undelivered import Undelivered


class Overrides:
    """The registry's versions behind the overrides of a zone.

    Attributes:
        stored: by service and ID, the registry's version of each overridden instance, or ``None`` if it has none.
    """

    def __init__(self, hosts: Hosts) -> None:
        self.stored: Final[dict[tuple[str, str], dict[str, Instance | None]]] = {}
        self.undelivered: Final = Undelivered(self.stored)
        self._hosts = hosts

    def begin(self, key: InstanceKey, spec: Instance | None, look_up: Callable[[InstanceKey], Instance | None]) -> None:
        """Note an override. ``look_up`` returns the registry's version of an instance that had none."""
        stored = self.stored.setdefault(key[:2], {})
        if key[2] not in stored:
            stored[key[2]] = look_up(key)
        if self.undelivered.note(key, spec):
            self._report_undelivered()

    def end(self, key: InstanceKey) -> Instance | None:
        """Forget an existing override, and return the registry's version."""
        if self.undelivered.note(key, None):
            self._report_undelivered()
        spec = self.stored[key[:2]].pop(key[2])
        if not self.stored[key[:2]]:
            del self.stored[key[:2]]
        return spec

    def replace_stored(self, key: InstanceKey, spec: Instance | None) -> Instance | None:
        """Record a change behind an override, and return the previous version."""
        stored = self.stored[key[:2]]
        old, stored[key[2]] = stored[key[2]], spec
        if self.undelivered.has(key):
            self._report_undelivered()
        return old

    def _report_undelivered(self) -> None:
        self._hosts.set_undelivered(bool(self.undelivered.by_service))
