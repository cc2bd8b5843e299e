"""What surrounds a container process in the simulator: an engine, a kernel, and processes that die or freeze."""

import asyncio
import contextlib
import itertools
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from ipaddress import IPv4Network
from types import SimpleNamespace
from typing import Any, Final

from msgspec.structs import replace

from discovery.containers.linux.pidfd import ProcessGone
from discovery.containers.model.container import Container, EngineNetwork, parse_inspection
from discovery.containers.model.releases import Release
from discovery.containers.network.kernel.call_counts import Readings
from discovery.containers.network.kernel.control import TIMEOUT_S
from discovery.containers.network.model.calls import Call
from discovery.containers.network.model.host import INTERFACE, HostState, Link
from discovery.containers.network.model.plan import KernelPlan, destinations
from discovery.containers.tracker.engine import Event, Summary
from harness.containers.samples import inspection
from harness.sim.event_loop import SimLoop
from harness.sim.network import World

HOST_ADDRESS: Final = "10.0.0.1"
ENGINE_URL: Final = "tcp://127.0.0.1:2375"
PORT: Final = (8080, "tcp")
_BRIDGE: Final = IPv4Network("172.17.0.0/16")
_FIRST_PID: Final = 5_000_000  # above the kernel's limit, so that /proc has none of them
_EVENT_DELAY_S: Final = (0.01, 0.3)


class Hang(OSError):
    """A command that fails only at its timeout."""


class Process(SimLoop):
    """The event loop of a process that can be frozen and killed."""

    def __init__(self, world: World) -> None:
        super().__init__(world, self._dispatch)
        self.expected_error = Exception  # the simulation watches the main task
        self.is_alive = True
        self.running_since_s = world.now
        self._backlog: list[Callable[[], None]] | None = None

    @property
    def runs(self) -> bool:
        return self.is_alive and self._backlog is None

    def _dispatch(self, action: Callable[[], None]) -> None:
        if self.runs:
            self.run(action)
        elif self._backlog is not None:
            self._backlog.append(action)

    def freeze(self) -> None:
        self._backlog = []

    def thaw(self) -> None:
        backlog, self._backlog = self._backlog or [], None
        self.running_since_s = self.time()
        self.run(lambda: [action() for action in backlog])  # one iteration of a real loop sees them all

    def kill(self) -> None:
        self.is_alive, self._backlog = False, None

    def unwind(self) -> None:
        """End all tasks. Those in nested task groups wait several times while they clean up."""
        while self._tasks:
            super().unwind()

    def run_in_executor(self, executor: Any, func: Any, *args: Any) -> Any:  # type: ignore[override]
        """Run a thread's job after a delay, and pass on its OSError."""
        future = self.create_future()

        def finish() -> None:
            try:
                result = func(*args)
            except OSError as error:
                self.call_later(TIMEOUT_S if isinstance(error, Hang) else 0, settle, future.set_exception, error)
            else:
                settle(future.set_result, result)

        def settle(method: Callable[[Any], None], outcome: object) -> None:
            if not future.done():
                method(outcome)

        self.call_later(self._world.between(0.001, 0.03), finish)
        return future


@dataclass
class Run:
    """A container, which runs once."""

    id: str
    name: str
    service: str
    address: str
    pid: int
    exited_s: float | None = None
    watchers: list[Callable[[], None]] = field(default_factory=list)

    @property
    def bridge_port(self) -> str:
        return f"veth{self.pid}"

    @property
    def labels(self) -> dict[str, str]:
        return {"discovery.service": self.service, "discovery.port.http": str(PORT[0])}


class SimEngine:
    """A stand-in for :class:`Engine`. Like Docker, it gives a freed address to the next container at once."""

    url = path = ENGINE_URL
    is_socket = False
    release = Release("Docker", "28")

    def __init__(self, world: World) -> None:
        self.running: dict[str, Run] = {}  # by name
        self.runs: dict[str, Run] = {}  # by ID, including those that have exited
        self.on_link: Callable[[], None] = lambda: None
        self._world = world
        self._pids = itertools.count(_FIRST_PID)
        self._subscribers: list[Callable[[Event], None]] = []
        self._last_event_s = 0.0

    def start(self, name: str, service: str) -> None:
        taken = {run.address for run in self.running.values()}
        address = next(text for number in itertools.count(2) if (text := str(_BRIDGE[number])) not in taken)
        run = Run(self._world.random.randbytes(32).hex(), name, service, address, next(self._pids))
        self.running[name] = self.runs[run.id] = run
        self._announce("start", run)

    def remove(self, name: str) -> None:
        run = self.running.pop(name)
        run.exited_s = self._world.now
        for watcher in list(run.watchers):
            watcher()
        self._announce("die", run)

    def _announce(self, action: str, run: Run) -> None:
        self.on_link()
        event = Event(action, run.id, run.labels)
        self._last_event_s = max(self._last_event_s, self._world.now + self._world.between(*_EVENT_DELAY_S))
        self._world.at(self._last_event_s, lambda: self._deliver(event))

    def _deliver(self, event: Event) -> None:
        for subscriber in self._subscribers:
            subscriber(event)

    def watch(self, pid: int, on_exit: Callable[[], None]) -> Any:
        """Stand in for a pidfd."""
        run = next((run for run in self.running.values() if run.pid == pid), None)
        if run is None:
            raise ProcessGone
        loop: Any = asyncio.get_running_loop()

        def notify() -> None:
            loop.dispatch(lambda: on_exit() if notify in run.watchers else None)

        def close() -> None:
            with contextlib.suppress(ValueError):
                run.watchers.remove(notify)

        run.watchers.append(notify)
        return SimpleNamespace(close=close, fd=-1, identity=pid, oom_kills=SimpleNamespace(count=lambda: 0))

    # The client

    async def __aenter__(self) -> SimEngine:
        return self

    async def __aexit__(self, *_: object) -> None:
        pass

    async def ping(self) -> None:
        await asyncio.sleep(self._world.between(0.001, 0.02))

    async def version(self) -> str:
        await self.ping()
        return "Engine 28"

    @contextlib.asynccontextmanager
    async def events(self) -> AsyncIterator[AsyncIterator[Event]]:
        loop: Any = asyncio.get_running_loop()
        queue = asyncio.Queue[Event]()

        def deliver(event: Event) -> None:
            loop.dispatch(lambda: queue.put_nowait(event))

        async def read() -> AsyncIterator[Event]:
            while True:
                yield await queue.get()

        self._subscribers.append(deliver)
        try:
            yield read()
        finally:
            self._subscribers.remove(deliver)

    async def inspect(self, id: str) -> Container | None:
        run = self.runs[id]
        has_exited = run.exited_s is not None
        await self.ping()
        if has_exited:
            return None
        fields = inspection(
            Id=id,
            Name=f"/{run.name}",
            State={"Status": "running", "Running": True, "Pid": run.pid, "StartedAt": "2026-11-24T12:00:00Z"},
            Config={"Labels": run.labels, "Hostname": id[:12]},
            NetworkSettings={"Networks": {"bridge": {"IPAddress": run.address}}},
        )
        return parse_inspection(self.path, fields)

    async def list_containers(self) -> list[Summary]:
        listed = [Summary(run.id, run.name, run.labels, True) for run in self.running.values()]
        await self.ping()
        return listed

    async def list_networks(self) -> dict[str, EngineNetwork]:
        await self.ping()
        return {"bridge": EngineNetwork("bridge", subnets=(str(_BRIDGE),))}


class SimKernel:
    """A stand-in for the module ``control`` and its class. As the real rules do, it keeps new bridge ports closed.

    Attributes:
        failure: what each command raises.
    """

    dropped_calls = 0
    service_error = ""
    has_new_calls = False
    readings = Readings()

    def __init__(self, engine: SimEngine) -> None:
        self.failure: type[OSError] | None = None
        self.plan: KernelPlan | None = None
        self._engine = engine
        self._released_bridge_ports: set[str] = set()

    def callees(self, address: str) -> list[Run]:
        """Return the containers that calls to a cluster address or a service address may reach."""
        plan = self.plan
        if plan is None:
            return []
        if address in plan.targets:
            translated = {plan.targets[address].ports[PORT]}
        else:
            slots = destinations(plan.balancing.slots.get(address, {}), PORT)
            translated = {each for each in slots if (address, each) in plan.services.translations}
        runs = self._engine.running.values()
        return [run for run in runs if run.address in translated and run.bridge_port in self._released_bridge_ports]

    def Kernel(self) -> SimKernel:
        return self

    def observe(self) -> HostState:
        links = [
            Link("eth0", subnets={HOST_ADDRESS: IPv4Network("10.0.0.0/24")}),
            Link("docker0", "bridge", subnets={str(_BRIDGE[1]): _BRIDGE}),
            *(Link(run.bridge_port, "veth", master="docker0") for run in self._engine.running.values()),
        ]
        return HostState((*links, Link(INTERFACE)) if self.plan else tuple(links))

    def apply(self, plan: KernelPlan, state: HostState) -> None:
        if self.failure:
            raise self.failure("nft has failed")
        self.plan = plan
        self._released_bridge_ports.update(link.name for link in state.links)

    def apply_balancing(self, plan: KernelPlan) -> None:
        assert self.plan is not None
        self.apply(replace(self.plan, balancing=plan.balancing), HostState())

    def remove(self) -> None:
        self.plan = None

    def close_unguarded_tunnel(self) -> bool:
        return self.plan is None

    def poll(self) -> bool:
        return False

    def read_calls(self) -> tuple[dict[Call, int], dict[Call, int]]:
        return {}, {}

    def missing_program(self) -> None:
        return None

    def table_conditions(self) -> tuple[()]:
        return ()
