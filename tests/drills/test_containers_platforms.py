"""The container tracker with Compose, Swarm, Registrator's variables, and relays in front of the engine's socket."""

import contextlib
import json
import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from harness.cluster.nodes import Cluster, free_port
from harness.cluster.requirements import require_client, require_tool
from harness.containers import busybox, relay
from harness.containers.agents import Agent, ContainerEnv, running_agent
from harness.containers.engine_base import IMAGE, Container, Engine
from harness.containers.engines import docker, podman
from harness.fakes.tcp_server import TcpServer
from harness.waiting import eventually

pytestmark = [pytest.mark.system, pytest.mark.serve(size=1)]

TIMEOUT_S = 60.0
HOST_ADDRESS = "192.0.2.9"
OPTIONS = ("--compose", "--registrator", "--host-address", HOST_ADDRESS)
OWN_PIDS = ("unshare", "--pid", "--fork", "--kill-child", "--mount-proc")


@pytest.fixture(scope="module")
def engine() -> Iterator[Engine]:
    with docker() as started:
        yield started


@pytest.fixture(autouse=True)
def remove_containers(engine: Engine) -> Iterator[None]:
    yield
    engine.remove_all()


def instances(nodes: Cluster, service: str, namespace: str = "default") -> list[dict[str, Any]]:
    response = nodes.running[0].request("GET", f"namespaces/{namespace}/services/{service}/instances")
    return list(response.json().get("instances", []))


def wait_for_instances(
    nodes: Cluster, service: str, namespace: str = "default", count: int = 1
) -> list[dict[str, Any]]:
    eventually(lambda: len(instances(nodes, service, namespace)) == count, TIMEOUT_S, f"{count} of {service}")
    return instances(nodes, service, namespace)


def ports(instance: dict[str, Any]) -> list[str]:
    return [f"{port['port']}/{port['protocol']}" for port in instance["ports"]]


@pytest.mark.parametrize("version", ["current", pytest.param("1.29", marks=pytest.mark.long)])
def test_compose_project_is_registered_without_labels(
    nodes: Cluster, engine: Engine, tmp_path: Path, version: str
) -> None:
    program = (
        require_client("docker-compose")
        if version == "current"
        else require_tool("/usr/bin/docker-compose", "docker-compose")
    )
    command = [word.replace("$", "$$") for word in busybox.SLEEP_COMMAND]
    common = {"image": IMAGE, "command": command, "cgroup_parent": f"/{engine.sandbox.name}"}
    services = {
        "web": {**common, "expose": ["8080", "53/udp"]},
        "api.v1": {**common, "labels": {"discovery.port.http": "9000"}},
        "hidden": {**common, "labels": {"discovery.enable": "false"}},
    }
    (tmp_path / "compose.yaml").write_text(json.dumps({"services": services}))
    compose = ["env", "-i", f"HOME={tmp_path}", f"DOCKER_HOST={engine.url}", str(program), "-p", "my_shop-"]
    compose += ["-f", str(tmp_path / "compose.yaml")]
    with running_agent(nodes, engine, tmp_path, ["--compose"]) as env:
        engine.sandbox.run(*compose, "up", "-d", "--scale", "web=2")
        engine.sandbox.run(*compose, "run", "-d", "--name", "migration", "web")
        eventually(lambda: env.agent.has_logged("skipping container migration", "one-off"), TIMEOUT_S, "the reason")
        web = wait_for_instances(nodes, "web", "my_shop", 2)
        assert [ports(instance) for instance in web] == [["53/udp", "8080/tcp"]] * 2
        assert len(nodes.running[0].query("web.my_shop").addresses) == 2
        assert ports(wait_for_instances(nodes, "api-v1", "my_shop")[0]) == ["9000/tcp"]
        assert env.agent.has_logged("skipping container", "hidden", "discovery.enable")
        assert not instances(nodes, "hidden", "my_shop")
        assert env.agent.log().count("skipping container") == 2
        engine.sandbox.run(*compose, "down", "--remove-orphans", "-t", "0")
        wait_for_instances(nodes, "web", "my_shop", 0)


@pytest.mark.parametrize("kind", ["docker", pytest.param("podman", marks=pytest.mark.long)])
def test_registrator_variables_are_read_and_secrets_are_not(
    nodes: Cluster, engine: Engine, tmp_path: Path, kind: str
) -> None:
    variables = [f"SERVICE_80_NAME={kind}", "SERVICE_TAGS=a,b", "SERVICE_443_IGNORE=1", "SERVICE_80_CHECK_TTL=30s"]
    variables += ["SERVICE_TOKEN=hunter2", "PASSWORD=hunter2"]
    bindings = {"80/tcp": [{"HostPort": "8000"}], "443/tcp": [{"HostPort": "4443"}]}
    with contextlib.ExitStack() as stack:
        engine = engine if kind == "docker" else stack.enter_context(podman())
        env = stack.enter_context(running_agent(nodes, engine, tmp_path, [*OPTIONS, "--log-level", "debug"]))
        web = engine.run(
            "shop-infra", labels={"SERVICE_REGION": "us2"}, host={"PortBindings": bindings}, Env=variables,
            ExposedPorts={port: {} for port in bindings},
        )  # fmt: skip
        [instance] = wait_for_instances(nodes, kind)
        assert (instance["addresses"], ports(instance), instance["tags"]) == ([HOST_ADDRESS], ["8000/tcp"], ["a", "b"])
        assert instance["meta"]["region"] == "us2"
        assert env.agent.has_logged("WARNING", "SERVICE_80_CHECK_TTL", "are supported")
        assert "hunter2" not in f"{instance} {env.agent.log()}"
        engine.run("single", labels={"discovery.service": f"single-{kind}"}, ExposedPorts={"8080/tcp": {}})
        assert ports(wait_for_instances(nodes, f"single-{kind}")[0]) == ["8080/tcp"]
        web.kill()
        wait_for_instances(nodes, kind, count=0)


@pytest.mark.long
def test_registrator_service_keeps_its_name_tags_and_check(nodes: Cluster, engine: Engine, tmp_path: Path) -> None:
    node, rule = nodes.running[0], "rule=" + "x" * 400

    def passing() -> list[tuple[str, list[str]]]:
        entries = node.request("GET", "/v1/health/service/shop.api?passing").json()
        return [(entry["Service"]["Service"], entry["Service"]["Tags"]) for entry in entries]

    # The engine has its own network, so this socket stands in for the published port.
    with TcpServer("127.0.0.1") as server, running_agent(nodes, engine, tmp_path, OPTIONS) as env:
        bindings = {"80/tcp": [{"HostIp": "127.0.0.1", "HostPort": str(server.port)}]}
        variables = ["NAME=Shop.API", f"TAGS={rule}", "CHECK_TCP=true", "CHECK_INTERVAL=1s"]
        variables = [f"SERVICE_{variable}" for variable in variables]
        engine.run("shop", host={"PortBindings": bindings}, Env=variables, ExposedPorts={"80/tcp": {}})
        assert eventually(passing, TIMEOUT_S, "the service") == [("Shop.API", [rule])]
        assert node.request("GET", "/v1/catalog/services").json()["Shop.API"] == [rule]
        env.agent.kill()
        env.agent.start()
        eventually(lambda: env.agent.has_logged("updated"), TIMEOUT_S, "the adoption")
        assert "not_ready" not in node.request("GET", "events").body.decode()
        server.close()
        eventually(lambda: not passing(), TIMEOUT_S, "the failed check")


@pytest.mark.long
def test_strict_agent_serves_no_registrator_service_unchecked(nodes: Cluster, engine: Engine, tmp_path: Path) -> None:
    def passing(name: str) -> list[str]:
        entries = nodes.running[0].request("GET", f"/v1/health/service/{name}?passing").json()
        return [entry["Service"]["Address"] for entry in entries]

    with TcpServer("127.0.0.1") as server, running_agent(nodes, engine, tmp_path, OPTIONS) as env:
        for name, check, host_port in (("script", "SCRIPT", free_port()), ("nat", "TCP", server.port)):
            engine.run(
                name, labels={"discovery.address": "127.0.0.9"}, ExposedPorts={"80/tcp": {}},
                host={"PortBindings": {"80/tcp": [{"HostIp": "127.0.0.1", "HostPort": str(host_port)}]}},
                Env=[f"SERVICE_NAME={name}", f"SERVICE_CHECK_{check}=true", "SERVICE_CHECK_INTERVAL=1s"],
            )  # fmt: skip
        eventually(lambda: passing("script") and passing("nat"), TIMEOUT_S, "both services without the option")
        assert passing("nat") == ["127.0.0.9"]
        server.close()
        eventually(lambda: not passing("nat"), TIMEOUT_S, "the failed check")
        env.agent.kill()
        with running_agent(nodes, engine, tmp_path, [*OPTIONS, "--registrator-strict"]) as strict:
            eventually(lambda: not passing("script"), TIMEOUT_S, "the refusal")
            assert strict.agent.has_logged("SERVICE_CHECK_SCRIPT cannot be run", "HEALTHCHECK")


@pytest.mark.long
@pytest.mark.parametrize("kind", ["docker", "podman"])
def test_shared_network_ends_with_its_owner(nodes: Cluster, engine: Engine, tmp_path: Path, kind: str) -> None:
    with contextlib.ExitStack() as stack:
        engine = engine if kind == "docker" else stack.enter_context(podman())
        env = stack.enter_context(running_agent(nodes, engine, tmp_path))
        vpn = engine.run("vpn")
        guest = env.run("guest", service=f"guest-{kind}", network="container:vpn")
        assert wait_for_instances(nodes, f"guest-{kind}")[0]["addresses"] == [vpn.address()]
        vpn.restart()
        wait_for_instances(nodes, f"guest-{kind}", count=0)
        assert "eth0" not in engine.sandbox.run("cat", f"/proc/{guest.pid}/net/dev")
        guest.restart()
        assert wait_for_instances(nodes, f"guest-{kind}")[0]["addresses"] == [vpn.address()]


def test_agent_with_new_host_name_adopts_registrations(nodes: Cluster, engine: Engine, tmp_path: Path) -> None:
    with running_agent(nodes, engine, tmp_path / "old", ["--host", "0123456789ab"]) as env:
        lives, dies = env.run("lives"), env.run("dies")
        env.wait_resolvable(lives, dies)
    [before] = instances(nodes, "lives")
    dies.remove()
    with running_agent(nodes, engine, tmp_path / "new", ["--host", "ba9876543210"]) as env:
        env.wait_gone("dies")
        eventually(lambda: instances(nodes, "lives")[0]["meta"]["container.host"] == "ba9876543210", 30, "adoption")
        assert instances(nodes, "lives")[0]["lease"]["id"] == before["lease"]["id"]
        assert len(env.events("lives", "registered")) == 1
        assert not env.agent.has_logged("WARNING")


@contextlib.contextmanager
def relayed_agent(
    nodes: Cluster, engine: Engine, folder: Path, kind: str, prefix: Sequence[str]
) -> Iterator[ContainerEnv]:
    """Run an agent that reaches the engine through a relay. The relay shares the agent's PID namespace."""
    path, port = engine.sandbox.folder / "relay.sock", free_port()
    command = [sys.executable, "-P", relay.__file__, str(path if kind == "unix" else port), str(engine.socket)]
    with contextlib.ExitStack() as stack:
        if prefix:
            prefix = [*prefix, "sh", "-c", f'{shlex.join(command)} & exec "$@"', "sh"]
        else:
            stack.callback(stack.enter_context(subprocess.Popen(command)).kill)
        url = f"unix://{path}" if kind == "unix" else f"tcp://127.0.0.1:{port}"
        agent = stack.enter_context(contextlib.closing(Agent(folder, engine, nodes.urls, prefix=prefix, url=url)))
        yield ContainerEnv(nodes, engine, agent.start())


def test_containers_are_registered_behind_relay_in_another_pid_namespace(
    nodes: Cluster, engine: Engine, tmp_path: Path
) -> None:
    with relayed_agent(nodes, engine, tmp_path, "unix", OWN_PIDS) as env:
        web = env.run("relayed")
        env.wait_resolvable(web)
        web.kill()
        env.wait_gone("relayed")


def test_kernel_reports_exits_behind_tcp_proxy(nodes: Cluster, engine: Engine, tmp_path: Path) -> None:
    with relayed_agent(nodes, engine, tmp_path, "tcp", ()) as env:
        web = env.run("proxied")
        env.wait_resolvable(web)
        pid = web.pid
        with engine.paused():
            os.kill(pid, signal.SIGKILL)
            env.wait_gone("proxied")


@pytest.mark.long
def test_swarm_task_is_not_registered_with_its_ingress_address(nodes: Cluster, tmp_path: Path) -> None:
    with docker() as engine, running_agent(nodes, engine, tmp_path, ["--compose"]):
        engine.sandbox.run("ip", "address", "add", f"{HOST_ADDRESS}/32", "dev", "lo")
        engine.api.call("POST", "/swarm/init", {"ListenAddr": HOST_ADDRESS, "AdvertiseAddr": HOST_ADDRESS})
        engine.make_network("stack_net", Driver="overlay")
        container = {
            "Image": IMAGE,
            "Command": busybox.SLEEP_COMMAND,
            "Labels": {"com.docker.stack.namespace": "stack"},
        }
        service = {
            "Name": "stack_web",
            "TaskTemplate": {"ContainerSpec": container, "Networks": [{"Target": "stack_net"}]},
            "EndpointSpec": {"Ports": [{"TargetPort": 8080, "PublishedPort": 8080}]},
        }
        engine.api.call("POST", "/services/create", service)
        [instance] = wait_for_instances(nodes, "web", "stack")
        task = Container(engine, instance["meta"]["container.name"])
        assert instance["addresses"] == [task.address("stack_net")] != [task.address("ingress")]
        engine.api.call("DELETE", "/services/stack_web")
        wait_for_instances(nodes, "web", "stack", 0)
