"""The agent of a registry in memory, with a clock that the test advances."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from discovery.agent.host import Host
from discovery.agent.reconciler import Reconciler
from discovery.agent.record_file import RecordFile
from discovery.checks.allowlist import Allowlist
from discovery.checks.scripts import Scripts
from discovery.command import Evict
from discovery.consul import agent_membership
from discovery.consul.writer import CatalogWriter
from discovery.errors import NotApplied
from discovery.node.local_services import NodeTransport
from discovery.reserved_keys.agents import AgentInfo


class Agent:
    """The agent of the node that serves ``registry``."""

    def __init__(self, registry: Any, folder: Path, boot: str = "boot") -> None:
        self.registry, self.now = registry, 0.0
        self.overrides: dict[str, str | None] = {}
        self.host = Host(RecordFile(folder, "n1", boot), registry, self._override, clock=lambda: self.now)
        self.info = self.host.identify(AgentInfo("n1", "10.0.0.1"))
        self.reconciler = Reconciler(
            None, self.host, NodeTransport(registry, self.info, Allowlist(), None), Scripts(), Allowlist()
        )
        self.client: Any = None

    def _override(self, overrides: Any) -> None:
        self.overrides = {key[1]: record and record.spec.status for key, record in overrides.items()}

    async def put(self, path: str, body: object = None) -> int:
        return int((await self.client.request("PUT", path, body)).status)

    def status(self, service: str) -> str | None:
        record = self.registry.store.instance("default", service, service)
        return None if record is None else str(record.spec.status)

    async def run_for(self, seconds: int) -> None:
        for _ in range(seconds):
            self.now += 1
            await self.reconciler.reconcile(self.now)

    def cut(self) -> None:
        self.registry.stale_ms, self.registry.failure = 5_000, NotApplied("no leader")
        self.host.record.lose_contact(self.now)

    def heal(self) -> None:
        self.registry.stale_ms, self.registry.failure = 0, None

    async def expire(self, lease: int) -> None:
        failure, self.registry.failure = self.registry.failure, None
        await self.registry.write(Evict(1, ((lease, self.registry.store.lease(lease).version, None),)))
        key = agent_membership.check_key("n1")
        await CatalogWriter(self.registry, "").run(lambda catalog: catalog.expire(key))
        self.registry.failure = failure

    async def register(self) -> None:
        await agent_membership.register(self.registry, self.info, "n1")
