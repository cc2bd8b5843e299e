"""The commands of the migration guide move three hosts from a real Consul, while clients on both sides resolve them.

Each host is a loopback address and a directory. The test plays the part of systemd.
"""

from __future__ import annotations

import contextlib
import json
import re
import shlex
import socket
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from harness.cluster.nodes import Node, free_port, running_cluster
from harness.cluster.requirements import require_tool
from harness.consul.server import Consul, running_consul
from harness.consul.sync import PROGRAM
from harness.guides import Terminal, commands
from harness.waiting import HOLD_POLL_S, eventually

PAGE = (Path(__file__).parents[2] / "docs/guides/migration.md").read_text()
SERVICES = ("web", "api")


class EdgeUnit(Node):
    """The edge as its unit runs it."""

    def command(self) -> list[str]:
        listen = ["--http", f"{self.host}:{self.http_port}", "--dns", f"{self.host}:{self.dns_port}"]
        return [str(PROGRAM), "edge", "--config", str(self.folder / "discovery.toml"), *listen]


class Host:
    """A host with the service ``web`` from a file, and the service ``api`` that its application has registered."""

    def __init__(self, number: int, root: Path, server: Consul, node: Node, stack: contextlib.ExitStack) -> None:
        name, self.address = f"web{number}", f"127.78.0.1{number}"
        folder = root / name
        (folder / "consul.d").mkdir(parents=True)
        listener = stack.enter_context(socket.create_server((self.address, 0), backlog=4096))
        self.port = listener.getsockname()[1]
        check = {"tcp": f"{self.address}:{self.port}", "interval": "2s"}
        web = {"name": "web", "port": 80, "tags": ["v1"], "weights": {"passing": number}, "check": check}
        (folder / "consul.d/web.json").write_text(json.dumps({"service": web}))
        options = ["-config-dir", str(folder / "consul.d")]
        self.consul = Consul(name, folder, host=self.address, servers=0, join=[server], options=options)
        self.edge = EdgeUnit("edge", folder, self.consul.http_port, self.consul.dns_port, host=self.address)
        ports = {"8500": self.consul.http_port, "8510": free_port(), "8610": free_port()}
        self.terminal = Terminal(folder, {
            **{f"127.0.0.1:{old}": f"{self.address}:{new}" for old, new in ports.items()},
            "/etc/discovery": str(folder), "/etc/consul.d": str(folder / "consul.d"), "web1": name,
            "/opt/consul": str(self.consul.data), "/var/lib/discovery": str(folder / "data"),
            "http://10.0.1.1:8500": node.url,
        })  # fmt: skip
        for part in (self.consul, self.edge, self.terminal):
            stack.callback(part.close)
        config = self.terminal.localize(re.findall(r"^```toml\n(.*?)^```$", PAGE, re.M | re.S)[0])
        (folder / "discovery.toml").write_text(f'{config}[agent]\naddress = "{self.address}"\n[dns]\nworkers = 1\n')
        self.consul.start()

    def register(self) -> None:
        """Register ``api`` with the agent that has Consul's port."""
        body = {"Name": "api", "Port": 81, "Tags": ["v1"], "Weights": {"Passing": 5, "Warning": 1}}
        self.consul.call("PUT", "/v1/agent/service/register", {**body, "Check": {"TTL": "10m", "Status": "passing"}})

    def follow(self, steps: list[tuple[str, list[str]]]) -> None:
        for command, expected in steps:
            match shlex.split(command):
                case ["systemctl", "enable", "--now", unit]:
                    {"consul": self.consul, "discovery": self.edge}[unit].start().wait_ready()
                case ["systemctl", "disable", "--now", unit]:
                    {"consul": self.consul, "discovery": self.edge}[unit].terminate()
                case _:
                    self.terminal.step(command, expected)
        # The application reports to whichever agent has the port, without registering again.
        assert self.consul.request("PUT", "/v1/agent/check/pass/service:api").status == 200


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
        node = stack.enter_context(running_cluster(tmp_path, 1)).nodes[0]
        hosts = [Host(number, tmp_path, server, node, stack) for number in (1, 2, 3)]
        for host in hosts:
            host.consul.wait_ready()
            host.register()
        operator = Terminal(tmp_path, {
            "10.0.0.1": server.url, "10.0.1.1": node.url, "10.0.1.1:8500": node.url,
            "@10.0.1.1 -p 8600": f"@{node.host} -p {node.dns_port}",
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
        before = shares(server)
        assert shares(node) == before == {"web": [(1, 80), (2, 80), (3, 80)], "api": [(5, 81)] * 3}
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
        node = stack.enter_context(running_cluster(tmp_path, 1, options=["--http-anonymous", "none"])).nodes[0]
        addresses = {"10.0.0.1": server.url, "10.0.1.1": node.url, "127.0.0.1:8500": node.url}
        terminal = Terminal(tmp_path, {**addresses, "/opt/consul": str(tmp_path / "wrong")})
        stack.callback(terminal.close)

        def run(command: str) -> tuple[int, list[str]]:
            return terminal.run(terminal.localize(command))

        def register(name: str, address: str) -> None:
            body = {"Node": "old", "Address": "10.1.0.1", "Service": {"Service": name, "Address": address}}
            server.call("PUT", "/v1/catalog/register", body)

        assert run(commands(PAGE, "Roll back")[0][0])[0] != 0
        assert run(copies)[0] != 0
        run(f"export DISCOVERY_TOKEN=$(cat {node.data}/operator-token)")
        assert run(status)[1] == []  # no sync

        for number in range(1000):  # a full page, before the mirrored instance
            path = f"namespaces/default/services/aaa/instances/i{number}"
            assert node.request("PUT", path, {"address": "10.2.0.1", "ttl": None}, headers=node.operator).status == 201
        register("zz-legacy", "10.1.0.2")
        run("discovery sync consul --source 10.0.0.1 --server 10.0.1.1 --direction both --kv / &")
        terminal.step(status, ["current 1"])
        server.call("PUT", "/v1/catalog/deregister", {"Node": "old"})
        terminal.step(status, finished)
        eventually(lambda: run(dry_run) == (0, []), 120, "nothing left to copy")
        assert run(f"DISCOVERY_TOKEN= {status}")[1] == []
        assert run(f'{copies} -H "X-Consul-Token: $DISCOVERY_TOKEN"') == (0, no_copies)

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
        assert (run(status)[1], run(copies)[1], run(dry_run)[0]) == ([], [], 1)


def agent_status(node: Node, name: str) -> str:
    return next(agent["status"] for agent in node.request("GET", "agents").json()["agents"] if agent["name"] == name)
