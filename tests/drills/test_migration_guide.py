"""The commands of the migration guide move three hosts from a real Consul, while clients on both sides resolve them.

Each host is a loopback address and a directory. The test plays the part of systemd.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import shlex
import signal
import socket
import subprocess
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from harness.cluster.nodes import Node, free_port, running_cluster
from harness.cluster.requirements import require_client, require_tool
from harness.consul.server import Consul, running_consul
from harness.consul.sync import PROGRAM, environment
from harness.waiting import HOLD_POLL_S, eventually

PAGE = (Path(__file__).parents[2] / "docs/guides/migration.md").read_text()
SERVICES = ("web", "api")
END = "exit status:"


def commands(title: str) -> list[tuple[str, list[str]]]:
    """Return the commands under a heading, each with its output."""
    text = re.split(r"\n##+ ", PAGE.partition(f"\n### {title}\n")[2])[0]
    steps: list[tuple[str, list[str]]] = []
    for line in "".join(re.findall(r"^```console\n(.*?)^```$", text, re.M | re.S)).splitlines():
        if line.startswith("$ "):
            steps.append((line[2:], []))
        else:
            steps[-1][1].append(line)
    assert steps
    return steps


class Terminal:
    """A shell that runs the page's commands, with its addresses and paths replaced."""

    def __init__(self, folder: Path, replacements: dict[str, str]) -> None:
        self.log = folder / "terminal.log"
        self._replacements = replacements
        with self.log.open("ab") as log:
            self._shell = subprocess.Popen(
                ["bash"], cwd=folder, env=environment(folder), text=True, stdin=subprocess.PIPE, stdout=subprocess.PIPE,
                stderr=log, start_new_session=True,
            )  # fmt: skip
        self.run(f'consul() {{ {require_client("consul")} "$@" >&2; }}')

    def localize(self, text: str) -> str:
        pattern = "|".join(rf"{re.escape(old)}\b" for old in sorted(self._replacements, key=len, reverse=True))
        return re.sub(pattern, lambda match: self._replacements[match[0]], text)

    def run(self, command: str) -> tuple[int, list[str]]:
        assert self._shell.stdin is not None
        assert self._shell.stdout is not None
        self._shell.stdin.write(f"{re.sub(' &$', ' >&2 &', command)}\necho {END}$?\n")
        self._shell.stdin.flush()
        lines = []
        while not (line := self._shell.stdout.readline()).startswith(END):
            assert line, "the shell has exited"
            lines.append(line.rstrip("\n"))
        return int(line.removeprefix(END)), lines

    def step(self, command: str, expected: list[str]) -> None:
        """Run a command of the page. Like a user, wait for an edge to be ready, and repeat a query."""
        command, expected = self.localize(command), list(map(self.localize, expected))
        if command.startswith(("dig", "curl")):
            eventually(lambda: self.run(command)[1] == expected, 60, f"{expected} from {command}")
            return
        starts = self.log.read_text().count("ready id=")
        status, lines = self.run(command)
        assert status == 0, f"{command}\n{self.log.read_text()[-3000:]}"
        assert not expected or sorted(lines) == sorted(expected)
        if command.startswith("discovery edge"):
            eventually(lambda: self.log.read_text().count("ready id=") > starts or self.run("kill -0 $!")[0], 60)
            assert self.log.read_text().count("ready id=") > starts, self.log.read_text()[-3000:]

    def close(self) -> None:
        os.killpg(self._shell.pid, signal.SIGKILL)
        self._shell.communicate()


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
        (folder / "consul.d/web.json").write_text(json.dumps({"service": {"name": "web", "port": 80, "check": check}}))
        options = ["-config-dir", str(folder / "consul.d")]
        self.consul = Consul(name, folder, host=self.address, servers=0, join=[server], options=options)
        self.edge = EdgeUnit("edge", folder, self.consul.http_port, self.consul.dns_port, host=self.address)
        ports = {"8500": self.consul.http_port, "8510": free_port(), "8610": free_port()}
        self.terminal = Terminal(folder, {
            **{f"127.0.0.1:{old}": f"{self.address}:{new}" for old, new in ports.items()},
            "/etc/discovery": str(folder), "/etc/consul.d": str(folder / "consul.d"), "web1": name,
            "/var/lib/consul": str(self.consul.data), "/var/lib/discovery": str(folder / "data"),
            "http://10.0.1.1:8500": node.url,
        })  # fmt: skip
        for part in (self.consul, self.edge, self.terminal):
            stack.callback(part.close)
        config = self.terminal.localize(re.findall(r"^```toml\n(.*?)^```$", PAGE, re.M | re.S)[0])
        (folder / "discovery.toml").write_text(f'{config}[agent]\naddress = "{self.address}"\n[dns]\nworkers = 1\n')
        self.consul.start()

    def register(self) -> None:
        body = {"Name": "api", "Port": 81, "Check": {"TTL": "10m", "Status": "passing"}}
        self.consul.wait_ready().call("PUT", "/v1/agent/service/register", body)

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


def test_hosts_move_and_roll_back_without_a_gap(tmp_path: Path) -> None:
    require_tool("dig", "bind9-dnsutils")
    require_tool("curl", "curl")
    with contextlib.ExitStack() as stack:
        server = stack.enter_context(running_consul(tmp_path))
        node = stack.enter_context(running_cluster(tmp_path, 1)).nodes[0]
        hosts = [Host(number, tmp_path, server, node, stack) for number in (1, 2, 3)]
        for host in hosts:
            host.register()
        operator = Terminal(tmp_path, {
            "10.0.0.1": server.url, "10.0.1.1": node.url, "10.0.1.1:8500": node.url,
            "@10.0.1.1 -p 8600": f"@{node.host} -p {node.dns_port}",
            **{f"10.0.0.1{number}": host.address for number, host in enumerate(hosts, 1)},
        })  # fmt: skip
        stack.callback(operator.close)
        server.call("PUT", "/v1/kv/config/color", b"blue")
        for step in commands("Prepare"):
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
        move, (*rollback, remove) = commands("Move a host"), commands("Roll back")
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

        for step in commands("Finish"):
            operator.step(*step)
        assert first.edge.request("GET", "/v1/kv/config/color?raw").body == b"blue"
        with polling(node, exact):
            assert operator.run("kill $!; wait $!")[0] == 0
            operator.step(*remove)
        assert [item["Node"] for item in server.call("GET", "/v1/catalog/nodes")] == ["server"]


def agent_status(node: Node, name: str) -> str:
    return next(agent["status"] for agent in node.request("GET", "agents").json()["agents"] if agent["name"] == name)
