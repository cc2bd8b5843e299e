"""The node process, ``python -m discovery.node``, which the supervisor starts and monitors.

It connects the data directory, Raft, the registry, the feed (the stream of changes to the DNS workers), the HTTP API
and the node's own registration. After SIGTERM it drains (shuts down gracefully) and exits with 0. For an error that a
restart cannot fix, it reports the reason to the supervisor and exits with 2 (configuration) or 1 (data directory). If
a background task dies, it exits immediately with 1, because a restart is safer than running without that task.
"""

import asyncio
import contextlib
import gc
import logging
import secrets
import signal
import socket
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final, NoReturn
from urllib.parse import urlsplit

import msgspec

import discovery
from discovery.api import auth
from discovery.api.watch.manager import WatchManager
from discovery.base.access import trust
from discovery.base.command import MarkPorts
from discovery.base.config.schema import Config
from discovery.base.credentials.cert_reloader import CertReloader
from discovery.base.errors import ConfigError, CorruptData, DiskFull, RegistryError
from discovery.base.feature_levels import FLOOR, UnsupportedFeatureLevel, refusal
from discovery.base.system import syscalls
from discovery.base.system.abort import abort_process
from discovery.base.system.tasks import BackgroundTasks
from discovery.cluster.catalog.check_reaper import CheckReaper
from discovery.cluster.feed.server import FeedHub
from discovery.cluster.raft.admin import MemberHooks
from discovery.cluster.raft.core.syncobj_patch import verify_source
from discovery.cluster.raft.node import Raft, RaftConfig
from discovery.cluster.raft.storage import data_dir
from discovery.cluster.raft.storage.held_files import HeldFiles
from discovery.cluster.registry.handovers import HandoverKeeper
from discovery.cluster.registry.service import Registry
from discovery.containers.network.daemon.address_allocator import AddressAllocator
from discovery.daemon.frontend import mounted
from discovery.daemon.frontend.control import Control, run_supervised, when_unlocked
from discovery.daemon.frontend.own_host import OwnHost
from discovery.daemon.frontend.servers import Frontend
from discovery.daemon.frontend.vitals import Vitals
from discovery.daemon.node import credential_files, damage, live_recovery, self_registration
from discovery.daemon.node.agent import REGISTERING, NodeAgent
from discovery.daemon.node.backups import Backups
from discovery.daemon.node.bootstrap import Bootstrap
from discovery.daemon.node.certificates import Certificates
from discovery.daemon.node.client_files import ClientFiles, find_ca_file
from discovery.daemon.node.local_services import NodeTransport, check_runner
from discovery.daemon.node.member_reaper import MemberReaper
from discovery.daemon.node.project_keeper import ProjectKeeper
from discovery.daemon.node.relocation import Relocator
from discovery.daemon.node.rotation import Rotator
from discovery.daemon.node.setting_defaults import SettingDefaults
from discovery.dns.zone.settings import DnsSettings
from discovery.host.agent import record_file
from discovery.host.agent.host import RecordKeeper
from discovery.host.agent.port_watch import PortWatch
from discovery.host.agent.service import LocalServices
from discovery.host.liveness.host_monitor import HostMonitor
from discovery.supervisor.launch import NodeSettings

logger: Final = logging.getLogger("discovery.node")

READY_POLL_S: Final = 0.02
HTTPS_PORT: Final = 443


class Node:
    """The components of a running node. The constructor reads the data directory and blocks.

    Raises:
        ConfigError: the directory is in use, or belongs to another node, zone or cluster.
        CorruptData: a file in it is corrupt.
        DiskFull: the existing data could not be synced to disk.
    """

    def __init__(self, settings: NodeSettings, control: Control) -> None:
        self._settings = settings
        self._control = control
        self._vitals = Vitals("node", settings.liveness_stamp)
        self._stop = asyncio.Event()
        self._tasks = BackgroundTasks(abort_process)
        self._agent_tasks = BackgroundTasks(abort_process)  # the agent stays alive until the requests have finished

        config = settings.config
        self._mounted = mounted.load("node", has_xds=bool(settings.xds_fds))
        self._hub = FeedHub(on_serving=control.serving)
        self._registry = registry = Registry(
            config.id, self._hub, history=lambda: secrets.token_hex(8), fatal=abort_process
        )
        if self._mounted.updates is not None:
            dns_settings = msgspec.convert(settings.dns, DnsSettings)
            self._hub.on_update = self._mounted.updates(registry, config.zone, dns_settings).submit
        held_files = credential_files.hold(config)
        self._certificates = Certificates(config, registry.lead, held_files.delete)
        self._member_reaper = MemberReaper(registry)
        self._raft = self._open_raft(_raft_config(settings, self._certificates, held_files))
        registry.attach(self._raft)  # each needs the other: Raft applies commands to it, and it proposes them
        self._bootstrap = Bootstrap(registry, self._raft, Path(config.data_dir), config.restore)
        self._backups = Backups(registry, config)

        # The host calls these two only while it runs. By then, the parts that they name exist.
        self._own = OwnHost(
            settings,
            registry,
            on_doubts=lambda doubts: self._ports.set_container_doubts(doubts),
            on_new_network=lambda agent: self._agent.update(agent),
        )
        registry.agents.calls.own = self._own.containers.calls
        registry.agents.own_installed_revision = self._own.installer.installed_revision
        self._frontend = Frontend(settings, registry, self._tasks, self._own, self._certificates.renewer)
        self._self_registration = _create_self_registration(settings, registry)
        self._rotator = Rotator(self._raft, registry, self._certificates, self._cert_reloaders())

        boot = record_file.boot_id()
        file = record_file.RecordFile(Path(config.data_dir), config.id, boot, is_upgrade=control.is_upgrade)
        self._host = RecordKeeper(file, registry, self._hub.override)
        self._own.set_agent(self._host.identify(self._own.agent))
        self._checks = check_runner(registry, config, lambda: self._own.agent.address, abort_process)
        self._services = self._local_services()
        self._client_files = ClientFiles(find_ca_file(config, settings.config_file))
        reconciler = self._services.reconciler
        self._agent: NodeAgent = NodeAgent(registry, self._own.agent, self._client_files, reconciler)
        self._ports: PortWatch = PortWatch(
            self._host, registry, lambda ports: registry.write(MarkPorts(config.id, ports))
        )
        api_port = urlsplit(settings.http_url).port or HTTPS_PORT
        self._host_monitor = HostMonitor(registry, self._tasks, self._raft.transport.peer_addresses, api_port)
        self._xds: mounted.XdsServer | None = None
        if self._mounted.xds is not None:
            self._xds = self._mounted.xds(registry, config, self._frontend.local_token, self._own.agent.position)

        registry.samples += [self._certificates.samples, self._checks.samples, self._backups.samples]
        registry.samples += [self._vitals.samples, self._backups.copies.samples]
        registry.conditions += [self._vitals.conditions, self._backups.copies.conditions]
        registry.conditions.append(lambda: self._bootstrap.conditions(self._backups.survivors))
        own = (self._backups, self._ports, control, self._certificates, self._client_files, self._host)
        parts = (*own, reconciler.files, registry.agents.wall_clock, self._host_monitor)
        registry.conditions += [part.conditions for part in parts]
        registry.conditions.append(lambda: damage.conditions(self._raft.file_loss, time.time()))
        registry.conditions += [monitor(registry).conditions for monitor in self._mounted.monitors]

    def _local_services(self) -> LocalServices:
        config = self._settings.config
        authorizer = auth.make_authorizer(self._registry, config.http.anonymous, self._frontend.local_token)
        transport = NodeTransport(self._registry, self._own.agent, self._checks.allowlist, authorizer)
        return LocalServices(config, self._host, transport, self._checks, self._control.request_reload)

    def _open_raft(self, config: RaftConfig) -> Raft:
        hooks = MemberHooks(
            before_change=self._registry.prepare_write,
            after_removal=self._member_reaper.after_removal,
            on_copy=lambda node, host: self._registry.agents.claims.refused(node, host),
        )
        try:
            when_unlocked(lambda: live_recovery.run_pending(config.directory, time.time()))
            return when_unlocked(lambda: Raft(config, self._registry, fatal=self._on_fatal, hooks=hooks))
        except OSError as error:  # a full disk raises DiskFull instead
            cause = f"cannot read the data directory: {error}"
            raise CorruptData(f"{cause}. Repair the disk and start the node again, or else go on as follows") from error

    def _on_fatal(self, task_name: str, error: BaseException) -> NoReturn:
        """Exit after a fatal Raft error. After a disk error, also stop the supervisor from restarting the node.

        After a failed fsync, the page cache may hold data that is not on disk. A restarted node would trust it and
        could lose acknowledged writes or votes.
        """
        if isinstance(error, OSError | CorruptData | UnsupportedFeatureLevel):
            exit_code = 2 if isinstance(error, UnsupportedFeatureLevel) else 1
            self._control.fatal(exit_code, f"{task_name} ({self._settings.config.data_dir}): {error}")
        abort_process(task_name, error)

    async def run(self) -> None:
        """Serve until SIGTERM, then drain."""
        loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGTERM, self._stop.set)
        await self._start()
        await self._checks.start()
        self._spawn_tasks()
        await self._stop.wait()
        await self._drain()

    def _spawn_tasks(self) -> None:
        """Start the background tasks that need a running registry and API."""
        self._tasks.spawn("readiness", self._report_readiness())
        self._tasks.spawn("bootstrap", self._bootstrap.run())
        self._tasks.spawn("edges after a rebuild", self._bootstrap.watch_edges())
        self._tasks.spawn("backups", self._backups.run())
        self._tasks.spawn("backup copies", self._backups.copies.run())
        if self._self_registration is not None:
            self._tasks.spawn("self-registration", self._self_registration.run())

        self._services.start(self._tasks)
        self._tasks.spawn("ports", self._ports.watch())
        self._tasks.spawn("port reports", self._ports.deliver())
        update_client_files = self._client_files.run(self._registry.status, self._trust_bundle, self._agent.loop.wake)
        self._tasks.spawn("client files", update_client_files)
        self._tasks.spawn("addresses", self._own.addresses.run())

        self._tasks.spawn("consul", self._check_reaper.run())
        self._tasks.spawn("former members", self._member_reaper.run())
        self._tasks.spawn("clock", self._registry.agents.wall_clock.run())
        self._tasks.spawn("hosts", self._host_monitor.run(WatchManager.of(self._registry)))
        self._tasks.spawn("locality", Relocator(self._registry).run())
        self._tasks.spawn("setting defaults", SettingDefaults(self._registry).run())
        self._tasks.spawn("projects", ProjectKeeper(self._registry).run())
        self._tasks.spawn("handovers", HandoverKeeper(self._registry).run())
        for name, loop in self._mounted.loops:
            self._tasks.spawn(name, loop(self._registry).run())
        allocator = AddressAllocator(self._registry)
        self._registry.conditions.append(allocator.conditions)
        self._tasks.spawn("address allocation", allocator.run())

    async def _trust_bundle(self) -> trust.Bundle | None:
        """Return the CAs that clients must trust, or ``None`` if this node cannot tell."""
        with contextlib.suppress(RegistryError):
            if self._certificates.authority is not None:
                certificates = self._certificates.authority.certificates()
                return trust.Bundle(certificates.trusted, certificates.former)
        return None

    async def _start(self) -> None:
        """Start the feed, Raft and the API, in that order."""
        await self._frontend.start_feed(
            self._control, self._reload, awaits_tracker=self._host.record.expects_containers
        )

        for reloader in self._cert_reloaders():
            self._tasks.spawn("certificate", reloader.run())
        if self._certificates.renewer is not None:
            self._tasks.spawn("certificate renewal", self._certificates.renewer.run(self._reload_certificates))
        if self._frontend.cert_reloader is not None:
            self._tasks.spawn("expiry pause", self._certificates.pause_expiry(self._frontend.cert_reloader))

        await self._raft.start([socket.socket(fileno=self._settings.raft_fd)])
        await self._registry.start()
        # The agent starts early, because its lease has been running since the last process stopped.
        self._agent_tasks.spawn("agent", self._agent.loop.run())
        # Liveness reports start only now, because reading the data directory has no time limit.
        self._tasks.spawn("liveness", self._vitals.run())

        if self._raft.cluster:  # a new node starts its API at once, so that the API can report what it is waiting for
            await self._registry.current.wait()
        self._check_reaper = CheckReaper(self._registry)
        await self._frontend.start(
            self._services,
            self._checks.allowlist,
            authority=self._certificates.authority,
            xds=self._xds,
            replaced_states=self._backups,
            leave=self._leave,
            failed_s=self._check_reaper.failed_s,
            report_wait=self._registry.backlog.report,
        )

    async def _leave(self, actor: str) -> None:
        """Remove this node from the cluster for a client of the API, and stop the daemon. Raises RegistryError."""
        await self._raft.admin.remove(self._settings.config.id, actor=actor)
        logger.info("left the cluster; stopping", extra={"actor": actor})
        self._control.stop_daemon()

    def _cert_reloaders(self) -> list[CertReloader]:
        reloaders = (self._certificates.peer, self._frontend.cert_reloader)
        return [reloader for reloader in reloaders if reloader is not None]

    def _reload_certificates(self) -> None:
        for reloader in self._cert_reloaders():
            reloader.request_reload()

    def _reload(self, settings: dict[str, Any]) -> None:
        """Reload the credentials and service files, and apply new DNS and log settings, after SIGHUP."""
        if self._certificates.renewer is not None:
            self._certificates.renewer.request_check()
        self._reload_certificates()
        self._tasks.spawn("cluster secret", self._rotator.reload_secret())
        self._frontend.reload(settings)
        self._services.reconciler.files.reload()

    async def _report_readiness(self) -> None:
        """Report what the node is waiting for until it is ready.

        Report a missing leader first, as it explains the rest.
        """
        await self._own.has_current_addresses.wait()
        while problems := self._registry.readiness():
            if REGISTERING in problems:
                await self._agent.finish_startup()
                continue
            details = "; ".join(problem.detail for problem in problems)
            serves_dns = not any("dns" in problem.areas for problem in problems)
            self._control.waiting(self._raft.waiting() or f"start-up to finish: {details}", serves_dns=serves_dns)
            await asyncio.sleep(READY_POLL_S)

        gc.collect()  # only now, because it would hold up the workers while they receive the state
        gc.freeze()
        syscalls.release_free_memory()  # the buffers that loaded the state and sent it to the workers
        self._control.ready()

    async def _drain(self) -> None:
        """Stop accepting connections, deregister, finish requests, transfer leadership and stop."""
        logger.info("draining")
        await self._frontend.stop_accepting()
        self._tasks.cancel()
        if self._self_registration is not None:
            await self._self_registration.leave()
        await self._frontend.finish_requests()
        self._agent_tasks.cancel()
        await asyncio.gather(self._agent.loop.renew_last(), self._host.saver.save())
        await self._checks.stop()  # late, because other nodes take over the checks only once this one is gone
        await self._raft.stop()
        await self._registry.stop()
        await self._hub.stop()
        self._control.close()


def check_compatibility(config: Config) -> None:
    """Fail an upgrade's preflight check if the new node process would exit with 2, or could not write.

    Raises:
        ConfigError, CorruptData: the installed packages or the data directory are incompatible with this version.
    """
    verify_source()
    identity = data_dir.check_directory(Path(config.data_dir), config.id, config.zone)
    # Even an older member that is down counts: under the present leader, this node would refuse all writes.
    if identity is not None and identity.bootstrapped and identity.level < FLOOR:
        raise ConfigError(refusal("a member of this cluster (see `discovery members`)"))


def _raft_config(settings: NodeSettings, certificates: Certificates, held_files: HeldFiles) -> RaftConfig:
    config = settings.config
    return RaftConfig(
        node=config.id,
        zone=config.zone,
        directory=Path(config.data_dir),
        peers=config.peers,
        raft=settings.raft_address,
        http=settings.http_url,
        external_url=config.http.external_url,
        secret=certificates.secret(),
        keeper=certificates.peer,
        version=discovery.__version__,
        held_files=held_files,
    )


def _create_self_registration(settings: NodeSettings, registry: Registry) -> self_registration.SelfRegistration | None:
    instance = self_registration.own_instance(
        settings.config.id,
        settings.http_url,
        settings.dns_address,
        settings.raft_address,
        settings.config.dns.advertise,
    )
    if instance is None:
        logger.warning("cannot register this node in discovery.system.svc without an IP address: set --dns-advertise")
        return None
    return self_registration.SelfRegistration(registry, instance, settings.config.agent.locality)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the node process and return its exit code."""
    return run_supervised("node", _serve, arguments)


async def _serve(settings: NodeSettings, control: Control) -> int:
    try:
        await Node(settings, control).run()
    except DiskFull as error:
        logger.error("the node cannot start: %s", error.detail)
        return 1  # the supervisor restarts the process
    except CorruptData as error:
        control.fatal(1, f"{error.detail}. {damage.advice(settings.config)}")
        return 1
    return 0
