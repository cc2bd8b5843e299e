"""A registry that applies commands directly to a store in memory."""

import time
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import msgspec

from discovery.base import errors, feature_levels, limits
from discovery.base.command import Command, Failure, Idempotency, Meta, Put, StartHistory, TxnDone, Written, encode
from discovery.base.model import Instance, Lease
from discovery.base.reserved_keys.agents import NEW_CLUSTER, SETTINGS_KEY, ClusterSettings
from discovery.cluster.feed.frames import Sample
from discovery.cluster.lease.heartbeats import MISSING, PERMANENT, Beat, HeartbeatResult, Records, refusal, summary
from discovery.cluster.raft.protocol.status import MemberStatus, RaftStatus
from discovery.cluster.registry.readiness import Problem
from discovery.cluster.registry.waiters import ChangeNotifier
from discovery.cluster.store import Outcome, Store
from discovery.cluster.store.failure_text import to_exception
from harness.commands import registration

START_MS = 1_700_000_000_000
_WITHOUT_SERVICE_ADDRESSES = msgspec.structs.replace(NEW_CLUSTER, service_addresses=False)  # their tests turn them on
_LEADER = MemberStatus(
    "n1", "127.0.0.1:8300", "http://127.0.0.1:8500", "leader", True, 0, 7, level=feature_levels.LEVEL, version="0.1"
)


class MemoryRegistry:
    """A single-node registry that is always the leader. Its leases do not expire.

    Tests set its attributes to simulate failures.
    """

    def __init__(self) -> None:
        self.store = Store()
        self.waiting = ChangeNotifier(lambda: self.store)
        self.node_id = "n1"
        self._members = {"n1": _LEADER}
        self.samples: list[Any] = []
        self.fleet_samples: list[Any] = []
        self.conditions: list[Any] = []
        self.lead = SimpleNamespace(ready=True, term=1, stalls=0, evicted=0, now=time.monotonic)
        samples = {0: (Sample("dns_queries_total", (), 5),)}
        self.hub = SimpleNamespace(
            killed=0,
            children=[("node", 1, 0.0)],
            stats=lambda: samples,
            is_expired=lambda: False,
            workers=lambda: [(0, 0, True), (1, None, False)],
        )
        self.index = 0
        self.level = feature_levels.LEVEL
        self.now_ms = START_MS
        self.failure: errors.RegistryError | None = None
        self.visibility = (True, list[str]())
        self.unready: list[Problem] = []
        self.removal = ""
        self.stale_ms = 0
        self.remaining_known = True
        self.barriers = 0
        self.clusters: list[bool] = []
        self.actors: list[str] = []
        self.apply(StartHistory("h1"))

    def apply(self, command: Command) -> Any:
        """Apply a command at once, and return its result or its failure."""
        return self._apply(encode(command))

    def register(self, instance: Instance | str = "web-0", **fields: Any) -> Written:
        """Store an instance. The arguments are those of :func:`harness.commands.registration`."""
        result = self.apply(registration(instance, **fields))
        assert isinstance(result, Written), result
        return result

    def _apply(self, data: bytes) -> Any:
        self.index += 1
        outcome = self.store.apply(data, Meta(self.index, 1, self.now_ms, self.level))
        self._applied(outcome)
        return outcome.result

    def _applied(self, outcome: Outcome) -> None:
        if outcome.group is not None:
            self.waiting.applied(outcome.group)

    async def write(
        self,
        command: Command,
        *,
        idempotency: Idempotency | None = None,
        actor: str = "",
        timeout_s: float = limits.WRITE_TIMEOUT_S,
    ) -> Written | TxnDone:
        if self.failure is not None:
            raise self.failure
        self.actors.append(actor)
        data = encode(command, idempotency, actor)
        if len(data) > limits.COMMAND_BYTES_MAX:
            raise errors.TooLarge("the command is too large")
        result: Written | TxnDone | Failure = self._apply(data)
        if isinstance(result, Failure):
            raise to_exception(result)
        return result

    async def visible(self, result: Written | TxnDone, *, cluster: bool = False) -> tuple[bool, list[str]]:
        self.clusters.append(cluster)
        return self.visibility

    async def heartbeat(self, items: Sequence[Beat], records: Records | None = None) -> HeartbeatResult:
        if self.failure is not None:
            raise self.failure
        return summary(items, [self._beat(*item) for item in items])

    def _beat(self, namespace: str, service: str, id: str, holder: Any) -> int:
        record = self.store.instance(namespace, service, id)
        if record is None:
            return MISSING
        if refused := refusal(self.store, record, holder):
            return refused
        lease = self._renew(record.lease)
        return PERMANENT if lease is None else lease.ttl_ms

    def _renew(self, id: int) -> Lease | None:
        return self.store.lease(id)

    async def renew_lease(self, id: int) -> Lease:
        lease = self._renew(id)
        if lease is None:
            raise errors.NotFound("no such lease")
        return lease

    async def remaining(self, lease_ids: Sequence[int], *, recent: bool = False) -> dict[int, int | None]:
        leases = {id: self.store.lease(id) for id in lease_ids}
        return {id: lease.ttl_ms - 20 if lease and self.remaining_known else None for id, lease in leases.items()}

    async def barrier(self) -> None:
        if self.failure is not None:
            raise self.failure
        self.barriers += 1

    async def wait_for_tokens(self) -> None:
        await self.barrier()

    def staleness_ms(self) -> int:
        return self.stale_ms

    def has_leader(self) -> bool:
        return self.status().leader is not None

    def is_member(self, node: str) -> bool:
        return any(member.id == node for member in self.status().members)

    def status(self) -> RaftStatus:
        members = tuple(self._members.values())
        return RaftStatus("n1", "leader", 1, "n1", True, 7, 7, 7, members, leaderless_s=0.0, level=self.level)

    def set_member(self, id: str, **fields: Any) -> None:
        """Change the status of a member. A new member starts as a copy of the leader."""
        self._members[id] = msgspec.structs.replace(self._members.get(id, _LEADER), id=id, **fields)

    def enable_agents(self, settings: ClusterSettings = _WITHOUT_SERVICE_ADDRESSES) -> None:
        """Store the cluster settings at the current feature level. By default, Consul IDs are then scoped to agents."""
        self.level = feature_levels.LEVEL
        assert isinstance(self.apply(Put(SETTINGS_KEY, msgspec.json.encode(settings))), Written)

    def readiness(self) -> list[Problem]:
        return self.unready
