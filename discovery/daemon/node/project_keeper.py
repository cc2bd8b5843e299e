"""Give the projects from before an upgrade their records, and free the name of a project that its host has left."""

import math
import time
from typing import Final

from msgspec.structs import replace

from discovery.base import limits
from discovery.base.command import Put
from discovery.base.reserved_keys.agents import SETTINGS_KEY, stored_flags, stored_settings
from discovery.cluster.registry.agent_directory import AgentDirectory
from discovery.cluster.registry.leader_loop import LeaderLoop
from discovery.cluster.registry.projects import Plan, Projects
from discovery.cluster.registry.service import Registry

ACTOR: Final = "projects"
SWEEP_INTERVAL_S: Final = 3600.0
UNUSED_S_MAX: Final = limits.SERVICE_ADDRESS_UNUSED_DAYS_MAX * 86_400  # as long as its service addresses last


def adoption(projects: Projects) -> Plan:
    """Plan to share every existing project, and then to enforce the roles."""
    store = projects.store
    stored = store.key(SETTINGS_KEY)
    value = stored_settings(store.key).encode(**stored_flags(store.key) | {"enforces_roles": True})
    return [*projects.adopt(), Put(SETTINGS_KEY, value, if_revision=0 if stored is None else stored.mod_revision)]


def sweep(projects: Projects, now_s: int) -> Plan:
    """Plan to note which unshared projects have no container on their host, and to delete the long unused ones."""
    copies = projects.copies()
    plan: Plan = []
    for namespace, project in projects.records().items():
        is_in_use = any(project.host in hosts for hosts in copies.get(namespace, {}).values())
        if is_in_use or not project.host:
            plan += projects.put(namespace, replace(project, unused_s=0))
        elif not project.unused_s:
            plan += projects.put(namespace, replace(project, unused_s=now_s))
        elif now_s - project.unused_s >= UNUSED_S_MAX:
            plan += projects.hand_over(namespace, None)
    return plan


class ProjectKeeper(LeaderLoop):
    """The leader's task for both."""

    INTERVAL_S = 0.5

    def __init__(self, registry: Registry) -> None:
        super().__init__(registry.lead)
        self._registry = registry
        self._swept_s = -math.inf

    async def work(self) -> bool:
        """Write what is due. Raises RegistryError."""
        registry = self._registry
        if not registry.store.history:
            return True
        projects = Projects(registry.store, AgentDirectory.of(registry))
        if not projects.is_enforced:
            await self._write(adoption(projects))
        elif time.monotonic() - self._swept_s >= SWEEP_INTERVAL_S:
            await self._write(sweep(projects, int(time.time())))
            self._swept_s = time.monotonic()
        return True

    async def _write(self, plan: Plan) -> None:
        for command in plan:
            await self._registry.write(command, actor=ACTOR)
