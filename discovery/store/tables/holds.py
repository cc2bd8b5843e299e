"""The index of the operators' intents.

Each intent is stored in a reserved key, so snapshots, backups and the feed of edges carry it like any other record.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from typing import Final

import msgspec

from discovery import validation
from discovery.model import Instance
from discovery.reserved_keys import consul_names
from discovery.store.tables.drains import InstanceKey
from discovery.traffic import holds
from discovery.traffic.holds import NO_INTENT, Intent

_YEAR_9999_MS: Final = 253_402_300_799_000
_decode: Final = msgspec.json.Decoder(Intent).decode


def _read(value: bytes) -> Intent:
    """Decode a stored intent. An operator can write anything to its key, and that must not stop ``apply``."""
    try:
        intent = _decode(value)
    except (msgspec.MsgspecError, ValueError, RecursionError):
        return NO_INTENT
    has_valid_weight = 0 <= intent.weight <= validation.UINT16_MAX
    has_valid_time = 0 <= intent.since_ms <= _YEAR_9999_MS
    has_distinct_holds = len(set(intent.holds)) == len(intent.holds)
    return intent if has_valid_weight and has_valid_time and has_distinct_holds else NO_INTENT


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
        """Follow a change of a key under ``consul_names.HOLDS``. The value of a deleted key is empty."""
        intent = _read(value)
        parts = consul_names.parts(key, consul_names.HOLDS)
        if key != consul_names.key(consul_names.HOLDS, *parts):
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

    def serve(self, spec: Instance, intent: Intent) -> Instance:
        """Return an instance as it is served under its intent and that of its host."""
        # An instance that names no host may have the address of any.
        hosts = self.hosts.keys() & {spec.agent.lower()} if spec.agent else self.hosts
        if any(holds.is_on_host(spec, host, self.hosts[host].address) for host in hosts):
            intent = intent.adding("host_maintenance")
        return holds.served(spec, intent)
