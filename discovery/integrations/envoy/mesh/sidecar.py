"""The life of a sidecar: its start before the command, its threads, its readiness, and its shutdown.

Background threads renew the certificate, and follow the allowed callers and the endpoints of the upstreams. They write
each change to Envoy's files. The main thread of ``discovery run`` starts and stops Envoy.
"""

import contextlib
import dataclasses
import functools
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from discovery.base.access import mesh
from discovery.base.system import process
from discovery.client import errors, http
from discovery.client.cache_state import CacheState
from discovery.client.login import Login
from discovery.client.operations import Operations
from discovery.client.protocol import Operation, Sleep
from discovery.client.runner import Runner
from discovery.client.service_names import Service
from discovery.integrations.envoy.documents import Document
from discovery.integrations.envoy.mesh import SidecarError, envoy_config, folder, ports, proxy, updates
from discovery.integrations.envoy.mesh.envoy_config import COMMAND_HOSTS, LOOPBACK
from discovery.integrations.envoy.mesh.plan import PortPlan, Upstream

REGISTRY_WAIT_S: Final = 5.0  # the longest time for which unreachable servers can delay the start of the command
ENVOY_WAIT_S: Final = 15.0
DRAIN_S_MAX: Final = 3.0  # the wait at shutdown for connections to close, both before and after the command exits
POLL_S: Final = 0.02  # used only while the sidecar starts or stops
EXPIRY_CHECK_S: Final = 1.0


class Sidecar:
    """The certificate and the Envoy of one instance.

    It is also a readiness check of ``discovery run``, whose checker thread calls :meth:`probe` and
    :meth:`command_host`. Call the other methods in the main thread.

    Args:
        instance: the ID of the instance.
        path: the sidecar's folder, or ``None`` for the default.
        connect: returns a new client of the cluster. Each thread needs its own.
        reload_signal: the signal that makes the command read its certificate again.

    Attributes:
        registered_ports: the ports to register in place of those of the command.
        registered_meta: the metadata to add to the registration.

    Raises:
        SidecarError: Envoy, the folder or a port is not available.
    """

    drain_s_max: Final = DRAIN_S_MAX

    def __init__(
        self,
        plan: PortPlan,
        instance: str,
        path: Path | None,
        connect: Callable[[], http.Client],
        log: Callable[[str], None],
        reload_signal: int | None = None,
    ) -> None:
        self.reload_signal: Final = reload_signal
        self._plan, self._connect, self._log = plan, connect, log
        self._renewed: Final = threading.Event()
        self._mutex: Final = threading.Lock()  # guards _admission and _raw
        self._writing: Final = threading.Lock()  # lets one thread at a time write a decision to Envoy's files
        self._written: updates.Decision | None = None  # the decision that is in Envoy's files
        self._at_close: updates.Decision | None = None  # the decision in force when drain() closed the mesh ports
        self._served: frozenset[str] = frozenset()  # the names of the plain ports that the command has listened on
        self._opened = self._served  # the value of _served when Envoy's files were last written
        self._wake_callers: Callable[[], object] = lambda: None
        self._is_held = False  # whether Envoy must stay stopped, because its files admit a denied caller
        program = None
        if plan.needs_envoy:
            program, version = proxy.find()
            self._plan = dataclasses.replace(plan, envoy=version)
            proxy.require_inotify(envoy_config.inotify_instances(self._plan))
        avoid = connect().server_list.failed
        try:
            self._folder = folder.Folder(path or folder.default_path(plan.service, instance, os.environ), plan.service)
            self._ports = ports.Ports(plan, self._folder.saved.ports)
            self._certificate = updates.Certificate(plan.service, self._folder, time.time, self._on_renewal, avoid)
            self._admission = updates.Admission(self._folder.saved.allowed)
            self._raw = self._folder.saved.raw
            self._write_first_files()
        except OSError as error:
            raise SidecarError(
                f"cannot write to {error.filename or 'the folder of the sidecar'}: {error.strerror}; "
                "choose another folder with --mesh-dir"
            ) from error
        self._proxy = None if program is None else proxy.Proxy(program, self._folder, log)
        self._tasks: list[updates.Task] = []
        self._presences = {upstream: updates.Presence(upstream, log) for upstream in plan.upstreams.values()}
        self._endpoints: dict[Upstream, list[Document]] = {upstream: [] for upstream in self._presences}
        self._unchecked = dict(plan.plain)  # the plain ports that _warn_if_exposed() has not yet examined
        self._hosts: dict[int, str] = {}  # the loopback address at which the command last listened, by port
        self._drain_until = float("inf")
        self.registered_ports: Final = plan.registered(self._ports.inbound)
        self.registered_meta: Final = [mesh.UNNAMED_META] if plan.unnamed & {*plan.plain.values()} else []

    def __str__(self) -> str:
        return "mesh"

    def _write_first_files(self) -> None:
        self._folder.save(ports=self._ports.inbound)
        if self._plan.needs_envoy:
            bootstrap = envoy_config.bootstrap(self._plan, self._ports.any_address)
            self._folder.write_json(envoy_config.BOOTSTRAP_FILE, bootstrap)
            self._write_admission()
        for upstream in self._plan.upstreams.values():
            if not self._folder.read(envoy_config.endpoints_file(upstream)):
                self._folder.write_json(envoy_config.endpoints_file(upstream), envoy_config.no_endpoints(upstream))

    # The start

    def start(self) -> None:
        """Fetch the certificate, the callers and the endpoints, start Envoy, and set ``DISCOVERY_MESH_DIR``.

        If no server responds in time, return anyway, so that the command can start. The threads keep trying.

        Raises:
            SidecarError: a server has refused a request, which no retry would change.
        """
        with process.blocked(*signal.valid_signals()):  # only the main thread may get signals
            self._start_threads()
        # As PID 1 of a container, this process would ignore SIGTERM unless it has a handler.
        handler = signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
        try:
            _wait(self._has_tried_all, REGISTRY_WAIT_S)
            self._report_start()
            if self._proxy is not None and self._certificate.expires is not None:
                _wait(self._is_proxy_ready, ENVOY_WAIT_S)
        finally:
            signal.signal(signal.SIGTERM, handler)
        self._renewed.clear()
        os.environ[mesh.FOLDER_VARIABLE] = str(self._folder.path)

    def _start_threads(self) -> None:
        own = self._plan.service
        self._start_task(f"get a certificate for {own}", self._update_certificate, Runner(self._connect()))
        if self._plan.plain:
            runner = self._follow(own, f"follow the callers of {own}", self._update_callers, self._on_settings)
            self._wake_callers = runner.wake
        for service in dict.fromkeys(upstream.service for upstream in self._plan.upstreams.values()):
            self._follow(service, _following(service), functools.partial(self._update_endpoints, service))

    def _start_task(self, what: str, step: updates.Step, runner: Runner) -> None:
        self._tasks.append(task := updates.Task(what, step, lambda _: None))
        runner.start(what, task.repeat())

    def _follow(
        self,
        service: Service,
        what: str,
        step: Callable[[CacheState], Operation[float]],
        on_change: Callable[[CacheState], None] = lambda _: None,
    ) -> Runner:
        """Watch a service in one thread, and run ``step`` in another after each change. Return the step's runner.

        The step first runs once the watch has loaded the service, or has failed to.
        """
        client, runner = self._connect(), Runner(self._connect())

        def changed() -> None:
            on_change(watch)
            runner.wake()

        def after_first_attempt() -> Operation[float]:
            while not watch.loaded and watch.error is None:
                yield Sleep(10 * POLL_S)
            return (yield from step(watch))

        operations = Operations(time.monotonic, http.TIMEOUT_S, servers=client.server_list)
        watch = CacheState(operations, *service, on_loaded=runner.wake, on_change=changed)
        Runner(client).start(f"watch {service}", watch.follow())
        self._start_task(what, after_first_attempt, runner)
        return runner

    def _has_tried_all(self) -> bool:
        return all(task.has_run for task in self._tasks)

    def _report_start(self) -> None:
        for task in self._tasks:
            if isinstance(error := task.error, errors.RequestRejected):
                raise SidecarError(f"cannot {task.what}: {error}{self._remedy(task.what, error)}")
        for task in self._tasks:
            task.log = self._log
            if task.error is not None or not task.has_run:
                self._log(f"cannot {task.what}, retrying: {task.error or 'no server has responded yet'}")
        for name in self._plan.fixed.keys() - self._plan.plain.keys():
            self._log(
                f"warning: there is no --port {name}, so the command itself must serve {mesh.PORT_PREFIX}{name} with "
                "mutual TLS and check its callers; allow_from does not apply to it"
            )

    def _remedy(self, what: str, error: errors.RequestRejected) -> str:
        if not isinstance(error, errors.Unauthorized | errors.Forbidden):
            return ""
        upstreams = {_following(upstream.service): upstream.service for upstream in self._plan.upstreams.values()}
        rules = [f"register:{self._plan.service}", *(f"read:{service}" for service in upstreams.values())]
        if isinstance(self._connect().token, Login):
            return f"\nThe rules of the JWT's issuer must grant {' and '.join(rules)}."
        command = f"discovery tokens create NAME --allow {' --allow '.join(rules)}"
        advice = f"a token under an unused NAME with `{command} > FILE`, and pass --token-file FILE."
        if what in upstreams and isinstance(error, errors.Forbidden):
            return f"\nCheck the spelling of --upstream {upstreams[what]}. If it is right, create {advice}"
        return f"\nCreate {advice}"

    def _is_proxy_ready(self) -> bool:
        self.tend()
        return self._proxy is not None and self._proxy.is_ready()

    # The steps, each in its own thread

    def _update_certificate(self) -> Operation[float]:
        delay_s = yield from self._certificate.step()
        if self._plan.needs_envoy:
            self._write_admission()
        return delay_s

    def _on_renewal(self) -> None:
        self._renewed.set()
        _wake_main_loop()

    def _on_settings(self, watch: CacheState) -> None:
        with self._mutex:  # a deleted service has the default settings, which deny everyone
            self._admission.report(watch.current.settings.allow_from, time.time(), is_current=watch.connected)

    def _update_callers(self, watch: CacheState) -> Operation[float]:
        with self._mutex:
            is_refused = isinstance(watch.error, errors.Unauthorized | errors.Forbidden)
            is_denial = is_refused and self._admission.refuse(watch.failed_at)
        if is_denial:
            self._log(f"denying all callers until the token may read {self._plan.service} again")
        self._write_admission()
        updates.require_watch(watch)
        yield from ()
        return EXPIRY_CHECK_S

    def _write_admission(self) -> None:
        """Write the allowed callers to Envoy's files, if anything has changed. Raises OSError.

        If the write fails and the old files admit a caller that is now denied, Envoy is stopped until one succeeds.
        """
        with self._writing:
            with self._mutex:
                decision = self._admission.decide(self._certificate.expires, time.time())
            saved, served = self._folder.saved, self._served
            decision = decision._replace(distrusted=saved.distrusted, raw=self._raw)
            if (decision, served) == (self._written, self._opened) and not self._is_held:
                return
            try:
                self._write_decision(decision, served)
            except OSError:
                self._hold(self._written is not None and not decision.includes(self._written))
                raise
            self._written, self._opened = decision, served
            self._hold(False)

    def _write_decision(self, decision: updates.Decision, served: frozenset[str]) -> None:
        # After drain(), Envoy ignores changes to the listeners of the mesh ports. The only way left to disconnect a
        # caller that is denied then is to remove those listeners.
        is_removed = decision.is_refused or (self._at_close is not None and not decision.includes(self._at_close))
        # Open a mesh port only once the command listens. During an outage, callers still have this endpoint from the
        # previous run, and they try another instance only if the connection is refused.
        inbound = {name: port for name, port in self._ports.inbound.items() if name in served and not is_removed}
        plan, distrusted = dataclasses.replace(self._plan, raw=decision.raw), decision.distrusted
        listeners = envoy_config.listeners(plan, inbound, decision.entries, self._ports.any_address, distrusted)
        self._folder.write_json(envoy_config.CLUSTERS_FILE, envoy_config.clusters(plan, distrusted))
        self._folder.write_json(envoy_config.LISTENERS_FILE, listeners)
        for name, document in envoy_config.secrets(admits_callers=decision.is_open).items():
            self._folder.write_json(name, document)
        self._folder.save(allowed=decision.allowed, raw=decision.raw)

    def _hold(self, is_held: bool) -> None:
        """Make the main thread stop Envoy, or let it start Envoy again."""
        if is_held != self._is_held:
            self._is_held = is_held
            if is_held:
                self._log("stopping Envoy until its files can be written, because they admit a caller that is denied")
            _wake_main_loop()

    def _update_endpoints(self, service: Service, watch: CacheState) -> Operation[float]:
        if not watch.loaded:
            updates.require_watch(watch)
        with self._mutex:
            self._raw = updates.raw_services(self._raw, str(service), watch.current.instances)
        if self._written is None or self._written.raw != self._raw:
            self._write_admission()  # before the endpoints, so that the first call gets the right listener
        is_stored = True
        for upstream, presence in self._presences.items():
            if upstream.service == service:
                last = self._endpoints[upstream]
                is_stored &= yield from updates.fetch_endpoints(upstream, self._folder, watch.since_outage_s, last)
                presence.report(watch.current.instances)
        updates.require_watch(watch)
        return 3 * updates.CHECK_S if is_stored else EXPIRY_CHECK_S

    def probe(self, timeout_s: float) -> str | None:
        """Return why the instance cannot take calls, or ``None``."""
        if (expires := self._certificate.expires) is None:
            return "there is no certificate yet"
        if expires <= time.time():
            return "the certificate has expired"
        if self._certificate.begins > time.time():
            return "the certificate is not yet valid; check this host's clock"
        for task in self._tasks[1:]:  # skip the certificate's task: a failed renewal leaves a working certificate
            if isinstance(error := task.error, OSError):
                return f"cannot {task.what}: {error}"
        if self._plan.plain and not (self._written and self._written.is_open and self._written.allowed is not None):
            return "the allowed callers are not known yet"
        if self._proxy is not None and not self._proxy.is_ready(timeout_s):
            return "Envoy is not running"
        for name, port in self._plan.plain.items():  # Envoy accepts connections even if the command does not
            if (host := next((host for host in COMMAND_HOSTS if _accepts(port, timeout_s, host)), None)) is None:
                return f"the command does not listen on {LOOPBACK}:{port} or [::1]:{port}"
            self._hosts[port] = host
            is_open = functools.partial(_accepts, self._ports.inbound[name], timeout_s)
            if name not in self._served:
                self._served |= {name}
                self._wake_callers()
                _wait(is_open, timeout_s / 2)
            if not is_open():
                return f"Envoy does not listen on port {self._ports.inbound[name]}"
            self._warn_if_exposed(name)
        return None

    def command_host(self, port: int) -> str:
        """Return the loopback address at which :meth:`probe` has found the command listening on ``port``.

        For a port that is not behind Envoy, assume the same address as for the first one that is.
        """
        return self._hosts.get(port) or next(iter(self._hosts.values()), LOOPBACK)

    def _warn_if_exposed(self, name: str) -> None:
        if (port := self._unchecked.pop(name, None)) and (sockets := ports.exposed(port)):
            self._log(
                f"warning: the command listens on {' and '.join(sockets)}, so callers can reach it without encryption "
                f"or permission; make it listen only on {LOOPBACK}:{port}"
            )

    # For the main loop

    def tend(self) -> float:
        """Start, restart or stop Envoy if that is due.

        Return the seconds after which to call this again. Also call it after each SIGCHLD.
        """
        if self._proxy is None or self._certificate.expires is None:
            return float("inf")
        if self._is_held:
            self._proxy.kill()
            return float("inf")
        self._proxy.keep_running(time.monotonic())
        return float("inf") if self._proxy.is_running else 5 * POLL_S

    def take_renewal(self) -> bool:
        """Return whether the identity files have been replaced since :meth:`start` or the last call."""
        if is_renewed := self._renewed.is_set():
            self._renewed.clear()
        return is_renewed

    def on_reaped(self, pid: int, code: int) -> None:
        """Note the exit of a child other than the command."""
        if self._proxy is not None:
            self._proxy.on_reaped(pid, code)

    def drain(self) -> bool:
        """Close the mesh ports at the first call. Return whether all callers have disconnected, or the wait is over.

        A caller's sidecar closes its HTTP connections once it has learned of the deregistration and has its responses.
        """
        if self._proxy is None or not self._plan.plain:
            return True
        if self._at_close is None:
            self._at_close = self._written
            self._proxy.refuse_callers()
            self._drain_until = time.monotonic() + DRAIN_S_MAX
        return time.monotonic() >= self._drain_until or self._proxy.is_zero(envoy_config.INBOUND_STATS)

    def stop(self) -> None:
        """End Envoy, after it has delivered what the command sent last."""
        if (envoy := self._proxy) is not None and envoy.is_running:
            _wait(lambda: envoy.is_zero(envoy_config.OPEN_STATS), DRAIN_S_MAX)
            envoy.kill()


def _following(upstream: Service) -> str:
    return f"follow the upstream {upstream}"


def _wake_main_loop() -> None:
    os.kill(os.getpid(), signal.SIGCHLD)  # the main loop waits for signals, and does not forward this one


def _wait(condition: Callable[[], bool], timeout_s: float) -> None:
    deadline = time.monotonic() + timeout_s
    while not condition() and time.monotonic() < deadline:
        time.sleep(POLL_S)


def _accepts(port: int, timeout_s: float, host: str = LOOPBACK) -> bool:
    with contextlib.suppress(OSError), socket.create_connection((host, port), timeout_s) as sock:
        return bool(sock.getsockname() != sock.getpeername())  # the kernel can connect a socket to itself
    return False
