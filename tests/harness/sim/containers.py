"""Play the faults of the link between a daemon and its container process in virtual time.

Both sides and the HTTP API are real. The registry is in memory and outlasts the daemon. The engine and the kernel
are those of :mod:`harness.sim.container_host`. Containers come and go while either side is killed or frozen, ``nft``
fails or hangs, and the disk is full. A run is shorter than the quarantine, and checks this:

- No cluster address or service address that was ever published leads to a container of another service.
- A service that nobody touches loses no call, unless the container process is away for long.
- While both sides run, an exit is in the registry within a second.
- The first status that a restarted daemon gets, which releases DNS, comes after the exits that it has missed.
- After the faults, each container is registered, has both addresses, and neither side reports a problem.
"""

import asyncio
import errno
import itertools
import random
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final
from unittest.mock import patch

import msgspec

from discovery.api.app import ApiSettings
from discovery.base.command import Evict, Put
from discovery.base.config.schema import Config, Containers
from discovery.base.model import Instance, Lease
from discovery.base.reserved_keys import service_addresses
from discovery.base.reserved_keys.agents import ClusterSettings, liveness_key
from discovery.base.reserved_keys.core_keys import NODES
from discovery.base.traffic.reach import CLUSTER_ADDRESS
from discovery.cluster.store import Outcome
from discovery.containers.model import overlay_files
from discovery.containers.network.daemon.address_allocator import AddressAllocator
from discovery.containers.network.daemon.address_installer import AddressInstaller
from discovery.containers.network.process.main import Overlay
from discovery.containers.tracker import main as tracker
from discovery.daemon.frontend.container_link import ContainerLink
from discovery.supervisor.launch import NodeSettings
from harness.api.registry import MemoryRegistry
from harness.api.server import make_server
from harness.sim.container_host import ENGINE_URL, HOST_ADDRESS, Hang, Process, SimEngine, SimKernel
from harness.sim.invariants import Violation
from harness.sim.network import Network, World
from harness.sim.sockets import LOOPBACK, Sockets, _Connector

HOST: Final = "h1"
UNTOUCHED: Final = "untouched"
SERVICES: Final = ("web", "db", "cache")
STEP_S: Final = 0.02
EXIT_S_MAX: Final = 1.0
RECOVERY_S: Final = 3.0  # for a side to start and to connect
CONVERGENCE_S_MAX: Final = 40.0
SHORT_S: Final = (0.0, 3.0)
LONG_S: Final = (3.0, 35.0)


class _Registry(MemoryRegistry):
    """The registry of one run of the daemon. Like a new leader, it gives every lease its whole TTL."""

    def __init__(self, world: World, previous: _Registry | None) -> None:
        self._world = world
        self.renewed_s: dict[int, float] = {}
        super().__init__()
        if previous is not None:
            self.store, self.index = previous.store, previous.index
            self.renewed_s = dict.fromkeys(previous.renewed_s, world.now)
            return
        self.enable_agents(ClusterSettings(service_addresses=True))
        self.apply(Put(NODES + HOST, msgspec.json.encode({"name": HOST, "address": HOST_ADDRESS, "role": "edge"})))
        self.apply(Put(liveness_key(HOST), b""))

    def _applied(self, outcome: Outcome) -> None:
        super()._applied(outcome)
        for effect in outcome.leases:
            if effect.kind == "started":
                self.renewed_s[effect.id] = self._world.now
            elif effect.kind == "gone":
                del self.renewed_s[effect.id]

    def _renew(self, id: int) -> Lease | None:
        if id in self.renewed_s:
            self.renewed_s[id] = self._world.now
        return super()._renew(id)

    async def expire(self, daemon: Process) -> None:
        while True:
            await asyncio.sleep(0.5)
            for id, renewed_s in list(self.renewed_s.items()):
                lease = self.store.lease(id)
                if lease and self._world.now - max(renewed_s, daemon.running_since_s) > lease.ttl_ms / 1000:
                    self.apply(Evict(1, ((id, lease.version, None),)))


class ContainerSimulation:
    """One host, whose files are in ``directory``. Use it inside :meth:`running`."""

    def __init__(self, seed: int, directory: Path) -> None:
        self.world = World(seed)
        self.engine = SimEngine(self.world)
        self.kernel = SimKernel(self.engine)
        self.registry = _Registry(self.world, None)
        self.is_disk_full = False
        self.journal: list[str] = []
        self.published: dict[str, str] = {}  # the service of each address that a caller may have cached
        self.guarded: set[str] = set()  # the addresses that must lose no call
        self._seed = seed
        self._directory = directory
        self._sockets = Sockets(Network(self.world), dict.fromkeys(("process", "link", "api"), LOOPBACK))
        self._tasks: dict[Process, list[asyncio.Task[None]]] = {}

    @contextmanager
    def running(self) -> Iterator[ContainerSimulation]:
        """Start both sides, and end them afterwards."""
        (self._directory / overlay_files.DIRECTORY).mkdir()
        with ExitStack() as stack:
            for target, replacement in self._replacements().items():
                stack.enter_context(patch(target, replacement))
            self.start_daemon()
            self.start_process()
            try:
                yield self
            finally:
                for process in list(self._tasks):
                    self.kill(process)

    def _replacements(self) -> dict[str, Any]:
        world, ids = self.world, random.Random(f"ids {self._seed}")  # noqa: S311
        pidfd = "discovery.containers.linux.pidfd"
        return {
            "time.time": lambda: world.now,
            "time.monotonic": lambda: world.now,
            "time.time_ns": lambda: int(world.now * 1e9),
            "random.uniform": ids.uniform,
            "asyncio.start_unix_server": self._listen,
            "asyncio.open_unix_connection": self._connect,
            "aiohttp.UnixConnector": lambda path, limit: _Connector(self._connect_to_api, limit=limit),
            "aiohttp.connector.monotonic": lambda: world.now,
            "discovery.api.http.server.Connection.is_abandoned": lambda c: (
                not c.transport or c.transport.has_peer_closed
            ),
            "discovery.daemon.frontend.container_link._listening": lambda path: None,
            "discovery.daemon.frontend.container_link._has_sockets": lambda directory: True,
            "discovery.base.system.state_file.atomic_file": SimpleNamespace(write=self._write, PUBLIC=None),
            "discovery.containers.tracker.inventory.Engine": lambda *_, **__: self.engine,
            "discovery.containers.network.process.main.control": self.kernel,
            "discovery.containers.network.kernel.changes.followers": self._follow_links,
            f"{pidfd}.is_in_container_cgroup": lambda *_: True,
            f"{pidfd}.is_pid_reused": lambda *_: False,
            f"{pidfd}.ProcessWatch": self.engine.watch,
            f"{pidfd}.exit_code": lambda fd: 0,
        }

    # The system

    async def _listen(self, serve: Any, sock: None) -> Any:
        def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            self.daemon.create_task(serve(reader, writer))  # asyncio's own task would raise when the daemon is killed

        self._sockets.listen("link", self.daemon, lambda: asyncio.StreamReaderProtocol(asyncio.StreamReader(), accept))
        return SimpleNamespace(close=lambda: None)

    async def _connect(self, path: Path) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        reader = asyncio.StreamReader()
        protocol = asyncio.StreamReaderProtocol(reader)
        transport = await self._sockets.connect(protocol, "process", "link")
        return reader, asyncio.StreamWriter(transport, protocol, reader, asyncio.get_running_loop())

    async def _connect_to_api(self, protocol: asyncio.Protocol, address: str) -> None:
        await self._sockets.connect(protocol, "process", "api")

    def _write(self, path: Path, content: bytes, mode: None, durable: bool) -> None:
        if self.is_disk_full:
            raise OSError(errno.ENOSPC, "No space left on device")
        path.write_bytes(content)

    def _follow_links(self, cidr: str, on_change: Callable[[], None]) -> list[Any]:
        self.engine.on_link = partial(self.process.dispatch, on_change)
        return []

    # The two sides

    def start_daemon(self) -> None:
        self.daemon = Process(self.world)
        self._tasks[self.daemon] = self.daemon.run(self._start_daemon_tasks)

    def _start_daemon_tasks(self) -> list[asyncio.Task[None]]:
        containers = Containers(engines=(ENGINE_URL,), overlay="10.210.0.0/16")
        config = Config(id=HOST, data_dir=str(self._directory), containers=containers)
        settings = NodeSettings(
            config, f"http://{HOST_ADDRESS}:8500", "", "", (), -1, -1, "", {}, tracker_socket="news"
        )
        registry: Any = _Registry(self.world, self.registry)
        self.registry = registry
        self._has_status = False
        self.link = ContainerLink(settings, lambda doubts: None, lambda: None, self._on_status)
        self.installer = AddressInstaller(config, registry, self.link.link, lambda: None)

        async def serve_api(sock: Any) -> None:
            self._sockets.listen("api", self.daemon, make_server(registry, ApiSettings()))

        jobs = (self.installer.run(), self.link.run(serve_api), AddressAllocator(registry).run())
        return [asyncio.create_task(job) for job in (*jobs, registry.expire(self.daemon))]

    def start_process(self) -> None:
        self.process = Process(self.world)
        directory = self._directory / overlay_files.DIRECTORY
        self.stop_signal = asyncio.Event()
        serving = tracker.serve(directory, self.stop_signal, partial(Overlay, directory))
        self._tasks[self.process] = [self.process.run(self.process.create_task, serving)]

    def kill(self, process: Process) -> None:
        process.kill()
        for listener in ("link", "api") if process is self.daemon else ("process",):
            self._sockets.close_all(listener, process)
        del self._tasks[process]
        was_full, self.is_disk_full = self.is_disk_full, True  # a killed process saves nothing
        process.unwind()
        self.is_disk_full = was_full

    # The plan

    def play(self, rounds: int) -> None:
        """Inject faults while containers come and go. Raises :class:`Violation`."""
        self.engine.start(UNTOUCHED, UNTOUCHED)
        self.converge()
        for _ in range(rounds):
            self.guarded = self.addresses_of(UNTOUCHED)
            duration_s = self._schedule_faults()
            for _ in range(self.world.random.randint(5, 25)):
                self.world.after(self.world.between(0, duration_s), self._change_a_container)
            self.run_for(duration_s + STEP_S)
            self.converge()

    def _schedule_faults(self) -> float:
        """Schedule at most one fault of each part, and return when the last has ended."""
        world = self.world
        process = {
            "kill the process": (lambda: self.kill(self.process), self.start_process),
            "freeze the process": (lambda: self.process.freeze(), lambda: self.process.thaw()),
        }
        daemon = {
            "kill the daemon": (lambda: self.kill(self.daemon), self.start_daemon),
            "freeze the daemon": (lambda: self.daemon.freeze(), lambda: self.daemon.thaw()),
        }
        fail, fill = partial(setattr, self.kernel, "failure"), partial(setattr, self, "is_disk_full")
        nft = {
            "fail nft": (partial(fail, OSError), partial(fail, None)),
            "hang nft": (partial(fail, Hang), partial(fail, None)),
        }
        disk = {"fill the disk": (partial(fill, True), partial(fill, False))}
        last_s = 0.0
        parts: list[dict[str, Any]] = [process, daemon, nft, disk]
        for part in world.random.sample(parts, world.random.randint(1, 4)):
            name, (begin, end) = world.random.choice(list(part.items()))
            is_long = world.chance(0.3 if part is process else 0.6)
            if is_long and part is process:  # its leases may expire
                self.guarded = set()
            begin_s = world.between(0, 8)
            end_s = begin_s + world.between(*(LONG_S if is_long else SHORT_S))
            self._log(f"{name} from {world.now + begin_s:.3f} to {world.now + end_s:.3f}")
            world.after(begin_s, begin)
            world.after(end_s, end)
            last_s = max(last_s, end_s)
        return last_s

    def _change_a_container(self) -> None:
        """Remove a container, start one, or both. The new one may be of another service, and gets the freed address."""
        choose = self.world.random.choice
        names = [name for name in self.engine.running if name != UNTOUCHED]
        if names and self.world.chance(0.7):
            self.engine.remove(name := choose(names))
            self._log(f"remove {name}")
        service = choose(SERVICES)
        name = f"{service}-{choose([1, 2])}"
        if name not in self.engine.running:
            self.engine.start(name, service)
            self._log(f"start {name} at {self.engine.running[name].address}")

    def run_for(self, duration_s: float) -> None:
        """Let time pass, and check what must always hold."""
        end_s = self.world.now + duration_s
        while self.world.now < end_s:
            self.world.run_until(self.world.now + STEP_S)
            self._check()

    def converge(self) -> None:
        """Run until everything agrees with the engine."""
        deadline_s = self.world.now + CONVERGENCE_S_MAX
        self.run_for(1)
        while difference := next(self._differences(), None):
            if self.world.now > deadline_s:
                self._violate(f"no convergence: {difference}")
            self.run_for(0.5)

    # The checks

    def addresses_of(self, service: str) -> set[str]:
        """Return the published addresses of a service."""
        return {address for address, owner in self.published.items() if owner == service}

    def _instances(self) -> dict[str, Instance]:
        return {record.spec.id: record.spec for record in self.registry.store.all_instances()}

    def _service_address(self, service: str) -> str:
        record = service_addresses.find(self.registry.store.key, "default", service)
        return record.address if record else ""

    def _check(self) -> None:
        for task in itertools.chain(*self._tasks.values()):
            if task.done():
                self._violate(f"a task has ended: {task!r}", task.exception())
        for spec in self._instances().values():
            for address in filter(None, (dict(spec.meta).get(CLUSTER_ADDRESS), self._service_address(spec.service))):
                if self.published.setdefault(address, spec.service) != spec.service:
                    self._violate(f"wrong container: {address} has passed to {spec.service}")
        for address, service in self.published.items():
            callees = self.kernel.callees(address)
            if strangers := [run.name for run in callees if run.service != service]:
                self._violate(f"wrong container: {address} of {service} leads to {strangers}")
            if not callees and address in self.guarded:
                self._violate(f"lost call: {address} of {service} leads nowhere")
        if self._has_run_for_a_while(self.daemon) and self._has_run_for_a_while(self.process):
            self._check_exits("late exit")

    def _has_run_for_a_while(self, process: Process) -> bool:
        return process.runs and self.world.now - process.running_since_s > RECOVERY_S

    def _check_exits(self, problem: str) -> None:
        instances = self._instances()
        for run in self.engine.runs.values():
            is_due = run.exited_s is not None and run.exited_s < self.world.now - EXIT_S_MAX
            if is_due and run.id[:12] in instances:
                self._violate(f"{problem}: {run.name} has exited at {run.exited_s:.3f}, and is still registered")

    def _on_status(self) -> None:
        if not self._has_status:
            self._has_status = True
            check = partial(self._check_exits, "early status")
            self.world.after(0, check)  # outside the daemon, which would swallow the violation

    def _differences(self) -> Iterator[str]:
        instances, running = self._instances(), self.engine.running.values()
        if instances.keys() != {run.id[:12] for run in running}:
            yield f"registered are {sorted(instances)}"
        for run in running:
            if self.kernel.callees(dict(instances[run.id[:12]].meta).get(CLUSTER_ADDRESS, "")) != [run]:
                yield f"{run.name} has no cluster address"
            if run not in self.kernel.callees(self._service_address(run.service)):
                yield f"{run.name} has no slot"
        yield from (condition.what for condition in (*self.link.conditions(), *self.installer.conditions()))

    def _log(self, text: str) -> None:
        self.journal.append(f"{self.world.now:.3f} {text}")

    def _violate(self, text: str, cause: BaseException | None = None) -> None:
        raise Violation("\n".join([f"{text} (seed {self._seed}, at {self.world.now:.3f})", *self.journal])) from cause
