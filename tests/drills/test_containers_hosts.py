"""Containers on networked hosts resolve each other by name, and recover after their host is partitioned."""

from collections.abc import Iterator

import pytest

from harness.cluster.hosts import Hosts, cluster_on
from harness.cluster.nodes import Cluster
from harness.containers.agents import ContainerEnv, running_agent
from harness.containers.busybox import httpd_command
from harness.containers.engines import docker, podman
from harness.waiting import eventually

NO_ADDRESSES: frozenset[str] = frozenset()
SEARCH = ["default.svc.cluster.local", "svc.cluster.local", "cluster.local"]
pytestmark = pytest.mark.system


@pytest.fixture(scope="module")
def nameservers(network: Hosts, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A cluster whose nodes also serve DNS on port 53, for the containers' resolvers."""
    cluster = cluster_on(network, tmp_path_factory.mktemp("nodes"))
    for node in cluster:
        node.options = (*node.options, "--dns", f"{node.host}:53")
    try:
        yield cluster.start()
    finally:
        cluster.close()


@pytest.fixture(scope="module", params=[docker, pytest.param(podman, marks=pytest.mark.long)])
def watching(
    request: pytest.FixtureRequest, network: Hosts, nameservers: Cluster, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[ContainerEnv]:
    """An engine and an agent on the first host."""
    folder = tmp_path_factory.mktemp("agent")
    with (
        request.param(network.names[0]) as engine,
        running_agent(nameservers, engine, folder, prefix=network.prefix(0)) as env,
    ):
        yield env


def test_container_reaches_another_by_service_name(env: ContainerEnv, network: Hosts) -> None:
    web = env.run("web", *httpd_command(8080))
    env.wait_resolvable(web)
    eventually(lambda: web.execute("wget", "-qO-", "http://127.0.0.1:8080/passwd"), 60, "the web server to start")
    resolver = {"Dns": [network.address(0)], "DnsSearch": SEARCH, "DnsOptions": ["ndots:5"]}
    client = env.engine.run("client", "wget", "-qO-", "http://web:8080/passwd", host=resolver)
    eventually(lambda: not client.running, 60, "wget to exit")
    assert client.inspect()["State"]["ExitCode"] == 0, client.logs()
    assert "root:x:0:0" in client.logs()


def test_agent_fails_over_when_its_node_is_killed(env: ContainerEnv) -> None:
    before = env.run("before")
    env.wait_resolvable(before)
    env.cluster["n1"].kill()
    before.kill()
    env.wait_gone("before")
    after = env.run("after")
    env.wait_resolvable(after)
    env.cluster["n1"].restart()
    env.wait_resolvable(after)


def test_registrations_recover_after_host_partition(env: ContainerEnv, network: Hosts) -> None:
    ttl = {"discovery.ttl": "2s"}
    dies, stays = env.run("dies", labels=ttl), env.run("stays", labels=ttl)
    env.wait_resolvable(dies, stays)
    network.isolate(0)
    try:
        dies.kill()
        later = env.run("later", labels=ttl)
        others = [node for node in env.cluster if node.id != "n1"]
        eventually(
            lambda: {env.resolve(node, name) for node in others for name in ("dies", "stays")} == {NO_ADDRESSES}, 60
        )
    finally:
        network.heal()
    env.wait_gone("dies")
    env.wait_resolvable(stays, later)
