"""The agent beside a node, as a process of ``discovery serve``."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.cluster.nodes import Cluster, Node, eventually
from harness.cluster.processes import children
from harness.containers.engine_base import Engine
from harness.containers.engines import docker

PATIENCE_S = 60.0
LABELS = {"discovery.port.http": "8080", "discovery.ttl": "60s"}


@pytest.fixture(scope="module")
def engine() -> Iterator[Engine]:
    with docker() as started:
        yield started


@pytest.fixture(scope="module")
def node(engine: Engine, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    cluster = Cluster(tmp_path_factory.mktemp("serve"), 1, options=("--containers-engine", engine.url))
    try:
        yield cluster.start()["n1"]
    finally:
        cluster.close()


def agent(node: Node) -> int:
    """Process id of the node's agent."""

    def found() -> list[int]:
        lines = {pid: Path(f"/proc/{pid}/cmdline").read_bytes() for pid in children(node.supervisor)}
        return [pid for pid, line in lines.items() if b"\0discovery.containers\0" in line]

    return eventually(found, PATIENCE_S, "an agent")[0]


def shown(node: Node, service: str) -> list[str]:
    return node.query(f"{service}.default").addresses


def test_one_option_of_a_node_registers_the_containers_of_its_host(node: Node, engine: Engine) -> None:
    web = engine.run("web", labels={"discovery.service": "web", **LABELS})
    eventually(lambda: shown(node, "web") == [web.address()], PATIENCE_S, "the container in DNS")
    meta = node.request("GET", "namespaces/default/services/web/instances").json()["instances"][0]["meta"]
    assert (meta["container.host"], meta["container.name"]) == ("n1", "web")
    web.kill()
    eventually(lambda: not shown(node, "web"), PATIENCE_S, "its end in DNS")


def test_an_agent_that_is_killed_is_started_again_and_dns_has_no_gap(node: Node, engine: Engine) -> None:
    lives, dies = (engine.run(name, labels={"discovery.service": name, **LABELS}) for name in ("lives", "dies"))
    eventually(lambda: shown(node, "lives") and shown(node, "dies"), PATIENCE_S, "both in DNS")
    first = agent(node)
    os.kill(first, signal.SIGSTOP)  # so that it cannot tell of this death
    dies.kill()
    os.kill(first, signal.SIGKILL)

    def swept() -> bool:
        assert shown(node, "lives") == [lives.address()], "not for a moment is it out"
        return not shown(node, "dies")

    eventually(swept, PATIENCE_S, "the end of who died while no agent was there")
    eventually(lambda: agent(node) != first, PATIENCE_S, "another agent")
    kinds = [one["kind"] for one in node.request("GET", "events?namespace=default&service=lives").json()["events"]]
    assert kinds == ["registered"]
    [died] = node.request("GET", "events?namespace=default&service=dies").json()["events"][1:]
    assert died["kind"] == "container_died"
