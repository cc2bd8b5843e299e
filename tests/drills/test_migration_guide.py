"""The commands of the migration guide move three hosts from a real Consul, while clients on both sides resolve them.

The new cluster comes from ``discovery init`` and ``join``. Each host is a loopback address and a directory.
The test plays the part of systemd.
"""

import contextlib
import json
import re
import shlex
import shutil
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from discovery.cli.setup import runners
from discovery.cli.setup.layout import Layout
from harness.cluster.cli import run_cli
from harness.cluster.installations import EdgeHost
from harness.cluster.nodes import Node, free_port
from harness.cluster.requirements import require_tool
from harness.cluster.secured import secured_cluster
from harness.consul.server import Consul, running_consul
from harness.fakes.tcp_server import TcpServer
from harness.guides import Page, Terminal, commands
from harness.waiting import HOLD_POLL_S, eventually

PAGE = Page("integrations/consul/migration.md").text
SERVICES = ("web", "api")


class Host:
    """A host with the service ``web`` from a file, and the service ``api`` that its application has registered."""

    def __init__(self, number: int, root: Path, server: Consul, token: str, stack: contextlib.ExitStack) -> None:
        self.token = token
        name, self.address = f"web{number}", f"127.78.0.1{number}"
        folder = self.folder = root / name
        (folder / "consul.d").mkdir(parents=True)
        listener = stack.enter_context(TcpServer(self.address))
        self.port = listener.port
        check = {"tcp": f"{self.address}:{self.port}", "interval": "2s"}
        web = {"name": "web", "port": 80, "tags": ["v1"], "weights": {"passing": number}, "check": check}
        web["token"] = token
        (folder / "consul.d/web.json").write_text(json.dumps({"service": web}))
        options = ["-config-dir", str(folder / "consul.d")]
        self.consul = Consul(name, folder, host=self.address, servers=0, join=[server], options=options)
        self.edge = EdgeHost(name, folder / "edge", self.consul.http_port, self.consul.dns_port, host=self.address)
        self.edge.token = token
        self.edge.start_command = runners.command(Layout(self.edge.home, self.edge.data), is_edge=True)
        ports = {"8500": self.consul.http_port, "8600": self.consul.dns_port, "8510": free_port(), "8610": free_port()}
        places = f"--address {self.address} --config-dir {self.edge.home} --data-dir {self.edge.data}"
        self.terminal = Terminal(folder, {
            **{old: str(new) for old, new in ports.items()}, "127.0.0.1": self.address, "web1": name,
            "/etc/discovery": str(self.edge.home), "/etc/consul.d": str(folder / "consul.d"),
            "/opt/consul": str(self.consul.data), "/var/lib/discovery": str(self.edge.data),
            "--systemd": places, "-o discovery": "",
        })  # fmt: skip
        self.terminal.run(f"export DISCOVERY_PROFILE={self.edge.profile}")
        for part in (self.consul, self.edge, self.terminal):
            stack.callback(part.close)
        self.consul.start()

    def report(self, path: str, body: object = None) -> None:
        """Send a request of the application to whichever agent has Consul's port."""
        response = self.consul.request("PUT", f"/v1/agent/{path}", body, headers={"X-Consul-Token": self.token})
        assert response.status == 200, response.body

    def register(self) -> None:
        body = {"Name": "api", "Port": 81, "Tags": ["v1"], "Weights": {"Passing": 5, "Warning": 1}}
        self.report("service/register", {**body, "Check": {"TTL": "10m", "Status": "passing"}})

    def install(self, join_token: str) -> None:
        shutil.copy(self.folder.parent / "handover.token", self.folder)
        steps = commands(PAGE, "Install the edges")
        self.follow([(command.replace("discovery-edge-…", join_token), lines) for command, lines in steps])

    def follow(self, steps: list[tuple[str, list[str]]]) -> None:
        for command, expected in steps:
            match shlex.split(command):
                case ["systemctl", "enable", "--now", unit]:
                    {"consul": self.consul, "discovery": self.edge}[unit].start().wait_ready()
                case ["systemctl", "disable", "--now", "discovery"] if self.edge.process is None:
                    self.edge.close()  # the daemon that `discovery join` started
                case ["systemctl", "disable", "--now", unit]:
                    {"consul": self.consul, "discovery": self.edge}[unit].terminate()
                case _:
                    self.terminal.step(command, expected)
        self.report("check/pass/service:api")  # it does not register again


def view(agent: Node, service: str) -> dict[str, Counter[str]]:
    """Return how often each address is in an agent's DNS answer, and among its passing and all its entries."""
    result = {"DNS": Counter(agent.query(f"{service}.service.consul.", timeout_s=30).addresses)}
    for name, query in (("passing", "?passing"), ("all", "")):
        entries = agent.request("GET", f"/v1/health/service/{service}{query}", timeout_s=30).json()
        result[name] = Counter(entry["Service"]["Address"] or entry["Node"]["Address"] for entry in entries)
    return result


def shares(agent: Node) -> dict[str, list[tuple[int, int]]]:
    """Return the SRV weight and the port of each instance, under the name of its tag."""
    answers = {name: agent.query(f"v1.{name}.service.consul.", "SRV", tcp=True).answers for name in SERVICES}
    return {name: sorted((int(a.split()[1]), int(a.split()[2])) for a in found) for name, found in answers.items()}


@contextlib.contextmanager
def polling(agent: Node, is_correct: Callable[[Counter[str]], bool]) -> Iterator[None]:
    """Query an agent throughout the block, and fail if any response is not correct."""
    stopped, errors, rounds = threading.Event(), [], []

    def poll() -> None:
        while not stopped.wait(HOLD_POLL_S):
            try:
                views = {service: view(agent, service) for service in SERVICES}
                assert all(is_correct(found) for kinds in views.values() for found in kinds.values()), views
                rounds.append(True)
            except Exception as error:
                errors.append(error)

    thread = threading.Thread(target=poll)
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        thread.join()
    assert not errors, f"{agent.id}: {len(errors)} wrong responses, the first: {errors[0]!r}"
    assert rounds


@pytest.mark.long
def test_hosts_move_and_roll_back_without_a_gap(tmp_path: Path) -> None:
    require_tool("dig", "bind9-dnsutils")
    require_tool("curl", "curl")
    with contextlib.ExitStack() as stack:
        server = stack.enter_context(running_consul(tmp_path))
        node = stack.enter_context(secured_cluster(tmp_path)).node
        rules = "register:default/web", "register:default/api", "read", "read:key:consul/kv/*"
        token = node.create_token("applications", *rules)
        hosts = [Host(number, tmp_path, server, token, stack) for number in (1, 2, 3)]
        for host in hosts:
            host.consul.wait_ready()
            host.register()
        operator = Terminal(tmp_path, {
            "10.0.0.1": server.url, "@10.0.1.1 -p 8600": f"@{node.host} -p {node.dns_port}",
            **{f"10.0.0.1{number}": host.address for number, host in enumerate(hosts, 1)},
        })  # fmt: skip
        stack.callback(operator.close)
        server.call("PUT", "/v1/kv/config/color", b"blue")
        for step in commands(PAGE, "Prepare"):
            operator.step(*step)
        once = Counter(host.address for host in hosts)

        def settled() -> bool:
            views = (view(agent, service) for agent in (server, node) for service in SERVICES)
            return all(found == once for kinds in views for found in kinds.values())

        def exact(found: Counter[str]) -> bool:
            return found == once

        def complete(found: Counter[str]) -> bool:
            return found.keys() == once.keys()

        eventually(settled, 60, "each instance once on both sides")
        with polling(node, exact):
            for host in hosts:
                host.install(run_cli("tokens", "join", "--edge").stdout.split()[2])
            eventually(lambda: agent_status(node, "web3") == "failed", 60, "the stopped edges to fail")
        eventually(settled, 60, "each instance once on both sides")
        before = shares(server)
        assert shares(node) == before == {"web": [(1, 80), (2, 80), (3, 80)], "api": [(5, 81)] * 3}
        (for_sessions,) = re.findall(r"`discovery (tokens change handover .*?)`", PAGE)
        run_cli(*shlex.split(for_sessions))
        move, (*rollback, remove) = commands(PAGE, "Move a host"), commands(PAGE, "Roll back")
        first, second, third = hosts
        with polling(node, exact), polling(server, complete):
            with polling(third.consul, complete), ThreadPoolExecutor() as pool:
                list(pool.map(lambda host: host.follow(move), (first, second)))
            with polling(first.edge, exact):
                with polling(third.consul, complete):
                    second.follow(rollback)
                    eventually(settled, 60, "the end of the duplicates")
                with polling(second.consul, complete):
                    third.follow(move)
                    eventually(lambda: agent_status(node, "web2") == "failed", 60, "the stopped edge to fail")
            second.follow(move)
            eventually(settled, 60, "the end of the duplicates")

        assert shares(node) == shares(server) == before
        ((check, done),) = commands(PAGE, "Check the host")
        assert "service:api" in "".join(first.terminal.run(first.terminal.localize(check))[1])
        first.register()
        first.terminal.step(check, done)
        for step in commands(PAGE, "Finish"):
            operator.step(*step)
        assert first.edge.request("GET", "/v1/kv/config/color?raw").body == b"blue"
        with polling(node, exact):
            assert operator.run("kill $!; wait $!")[0] == 0
            operator.step(*remove)
        assert [item["Node"] for item in server.call("GET", "/v1/catalog/nodes")] == ["server"]


@pytest.mark.long
def test_checks_of_the_guide_can_fail(tmp_path: Path) -> None:
    require_tool("curl", "curl")
    (status, finished), (dry_run, _) = commands(PAGE, "Finish")
    ((copies, no_copies),) = commands(PAGE, "Check the host")
    with contextlib.ExitStack() as stack:
        server = stack.enter_context(running_consul(tmp_path))
        secured = stack.enter_context(secured_cluster(tmp_path))
        node, edge = secured.node, secured.edge
        addresses = {"10.0.0.1": server.url, "127.0.0.1:8500": edge.url}
        terminal = Terminal(tmp_path, {**addresses, "/opt/consul": str(tmp_path / "wrong")})
        stack.callback(terminal.close)

        def run(command: str) -> tuple[int, list[str]]:
            return terminal.run(terminal.localize(command))

        def register(name: str, address: str) -> None:
            body = {"Node": "old", "Address": "10.1.0.1", "Service": {"Service": name, "Address": address}}
            server.call("PUT", "/v1/catalog/register", body)

        assert run(commands(PAGE, "Roll back")[0][0])[0] != 0
        assert run(copies)[0] != 0
        *tokens, _, (sync, _), _ = commands(PAGE, "Prepare")
        for step in tokens:
            terminal.step(*step)
        assert run(status)[1] == []  # no sync

        for number in range(1000):  # a full page, before the mirrored instance
            path = f"namespaces/default/services/aaa/instances/i{number}"
            assert node.request("PUT", path, {"address": "10.2.0.1", "ttl": None}, headers=node.operator).status == 201
        register("zz-legacy", "10.1.0.2")
        run(sync)
        terminal.step(status, ["current 1"])
        server.call("PUT", "/v1/catalog/deregister", {"Node": "old"})
        terminal.step(status, finished)
        eventually(lambda: run(dry_run) == (0, []), 120, "nothing left to copy")
        assert run(f"DISCOVERY_TOKEN=wrong {status}")[1] == []
        assert run(copies) == (0, no_copies)

        assert "Skipped" not in run(f"{dry_run} 2>&1")[1][-1]
        register("unusable", "not an address")
        assert "Skipped records: 1" in run(f"{dry_run} 2>&1")[1][-1]

        run("kill $!; wait $!")
        eventually(lambda: run(status)[1] != finished, 120, "the end of the sync")
        server.call("PUT", "/v1/kv/color", b"blue")
        assert run(dry_run)[1] == ["put-key color"]
        assert node.request("PUT", "/v1/kv/color", b"red", headers=node.operator).status == 200
        assert run(dry_run)[0] == 1
        node.kill()
        edge.kill()
        assert (run(status)[1], run(copies)[1], run(dry_run)[0]) == ([], [], 1)


def agent_status(node: Node, name: str) -> str:
    return next(agent["status"] for agent in node.request("GET", "agents").json()["agents"] if agent["name"] == name)
