"""The node process: ``python -m discovery.node``, started and watched by the supervisor.

Joins the rooms: data directory, Raft, registry, feed, HTTP API, own place in the catalogue. It ends with exit code 0
after SIGTERM; with 2 or 1 for a configuration or data directory that a restart cannot mend, having told the supervisor
why; and at once, with 1, when a background task dies: a part that is silently missing is worse than a restart.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import logging
import secrets
import signal
import socket
import time
from collections.abc import Coroutine, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NoReturn

import msgspec
import uvloop

import discovery
from discovery.api import auth
from discovery.api.consul.backend.check_reaper import CheckReaper
from discovery.checks.allowlist import Allowlist
from discovery.checks.runner import Runner
from discovery.config.schema import Config
from discovery.config.validation import is_loopback, read_secret
from discovery.core.feature_levels import UnsupportedFeatureLevel, supported
from discovery.dns.zone.settings import Settings as DnsSettings
from discovery.errors import ConfigError, CorruptData, DiskFull
from discovery.feed.connection import reject_update
from discovery.feed.server import FeedHub
from discovery.lease.leadership import BackgroundTasks
from discovery.node import self_registration
from discovery.node.backups import BackupScheduler
from discovery.node.bootstrap import Bootstrap
from discovery.node.control import Control, WorkerList
from discovery.node.dns_updates import UpdateHandler
from discovery.node.frontend import Frontend, report_liveness
from discovery.raft.core.syncobj_patch import verify_source
from discovery.raft.driver import abort_process
from discovery.raft.node import Raft, RaftConfig
from discovery.raft.storage import data_dir
from discovery.registry.service import Registry
from discovery.security.cert_reloader import CertReloader
from discovery.security.server_tls import TlsFiles
from discovery.supervisor.launch import NodeSettings
from discovery.system import liveness, log

if TYPE_CHECKING:
    from discovery.api.xds.server import Server as XdsServer

logger: Final = logging.getLogger("discovery.node")  # not __main__

READY_POLL_S: Final = 0.02
LOCK_TIMEOUT_S: Final = 1.0
LOCK_POLL_S: Final = 0.02
_GC_THRESHOLD: Final = 50_000  # allocations; records are not tracked by the collector, so that it finds next to none


class Node:
    """The parts of a running node.

    Raises (from the constructor, which reads the data directory, blocking):
        ConfigError: the directory is in use, or another node's, zone's or cluster's.
        CorruptData: a file in it is damaged.
        DiskFull: not even what is there could be made durable.
    """

    def __init__(self, settings: NodeSettings, control: Control) -> None:
        self._settings = settings
        self._control = control
        self._liveness = liveness.LivenessSlot(settings.pulse)
        self._stop = asyncio.Event()
        self._tasks = BackgroundTasks(abort_process)
        self._hub = FeedHub(nodes=bool(settings.config.dns.consul_zone))
        self._registry = Registry(
            settings.config.id, self._hub, history=lambda: secrets.token_hex(8), fatal=abort_process
        )
        self._peer_cert_reloader = _peer_reloader(settings.config)
        self._raft = self._open_raft(_raft_config(settings, self._peer_cert_reloader))
        self._registry.attach(self._raft)
        self._bootstrap = Bootstrap(self._registry, self._raft, Path(settings.config.data_dir), settings.config.restore)
        self._self_registration = _create_self_registration(settings, self._registry)
        self._frontend = Frontend(settings, self._registry)
        self._checks = Runner(self._registry, _check_allowlist(settings.config), abort_process)
        self._registry.samples.append(self._checks.samples)
        self._xds = self._xds_server() if settings.xds_fds else None

    def _open_raft(self, config: RaftConfig) -> Raft:
        """The member of the cluster; a predecessor that was killed gets a moment to let go of the data directory."""
        deadline = time.monotonic() + LOCK_TIMEOUT_S
        while True:
            try:
                return Raft(config, self._registry, fatal=self._on_fatal)
            except data_dir.DirectoryInUse:
                if time.monotonic() >= deadline:
                    raise
            except OSError as error:  # not for want of room: that is DiskFull
                raise CorruptData(
                    f"the disk failed while the data directory was read: {error}. Way out: look after the disk, then "
                    f"start the node again; on a new disk begin with an empty directory as a new member"
                ) from error
            time.sleep(LOCK_POLL_S)

    def _on_fatal(self, what: str, error: BaseException) -> NoReturn:
        """Raft cannot go on: end at once, and when the disk failed, for good.

        After a failed fsync the kernel may show data as written that is not on the disk; a node started again that
        believed it would break its promises.
        """
        if isinstance(error, OSError | CorruptData | UnsupportedFeatureLevel):
            code = 2 if isinstance(error, UnsupportedFeatureLevel) else 1
            self._control.fatal(code, f"{what} ({self._settings.config.data_dir}): {error}")
        abort_process(what, error)

    async def run(self) -> None:
        """Serve until SIGTERM, then drain."""
        loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGTERM, self._stop.set)
        await self._start()
        await self._checks.start()
        gc.collect()
        gc.freeze()
        gc.set_threshold(_GC_THRESHOLD, 50, 100)
        self._spawn("readiness", self._report_readiness())
        self._spawn("bootstrap", self._bootstrap.run())
        if (config := self._settings.config).backup.dir:
            backups = BackupScheduler(self._registry, config.backup, config.zone)
            self._registry.samples.append(backups.samples)
            self._spawn("backups", backups.run())
        if self._self_registration is not None:
            self._spawn("presence", self._self_registration.run())
        self._spawn("consul", CheckReaper(self._registry).run())
        await self._stop.wait()
        await self._drain()

    def _spawn(self, what: str, work: Coroutine[Any, Any, None]) -> None:
        self._tasks.spawn(what, work)

    async def _start(self) -> None:
        settings = self._settings
        await self._hub.start(settings.feed)
        self._hub.on_serving(self._control.serving)
        updates = UpdateHandler(self._registry, settings.config.zone, msgspec.convert(settings.dns, DnsSettings))
        self._hub.on_update = lambda link, update: (
            updates.submit(link, update) if self._registry.store.history else reject_update(link, update)
        )
        for keeper in self._cert_reloaders():
            self._spawn("certificate", keeper.run())
        self._control.listen(self._set_workers, self._reload)
        await self._raft.start([socket.socket(fileno=settings.raft_fd)])
        await self._registry.start()
        self._spawn("pulse", report_liveness(self._liveness))  # reading the data directory takes as long as it takes
        if self._raft.cluster:  # what a new node waits for is told by the API
            await self._registry.current.wait()
        await self._frontend.start(self._checks.allowlist, self._xds)
        if self._xds is not None:
            await self._xds.start([socket.socket(fileno=fd) for fd in settings.xds_fds], self._frontend.tls_context())
            self._spawn("xds", self._xds.watch())

    def _cert_reloaders(self) -> list[CertReloader]:
        return [one for one in (self._peer_cert_reloader, self._frontend.cert_reloader) if one is not None]

    def _set_workers(self, workers: WorkerList) -> None:
        self._hub.children = self._control.children
        self._hub.set_workers(workers)

    def _reload(self, settings: dict[str, Any]) -> None:
        """SIGHUP: read the certificates again; what is told of DNS and log holds from now on."""
        for keeper in self._cert_reloaders():
            keeper.request_reload()
        self._frontend.reload(settings, "node")

    def _xds_server(self) -> XdsServer:
        from discovery.api.xds import server  # not at the head: only who serves Envoys pays for HTTP/2

        config = self._settings.config
        gate = auth.make_authorizer(self._registry, config.http.anonymous, self._frontend.local_token)
        return server.Server(self._registry, config.zone, gate)

    async def _report_readiness(self) -> None:
        """Tell the supervisor what is missing, until nothing is; without a leader everything else only follows."""
        while missing := self._registry.readiness():
            self._control.waiting(self._raft.waiting() or "; ".join(problem.detail for problem in missing))
            await asyncio.sleep(READY_POLL_S)
        self._control.ready()

    async def _drain(self) -> None:
        """Take no new connections, leave the catalogue, finish requests, hand over leadership, end."""
        logger.info("draining")
        await self._frontend.stop_accepting()
        if self._xds is not None:
            await self._xds.stop()
        self._tasks.cancel()
        if self._self_registration is not None:
            await self._self_registration.leave()
        await self._frontend.finish_requests()
        await self._checks.stop()  # late: others take over once this node is gone
        await self._raft.stop()
        await self._registry.stop()
        await self._hub.stop()
        self._control.close()


def examine(config: Config) -> None:
    """Refuse at the trial of an upgrade what :func:`main` would end with 2 for: that ends the whole daemon.

    Raises:
        ConfigError, CorruptData: the installed packages or the data directory are not for this version.
    """
    verify_source()
    data_dir.check_directory(Path(config.data_dir), config.id, config.zone, supported())


def _check_allowlist(config: Config) -> Allowlist:
    """Where checks may go: to loopback only from a node that nobody else reaches, as on a developer's machine."""
    return Allowlist(config.checks.allow, loopback=all(map(is_loopback, (*config.http.listen, config.raft.listen))))


def _peer_reloader(config: Config) -> CertReloader | None:
    """Of the certificate. One that does not fit any more is no reason not to start: this node still serves DNS."""
    tls = config.tls
    return CertReloader(TlsFiles(tls.cert, tls.key, tls.ca), config.id) if tls.cert else None


def _raft_config(settings: NodeSettings, keeper: CertReloader | None) -> RaftConfig:
    config = settings.config
    return RaftConfig(
        node=config.id,
        zone=config.zone,
        directory=Path(config.data_dir),
        peers=config.peers,
        raft=settings.raft_address,
        http=settings.http_url,
        secret=read_secret(config),
        keeper=keeper,
        version=discovery.__version__,
        level=supported(),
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
        logger.warning(
            "no advertised address is an IP address, so this node is not in discovery.system.svc: give --dns-advertise"
        )
        return None
    return self_registration.SelfRegistration(registry, instance)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run a node process. Returns its exit code."""
    parser = argparse.ArgumentParser(prog="discovery.node", description="The node process of a discovery node.")
    parser.add_argument("--settings", required=True, help="JSON, see discovery/supervisor/launch.py")
    settings = msgspec.json.decode(parser.parse_args(arguments).settings, type=NodeSettings)
    log.setup(settings.config.log.format, settings.config.log.level, process="node")
    control = Control(socket.socket(fileno=settings.control_fd))
    try:
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            runner.run(_run(settings, control))
    except DiskFull as error:
        logger.error("the node cannot start: %s", error.detail)
        return 1  # the supervisor tries again
    except (ConfigError, CorruptData) as error:
        code = 2 if isinstance(error, ConfigError) else 1
        control.fatal(code, error.detail)
        return code
    return 0


async def _run(settings: NodeSettings, control: Control) -> None:
    await Node(settings, control).run()
