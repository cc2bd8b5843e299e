"""The index of the operators' intents.

Each intent is stored in a reserved key, so snapshots, backups and the feed of edges carry it like any other record.
"""

from bisect import bisect_left, insort

from discovery.base.model import Instance
from discovery.base.reserved_keys import core_keys
from discovery.base.traffic import holds
from discovery.base.traffic.holds import NO_INTENT, Intent
from discovery.cluster.store.tables.drains import InstanceKey


class Holds:
    """The decoded intents, in no particular order.

    Attributes:
        lapsing: the absent instances whose holds end by themselves, with the log time of their removal, oldest first.
        lapsing_by_owner: the same for each token.
    """

    __slots__ = ("hosts", "instances", "lapsing", "lapsing_by_owner")

    def __init__(self) -> None:
        self.hosts: dict[str, Intent] = {}
        self.instances: dict[InstanceKey, Intent] = {}
        self.lapsing: list[tuple[int, InstanceKey]] = []
        self.lapsing_by_owner: dict[str, list[tuple[int, InstanceKey]]] = {}

    def track(self, key: str, value: bytes) -> None:
        """Follow a change of a key under ``core_keys.HOLDS``. The value of a deleted key is empty."""
        intent = core_keys.read_intent(value)
        parts = core_keys.parts(key, core_keys.HOLDS)
        if key != core_keys.key(core_keys.HOLDS, *parts):
            return  # with two spellings of one name, the index would depend on the order of loading
        match parts:
            case [host] if intent.holds:
                self.hosts[host] = intent
            case [host]:
                self.hosts.pop(host, None)
            case [namespace, service, id]:
                self._discard((namespace, service, id))
                if intent.holds:
                    self._add((namespace, service, id), intent)

    def _add(self, names: InstanceKey, intent: Intent) -> None:
        self.instances[names] = intent
        if intent.absence and "maintenance" not in intent.holds:
            for rows in (self.lapsing, self.lapsing_by_owner.setdefault(intent.owner, [])):
                insort(rows, (intent.absence.time_ms, names))

    def _discard(self, names: InstanceKey) -> None:
        intent = self.instances.pop(names, NO_INTENT)
        if intent.absence and "maintenance" not in intent.holds:
            for rows in (self.lapsing, self.lapsing_by_owner[intent.owner]):
                del rows[bisect_left(rows, (intent.absence.time_ms, names))]
            if not self.lapsing_by_owner[intent.owner]:
                del self.lapsing_by_owner[intent.owner]

    def hosts_over(self, spec: Instance) -> list[str]:
        """Return the hosts whose maintenance covers an instance, in no particular order."""
        # An instance that names no host may have the address of any.
        hosts = self.hosts.keys() & {spec.agent.lower()} if spec.agent else self.hosts
        return [host for host in hosts if holds.is_on_host(spec, host, self.hosts[host].address)]
