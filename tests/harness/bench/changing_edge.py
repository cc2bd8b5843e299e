"""Measure what a change costs an edge with the container network. Its cluster has real daemons and stand-in engines."""

import asyncio
import contextlib
import datetime
import http.client
import itertools
import json
import secrets
import socket
import ssl
import statistics
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

from discovery.base.system import netlink
from discovery.containers.network.daemon.address_installer import SAVE_INTERVAL_S
from discovery.containers.network.kernel import conntrack
from discovery.containers.network.kernel.nftables import NETLINK_NETFILTER
from harness.bench.cpu import cpu_s
from harness.cluster.hosts import in_namespace
from harness.cluster.processes import children
from harness.cluster.setup_hosts import Machine, join_commands, machines
from harness.containers.samples import inspection
from harness.fakes.container_engine import FakeEngine
from harness.waiting import eventually

TIMEOUT_S: Final = 120.0
PAUSE_S: Final = 0.7  # longer than the container process's pause between two reactions
CHANGES: Final = 9
IDLE_S: Final = 5
_BATCH: Final = 250
_FLUSH_FLOWS: Final = netlink.message(0x102, bytes([socket.AF_INET, 0, 0, 0]))  # IPCTNL_MSG_CT_DELETE without a tuple
_NETWORK: Final = {"Name": "bridge", "Driver": "bridge", "IPAM": {"Config": [{"Subnet": "172.17.0.0/16"}]}}


class ContainerHost:
    """A machine whose engine is a stand-in. A container is an inspection and a port of its bridge."""

    def __init__(self, machine: Machine, engine: FakeEngine, loop: asyncio.AbstractEventLoop) -> None:
        self.machine = machine
        self._engine = engine
        self._loop = loop
        engine.overrides["/networks"] = [_NETWORK]
        machine.output(f"mount -t tmpfs tmpfs /run; ln -s {engine.path} /run/docker.sock")
        self.add_bridge("docker0", "172.17.0.1/16")

    def add_bridge(self, name: str, address: str) -> None:
        self.machine.output(f"ip link add {name} up type bridge; ip address add {address} dev {name}")

    def start(self, service: str, position: int) -> str:
        """Start a container, wait for its rules, and return its ID."""
        id, address = secrets.token_hex(32), f"172.17.0.{position}"
        self.machine.output(
            f"ip link add v{id[:8]} up master docker0 type veth peer c{id[:8]}; ip link set c{id[:8]} up"
        )
        self._engine.containers[id] = inspection(
            Id=id,
            Name=f"/{service}",
            State={"Status": "running", "Pid": 1, "StartedAt": datetime.datetime.now(datetime.UTC).isoformat()},
            Config={"Labels": {"discovery.service": service, "discovery.port": "80"}},
            NetworkSettings={"Networks": {"bridge": {"IPAddress": address}}},
        )
        self._emit("start", id)
        self.wait_for_element("ip discovery_overlay by_address", address)
        return id

    def stop(self, id: str) -> None:
        address = self._engine.containers.pop(id)["NetworkSettings"]["Networks"]["bridge"]["IPAddress"]
        self.machine.output(f"ip link delete v{id[:8]}")
        self._emit("die", id)
        self._emit("destroy", id)
        self.wait_for_element("ip discovery_overlay by_address", address, is_wanted=False)

    def wait_for_element(self, name: str, value: str, is_wanted: bool = True) -> None:
        """Wait until a map of the kernel has a value, or no longer has it."""

        def is_done() -> bool:
            return (value in self.machine.output(f"nft list map {name}").replace(",", " ").split()) == is_wanted

        eventually(is_done, TIMEOUT_S, f"a change of {value} in {name}", poll_s=0.2)

    def _emit(self, action: str, id: str) -> None:
        asyncio.run_coroutine_threadsafe(self._engine.emit(action, id), self._loop).result()


class ChangingEdge:
    """The edge of a new cluster with one node. Each of the two has a container."""

    def __init__(self, node: ContainerHost, edge: ContainerHost) -> None:
        self._node = node
        self._edge = edge
        self._numbers = itertools.count(1)
        self._services = 0
        _, join_edge = join_commands(node.machine.output("discovery init --container-network"))
        edge.machine.output(join_edge)
        node.start("server", 2)
        edge.start("client", 2)

    def cost_s(self, change: Callable[[], None], *, with_idle_use: bool = False) -> float:
        """Return the CPU seconds that the edge uses for one change, by default beyond what it uses when idle.

        Medians leave out the rare periodic work, such as the confirmation of all services.
        """

        def change_and_settle() -> None:
            change()
            time.sleep(PAUSE_S)

        time.sleep(PAUSE_S)
        pids = self._pids()
        busy = [_used_s(pids, change_and_settle) for _ in range(CHANGES)]
        if with_idle_use:
            return statistics.median(used_s for used_s, _ in busy)
        idle = [_used_s(pids, lambda: time.sleep(1)) for _ in range(IDLE_S)]
        idle_share = statistics.median(used_s / elapsed_s for used_s, elapsed_s in idle)
        return statistics.median(used_s - idle_share * elapsed_s for used_s, elapsed_s in busy)

    def total_cost_s(self, action: Callable[[], None]) -> float:
        """Return the CPU seconds that the edge uses during a long action, beyond what it uses when idle."""

        def act_and_settle() -> None:
            action()
            time.sleep(IDLE_S)

        time.sleep(IDLE_S)
        pids = self._pids()
        idle_s, idle_elapsed_s = _used_s(pids, lambda: time.sleep(IDLE_S))
        used_s, elapsed_s = _used_s(pids, act_and_settle)
        return used_s - idle_s * elapsed_s / idle_elapsed_s

    def _pids(self) -> list[int]:
        """Return the supervisor, its children and the container process. A program counts for its parent."""
        detached = children(self._edge.machine.first_process())
        candidates = [*detached, *(child for pid in detached for child in children(pid))]
        time.sleep(0.2)
        return [pid for pid in candidates if Path("/proc", str(pid)).exists()]

    # Changes

    def move_instance(self) -> None:
        """Give an instance of the first service another address, and wait for the edge's kernel."""
        address = f"10.99.0.{next(self._numbers)}"
        self._send("PUT", "namespaces/many/services/s0/instances/0", {"address": address, "port": 80, "ttl": None})
        self._edge.wait_for_element("ip discovery_services slot_0", address)

    def start_and_stop_container(self) -> None:
        id = self._edge.start("job", 3)
        time.sleep(PAUSE_S)
        self._edge.stop(id)

    def add_subnet_elsewhere(self) -> None:
        """Give the node another container network, and wait until the cluster knows it."""
        number = next(self._numbers)
        self._node.add_bridge(f"br{number}", f"172.18.{number}.1/24")
        subnet = f"172.18.{number}.0/24"
        eventually(lambda: subnet in json.dumps(self._send("GET", "agents")), TIMEOUT_S, subnet, poll_s=0.1)

    # Load

    def add_hosts(self, count: int) -> None:
        """Register hosts without a daemon, one by one. Each gets the roles for ten shared projects of five services."""
        for number in range(count):
            name = f"host{number}"
            names = [(f"{name}-p{project}", f"s{service}") for project in range(10) for service in range(5)]
            services = [{"namespace": project, "name": service, "is_in_project": True} for project, service in names]
            network = {"has_private_projects": True, "container_services": services}
            self._send("PUT", f"agents/{name}", {"address": f"10.200.0.{number + 1}", "network": network})
            requests = [{"namespace": project, "service": service, "is_stack": True} for project, service in names]
            roles = self._send("PUT", f"agents/{name}/roles", {"requests": requests})
            assert len(roles["active_hosts"]) == (number + 1) * len(names)

    def grow_to(self, services: int) -> None:
        """Register services with two instances each, and wait until the edge balances them."""
        for first in range(self._services, services, _BATCH):
            numbers = range(first, min(first + _BATCH, services))
            instances = [_instance(number, id) for number in numbers for id in range(2)]
            assert not self._send("POST", "registrations", {"instances": instances})["failed"]
        self._services = services
        count = "nft list map ip discovery_services sizes | grep -o goto | wc -l"
        eventually(lambda: int(self._edge.machine.output(count)) >= services, TIMEOUT_S, "all services", poll_s=2)
        time.sleep(SAVE_INTERVAL_S)  # writing the copy of these is no part of the next change

    @contextlib.contextmanager
    def tracking(self, flows: int) -> Iterator[None]:
        """Fill the edge's connection table with flows to the node's container during the block."""
        machine = self._edge.machine
        [server] = self._send("GET", "namespaces/default/services/server/instances")["instances"]
        machine.output("echo 3600 >/proc/sys/net/netfilter/nf_conntrack_udp_timeout")
        with in_namespace(machine.network.names[machine.number]):
            with socket.socket(type=socket.SOCK_DGRAM) as sender:
                for port in range(1, flows + 1):
                    sender.sendto(b"", (server["meta"]["container.cluster_address"], port))
            yield
            assert conntrack.table_use()[0] >= flows, "the flows have ended early"
            netlink.change(NETLINK_NETFILTER, _FLUSH_FLOWS)

    def _send(self, method: str, path: str, body: object = None) -> Any:
        machine = self._node.machine
        settings = machine.folder / "etc/discovery"
        context = ssl.create_default_context(cafile=settings / "ca.pem")
        headers = {"Authorization": f"Bearer {(settings / 'operator.token').read_text().strip()}"}
        connection = http.client.HTTPSConnection(machine.address, 8500, timeout=TIMEOUT_S, context=context)
        with machine.network.inside(), contextlib.closing(connection):
            connection.request(method, f"/api/v1/{path}", None if body is None else json.dumps(body), headers)
            response = connection.getresponse()
            data = response.read()
        assert response.status < http.client.BAD_REQUEST, data
        return json.loads(data)


def _cpu_s(pid: int) -> float:
    """Return the CPU seconds of a process and its programs. A change may cost less than the ticks of proc(5)."""
    clock = ~pid << 3 | 2  # as from clock_getcpuclockid(3)
    with_programs_s, own_s = cpu_s(pid, with_exited_children=True), cpu_s(pid)
    return time.clock_gettime(clock) + with_programs_s - own_s


def _used_s(pids: list[int], action: Callable[[], None]) -> tuple[float, float]:
    """Return the CPU seconds of some processes during an action, and its duration."""
    started_s = time.monotonic()
    before_s = sum(map(_cpu_s, pids))
    action()
    after_s = sum(map(_cpu_s, pids))
    return after_s - before_s, time.monotonic() - started_s


def _instance(number: int, id: int) -> dict[str, object]:
    body = {"address": f"10.{100 + id}.{number // 250}.{number % 250 + 1}", "port": 80, "ttl": None}
    return {"namespace": "many", "service": f"s{number}", "id": str(id), "body": body}


@contextlib.contextmanager
def _running_loop() -> Iterator[asyncio.AbstractEventLoop]:
    with contextlib.closing(asyncio.new_event_loop()) as loop:
        thread = threading.Thread(target=loop.run_forever)
        thread.start()
        try:
            yield loop
        finally:
            loop.call_soon_threadsafe(loop.stop)
            thread.join()


@contextlib.contextmanager
def _serving(engine: FakeEngine, loop: asyncio.AbstractEventLoop) -> Iterator[FakeEngine]:
    asyncio.run_coroutine_threadsafe(engine.__aenter__(), loop).result()
    try:
        yield engine
    finally:
        asyncio.run_coroutine_threadsafe(engine.__aexit__(None, None, None), loop).result()


@contextlib.contextmanager
def changing_edge(folder: Path, source: Path | None = None) -> Iterator[ChangingEdge]:
    """Run the cluster during the block. ``source`` holds another release than the installed one."""
    with _running_loop() as loop, contextlib.ExitStack() as stack:
        engines = [stack.enter_context(_serving(FakeEngine(folder / f"{name}.sock"), loop)) for name in "ab"]
        running = stack.enter_context(machines(folder, ["n1", "worker"]))
        if source is not None:
            for machine in running:
                machine.environment["PYTHONPATH"] = str(source)
        yield ChangingEdge(*(ContainerHost(*each, loop) for each in zip(running, engines, strict=True)))
