"""Decide where the service addresses lead on a host that must do without the cluster. No I/O.

After a boot, the saved instances are of no use: an orderly shutdown has removed them all, and after a power loss most
are down. The host knows only its own containers. The container process still refuses each one that is not active.
"""

from collections.abc import Collection, Mapping
from typing import NamedTuple

from discovery.base.model import Instance, Service
from discovery.base.traffic import balancing, health, holds, marks, projects, reach
from discovery.base.traffic.selection import Position
from discovery.cluster.store import Store
from discovery.containers.model.overlay_files import Backend, BalancedService


class OwnBackends(NamedTuple):
    """The containers of one host.

    Args:
        store: the host's view, which has the containers that have started since the outage began.
        taken: the services that an operator has promoted here, as ``NAMESPACE/SERVICE``.
    """

    store: Store
    position: Position
    taken: Collection[str]

    def plan(self, known: Mapping[str, BalancedService], *, has_booted: bool) -> dict[str, BalancedService]:
        """Return the entries that replace known ones: of the taken services, and after a boot of all that run here."""
        own = {}
        for address, entry in known.items():
            is_taken = f"{entry.namespace}/{entry.name}" in self.taken
            if is_taken or has_booted:
                planned = self._entry(entry, self.position.agent if is_taken else entry.active_host)
                if is_taken or planned.ports:  # the former active host of a taken service must get no call either way
                    own[address] = planned
        return own

    def _entry(self, known: BalancedService, active_host: str) -> BalancedService:
        host, names = self.position.agent, (known.namespace, known.name)
        record = self.store.service(*names)
        settings = Service(*names) if record is None else record.spec
        specs = self._containers(names, is_active=active_host == host)
        if settings.policy is not None and settings.policy.use_priority and not active_host:
            specs = [spec for spec in specs if spec.priority == 0]  # the primary may be running

        chosen = [spec for spec in specs if health.is_published(spec.status, settings.publish_not_ready)]
        has_others = active_host != host and any(backend.host != host for backend in known.backends())
        is_last_resort = not (chosen or has_others)
        if is_last_resort:
            chosen = projects.last_resorts(specs, has_sole_host=bool(active_host))
        shares = balancing.shares_by_port(chosen, settings.policy, self.position, 0, ())
        ports = {}
        for port, each in shares.items():
            ports[port] = tuple(Backend(share.address, share.slots, share.instance.id, host) for share in each)
        return BalancedService(*names, ports, active_host, is_last_resort and bool(ports))

    def _containers(self, names: tuple[str, str], *, is_active: bool) -> list[Instance]:
        specs = (each.spec for each in self.store.instances(*names).values())
        own = [spec for spec in specs if marks.host_of(spec) == self.position.agent]
        own = [spec for spec in own if reach.CLUSTER_ADDRESS in dict(spec.meta)]
        return [_activated(spec) for spec in own] if is_active else own


def _activated(spec: Instance) -> Instance:
    """Return an instance as if the store named its host. A drain or a maintenance stays in force."""
    return spec if spec.declared is None else holds.served(spec, holds.Intent(spec.declared.holds, spec.weight))
