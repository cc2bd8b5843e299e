"""Describe this daemon's host to the cluster and to its DNS workers."""

import asyncio
from collections.abc import Callable, Iterator
from ipaddress import ip_address
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

import msgspec

import discovery
from discovery.base import conditions, limits, model
from discovery.base.config.addresses import WILDCARDS, is_wildcard, split_address
from discovery.base.naming.environments import namespace_in
from discovery.base.reserved_keys.agents import AgentInfo, renewal_digest
from discovery.base.system import host
from discovery.base.system.tasks import BackgroundTasks
from discovery.base.traffic.hosts import NetworkedHost
from discovery.base.traffic.projects import CallerGroup, ContainerService
from discovery.base.validation.address_rules import canonical_host, host_rule
from discovery.cluster.registry.agent_directory import AgentDirectory
from discovery.cluster.registry.served import ServedRegistry
from discovery.containers.model import host_names
from discovery.containers.model.messages import Answering
from discovery.containers.network.daemon.address_installer import AddressInstaller
from discovery.daemon.frontend import renewal_pass
from discovery.daemon.frontend.container_keeper import ContainerKeeper
from discovery.daemon.frontend.container_link import ContainerLink, OnDoubts
from discovery.daemon.frontend.own_addresses import AddressWatch
from discovery.daemon.frontend.own_network import NetworkWatch
from discovery.supervisor.launch import NodeSettings

TRACKER_WAIT_S: Final = 5.0  # how long DNS queries wait for the first report of the container tracker
WORKERS_POLL_S: Final = 0.05
LOOPBACK: Final = "127.0.0.1"


class OwnHost:
    """The host of a node or an edge: its agent, its network and its containers.

    Args:
        on_new_network: called with :attr:`agent` when the network of its host has changed.
        is_copy: as in :class:`AddressWatch`.

    Attributes:
        agent: this node or edge as an agent.
        on_agent: called with every new :attr:`agent`.
        addresses: notices a lost address. Run it as a task.
        installer: keeps the container process informed, and knows what it has installed.
        has_current_addresses: clear while DNS waits for the tracker; see :meth:`start`.
    """

    def __init__(
        self,
        settings: NodeSettings,
        registry: ServedRegistry,
        on_doubts: OnDoubts,
        on_new_network: Callable[[AgentInfo], None],
        is_copy: Callable[[], bool] = lambda: False,
    ) -> None:
        self._settings = settings
        self._registry = registry
        data_dir = Path(settings.config.data_dir)
        self._renewal_key = renewal_pass.load_key(data_dir) if settings.config.containers.overlay else ""
        renewal = renewal_digest(self._renewal_key) if self._renewal_key else ""
        self.agent = msgspec.structs.replace(describe_agent(settings), renewal=renewal)
        self.on_agent: Callable[[AgentInfo], None] = lambda agent: None
        self._on_new_network = on_new_network
        self._network = NetworkWatch(settings.config, dns_addresses(settings))
        self.containers = ContainerLink(settings, on_doubts, self._refresh_network, self._on_tracker_report)
        self._keeper = ContainerKeeper(data_dir, self.containers, registry, self._refresh_network)
        self._has_tracker_report = False
        self.has_current_addresses = asyncio.Event()
        self.has_current_addresses.set()
        self.addresses = AddressWatch(data_dir, lambda: self.agent, lambda: registry.store, is_copy)
        self.installer = AddressInstaller(settings.config, registry, self.containers.link, self._refresh_network)
        parts = (self._network, self.containers, self.addresses, self.installer)
        registry.conditions += [self._conditions, *(part.conditions for part in parts)]

    def _conditions(self) -> Iterator[conditions.Condition]:
        yield from host_names.exceeded_limits(self._container_services(), self._contested_names())

    def start(self, tasks: BackgroundTasks, *, awaits_tracker: bool) -> None:
        """Follow the host. With ``awaits_tracker``, new DNS workers do not answer until the tracker has reported."""
        if awaits_tracker and self._settings.tracker_socket:
            self.has_current_addresses.clear()
            asyncio.get_running_loop().call_later(TRACKER_WAIT_S, self._release_dns)
        self._refresh_network()
        tasks.spawn("network", self._network.run(self._refresh_network))
        tasks.spawn("service addresses", self.installer.run())
        if self._settings.config.containers.overlay:
            tasks.spawn("name server", self._take_back_queries())
            tasks.spawn("container keeper", self._keeper.run())
        if self._renewal_key:
            offer = renewal_pass.offer(self._settings.config, self._registry, self.containers.link, self._renewal_key)
            tasks.spawn("renewal pass", offer)

    async def _take_back_queries(self) -> None:
        """Tell the container process when the containers no longer need a stand-in for their name server."""
        await self.has_current_addresses.wait()
        while self._registry.hub.lagging_workers():  # noqa: ASYNC110 - no single event tells
            await asyncio.sleep(WORKERS_POLL_S)
        self.containers.link.send(Answering())

    def set_agent(self, agent: AgentInfo) -> None:
        """Replace the description of this agent, also while serving. Add the current network of its host."""
        network = msgspec.structs.replace(
            self._network.read(agent.address),
            project_names=self._contested_names()[: limits.HOST_PROJECT_NAMES_MAX],
            has_service_addresses=self.installer.is_balancing,
            silent_peers=self.installer.silent_peers,
            container_services=host_names.bounded(self._container_services()),
            group_addresses=self.installer.group_addresses,
        )
        agent = msgspec.structs.replace(agent, network=network)
        self.agent = agent

        own = NetworkedHost(agent.name, agent.address, network, agent.locality, service_addresses=self.installer.state)
        AgentDirectory.of(self._registry).set_own(own)
        containers = self._settings.config.containers
        for_workers = msgspec.structs.replace(
            own,
            project_callers=self.containers.names.project_callers(containers.engines),
            caller_projects=self._callers() if containers.private_projects else {},
            awaits_tracker=not self.has_current_addresses.is_set(),
        )
        self._registry.hub.set_own_host(for_workers)
        self.addresses.note(agent.address)
        self.on_agent(agent)

    def _callers(self) -> dict[str, CallerGroup]:
        if self.containers.has_callers:
            return self.containers.names.callers(self._settings.config.containers.engines)
        return self._keeper.callers()

    def _refresh_network(self) -> None:
        previous = self.agent
        self.set_agent(previous)
        if self.agent != previous:
            self._on_new_network(self.agent)

    def _release_dns(self) -> None:
        if not self.has_current_addresses.is_set():
            self.has_current_addresses.set()
            self._refresh_network()

    def _on_tracker_report(self) -> None:
        self._has_tracker_report = True
        reported = self.agent.network.project_names if self.agent.network else ()
        if self._contested_names()[: limits.HOST_PROJECT_NAMES_MAX] != reported:
            self._refresh_network()
        self._release_dns()

    def _container_services(self) -> tuple[ContainerService, ...]:
        containers = self._settings.config.containers
        return self.containers.names.services(containers.engines) if containers.private_projects else ()

    def _contested_names(self) -> tuple[str, ...]:
        """Return the project names that services have too. Registering all would cost a write for each container."""
        names = list(self.containers.names.project_callers(self._settings.config.containers.engines))
        if self._has_tracker_report:  # until then, the store may still be loading
            store = self._registry.store
            namespaces = {"default", namespace_in(self._settings.config.containers.environment, "default")}
            names = [
                name
                for name in names
                if any(store.instances(each, name) or store.service(each, name) for each in namespaces)
            ]
        return tuple(sorted(names))


def describe_agent(settings: NodeSettings) -> AgentInfo:
    """Describe a node or an edge as an agent. An edge adds its UUID and refines its address."""
    config = settings.config
    return AgentInfo(
        name=config.id,
        address=config.agent.address or _default_address(settings),
        role="edge" if config.edge.follow else "node",
        meta=config.agent.meta,
        url=settings.http_url,
        version=discovery.__version__,
        datacenter=config.datacenter,
        locality=config.agent.locality,
    )


def dns_addresses(settings: NodeSettings) -> tuple[str, ...]:
    """Return the DNS listen addresses. If all have port 0, return the one that the supervisor has bound."""
    fixed = tuple(address for address in settings.config.dns.listen if not address.endswith(":0"))
    return fixed or (settings.dns_address,)


def _default_address(settings: NodeSettings) -> str:
    """Return the first advertised address that other hosts can reach.

    IP addresses come first, because an advertised name may be that of a load balancer. A server that listens on all
    addresses and advertises none has the source address of its default route.
    """
    hosts = sorted(filter(_is_external, advertised_hosts(settings)), key=model.is_host_name)
    if hosts:
        return hosts[0]
    listens_on_all = any(map(is_wildcard, (*settings.config.http.listen, *settings.config.dns.listen)))
    return (host.default_address() if listens_on_all else None) or LOOPBACK


def advertised_hosts(settings: NodeSettings) -> list[str]:
    """Return the names and addresses in the advertised endpoints."""
    raft, dns = ((split_address(text) or ("",))[0] for text in (settings.raft_address, settings.dns_address))
    hosts = (urlsplit(settings.http_url).hostname, raft, settings.config.dns.advertise, dns)
    return [canonical_host(text) for text in hosts if text]


def _is_external(address: str) -> bool:
    if address in ("localhost", *WILDCARDS) or host_rule(address) is not None:
        return False
    return model.is_host_name(address) or not ip_address(address).is_loopback
