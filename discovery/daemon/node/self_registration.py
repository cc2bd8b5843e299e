"""Register the node itself as the service ``discovery.system.svc.<zone>``.

Each node is the instance ``<node id>`` of ``system/discovery``, with a lease that it renews. A dead node therefore
leaves DNS like any other instance, and all nodes return the same list. A failure must not affect the node, so it is
simply retried.
"""

import asyncio
import contextlib
import logging
import secrets
from typing import Final
from urllib.parse import urlsplit

from discovery.base.command import Deregister, Register, Written
from discovery.base.config.addresses import parse_ip, split_address
from discovery.base.errors import RegistryError
from discovery.base.model import OWN_SERVICE, Instance, Port
from discovery.base.traffic import placement
from discovery.cluster.registry.agent_directory import AgentDirectory
lazy from discovery.cluster.registry.service import Registry

logger: Final = logging.getLogger(__name__)

NAMESPACE, SERVICE = OWN_SERVICE
TTL_MS: Final = 15_000
HEARTBEAT_S: Final = 4.0
RETRY_S: Final = 0.25
LEAVE_TIMEOUT_S: Final = 1.0


def own_instance(node: str, http_url: str, dns_address: str, raft_address: str, dns_ip: str = "") -> Instance | None:
    """Return the instance that describes this node, or ``None`` if it has only host names and no IP address.

    Args:
        node: the node id, which is a DNS label and serves as the host name.
        http_url: the advertised URL.
        dns_address: the DNS listen address, ``HOST:PORT``.
        raft_address: the advertised Raft address, ``HOST:PORT``.
        dns_ip: the advertised DNS address, or empty.
    """
    http = urlsplit(http_url)
    dns, raft = split_address(dns_address), split_address(raft_address)
    hosts = (dns_ip, http.hostname or "", *(parts[0] for parts in (raft, dns) if parts))
    address = next(filter(None, map(parse_ip, hosts)), None)
    if address is None:
        return None
    ports = [Port("http", http.port or (443 if http.scheme == "https" else 80), "tcp")]
    ports += [Port("dns", dns[1], "udp"), Port("dns", dns[1], "tcp")] if dns else []
    ports += [Port("raft", raft[1], "tcp")] if raft else []
    return Instance(NAMESPACE, SERVICE, node, (str(address),), tuple(ports), hostname=node)


class SelfRegistration:
    """Keeps ``instance`` registered while :meth:`run` runs. It inherits ``locality``, which is the node's."""

    def __init__(self, registry: Registry, instance: Instance, locality: str = "") -> None:
        self._registry = registry
        self._instance = instance
        self._locality = locality
        self._lease = 0

    async def run(self) -> None:
        """Register and renew until canceled, and register again if the registration is lost."""
        while True:
            try:
                await (self._renew() if self._lease else self._register())
                await asyncio.sleep(HEARTBEAT_S)
            except RegistryError as error:
                logger.debug("self-registration failed: %s", error.detail)
                await asyncio.sleep(RETRY_S)

    async def leave(self) -> None:
        """Deregister if the cluster responds quickly. Otherwise the lease expires."""
        if self._lease:
            command = Deregister(*self._name(), holder=self._lease, reason="drained")
            with contextlib.suppress(RegistryError):
                await self._registry.write(command, actor=self._instance.id, timeout_s=LEAVE_TIMEOUT_S)

    def _name(self) -> tuple[str, str, str]:
        return NAMESPACE, SERVICE, self._instance.id

    async def _register(self) -> None:
        """Register the node. After a restart within the TTL, it keeps its lease and nothing changes.

        The barrier comes first, because after a restart the state is complete only once the log has been replayed.
        """
        await self._registry.barrier()
        existing = self._registry.store.instance(*self._name())
        agents = AgentDirectory.of(self._registry)
        own = self._instance
        spec = placement.inherit(own, agents, host_given=False, local_agent=own.id, locality=self._locality)
        command = Register(
            instance=spec,
            status_given=True,
            ttl_ms=TTL_MS,
            ttl_given=True,
            join=0,
            holder=existing.lease if existing else 0,
            new_lease=secrets.randbits(62) + 1,
        )
        result = await self._registry.write(command, actor=self._instance.id)
        assert isinstance(result, Written)
        self._lease = result.instance.lease if result.instance else 0

    async def _renew(self) -> None:
        result = await self._registry.heartbeat([(*self._name(), self._lease)])
        if result.missing or result.conflict:
            self._lease = 0
            await self._register()
