"""The client-facing part of nodes and edges: the HTTP API, xDS and the feed to the DNS workers."""

import asyncio
import logging
import socket
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from pathlib import Path
from ssl import SSLContext
from typing import Any, Final
from urllib.parse import urlsplit

import msgspec

from discovery.api import app
from discovery.api.edge.forwarder import Link
from discovery.api.http import tls
from discovery.api.http.request_guard import zone_patterns
from discovery.api.http.server import Runner, Server
from discovery.api.join.authority import Authority
from discovery.api.request.backends import ReplacedStates
from discovery.base import conditions, limits
from discovery.base.config.addresses import advertised_host, external_host
from discovery.base.config.schema import Config
from discovery.base.config.upstreams import forwards_every_name
from discovery.base.credentials import tokens
from discovery.base.credentials.cert_reloader import CertReloader
from discovery.base.credentials.renewal_scheduler import Renewer
from discovery.base.credentials.server_tls import TlsFiles, load_https
from discovery.base.model import OWN_SERVICE, Token
from discovery.base.reserved_keys.agents import AgentInfo
from discovery.base.system import host, log, resources
from discovery.base.system.tasks import BackgroundTasks
from discovery.cluster.catalog.checks.allowlist import Allowlist
from discovery.cluster.raft.protocol.status import CertificateStatus
from discovery.cluster.registry.agent_directory import AgentDirectory
from discovery.cluster.registry.served import ServedRegistry
from discovery.cluster.store import Store
from discovery.daemon.frontend import external_urls, memory
from discovery.daemon.frontend.control import Control, OnSettings
from discovery.daemon.frontend.late_connections import LateConnections
from discovery.daemon.frontend.mounted import XdsServer
from discovery.daemon.frontend.own_host import OwnHost, advertised_hosts, dns_addresses
from discovery.dns.lookup.resolver import Resolver
from discovery.dns.zone import static_file
from discovery.dns.zone.settings import DnsSettings
from discovery.host.agent.service import LocalServices
from discovery.supervisor.launch import NodeSettings

logger: Final = logging.getLogger(__name__)

DRAIN_TIMEOUT_S: Final = 5.0
EMPTY_ALLOWLIST: Final = Allowlist(())
SHUTDOWN_TIMEOUT_S: Final = 1.0  # for requests that are still running after the drain
DRAIN_POLL_S: Final = 0.02


class Frontend:
    """The servers of a node or an edge.

    Args:
        settings: the settings from the supervisor.
        registry: the registry to serve.
        tasks: runs the background tasks.
        renewer: renews the HTTPS certificate of a node that has the CA key.

    Attributes:
        cert_reloader: holds the HTTPS certificate; ``None`` for plain HTTP.
        local_token: the token in the data directory; ``None`` if requests need no token.
    """

    def __init__(
        self,
        settings: NodeSettings,
        registry: ServedRegistry,
        tasks: BackgroundTasks,
        own: OwnHost,
        renewer: Renewer | None = None,
    ) -> None:
        self._settings = settings
        self._registry = registry
        self._tasks = tasks
        self._own = own
        self._resolver = _create_resolver(settings, registry)
        self._server: Server | None = None
        self._runner: Runner | None = None
        self._xds: XdsServer | None = None
        self.cert_reloader = _https_reloader(settings.config, renewer)
        self.local_token = _create_local_token(settings.config)
        self._upstreams = settings.config.dns.forward
        registry.conditions.append(self._conditions)

    def _conditions(self) -> Iterator[conditions.Condition]:
        yield from resources.conditions()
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
        if self._settings.config.containers.private_projects and not forwards_every_name(self._upstreams):
            what = "does not resolve the names of projects, because it forwards no queries"
            remedy = "set dns.forward to /etc/resolv.conf or to a resolver's address, and reload the daemon"
            yield conditions.Condition("project_names", what, remedy)

    async def start_feed(self, control: Control, on_reload: OnSettings, *, awaits_tracker: bool) -> None:
        """Serve the DNS workers, and listen to the supervisor.

        The arguments go to :meth:`Control.listen` and :meth:`OwnHost.start`.
        """
        self._own.start(self._tasks, awaits_tracker=awaits_tracker)
        hub = self._registry.hub
        self._registry.conditions.append(hub.conditions)
        await hub.start(self._settings.feed)
        control.listen(hub.set_workers, on_reload)
        self._tasks.spawn("memory", memory.release_after_replacements(self._registry.waiting))
        self._tasks.spawn("static files", control.watch_static_files(self._settings.versions_file, self.reload))

    async def start(
        self,
        services: LocalServices | None = None,
        allowlist: Allowlist = EMPTY_ALLOWLIST,
        link: Link | None = None,
        authority: Authority | None = None,
        xds: XdsServer | None = None,
        replaced_states: ReplacedStates | None = None,
        leave: Callable[[str], Awaitable[None]] | None = None,
        failed_s: Callable[[str], float] = lambda agent: 0.0,
        report_wait: Callable[[float], None] = lambda seconds: None,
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
            agent=self._own.agent,
            certificate_names=self._certificate_names,
            dns_addresses=dns_addresses(self._settings),
            is_unit=host.runs_in_unit("discovery.service"),
            balancers=tuple(url for url in balancers if url != self._settings.http_url),
            trusted_proxies=config.http.trusted_proxies,
            replaced_states=replaced_states,
            leave=leave,
            failed_s=failed_s,
        )
        resources.report_low_limit()
        self._server = app.make_app(self._registry, resolver=self._resolver, settings=api_settings, streams=xds)
        late_connections = LateConnections(report_wait)
        self._server.on_wait = late_connections.note_wait
        self._tasks.spawn("free files", late_connections.watch_files())
        self._own.on_agent = self._set_agent
        if (reloader := self.cert_reloader) is not None:
            self._server.certificate = lambda: CertificateStatus(reloader.expires, reloader.load_error)
        listeners = [socket.socket(fileno=fd) for fd in self._settings.http_fds]
        self._runner = await app.serve(
            self._server, listeners, ssl_context=self._tls_context(), shutdown_timeout_s=SHUTDOWN_TIMEOUT_S
        )
        serve_api = partial(self._runner.listen, ssl_context=None)
        self._tasks.spawn("container process", self._own.containers.run(serve_api))
        self._xds = xds
        if xds is not None:
            await xds.start([socket.socket(fileno=fd) for fd in self._settings.xds_fds], self._tls_context())
            self._tasks.spawn("xds", xds.watch())

    def _set_agent(self, agent: AgentInfo) -> None:
        assert self._server is not None
        assert isinstance(self._server.app, app.App)
        self._server.app.agent = agent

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
            log.setup(dns.log_format, dns.log_level, process=self._own.agent.role)
            self._resolver.set_settings(dns, static_file.read(dns))
            logger.debug("applied the new DNS and log options")

    # Shutdown

    async def stop_accepting(self) -> None:
        """Stop accepting connections, disable keep-alive on open ones, and wake all blocking requests."""
        await self._own.containers.say_bye()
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


def own_names(node: str, zone: str, *consul_zones: str) -> frozenset[str]:
    """Return the lower-case DNS names of this node, fully qualified and as shortened by search lists."""
    namespace, service = OWN_SERVICE
    bases = f"{service}.{namespace}", f"{node}.{service}.{namespace}"
    names = {f"{name}{suffix}" for name in bases for suffix in ("", ".svc", f".svc.{zone}")}
    for consul_zone in consul_zones:
        names |= {f"{name}.{consul_zone}" for name in ("consul.service", f"{node}.node")}
    return frozenset(name.lower() for name in names)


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
    return frozenset(filter(None, (*names, *advertised_hosts(settings), config.agent.address)))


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
    hosts = AgentDirectory.of(registry).hosts
    return Resolver(settings.config.zone, dns, source, stale, static_file.read(dns), hosts, registry.hub.is_expired)
