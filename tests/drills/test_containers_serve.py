"""The container tracker as a child process of ``discovery serve`` or ``discovery edge``."""

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.cluster.edges import running_edge
from harness.cluster.nodes import Node, running_cluster, running_node
from harness.cluster.processes import children
from harness.containers.engine_base import Engine
from harness.containers.engines import docker
from harness.waiting import eventually

pytestmark = pytest.mark.system

TIMEOUT_S = 60.0
LABELS = {"discovery.port.http": "8080", "discovery.ttl": "60s"}


@pytest.fixture(scope="module")
def engine() -> Iterator[Engine]:
    with docker() as started:
        yield started


@pytest.fixture(scope="module")
def engine_node(engine: Engine, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    """Run a node that watches the engine."""
    options = "--containers-engine", engine.url, "--containers-compose"
    with running_node(tmp_path_factory.mktemp("serve"), options=options) as node:
        yield node


def agent_pid(node: Node) -> int:
    """Return the pid of the node's agent."""

    def agent_pids() -> list[int]:
        lines = {pid: Path(f"/proc/{pid}/cmdline").read_bytes() for pid in children(node.supervisor)}
        return [pid for pid, line in lines.items() if b"\0discovery.containers\0" in line]

    return eventually(agent_pids, TIMEOUT_S, "an agent")[0]


def resolve(node: Node, service: str) -> list[str]:
    return node.query(f"{service}.default").addresses


def event_kinds(node, service):
    events = node.request("GET", f"events?namespace=default&service={service}").json()["events"]
    return [event["kind"] for event in events]


def wait_for_events(node, service, kinds):
    """Wait for the commit. A host's DNS leaves a dead container out before that."""
    eventually(lambda: event_kinds(node, service) == kinds, TIMEOUT_S, f"the events {kinds}")


def test_containers_engine_option_registers_containers(engine_node: Node, engine: Engine) -> None:
    web = engine.run("web", labels={"discovery.service": "web", **LABELS})
    eventually(lambda: resolve(engine_node, "web") == [web.address()], TIMEOUT_S, "the container in DNS")
    meta = engine_node.request("GET", "namespaces/default/services/web/instances").json()["instances"][0]["meta"]
    assert (meta["container.host"], meta["container.name"]) == ("n1", "web")
    web.kill()
    eventually(lambda: not resolve(engine_node, "web"), TIMEOUT_S, "the container to leave DNS")
    wait_for_events(engine_node, "web", ["registered", "container_died"])


def test_compose_option_reaches_the_agent(engine_node: Node, engine: Engine) -> None:
    labels = {"project": "default", "service": "member", "container-number": "1"}
    member = engine.run("member", labels={f"com.docker.compose.{key}": value for key, value in labels.items()})
    eventually(lambda: resolve(engine_node, "member") == [member.address()], TIMEOUT_S, "the container in DNS")


def test_killed_agent_is_restarted_without_dns_gap(engine_node: Node, engine: Engine) -> None:
    lives, dies = (engine.run(name, labels={"discovery.service": name, **LABELS}) for name in ("lives", "dies"))
    eventually(lambda: resolve(engine_node, "lives") and resolve(engine_node, "dies"), TIMEOUT_S, "both in DNS")
    first = agent_pid(engine_node)
    os.kill(first, signal.SIGSTOP)  # so that it cannot report this exit
    dies.kill()
    os.kill(first, signal.SIGKILL)

    def swept() -> bool:
        assert resolve(engine_node, "lives") == [lives.address()], "the running container must stay in DNS"
        return not resolve(engine_node, "dies")

    eventually(swept, TIMEOUT_S, "the exited container to leave DNS")
    eventually(lambda: agent_pid(engine_node) != first, TIMEOUT_S, "another agent")
    wait_for_events(engine_node, "dies", ["registered", "container_died"])
    assert event_kinds(engine_node, "lives") == ["registered"]


def test_edge_registers_containers_in_a_cluster_that_requires_tokens(engine: Engine, tmp_path: Path) -> None:
    with running_cluster(tmp_path / "nodes", 1, options=["--http-anonymous", "none"]) as cluster:
        [node] = cluster
        options = ["--containers-engine", engine.url, "--token-file", str(node.data / "operator-token")]
        with running_edge(tmp_path / "edges", cluster.urls, options=options) as edge:
            worker = engine.run("worker", labels={"discovery.service": "worker", **LABELS})
            eventually(lambda: resolve(edge, "worker") == [worker.address()], TIMEOUT_S, "the container in DNS")
            worker.kill()
            eventually(lambda: not resolve(edge, "worker"), TIMEOUT_S, "the container to leave DNS")
