"""The client-facing part of nodes and edges: the HTTP API, xDS and the feed to the DNS workers."""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Callable, Iterator
from functools import partial
from ipaddress import ip_address
from pathlib import Path
from ssl import SSLContext
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlsplit

import msgspec

import discovery
from discovery import conditions, limits, model
from discovery.agent.service import LocalServices
from discovery.api import app
from discovery.api.edge.forwarder import Link
from discovery.api.http import tls
from discovery.api.http.request_guard import zone_patterns
from discovery.api.http.server import Runner, Server
from discovery.api.join.authority import Authority
from discovery.api.request.backends import ReplacedStates, ServedRegistry
from discovery.checks.allowlist import Allowlist
from discovery.config.addresses import WILDCARDS, advertised_host, external_host, is_wildcard, split_address
from discovery.config.schema import Config
from discovery.config.upstreams import forwards_every_name
from discovery.dns.lookup.resolver import Resolver
from discovery.dns.zone import static_file
from discovery.dns.zone.settings import DnsSettings
from discovery.model import Token
from discovery.naming.environments import namespace_in
from discovery.network.daemon.address_installer import AddressInstaller
from discovery.node import external_urls
from discovery.node.container_link import ContainerLink, OnDoubts
from discovery.node.control import Control, OnSettings
from discovery.node.own_addresses import AddressWatch
from discovery.node.own_network import NetworkWatch
from discovery.node.self_registration import own_names
from discovery.raft.protocol.status import CertificateStatus
from discovery.registry.agent_directory import AgentDirectory
from discovery.reserved_keys.agents import AgentInfo
from discovery.security import tokens
from discovery.security.cert_reloader import CertReloader
from discovery.security.renewal_scheduler import Renewer
from discovery.security.server_tls import TlsFiles, load_https
from discovery.store import Store
from discovery.supervisor.launch import NodeSettings
from discovery.system import host, liveness, log, resources
from discovery.system.tasks import BackgroundTasks
from discovery.traffic.hosts import Host
from discovery.traffic.projects import CallerGroup, ContainerService
from discovery.validation.address_rules import canonical_host, host_rule

if TYPE_CHECKING:
    from discovery.api.envoy.xds.server import Server as XdsServer

logger: Final = logging.getLogger(__name__)

TRACKER_WAIT_S: Final = 5.0  # how long DNS queries wait for the first report of the container tracker
DRAIN_TIMEOUT_S: Final = 5.0
EMPTY_ALLOWLIST: Final = Allowlist(())
LOOPBACK: Final = "127.0.0.1"
SHUTDOWN_TIMEOUT_S: Final = 1.0  # for requests that are still running after the drain
DRAIN_POLL_S: Final = 0.02


class Frontend:
    """The servers of a node or an edge.

    Args:
        settings: the settings from the supervisor.
        registry: the registry to serve.
        tasks: runs the background tasks.
        on_new_network: called with :attr:`agent` when the network of its host has changed.
        is_copy: as in :class:`AddressWatch`.
        renewer: renews the HTTPS certificate of a node that has the CA key.

    Attributes:
        agent: this node or edge as an agent.
        cert_reloader: holds the HTTPS certificate; ``None`` for plain HTTP.
        local_token: the token in the data directory; ``None`` if requests need no token.
        addresses: notices a lost address. Run it as a task.
        has_current_addresses: clear while DNS waits for the tracker; see :meth:`start_feed`.
    """

    def __init__(
        self,
        settings: NodeSettings,
        registry: ServedRegistry,
        tasks: BackgroundTasks,
        on_doubts: OnDoubts,
        on_new_network: Callable[[AgentInfo], None],
        is_copy: Callable[[], bool] = lambda: False,
        renewer: Renewer | None = None,
    ) -> None:
        self._settings = settings
        self._registry = registry
        self._tasks = tasks
        self._resolver = _create_resolver(settings, registry)
        self._server: Server | None = None
        self._runner: Runner | None = None
        self.agent = describe_agent(settings)
        self._on_new_network = on_new_network
        self._network = NetworkWatch(settings.config, _dns_addresses(settings))
        self._xds: XdsServer | None = None
        self.cert_reloader = _https_reloader(settings.config, renewer)
        self.local_token = _create_local_token(settings.config)
        self._containers = ContainerLink(settings, on_doubts, self._on_container_names, self._on_tracker_report)
        self._project_callers = self._containers.names.project_callers(settings.config.containers.engines)
        self._has_tracker_report = False
        self._upstreams = settings.config.dns.forward
        self.has_current_addresses = asyncio.Event()
        self.has_current_addresses.set()
        self.addresses = AddressWatch(
            Path(settings.config.data_dir), lambda: self.agent, lambda: registry.store, is_copy
        )
        self._installer = AddressInstaller(settings.config, registry, self._containers.link, self._refresh_network)
        parts = (self._containers, self.addresses, self._installer)
        registry.conditions += [self._conditions, *(part.conditions for part in parts)]

    def _conditions(self) -> Iterator[conditions.Condition]:
        yield from resources.conditions()
        yield from self._network.conditions()
        yield from self._project_conditions()
        if self.cert_reloader is not None and self.cert_reloader.load_error:
            yield conditions.CERTIFICATE_FILES
        external = external_host(self._settings.config)
        credentials = None if self.cert_reloader is None else self.cert_reloader.current
        if external and credentials is not None and not credentials.is_valid_for(external):
            what = f"has an HTTPS certificate without {external}, so clients of the external URL reject it"
            remedy = f"replace http.cert with a certificate that also has {external}; no restart is needed"
            yield conditions.Condition("external_url", what, remedy)
        if self.local_token is None and self._settings.config.http.anonymous != "operate":
            what = "could not write its operator-token file, which its container tracker needs too"
            yield conditions.Condition("disk", what, "free space in its data directory, and restart the daemon")

    def _project_conditions(self) -> Iterator[conditions.Condition]:
        if self._settings.config.containers.private_projects and not forwards_every_name(self._upstreams):
            what = "does not resolve the names of projects, because it forwards no queries"
            remedy = "set dns.forward to /etc/resolv.conf or to a resolver's address, and reload the daemon"
            yield conditions.Condition("project_names", what, remedy)
        elif len(self._container_services()) > (limit := limits.HOST_CONTAINER_SERVICES_MAX):
            what = f"has containers of more than {limit} services, so DNS does not know the names of all"
            yield conditions.Condition("project_names", what, "remove stopped containers, or move some to other hosts")

    async def start_feed(self, control: Control, on_reload: OnSettings, *, awaits_tracker: bool) -> None:
        """Serve the DNS workers, and listen to the supervisor. ``on_reload`` is as in :meth:`Control.listen`.

        With ``awaits_tracker``, new DNS workers do not answer until the container tracker has reported.
        """
        if awaits_tracker and self._settings.tracker_socket:
            self.has_current_addresses.clear()
            asyncio.get_running_loop().call_later(TRACKER_WAIT_S, self._release_dns)
        hub = self._registry.hub
        self._registry.conditions.append(hub.conditions)
        self._refresh_network()
        self._tasks.spawn("network", self._network.run(self._refresh_network))
        await hub.start(self._settings.feed)
        control.listen(hub.set_workers, on_reload)
        self._tasks.spawn("static files", control.watch_static_files(self._settings.versions_file, self.reload))
        self._tasks.spawn("service addresses", self._installer.run())

    def _release_dns(self) -> None:
        if not self.has_current_addresses.is_set():
            self.has_current_addresses.set()
            self._refresh_network()

    def _on_container_names(self) -> None:
        self._project_callers = self._containers.names.project_callers(self._settings.config.containers.engines)
        self._refresh_network()

    def _on_tracker_report(self) -> None:
        self._has_tracker_report = True
        reported = self.agent.network.project_names if self.agent.network else ()
        if self._contested_names() != reported:
            self._refresh_network()
        self._release_dns()

    def _container_services(self) -> tuple[ContainerService, ...]:
        containers = self._settings.config.containers
        return self._containers.names.services(containers.engines) if containers.private_projects else ()

    def _caller_projects(self) -> dict[str, CallerGroup]:
        containers = self._settings.config.containers
        return self._containers.names.callers(containers.engines) if containers.private_projects else {}

    def _contested_names(self) -> tuple[str, ...]:
        """Return the project names that services have too. Registering all would cost a write for each container."""
        names = list(self._project_callers)
        if self._has_tracker_report:  # until then, the store may still be loading
            store = self._registry.store
            namespaces = {"default", namespace_in(self._settings.config.containers.environment, "default")}
            names = [
                name
                for name in names
                if any(store.instances(each, name) or store.service(each, name) for each in namespaces)
            ]
        return tuple(sorted(names)[: limits.HOST_PROJECT_NAMES_MAX])

    async def start(
        self,
        services: LocalServices | None = None,
        allowlist: Allowlist = EMPTY_ALLOWLIST,
        link: Link | None = None,
        authority: Authority | None = None,
        xds: XdsServer | None = None,
        replaced_states: ReplacedStates | None = None,
    ) -> None:
        """Serve HTTP and xDS on the sockets from the supervisor. The arguments go to :mod:`discovery.api.app`."""
        config = self._settings.config
        balancers = external_urls.remember(Path(config.data_dir), config.http.external_url)
        api_settings = app.ApiSettings(
            zone=config.zone,
            hosts=frozenset(filter(None, [urlsplit(self._settings.http_url).hostname])),
            anonymous=config.http.anonymous,
            own=self.local_token,
            rate_limit=config.http.rate_limit,
            allowed=allowlist,
            link=link,
            authority=authority,
            host=services.host if services else None,
            reload=services.request_reload if services else None,
            definition_errors=services.reconciler.files.error_count if services else int,
            names=accepted_names(self._settings) | host.names(),
            agent=self.agent,
            certificate_names=self._certificate_names,
            dns_addresses=_dns_addresses(self._settings),
            is_unit=host.runs_in_unit("discovery.service"),
            balancers=tuple(url for url in balancers if url != self._settings.http_url),
            replaced_states=replaced_states,
        )
        resources.report_low_limit()
        self._server = app.make_app(self._registry, resolver=self._resolver, settings=api_settings, streams=xds)
        if (reloader := self.cert_reloader) is not None:
            self._server.certificate = lambda: CertificateStatus(reloader.expires, reloader.load_error)
        listeners = [socket.socket(fileno=fd) for fd in self._settings.http_fds]
        self._runner = await app.serve(
            self._server, listeners, ssl_context=self._tls_context(), shutdown_timeout_s=SHUTDOWN_TIMEOUT_S
        )
        self._tasks.spawn("container process", self._containers.run(partial(self._runner.listen, ssl_context=None)))
        self._xds = xds
        if xds is not None:
            await xds.start([socket.socket(fileno=fd) for fd in self._settings.xds_fds], self._tls_context())
            self._tasks.spawn("xds", xds.watch())

    def set_agent(self, agent: AgentInfo) -> None:
        """Replace the description of this agent, also while serving. Add the current network of its host."""
        network = msgspec.structs.replace(
            self._network.read(agent.address),
            project_names=self._contested_names(),
            has_service_addresses=self._installer.is_balancing,
            silent_peers=self._installer.silent_peers,
            container_services=self._container_services()[: limits.HOST_CONTAINER_SERVICES_MAX],
            group_addresses=self._installer.group_addresses,
        )
        agent = msgspec.structs.replace(agent, network=network)
        self.agent = agent

        own = Host(agent.name, agent.address, network, agent.locality, service_addresses=self._installer.state)
        AgentDirectory.of(self._registry).set_own(own)
        for_workers = msgspec.structs.replace(
            own,
            project_callers=self._project_callers,
            caller_projects=self._caller_projects(),
            awaits_tracker=not self.has_current_addresses.is_set(),
        )
        self._registry.hub.set_own_host(for_workers)
        self.addresses.note(agent.address)
        if self._server is not None:
            assert isinstance(self._server.app, app.App)
            self._server.app.agent = agent

    def _refresh_network(self) -> None:
        previous = self.agent
        self.set_agent(previous)
        if self.agent != previous:
            self._on_new_network(self.agent)

    def _certificate_names(self) -> tuple[str, ...]:
        credentials = None if self.cert_reloader is None else self.cert_reloader.current
        return () if credentials is None else credentials.names

    def _tls_context(self) -> SSLContext | None:
        """Return the TLS context for listening sockets, or ``None`` for plain HTTP."""
        reloader = self.cert_reloader
        if reloader is None:
            return None
        requires_client_cert = bool(self._settings.config.http.client_ca)
        return tls.context(
            lambda: reloader.current.server if reloader.current else None, require_client_cert=requires_client_cert
        )

    def reload(self, settings: dict[str, Any]) -> None:
        """Apply new DNS and log settings after SIGHUP. ``settings`` is empty if none changed."""
        if settings:
            dns = msgspec.convert(settings, DnsSettings)
            self._upstreams = dns.forward
            log.setup(dns.log_format, dns.log_level, process=self.agent.role)
            self._resolver.set_settings(dns, static_file.read(dns))
            logger.debug("applied the new DNS and log options")

    # Shutdown

    async def stop_accepting(self) -> None:
        """Stop accepting connections, disable keep-alive on open ones, and wake all blocking requests."""
        if self._runner is not None:
            for site in list(self._runner.sites):
                await site.stop()
        if self._server is not None:
            self._server.start_draining()
        self._registry.waiting.close()
        if self._xds is not None:
            await self._xds.stop()

    async def finish_requests(self) -> None:
        """Wait for requests in flight. aiohttp's own shutdown would discard the unread part of their bodies."""
        if self._runner is None or self._server is None:
            return
        for _ in range(round(DRAIN_TIMEOUT_S / DRAIN_POLL_S)):
            await asyncio.sleep(DRAIN_POLL_S)  # sleep first: a client that just got a response may send another request
            if not self._server.is_busy():
                break
        await self._runner.cleanup()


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


def _dns_addresses(settings: NodeSettings) -> tuple[str, ...]:
    """Return the DNS listen addresses. If all have port 0, return the one that the supervisor has bound."""
    fixed = tuple(address for address in settings.config.dns.listen if not address.endswith(":0"))
    return fixed or (settings.dns_address,)


def _default_address(settings: NodeSettings) -> str:
    """Return the first advertised address that other hosts can reach.

    IP addresses come first, because an advertised name may be that of a load balancer. A server that listens on all
    addresses and advertises none has the source address of its default route.
    """
    hosts = sorted(filter(_is_external, _advertised_hosts(settings)), key=model.is_host_name)
    if hosts:
        return hosts[0]
    listens_on_all = any(map(is_wildcard, (*settings.config.http.listen, *settings.config.dns.listen)))
    return (host.default_address() if listens_on_all else None) or LOOPBACK


def _advertised_hosts(settings: NodeSettings) -> list[str]:
    raft, dns = ((split_address(text) or ("",))[0] for text in (settings.raft_address, settings.dns_address))
    hosts = (urlsplit(settings.http_url).hostname, raft, settings.config.dns.advertise, dns)
    return [canonical_host(text) for text in hosts if text]


def _is_external(address: str) -> bool:
    if address in ("localhost", *WILDCARDS) or host_rule(address) is not None:
        return False
    return model.is_host_name(address) or not ip_address(address).is_loopback


def accepted_names(settings: NodeSettings) -> frozenset[str]:
    """Return the configured names, and those in our own zones, that clients may use in the ``Host`` header."""
    config = settings.config
    names = {
        *config.http.hosts,
        external_host(config),
        *own_names(config.id, config.zone, *config.dns.consul_zones),
        *zone_patterns(config.zone, ["svc"]),
    }
    for consul_zone in config.dns.consul_zones:
        kinds = ("service", "node", "query")
        names |= zone_patterns(consul_zone, [*kinds, *(f"{kind}.{config.datacenter}" for kind in kinds)])
    return frozenset(filter(None, (*names, *_advertised_hosts(settings), config.agent.address)))


async def report_liveness(slot: liveness.LivenessSlot) -> None:
    """Report to the supervisor that the event loop is running.

    This stops during a graceful shutdown, which has its own deadline.
    """
    while True:
        slot.touch()
        await asyncio.sleep(liveness.INTERVAL_S)


def _create_local_token(config: Config) -> Token | None:
    """Create the node's local token, which gives this host's operators access even if all other tokens are lost."""
    if config.http.anonymous == "operate":
        return None
    try:
        return tokens.write_local_token(Path(config.data_dir), config.id)
    except OSError as error:
        logger.warning("cannot write this node's operator-token file; other API tokens still work: %s", error)
        return None


def _https_reloader(config: Config, renewer: Renewer | None) -> CertReloader | None:
    http = config.http
    if not http.cert:
        return None
    files = TlsFiles(http.cert, http.key, http.client_ca)
    return CertReloader(files, advertised_host(config), load=load_https, renewer=renewer)


def _create_resolver(settings: NodeSettings, registry: ServedRegistry) -> Resolver:
    def source() -> Store | None:
        return registry.store if registry.store.history else None

    def stale() -> bool:
        return registry.staleness_ms() >= limits.STALE_AFTER_S * 1000

    dns = msgspec.convert(settings.dns, DnsSettings)
    return Resolver(settings.config.zone, dns, source, stale, static_file.read(dns), AgentDirectory.of(registry).hosts)
