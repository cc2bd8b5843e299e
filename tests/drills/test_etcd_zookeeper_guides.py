"""The commands of the etcd and ZooKeeper guide move three instances, which keep their names and equal shares."""

import contextlib
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from discovery.client import Client
from harness.checkers import assignments
from harness.cluster.mirrors import instances
from harness.cluster.nodes import Node, free_port, querying
from harness.cluster.requirements import require_tool
from harness.cluster.secured import secured_cluster
from harness.fakes.tcp_server import TcpServer
from harness.guides import Page, Terminal, commands
from harness.sources.etcd import Etcd, running_coredns
from harness.sources.following import running_sync
from harness.sources.zookeeper import ZooKeeper
from harness.waiting import eventually

pytestmark = pytest.mark.long

GUIDE = Page("integrations/etcd-zookeeper/migration.md").text
ADDRESSES = {f"x{number}": f"127.79.0.{number}" for number in (1, 2, 3)}
PICKS = 10_000  # a share is then within 0.03 with a certainty of six standard deviations
WAIT_S = 60


class Migration:
    """An operator and three hosts that follow a guide. The test listens on the port of each application.

    Args:
        section: the heading of the steps in the guide.
        srv_name: the name that the clients query for SRV records.
    """

    def __init__(self, section, service, srv_name, folder, replacements, stack):
        require_tool("dig", "bind9-dnsutils")
        self.page = GUIDE.partition(f"\n## {section}\n")[2].partition("\n## ")[0]
        self.service, self.srv_name = service, srv_name
        self.port = free_port()
        self.node = node = stack.enter_context(
            secured_cluster(folder, options=["--dns-extra-zone", "corp.internal"])
        ).node
        replacements = {
            **replacements, "8080": str(self.port), f"{service}-server": "sleep infinity",
            "10.0.1.1": node.url, "@10.0.1.1 -p 8600": f"@{node.host} -p {node.dns_port}",
        }  # fmt: skip
        addresses = {f"10.0.2.{id[1]}": address for id, address in ADDRESSES.items()}
        self.operator = Terminal(folder, replacements | addresses)
        stack.callback(self.operator.close)
        self.hosts, self.listeners, self._stack = {}, {}, stack
        for id, address in ADDRESSES.items():
            (folder / id).mkdir()
            own = {"10.0.2.1": address, "x1": id, "discovery run": f"discovery run --id host-{id}"}  # one host name
            self.hosts[id] = Terminal(folder / id, replacements | own)
            stack.callback(self.hosts[id].close)

    def listen(self, id):
        self.listeners[id] = self._stack.enter_context(TcpServer(ADDRESSES[id], self.port))

    def follow(self, title, terminal=None):
        for step in commands(self.page, title):
            (terminal or self.operator).step(*step)

    def failing_checks(self, title):
        """Return the programs of a step's queries whose output is not that of the page."""
        localize = self.operator.localize
        queries = [
            step
            for step in commands(self.page, title)
            if step[0].startswith(("dig", "discovery sync status")) or "--dry-run" in step[0]
        ]
        outputs = [(command, self.operator.run(localize(command))[1], lines) for command, lines in queries]
        return [command.split()[0] for command, found, lines in outputs if found != list(map(localize, lines))]

    def shares(self):
        """Return the share of each address for each kind of client."""
        node, name = self.node, f"{self.service}.default"
        response = node.query(self.srv_name, "SRV").message
        targets = {str(record.rname): str(record.rdata) for record in response.ar}
        best, srv = min((record.rdata.priority for record in response.rr), default=0), Counter()
        for record in (record.rdata for record in response.rr if record.rdata.priority == best):
            srv[targets[str(record.target)]] += record.weight
        with Client([node.url]) as client, client.watch(self.service) as cache:
            picks = Counter(cache.pick().address for _ in range(PICKS))
        counts = {"A": Counter(node.query(name).addresses), "SRV": srv, "pick": picks}
        return {
            **{kind: {key: count / found.total() for key, count in found.items()} for kind, found in counts.items()},
            "Envoy": assignments.envoy_shares(self._assignment(name), has_policy=False)[0],
            "gRPC": assignments.grpc_shares(self._assignment(f"_proxyless.{name}"))[0],
        }

    def _assignment(self, name):
        response = self.node.request("POST", "/v3/discovery:endpoints", {"resource_names": [name]})
        return assignments.from_json(response.json()["resources"][0])

    def expect(self, mirrored, registered, serving=tuple(ADDRESSES)):
        """Wait for the mirrored IDs and the statuses of the registrations. Then check each client's shares."""

        def state():
            views = instances(self.node, "default", self.service).values()
            statuses = {view["addresses"][0]: view["status"] for view in views if "mirror" not in view}
            return sorted(view["id"] for view in views if "mirror" in view), statuses

        expected = mirrored, {ADDRESSES[id]: status for id, status in registered.items()}
        eventually(lambda: state() == expected, WAIT_S, str(expected))
        equal = pytest.approx({ADDRESSES[id]: 1 / len(serving) for id in serving}, abs=0.03)
        try:
            eventually(lambda: all(found == equal for found in self.shares().values()), WAIT_S, "equal shares")
        except TimeoutError as error:
            error.add_note(str(self.shares()))
            raise

    def run(self, mistake, add_malformed, delete_malformed):
        """Follow the guide. ``mistake`` replaces a part of the first registration, so that it cannot take over."""
        everyone, ready = list(ADDRESSES), dict.fromkeys(ADDRESSES, "ready")
        assert self.failing_checks("Move the clients") == ["dig"]
        self.follow("Mirror the records")
        self.expect(everyone, {})
        self.follow("Move the clients")
        assert "discovery" in self.failing_checks("Finish")

        [(register, _)] = commands(self.page, "Register an instance")
        with querying(self.node, f"{self.service}.default") as answers:
            self.hosts["x1"].step(register.replace(*mistake), [])
            self.expect(everyone, {"x1": "not_ready"})
            self.listen("x1")
            self.expect(everyone, {"x1": "ready"})
            eventually(lambda: "keeping mirrored instance" in self.operator.log.read_text(), WAIT_S, "the remedy")
            self.hosts["x1"].run("kill $!; wait $!")
            for number, id in enumerate(everyone, 1):
                if id not in self.listeners:
                    self.listen(id)
                self.follow("Register an instance", self.hosts[id])
                self.expect(everyone[number:], dict.fromkeys(everyone[:number], "ready"))
        # Only x1 may be missing, while its first registration drains.
        assert all(ADDRESSES["x2"] in answer and ADDRESSES["x3"] in answer for answer in answers)

        self.listeners["x2"].close()
        self.expect([], ready | {"x2": "not_ready"}, serving=("x1", "x3"))
        assert self.failing_checks("Finish") == ["dig"]
        self.hosts["x2"].run("kill $!; wait $!")
        eventually(lambda: "withholding mirrored instance" in self.operator.log.read_text(), WAIT_S, "the warning")
        self.expect([], {"x1": "ready", "x3": "ready"}, serving=("x1", "x3"))
        self.follow("Register an instance", self.hosts["x2"])
        self.expect([], ready | {"x2": "not_ready"}, serving=("x1", "x3"))
        self.listen("x2")
        self.hosts["x3"].run("kill $!; wait $!")
        self.expect(["x3"], {"x1": "ready", "x2": "ready"})
        assert self.failing_checks("Finish") == ["discovery"]
        self.follow("Register an instance", self.hosts["x3"])
        self.expect([], ready)
        add_malformed()
        assert self.failing_checks("Finish") == ["discovery"]
        delete_malformed()
        self.follow("Finish")
        assert self.node.request("GET", "kv/sync/?prefix=true").json()["items"] == []
        self.expect([], ready)


@pytest.fixture
def stack() -> Iterator[contextlib.ExitStack]:
    with contextlib.ExitStack() as stack:
        yield stack


@pytest.fixture
def zookeeper(tmp_path: Path, stack: contextlib.ExitStack) -> ZooKeeper:
    server = ZooKeeper(tmp_path)
    stack.callback(server.stop)
    server.start()
    return server


def test_etcd_guide(tmp_path: Path, stack: contextlib.ExitStack) -> None:
    etcd = Etcd(tmp_path)
    stack.callback(etcd.stop)
    etcd.start()
    host, port = stack.enter_context(running_coredns(etcd, tmp_path, "corp.internal"))
    replacements = {"10.0.0.2:2379": etcd.url, "@10.0.0.2": f"@{host} -p {port}"}
    migration = Migration("Move from etcd", "api", "api.default", tmp_path, replacements, stack)
    etcd.write({f"/skydns/internal/corp/api/{id}": {"host": a, "port": migration.port} for id, a in ADDRESSES.items()})
    key = "/skydns/internal/corp/Pay/x1"
    malformed = lambda: etcd.write({key: {"host": "10.0.2.9"}}), lambda: etcd.write({key: None})
    migration.run(("--hostname x1", "--priority 10 --weight 100"), *malformed)


def test_zookeeper_guide(tmp_path: Path, stack: contextlib.ExitStack, zookeeper: ZooKeeper) -> None:
    replacements = {"10.0.0.2:2181": zookeeper.address}
    srv_name = "_service._tcp.orders.default"
    migration = Migration("Move from ZooKeeper", "orders", srv_name, tmp_path, replacements, stack)
    with zookeeper.curator("orders", migration.port, ADDRESSES), zookeeper.session() as client:
        path = "/services/orders/thrift"
        malformed = lambda: client.create(path, b"\x0c\x00\x01"), lambda: client.delete(path)
        migration.run(("service=8080 --check-tcp service", "http=8080 --check-tcp http"), *malformed)


def test_last_instance_stops_while_the_sync_restarts(tmp_path: Path, node: Node, zookeeper: ZooKeeper) -> None:
    options = "--source", zookeeper.address, "--server", node.url, "--ttl", "10m"
    with running_sync(tmp_path / "sync.log", "zookeeper", *options) as sync, zookeeper.session() as client:
        with zookeeper.curator("orders", 8080, ADDRESSES):
            eventually(lambda: len(node.query("orders.default").addresses) == 3, WAIT_S, "the instances")
            sync.kill()
        eventually(lambda: not client.exists("/services"), WAIT_S, "ZooKeeper to delete the empty path")
        sync.start()
        eventually(lambda: node.query("orders.default").rcode == "NXDOMAIN", WAIT_S, "the removal")
        with zookeeper.curator("orders", 8080, {"x4": "10.0.2.4"}):
            eventually(lambda: node.query("orders.default").addresses == ["10.0.2.4"], WAIT_S, "a new instance")
