"""The agent of a registry in memory, with a clock that the test advances."""

import asyncio
from pathlib import Path
from typing import Any

from discovery.api.auth import Authorizer
from discovery.base.access import acl
from discovery.base.command import Evict
from discovery.base.errors import NotApplied
from discovery.base.reserved_keys.agents import AgentInfo
from discovery.cluster.catalog import agent_membership, check_plan
from discovery.cluster.catalog.checks.allowlist import Allowlist
from discovery.cluster.catalog.writer import CatalogWriter
from discovery.daemon.node.local_services import NodeTransport
from discovery.host.agent.entries import Name
from discovery.host.agent.host import RecordKeeper
from discovery.host.agent.reconciler import Reconciler
from discovery.host.agent.record_file import RecordFile
from discovery.host.checks.scripts import Scripts


class Agent:
    """The agent of the node that serves ``registry``. With ``is_edge``, it judges its clients as an edge does."""

    def __init__(self, registry: Any, folder: Path, boot: str = "boot", *, is_edge: bool = False) -> None:
        self.registry, self.now = registry, 0.0
        self.overrides: dict[str, str | None] = {}
        own_token = (lambda: "") if is_edge else None
        self.host = RecordKeeper(RecordFile(folder, "n1", boot), registry, self._override, own_token, lambda: self.now)
        self.info = self.host.identify(AgentInfo("n1", "10.0.0.1"))
        authorizer = Authorizer(registry, acl.ANONYMOUS["none"], None)
        self.transport = NodeTransport(registry, self.info, Allowlist(), authorizer)
        self.reconciler = Reconciler(None, self.host, self.transport, Scripts(), Allowlist())
        self.declared_checks: Any = {}
        self.host.run_checks = lambda checks: setattr(self, "declared_checks", checks)
        self.client: Any = None

    def _override(self, overrides: Any) -> None:
        self.overrides = {key[1]: record and record.spec.status for key, record in overrides.items()}

    def recorded(self) -> list[Name]:
        """Return the entries that run on the host, according to its record."""
        return [name for name, row in self.host.record.rows.items() if row.entry is not None]

    def undelivered(self) -> list[Name]:
        """Return the entries of which the registry lacks a registration or a removal."""
        return [name for name, row in self.host.record.rows.items() if row.is_owed]

    async def put(self, path: str, body: object = None) -> int:
        return int((await self.client.request("PUT", path, body)).status)

    def status(self, service: str) -> str | None:
        record = self.registry.store.instance("default", service, service)
        return None if record is None else str(record.spec.status)

    async def run_for(self, seconds: int) -> None:
        for _ in range(seconds):
            self.now += 1
            await self.reconciler.reconcile(self.now)
            await asyncio.sleep(0)  # the host publishes its changes

    def cut(self) -> None:
        self.registry.stale_ms, self.registry.failure = 5_000, NotApplied("no leader")
        self.host.record.lose_contact(self.now)

    def heal(self) -> None:
        self.registry.stale_ms, self.registry.failure = 0, None

    async def backup(self) -> bytes:
        return bytes((await self.client.request("GET", "/api/v1/snapshot")).body)

    async def restore(self, backup: bytes) -> None:
        """Restore a backup into the running cluster. The agent's own outage does not keep it from that."""
        stale_ms, failure = self.registry.stale_ms, self.registry.failure
        self.heal()
        assert await self.put("/api/v1/snapshot?force=true", backup) == 200
        self.registry.stale_ms, self.registry.failure = stale_ms, failure
        self.host.replaced()

    async def expire(self, lease: int) -> None:
        failure, self.registry.failure = self.registry.failure, None
        await self.registry.write(Evict(1, ((lease, self.registry.store.lease(lease).version, None),)))
        key = agent_membership.check_key("n1")
        await CatalogWriter(self.registry, "").run(lambda catalog: check_plan.expire(catalog, key))
        self.registry.failure = failure

    async def register(self) -> None:
        await agent_membership.register(self.registry, self.info, "n1")
