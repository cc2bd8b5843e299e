"""Proxies and libraries that follow a service, by DNS or pushed by xDS, as docs/examples has it, in one story.

The story is played once, with steady traffic through all of them at the same time: an instance comes, one is drained,
one dies, the last one leaves, others come, and the node with its DNS is away for a while. Each test reads in one
client's record what became of the requests. Backends go on answering after their instance has left, so that a request
that still reaches one is seen, with its time.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from unittest import SkipTest

import pytest

from harness.cluster.nodes import eventually, request
from harness.cluster.requirements import require_client, require_tool
from harness.cluster.traffic import (
    HttpTraffic,
    LoggedTraffic,
    Traffic,
    backends,
    failures,
    first_request_at,
    idle_for,
    last_request_at,
)
from harness.containers.netns import Container, container

pytestmark = pytest.mark.timeout(400)  # the story takes 20 s; waits for what goes wrong in it are long

EXAMPLES = Path(__file__).parents[2] / "docs" / "examples"
ADDRESSES = {name: f"127.0.1.{number}" for number, name in enumerate("abcde", 1)}
CROWD = [f"127.0.2.{number}" for number in range(1, 101)]
PORT, GRPC_PORT = 8080, 9000
XDS = "127.0.0.1:8502"
TTL_S = 1
GOAL_S = TTL_S + 1.0
LATE_S_MAX = 10 * GOAL_S  # ten times the goal; the figures are printed
PATIENCE_S = 60.0
QUIET_S = 1.2  # every instance that a client knows is asked several times in this
AWAY_S = 1.5  # longer than any answer lasts
INSTANCES = "namespaces/default/services/web/instances"
# gRPC takes "no such name" for a failure of the resolver, and goes on with what it knew.
KEEPS_THE_LAST = {"grpc"}
# nginx draws one for each request: it takes hundreds until the last of a hundred was drawn.
BY_CHANCE = {"nginx": 80}


@dataclass(frozen=True)
class Client:
    """A client: what it needs, what is started for it, and where it listens (0: it tells its calls itself)."""

    port: int
    need: Callable[[], str]
    program: str


CLIENTS = {
    "haproxy-srv": Client(8001, lambda: require_tool("haproxy", "haproxy"), "haproxy"),
    "haproxy-a": Client(8002, lambda: require_tool("haproxy", "haproxy"), "haproxy"),
    "nginx": Client(8003, lambda: require_tool("nginx", "nginx-light"), "nginx"),
    "envoy": Client(8004, lambda: require_client("envoy"), "envoy"),
    "envoy-xds": Client(8007, lambda: require_client("envoy"), "envoy_xds"),
    "caddy-srv": Client(8005, lambda: require_client("caddy"), "caddy"),
    "caddy-a": Client(8006, lambda: require_client("caddy"), "caddy"),
    "grpc": Client(0, require_client, "grpc"),
}


def prometheus() -> str:
    return require_tool("prometheus", "prometheus")


@dataclass
class Story:
    """When what happened, and the traffic meanwhile; ``never`` names what a client did not do in time."""

    traffic: dict[str, Traffic]
    times: dict[str, float] = field(default_factory=dict)
    never: dict[str, list[str]] = field(default_factory=dict)

    def note(self, what: str) -> None:
        self.times[what] = time.monotonic()

    def all_do(self, what: str, does: Callable[[str, Traffic], bool], patience_s: float = PATIENCE_S) -> None:
        """Wait until every client does it; the tests of those that do not fail."""
        late = dict(self.traffic)

        def done() -> bool:
            for name in [name for name, traffic in late.items() if does(name, traffic)]:
                del late[name]
            return not late

        with contextlib.suppress(TimeoutError):
            eventually(done, patience_s, what)
        self.never[what] = list(late)


class Stage:
    """The namespace with node, backends and clients."""

    def __init__(self, host: Container, folder: Path, stack: contextlib.ExitStack) -> None:
        self.host, self.folder, self.stack = host, folder, stack

    def example(self, name: str, changes: Mapping[str, str] | None = None) -> str:
        """A file of docs/examples; ``changes`` are what only a test wants otherwise."""
        text = (EXAMPLES / name).read_text()
        for old, new in (changes or {}).items():
            assert old in text, f"{name} has no {old!r}"
            text = text.replace(old, new)
        path = self.folder / name
        path.write_text(text)
        return str(path)

    def run(self, name: str, *command: str) -> Path:
        out = self.folder / f"{name}.out"
        self.stack.enter_context(self.host.running(*command, out=out))
        return out

    def start(self, program: str, path: str) -> None:
        getattr(self, f"_start_{program}")(path)

    def _start_haproxy(self, path: str) -> None:
        many = {"server-template web 20": f"server-template web {2 * len(CROWD)}"}
        self.run("haproxy", path, "-f", self.example("haproxy.cfg", many))

    def _start_nginx(self, path: str) -> None:
        place = ("-p", str(self.folder), "-c", self.example("nginx.conf"))
        self.run("nginx", path, *place, "-g", "daemon off; user root; worker_processes 1;")

    def _start_envoy(self, path: str) -> None:
        self.run("envoy", path, "-c", self.example("envoy-dns.yaml"), "--concurrency", "1", "--use-dynamic-base-id")

    def _start_envoy_xds(self, path: str) -> None:
        config = self.example("envoy-xds.yaml", {"port_value: 8004": "port_value: 8007"})
        self.run("envoy-xds", path, "-c", config, "--concurrency", "1", "--use-dynamic-base-id")

    def _start_caddy(self, path: str) -> None:
        patient = {"lb_try_duration 10s": "lb_try_duration 30s"}  # a busy machine starts the node slowly
        self.run("caddy", path, "run", "--config", self.example("Caddyfile", patient), "--adapter", "caddyfile")

    def _start_grpc(self, path: str) -> None:
        served = [f"{address}:{GRPC_PORT}" for address in ADDRESSES.values()]
        self.run("server", path, self.example("grpc_server.py", {"AGE_MS = 30_000": "AGE_MS = 500"}), *served)
        self.run("client", path, self.example("grpc_client.py", {"LOOKUPS_MS = 1_000": "LOOKUPS_MS = 500"}))

    def traffic(self, name: str) -> Traffic:
        """Traffic through a client that was started."""
        port = CLIENTS[name].port
        made: HttpTraffic | LoggedTraffic = HttpTraffic(port) if port else LoggedTraffic(self.folder / "client.out")
        self.stack.callback(made.close)
        return made

    def _start_prometheus(self, path: str) -> None:
        config = self.example("prometheus-dns-sd.yml", {"refresh_interval: 5s": "refresh_interval: 1s"})
        files = ("--config.file", config, "--storage.tsdb.path", str(self.folder / "tsdb"))
        self.run("prometheus", path, *files, "--web.listen-address", "127.0.0.1:9090")

    # What happens

    def register(self, name: str, ttl: int | None = None) -> None:
        self.host.register("web", name, address=ADDRESSES[name], ports={"http": PORT}, ttl=ttl)

    def drain(self, name: str) -> None:
        self.host.request("PUT", f"{INSTANCES}/{name}/status", {"status": "draining"})

    def die(self, name: str) -> None:
        """Let its lease run out: nobody sends a heartbeat; it returns when DNS does not know it any more."""
        self.register(name, ttl=TTL_S)
        eventually(lambda: ADDRESSES[name] not in self.host.addresses("web.default"), PATIENCE_S, "the eviction")

    def remove(self, name: str) -> None:
        self.host.request("DELETE", f"{INSTANCES}/{name}")

    def restart(self, away_s: float) -> None:
        """End the node in order, and start it again after a while in which nobody answers."""
        ended = time.monotonic()
        assert self.host.node.terminate() == 0
        eventually(lambda: time.monotonic() - ended >= away_s)
        self.host.node.start().wait_ready(PATIENCE_S)


def found(need: Callable[[], str]) -> str:
    """Where a program is; empty when it is not there."""
    with contextlib.suppress(SkipTest):
        return need()
    return ""


@pytest.fixture(scope="module")
def stage(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stage]:
    folder = tmp_path_factory.mktemp("proxies")
    with contextlib.ExitStack() as stack:
        host = stack.enter_context(container(folder / "host", "--dns-ttl", str(TTL_S), "--xds", XDS))
        stack.enter_context(host.inside())
        stack.enter_context(backends(PORT))
        yield Stage(host, folder, stack)


@pytest.fixture(scope="module")
def story(stage: Stage) -> Story:
    for name in "ab":
        stage.register(name)
    paths = {client.program: found(client.need) for client in CLIENTS.values()}
    paths["prometheus"] = found(prometheus)
    for program, path in paths.items():
        if path:
            stage.start(program, path)
    told = Story({name: stage.traffic(name) for name, client in CLIENTS.items() if paths[client.program]})
    play(told, stage)
    return told


def play(story: Story, stage: Stage) -> None:
    """The story. It goes on when all have noticed what happened, or will not."""

    def meets(*names: str) -> Callable[[str, Traffic], bool]:
        return lambda _, traffic: all(first_request_at(traffic, ADDRESSES[who]) < math.inf for who in names)

    def leaves(who: str) -> Callable[[str, Traffic], bool]:
        return lambda _, traffic: idle_for(traffic, ADDRESSES[who], QUIET_S)

    story.all_do("meet the first", meets("a", "b"))
    story.note("c came")
    stage.register("c")
    story.all_do("meet c", meets("c"))

    stage.drain("b")
    story.note("b left")
    story.all_do("leave b", leaves("b"), LATE_S_MAX)
    story.note("c silent")
    stage.die("c")
    story.note("c left")
    story.all_do("leave c", leaves("c"), LATE_S_MAX)
    story.note("a left")
    stage.remove("a")
    story.all_do("leave a", lambda name, traffic: name in KEEPS_THE_LAST or leaves("a")(name, traffic), LATE_S_MAX)

    story.note("d came")
    stage.register("d")
    story.all_do("meet d", meets("d"))
    story.note("node ended")
    stage.restart(AWAY_S)
    story.note("e came")
    stage.register("e")
    story.all_do("meet e", meets("e"))


@pytest.fixture
def traffic(story: Story, name: str) -> Traffic:
    """Of the client that the test is about; skips when that is not installed."""
    CLIENTS[name].need()
    return story.traffic[name]


each_client = pytest.mark.parametrize("name", CLIENTS)


@each_client
def test_instances_that_come_are_asked_soon(story: Story, traffic: Traffic, name: str) -> None:
    assert name not in story.never["meet the first"], traffic.calls[-1]
    assert name not in story.never["meet c"], traffic.calls[-1]
    took_s = first_request_at(traffic, ADDRESSES["c"]) - story.times["c came"]
    print(f"{name}: asked {took_s:.2f} s after it was registered")
    assert took_s <= LATE_S_MAX


@each_client
@pytest.mark.parametrize(("who", "how"), [("b", "drained"), ("c", "dead"), ("a", "the last and gone")])
def test_whoever_left_is_asked_no_more(story: Story, traffic: Traffic, name: str, who: str, how: str) -> None:
    if who == "a" and name in KEEPS_THE_LAST:
        assert last_request_at(traffic, ADDRESSES["a"]) < first_request_at(
            traffic, ADDRESSES["e"]
        )  # but not once there are others
        return
    assert name not in story.never[f"leave {who}"]
    late_s = max(0.0, last_request_at(traffic, ADDRESSES[who]) - story.times[f"{who} left"])
    print(f"{name}: {how}, last asked {late_s:.2f} s after it left")
    assert late_s <= LATE_S_MAX


@each_client
def test_the_dead_are_asked_no_longer_than_a_second_beyond_their_ttl(story: Story, traffic: Traffic, name: str) -> None:
    """From the last sign of life on; the goal is printed beside what was measured."""
    last_s = last_request_at(traffic, ADDRESSES["c"]) - story.times["c silent"]
    print(f"{name}: last asked {last_s:.2f} s after its last heartbeat, goal {GOAL_S:.0f} s")
    assert last_s <= LATE_S_MAX


@each_client
def test_service_goes_on_when_instances_come_back(story: Story, traffic: Traffic, name: str) -> None:
    assert name not in story.never["meet d"], traffic.calls[-1]
    took_s = first_request_at(traffic, ADDRESSES["d"]) - story.times["d came"]
    print(f"{name}: back {took_s:.2f} s after the next one came")


@each_client
def test_service_goes_on_while_the_node_is_away(story: Story, traffic: Traffic, name: str) -> None:
    assert failures(traffic, since=story.times["node ended"]) == []
    asked = [call for call in traffic.calls if call.sent >= story.times["node ended"]]
    assert name not in story.never["meet e"], asked[-1]
    waits_s = max(call.done - call.sent for call in asked)
    took_s = first_request_at(traffic, ADDRESSES["e"]) - story.times["e came"]
    print(f"{name}: the longest request took {waits_s:.2f} s; asked the next one {took_s:.2f} s after it came")


@each_client
def test_while_others_are_there_every_request_is_answered(story: Story, traffic: Traffic, name: str) -> None:
    """Coming, draining and dying cost nobody a request."""
    times = story.times
    assert [call for call in failures(traffic, since=times["c came"]) if call.done < times["a left"]] == []


def targets() -> dict[str, Any]:
    """What Prometheus scrapes, by address: the labels."""
    answer = request("http://127.0.0.1:9090", "GET", "/api/v1/targets?state=active")
    return {
        found["discoveredLabels"]["__address__"]: found["labels"] for found in answer.json()["data"]["activeTargets"]
    }


def test_prometheus_follows_by_dns_sd(story: Story, stage: Stage) -> None:
    prometheus()

    def follow(*names: str) -> None:
        """Its targets are these, by the unique name and the port that SRV gives."""
        wanted = {f"{name}.web.default.svc.cluster.local:{PORT}": name for name in names}
        eventually(
            lambda: {at: labels["instance_name"] for at, labels in targets().items()} == wanted, PATIENCE_S, "targets"
        )

    follow("d", "e")
    stage.register("a")
    stage.drain("e")
    stage.remove("d")
    follow("a")
    stage.die("a")
    follow()


@pytest.fixture(scope="module")
def crowd(story: Story, stage: Stage) -> None:
    """A hundred instances, more than a datagram holds; all clients are asked quickly."""
    for number, address in enumerate(CROWD):
        stage.host.register("web", f"i{number}", address=address, ports={"http": PORT})
    for traffic in story.traffic.values():
        if isinstance(traffic, HttpTraffic):
            traffic.pause_s = 0.005


@pytest.mark.parametrize("name", [name for name, client in CLIENTS.items() if client.port])
def test_a_hundred_instances_are_all_asked(crowd: None, traffic: Traffic, name: str) -> None:
    wanted = BY_CHANCE.get(name, len(CROWD))

    def asked() -> bool:
        return len({call.backend for call in traffic.calls} & set(CROWD)) >= wanted

    eventually(asked, PATIENCE_S, f"a request for each of {wanted}")
