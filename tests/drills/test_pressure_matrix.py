"""Each process of a host under each pressure, during heartbeats, calls and two promotions.

Two copies of a database never take calls without ``--force``, and no instance expires whose heartbeats reach a running
daemon. One database leaves the host in trouble while the other moves to it.
"""

import contextlib
import itertools
import re
import secrets
import time
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial
from typing import NamedTuple

import pytest

from harness.cluster.disks import ext4_disk, frozen_disk
from harness.cluster.engine_hosts import TIMEOUT_S, Host, docker_on, hosts_with_engines
from harness.cluster.machine_clients import LocalApi
from harness.cluster.pressure import cpu_limit, descriptor_limit, full_process_table
from harness.containers.engine_base import Container
from harness.containers.host_parts import Parts
from harness.containers.namespace_projects import FAILED, calls_of, set_up, steady_calls, stopped, up
from harness.waiting import eventually

pytestmark = [pytest.mark.system, pytest.mark.timeout(400)]

DATABASES = ("db", "ledger")
OTHER = {"n1": "worker", "worker": "n1"}
TTL_S = 5
PAST_TTL_S = 7
PAST_CONTAINER_TTL_S = 18

PROCESSES = ("supervisor", "main", "dns", "containers")  # the main process is the node or the edge
PRESSURES = {
    "starved": partial(cpu_limit, cores=0.03),
    "stopped": stopped,
    "no_processes": full_process_table,
    "no_descriptors": partial(descriptor_limit, limit=3),  # with 0, even poll() would fail
}


class Cell(NamedTuple):
    host: str
    process: str
    pressure: str

    def unheard_clients(self):
        """Return the clients whose heartbeats reach no running daemon, while the cluster goes on."""
        if self == ("worker", "main", "stopped"):
            return {"worker-library", "worker-script"}
        return set()

    def cannot_fence(self):
        return self.process == "containers" and self.pressure in ("stopped", "no_processes")


# All processes of a host share its disk.
CELLS = [Cell(*each) for each in itertools.product(OTHER, PROCESSES, PRESSURES)]
CELLS += [Cell(host, "all", "frozen_disk") for host in OTHER]
SHORT_FORM = [
    Cell("worker", "containers", "stopped"),
    Cell("n1", "containers", "no_processes"),
    Cell("worker", "all", "frozen_disk"),
    Cell("n1", "main", "starved"),
]


class Member(NamedTuple):
    """A host with a copy of each database. Its `caller` keeps calling them, and the caller on the other host."""

    host: Host
    parts: Parts
    api: LocalApi
    caller: Container

    def under(self, cell):
        if cell.pressure == "frozen_disk":
            return frozen_disk(self.host.machine.folder / "lib")
        pids = {
            "supervisor": [self.parts.daemon.pid],
            "main": self.parts.children("discovery.node") + self.parts.children("discovery.edge"),
            "dns": self.parts.children("discovery.dns.worker"),
            "containers": [self.parts.container_process.pid],
        }[cell.process]
        assert pids
        return PRESSURES[cell.pressure](pids)


class Shop:
    """The node n1 and the edge worker. `calls` has those since :meth:`settle`, by the caller's host."""

    def __init__(self, members):
        self.members = members
        self.node = members["n1"]
        self.calls = {host: [] for host in members}

    def promote(self, database, host, options=""):
        return self.node.host.machine.shell(f"discovery service promote {database}.shop --host {host} {options}")

    def active_host(self, database):
        service = self.node.api.request("GET", f"namespaces/shop/services/{database}?consistency=strong")
        return service["active_host"]

    def registrations(self, clients):
        """Return when each instance was created. One that an agent has restored after its expiry is newer."""
        services = [("shop", name) for name in (*DATABASES, "on-n1", "on-worker")] + [("default", clients)]
        found = {}
        for namespace, service in services:
            path = f"namespaces/{namespace}/services/{service}/instances?consistency=strong"
            for each in self.node.api.request("GET", path)["instances"]:
                found[each["id"]] = each["created_revision"]
        return found

    @contextlib.contextmanager
    def heartbeats(self):
        """Run two clients on each host, and yield the name of their service."""
        service = f"clients-{secrets.token_hex(4)}"
        with contextlib.ExitStack() as stack:
            for host, member in self.members.items():
                stack.enter_context(member.api.instance(service, f"{host}-library", TTL_S, keeps_connection=True))
                stack.enter_context(member.api.instance(service, f"{host}-script", TTL_S, keeps_connection=False))
            yield service

    def wait_for_evictions(self):
        """Wait until the leader has evicted a new instance without heartbeats, and so all that were due before it."""
        instances = "namespaces/default/services/silent/instances"
        self.node.api.request("PUT", f"{instances}/a", {"address": self.node.host.machine.address, "ttl": 1})
        eventually(lambda: not self.node.api.request("GET", instances)["instances"], what="an expiry", poll_s=0.3)

    def collect_calls(self):
        for host, member in self.members.items():
            self.calls[host] += calls_of(member.caller)

    def wait_for_answers(self, databases=DATABASES):
        """Wait until a new call to each name is answered by the right host. Return the active hosts."""
        since_s = time.clock_gettime(time.CLOCK_BOOTTIME)  # the clock of the calls
        active = {}

        def is_answered():
            self.collect_calls()
            active.update({database: self.active_host(database) for database in databases})
            for host, calls in self.calls.items():
                expected = {f"on-{OTHER[host]}.shop": OTHER[host], "known-address": OTHER[host]}
                expected |= {name: active[database] for database in databases for name in names_of(database)}
                latest = {each.name: each.answer for each in calls if each.started_s > since_s}
                if wrong := {name: latest.get(name) for name in expected if latest.get(name) != expected[name]}:
                    raise OSError(f"on {host}: {wrong}, with {active}")
            return True

        eventually(is_answered, TIMEOUT_S, "the answers", poll_s=0.3)
        return active

    def settle(self):
        """Have one database active on each host, and forget the calls so far. Return their hosts."""
        active = self.wait_for_answers()
        if active["db"] == active["ledger"]:
            eventually(lambda: self.promote("db", OTHER[active["db"]]).returncode == 0, TIMEOUT_S, "the promotion")
            active = self.wait_for_answers()
        self.calls = {host: [] for host in self.members}
        return active

    def calls_to(self, *names):
        return [each for calls in self.calls.values() for each in calls if each.name in names]

    def late_calls(self, database, old):
        """Return the calls that the old copy took although the new one had already answered."""
        calls = self.calls_to(*names_of(database))
        first_s = min((each.ended_s for each in calls if each.answer == OTHER[old]), default=float("inf"))
        return [each for each in calls if each.answer == old and each.started_s > first_s]


def names_of(database):
    """The engine resolves the bare name for a copy's neighbors, so those calls go on without our name server."""
    return database, f"{database}.shop"


def remember_address(caller, name):
    """Let `known-address` lead to the address of a name, as in a program that has looked it up once."""
    output = eventually(lambda: caller.execute("sh", "-c", f"wget -O- http://{name}/ 2>&1"), TIMEOUT_S, name)
    [address] = re.findall(r"\(([\d.]+):80\)", output)
    caller.execute("sh", "-c", f"echo {address} known-address >>/etc/hosts")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    folder = tmp_path_factory.mktemp("matrix")
    with contextlib.ExitStack() as stack:
        for number in range(len(OTHER)):
            (folder / str(number)).mkdir()
            stack.enter_context(ext4_disk(folder / f"{number}/lib"))
        n1, worker = stack.enter_context(hosts_with_engines(folder, dict.fromkeys(OTHER, docker_on(1))))
        set_up(n1, edges=[worker])
        token = n1.run("cat /etc/discovery/operator.token").strip()

        members = {}
        for name, host in zip(OTHER, (n1, worker), strict=True):
            parts = stack.enter_context(contextlib.closing(Parts(host)))
            names = [*names_of("db"), *names_of("ledger"), f"on-{OTHER[name]}.shop", "known-address"]
            caller = up(host, f"on-{name}.shop", steady_calls(*names, pause_s=0.3))
            members[name] = Member(host, parts, LocalApi(host.machine, token, is_edge=host is worker), caller)
            for database in DATABASES:
                is_standby = (database == "db") == (host is n1)
                up(host, f"{database}.shop", priority=str(int(is_standby)))
        for name, member in members.items():
            remember_address(member.caller, f"on-{OTHER[name]}.shop")
        yield Shop(members)


@pytest.fixture
def shop(cluster):
    logs = {member.parts.log: member.parts.log.stat().st_size for member in cluster.members.values()}
    yield cluster
    for log, start in logs.items():
        print(f"--- {log}\n{log.read_bytes()[start:].decode()}")  # pytest shows it after a failure


def case(cell, duration_s, *marks):
    return pytest.param(cell, duration_s, marks=marks, id="-".join([*cell, str(duration_s)]))


@pytest.mark.parametrize(
    ("cell", "duration_s"),
    [case(cell, PAST_TTL_S) for cell in SHORT_FORM]
    + [case(cell, PAST_CONTAINER_TTL_S, pytest.mark.long) for cell in CELLS],
)
def test_pressure_splits_no_database_and_expires_no_instance(shop, cell, duration_s):
    before = shop.settle()

    with shop.heartbeats() as clients, ThreadPoolExecutor() as pool:
        registered = shop.registrations(clients)
        with shop.members[cell.host].under(cell):
            promotions = {name: pool.submit(shop.promote, name, OTHER[old]) for name, old in before.items()}
            time.sleep(duration_s)
            if cell.cannot_fence():  # on a busy machine, a command may have started late
                wait(promotions.values())
            shop.wait_for_answers(databases=())  # other services stay callable by name
        results = {name: each.result() for name, each in promotions.items()}
        print(*(f"{name} from {before[name]}: {each.stdout}{each.stderr}" for name, each in results.items()))
        after = shop.wait_for_answers()
        shop.wait_for_evictions()
        expired = {id for id, _ in registered.items() - shop.registrations(clients).items()}

    for database, old in before.items():
        assert shop.late_calls(database, old) == []
    assert [each for each in shop.calls_to("known-address") if each.answer == FAILED] == []
    for database, old in before.items():
        if results[database].returncode == 0:
            assert after[database] == OTHER[old]
        if cell.cannot_fence() and old == cell.host:
            assert results[database].returncode == 1
            assert "--force" in results[database].stderr
            assert after[database] == old
    assert expired - cell.unheard_clients() == set()


@pytest.mark.long
def test_force_needs_no_fence_and_the_calls_show_the_split(shop):
    [database] = [name for name, host in shop.settle().items() if host == "worker"]

    with shop.members["worker"].under(Cell("worker", "containers", "stopped")):
        shop.promote(database, "n1", "--force").check_returncode()

        eventually(lambda: shop.collect_calls() or shop.late_calls(database, "worker"), what="calls to both copies")
