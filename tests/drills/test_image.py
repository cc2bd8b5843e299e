"""The image, built from the unmodified Dockerfile by a real Docker, in the Compose example and in compose.yaml.

These tests are in one file because they share one build. Nothing is downloaded; see :mod:`harness.containers.image`.
The commands for the three nodes are taken from docs/deploy/docker.md.
"""

import json
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from discovery.cli.daemon import health
from harness.cluster.debian_hosts import code_blocks
from harness.cluster.dns_query import query_dns
from harness.cluster.light_drill import WIDE_LIMIT_FLAGS
from harness.cluster.nodes import bearer, request
from harness.cluster.requirements import require_tool
from harness.containers import image
from harness.containers.compose import (
    BUSYBOX,
    EXAMPLE,
    OUTSIDE_ADDRESS,
    OUTSIDE_NAME,
    DockerHost,
    SteadyRequests,
    docker_host,
)
from harness.containers.engines import podman
from harness.guides import commands
from harness.waiting import eventually

pytestmark = pytest.mark.long

PAGE = image.ROOT / "docs/deploy/docker.md"
NODES = ("n1", "n2", "n3")
TIMEOUT_S = 90
DRILL = "discovery drill"
SYSTEM = "discovery.system.svc.cluster.local."
EXAMPLE_API = "http://172.28.54.2:8500"
EXAMPLE_DNS = ("172.28.54.2", 53)
EXAMPLE_TTL_S = 60


def documented_commands() -> list[tuple[str, list[str]]]:
    """Return the commands of the page's "Three nodes on one host" section, each with its documented output."""
    return commands(PAGE.read_text(), "Three nodes on one host")


@pytest.fixture(scope="module")
def host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DockerHost]:
    folder = tmp_path_factory.mktemp("image") / "discovery"
    with docker_host(folder) as host:
        sdist(folder)
        yield host


def sdist(folder: Path) -> None:
    """Build the source distribution and unpack it into ``folder``."""
    command = [sys.executable, "-P", "-m", "build", "--no-isolation", "--sdist", "--outdir", f"{folder}.dist"]
    subprocess.run([*command, str(image.ROOT)], check=True, capture_output=True, timeout=100)
    (archive,) = Path(f"{folder}.dist").iterdir()
    shutil.unpack_archive(archive, folder.parent, filter="data")
    (unpacked,) = (path for path in folder.parent.iterdir() if path.name.startswith("discovery-"))
    unpacked.rename(folder)


# The example in docs/examples/compose


def addresses(host: DockerHost, project: str) -> list[str]:
    """Return the addresses of a project's ``web`` containers on the example's network."""
    networks = (container["NetworkSettings"]["Networks"] for container in host.containers(project, "web"))
    return sorted(network["discovery-apps"]["IPAddress"] for network in networks)


def host_names(host: DockerHost, project: str) -> set[str]:
    """Return the host names of a project's ``web`` containers, which are also their responses."""
    return {container["Config"]["Hostname"] for container in host.containers(project, "web")}


def wait_until_in_dns(host: DockerHost, project: str, count: int) -> None:
    expected, name = addresses(host, project), f"web.{project}.svc.cluster.local."
    assert len(expected) == count
    with host.inside():
        eventually(lambda: query_dns(EXAMPLE_DNS, name).addresses == sorted(expected), TIMEOUT_S, name)


def web_instances(host: DockerHost) -> list[dict[str, Any]]:
    with host.inside():
        return list(request(EXAMPLE_API, "GET", "/api/v1/namespaces/shop/services/web/instances").json()["instances"])


def wait_until_healthy(host: DockerHost, service: str) -> dict[str, Any]:
    (container,) = host.containers("shop", service)
    host.wait_until_healthy(container["Id"], TIMEOUT_S)
    return host.inspect(container["Id"])


class TestComposeExample:
    @pytest.fixture(scope="class", params=["plugin", "standalone-1.29"])
    @staticmethod
    def example(request: pytest.FixtureRequest, host: DockerHost) -> Iterator[DockerHost]:
        """Start the example with one command, which also builds the image."""
        if request.param != "plugin":
            host.compose = require_tool("docker-compose", "docker-compose")
        host.shell("docker compose up --detach", EXAMPLE)
        wait_until_in_dns(host, "shop", 1)
        yield host
        host.shell("docker compose down --volumes --remove-orphans --timeout 0", EXAMPLE)
        host.compose = "docker compose"

    def test_containers_resolve_each_other_and_outside_names(self, example: DockerHost) -> None:
        (client,) = example.containers("shop", "client")
        (name,) = host_names(example, "shop")
        eventually(lambda: name in example.shell(f"docker logs {client['Id']}"), TIMEOUT_S, "a response in the log")
        assert example.shell(f"docker exec {client['Id']} wget -q -O - http://web.shop:8080/") == f"{name}\n"
        assert OUTSIDE_ADDRESS in example.shell(f"docker exec {client['Id']} nslookup {OUTSIDE_NAME}").split()
        assert [[port["port"] for port in instance["ports"]] for instance in web_instances(example)] == [[8080]]
        assert name in example.shell(
            "docker compose exec -T discovery discovery instances web --namespace shop", EXAMPLE
        )

    def test_only_the_agent_has_the_socket_and_no_daemon_has_capabilities(self, example: DockerHost) -> None:
        for service, user, has_socket in (("discovery", "65532", False), ("agent", "0", True)):
            (container,) = example.containers("shop", service)
            process = Path(f"/proc/{container['State']['Pid']}")
            assert re.search(rf"^Uid:\s+{user}\s", (process / "status").read_text(), re.M)
            assert re.search(r"^CapEff:\s+0+$", (process / "status").read_text(), re.M)
            assert (process / "root/var/run/docker.sock").exists() == has_socket
            assert not container["HostConfig"]["PortBindings"]

    def test_run_scale_and_agent_recreation_fail_no_request(
        self, example: DockerHost, print_result: Callable[[str], None]
    ) -> None:
        requests = SteadyRequests(example)
        # This one-off container passes its health check, but it must not get the service's requests.
        one_off = "sh -c 'mkdir -p /www && echo one-off >/www/index.html && exec httpd -f -p 8080 -h /www'"
        example.shell(f"docker compose run --detach --name one-off web {one_off}", EXAMPLE)
        example.wait_until_healthy("one-off", TIMEOUT_S)

        example.shell("docker compose up --detach --scale web=3 web", EXAMPLE)
        wait_until_in_dns(example, "shop", 3)
        requests.wait_for_more()
        before = {instance["id"]: instance["created_revision"] for instance in web_instances(example)}

        (old_agent,) = example.containers("shop", "agent")
        example.shell("docker compose up --detach --force-recreate --no-deps agent", EXAMPLE)
        agent = wait_until_healthy(example, "agent")
        assert agent["Id"] != old_agent["Id"]
        assert re.match(r"http://127.0.0.1:8501: 200 ", agent["State"]["Health"]["Log"][-1]["Output"])
        assert "not registered: instance id" not in example.shell(f"docker logs {agent['Id']} 2>&1")
        if example.compose != "docker compose":  # once is enough: outlive the leases of the old agent
            time.sleep(EXAMPLE_TTL_S)
        requests.wait_for_more()

        assert {instance["id"]: instance["created_revision"] for instance in web_instances(example)} == before
        assert before.keys() == host_names(example, "shop")
        responses = requests.responses()
        assert set(responses) <= host_names(example, "shop")
        print_result(f"{len(responses)} requests, none failed, to {len(set(responses))} of 3 containers")
        example.shell("docker rm --force one-off")

    def test_second_project_is_reachable_under_its_own_namespace(self, example: DockerHost) -> None:
        """Both projects have a service ``web`` on one network, which Docker's own DNS would mix up."""
        example.shell("docker compose up --detach", f"{EXAMPLE}/second-project")
        wait_until_in_dns(example, "billing", 1)
        (client,), (other,) = example.containers("shop", "client"), example.containers("billing", "web")
        for container, name, project in (
            (client, "web.billing", "billing"),
            (client, "web", "shop"),
            (other, "web.shop", "shop"),
            (other, "web", "billing"),
        ):
            loop = f"for i in $(seq 10); do wget -q -O - http://{name}:8080/ || exit 1; done"
            responses = example.shell(f"docker exec {container['Id']} sh -c '{loop}'").split()
            assert len(responses) == 10
            assert set(responses) <= host_names(example, project)
        example.shell("docker compose down --timeout 0", f"{EXAMPLE}/second-project")


# The three nodes of compose.yaml


@pytest.fixture(scope="module")
def deployed(host: DockerHost) -> DockerHost:
    for command, _ in documented_commands():
        if command.startswith("docker exec"):  # a node that just started may still be waiting for its peers
            eventually(lambda c=command: (host.shell(c),), TIMEOUT_S, command)  # type: ignore[misc]
        elif not command.startswith(DRILL):
            host.shell(command)
    return host


def is_healthy(host: DockerHost, node: str) -> bool:
    """Return whether a node of compose.yaml is ready and has contact with all members."""
    url = f"http://172.28.53.1{node[1]}:8500"
    with host.inside():
        members = request(url, "GET", "/api/v1/cluster").json()["members"]
        ready = request(url, "GET", "/readyz").status == 200
    return ready and len(members) == len(NODES) and all(member["alive"] for member in members)


def test_documented_commands_build_start_and_query_three_nodes(deployed: DockerHost) -> None:
    for command, expected in documented_commands():
        if not command.startswith(DRILL):
            assert not expected or deployed.outputs[command].splitlines() == expected
    status = "docker exec discovery-n1 discovery status --server http://172.28.53.11:8500 || true"
    assert "n1" in eventually(lambda: deployed.shell(status), TIMEOUT_S, "the status of n1")


def test_lookup_in_compose_file_and_outside_names_resolve(deployed: DockerHost) -> None:
    (command,) = re.findall(r"^# +(docker run .*)$", (deployed.folder / "compose.yaml").read_text(), re.M)
    eventually(lambda: deployed.shell(command).split().count("172.28.53.11") == 1, TIMEOUT_S, command)
    assert OUTSIDE_ADDRESS in deployed.shell(f"{command.rpartition(' ')[0]} {OUTSIDE_NAME}").split()


def test_node_accepts_its_id_and_container_name_as_host(deployed: DockerHost) -> None:
    urls = "http://n1:8500/metrics http://discovery-n1:8500/api/v1/namespaces"
    output = deployed.shell(f"docker run --rm --network discovery {BUSYBOX} wget -q -O - {urls}")
    assert "discovery_raft_" in output
    assert '{"namespaces":' in output


def test_image_runs_unprivileged_with_read_only_root(deployed: DockerHost) -> None:
    config = json.loads(deployed.shell("docker image inspect discovery"))[0]["Config"]
    assert config["User"] == "65532:65532"
    assert list(config["Volumes"]) == ["/var/lib/discovery"]
    assert config["Entrypoint"] == ["discovery"]
    assert config["StopSignal"] == "SIGTERM"
    assert config["Healthcheck"]["Test"] == ["CMD", "discovery", "health", "--container"]
    assert set(config["ExposedPorts"]) == {"53/udp", "53/tcp", "8300/tcp", "8500/tcp"}
    for node in NODES:
        container = deployed.inspect(f"discovery-{node}")
        assert container["HostConfig"]["ReadonlyRootfs"]
        status = Path(f"/proc/{container['State']['Pid']}/status").read_text()
        assert re.search(r"^Uid:\s+65532\s+65532\s+65532", status, re.M)
        assert re.search(r"^CapEff:\s+0+$", status, re.M), "port 53 must need no capability"
        assert re.search(r"^NSpid:\s+\d+\s+1$", status, re.M), "the supervisor must be PID 1"


def test_health_check_suits_edge_sync_and_custom_data_directory(deployed: DockerHost) -> None:
    """The example covers the agent. None of these can reach its peer, which is no reason to restart it."""
    commands = {
        "edge": ("edge --follow http://127.0.0.1:9 --dns-workers 1 --data-dir /dev/shm/edge", "127.0.0.1:8500: 200"),
        "sync": ("sync kubernetes --api http://127.0.0.1:9 --listen :8501", "127.0.0.1:8501: 200"),
    }
    for name, (command, _) in commands.items():
        deployed.shell(f"docker run --detach --name {name} --network none --init --read-only discovery {command}")
    for name, (_, expected) in commands.items():
        check = f"docker exec {name} discovery health --container"
        assert expected in eventually(lambda c=check: deployed.shell(c), TIMEOUT_S, check)  # type: ignore[misc]
    deployed.shell(f"docker rm --force {' '.join(commands)}")


def test_health_check_has_time_to_start_on_a_busy_host(deployed: DockerHost) -> None:
    """The check limits its own request. Docker's limit also covers the start of Python, which needs CPU time."""
    config = json.loads(deployed.shell("docker image inspect discovery"))[0]["Config"]
    assert config["Healthcheck"]["Timeout"] / 1e9 - health.TIMEOUT_S >= 20
    trace = deployed.shell("docker exec --env PYTHONVERBOSE=1 discovery-n1 discovery health --help 2>&1")
    loaded = re.findall(r"^# code object from '?([^'\n]+)", trace, re.M)
    assert loaded
    assert [path for path in loaded if not path.endswith(".pyc")] == [], "these are compiled at every start"


def test_health_check_distinguishes_running_node_from_none(deployed: DockerHost) -> None:
    """Docker runs ``discovery health`` inside the container every ten seconds."""
    for node in NODES:
        deployed.wait_until_healthy(f"discovery-{node}", TIMEOUT_S)
    assert re.fullmatch(
        r"http://172.28.53.11:8500: 200 .*\n?", deployed.shell("docker exec discovery-n1 discovery health")
    )
    output = deployed.shell("docker run --rm discovery health 2>&1; echo $?")
    assert output.splitlines()[-1] == "1"
    assert "no node is running on the data directory /var/lib/discovery" in output


def test_stopped_container_drains_and_keeps_its_data(deployed: DockerHost) -> None:
    put = "docker exec discovery-n2 discovery kv put durable value --server http://172.28.53.12:8500"
    get = "docker exec discovery-n2 discovery kv get durable --server http://172.28.53.12:8500 || true"
    deployed.shell(put)
    deployed.shell("docker stop --time 60 discovery-n2")
    state = deployed.inspect("discovery-n2")["State"]
    assert (state["ExitCode"], state["OOMKilled"], state["Status"]) == (0, False, "exited")
    assert "draining" in deployed.shell("docker logs discovery-n2 2>&1")
    address = deployed.shell(f"docker run --rm --network discovery {BUSYBOX} ip -4 address show eth0")
    assert re.search(r"inet 172\.28\.53\.(12[89]|1[3-9]\d|2\d\d)/", address), "it must not take a node's address"
    deployed.shell("docker start discovery-n2")
    eventually(lambda: deployed.shell(get).strip() == "value", TIMEOUT_S, "n2 to return the key")


def test_leader_container_kill_loses_no_write_or_answer(
    deployed: DockerHost, print_result: Callable[[str], None]
) -> None:
    (command,) = (command for command, _ in documented_commands() if command.startswith(DRILL))
    for node in NODES:  # a drill requires a healthy cluster
        eventually(lambda n=node: is_healthy(deployed, n), TIMEOUT_S, f"{node} to be healthy")  # type: ignore[misc]
    print_result(deployed.shell(" ".join([command, *WIDE_LIMIT_FLAGS])).strip().replace("\n", "\n    "))
    report = json.loads((deployed.folder / "drill.json").read_text())
    (result,) = report["results"]
    measures = {measure["key"]: measure["value"] for measure in result["measures"]}
    assert result["verdict"] == "passed"
    assert [measures[key] for key in ("lost_writes", "risen_writes", "wrong_answers", "false_evictions")] == [0] * 4
    assert {f"dns_gap.{node}" for node in NODES} <= measures.keys()
    assert report["writes"] > 100


def test_documented_three_host_command_bootstraps_cluster(deployed: DockerHost) -> None:
    """This machine plays all three hosts of the page by holding all of their addresses."""
    hosts = {node: f"10.0.0.{node[1]}" for node in NODES}
    match = re.search(r"^docker run --detach (?:.*\\\n)+.*$", PAGE.read_text().partition("## Three hosts")[2], re.M)
    assert match
    for node, address in hosts.items():
        deployed.engine.sandbox.run("ip", "address", "add", f"{address}/32", "dev", "lo")
        command = re.sub(r"(?<!n1=)(?<!n2=)(?<!n3=)10\.0\.0\.1:", f"{address}:", match[0])
        command = command.replace("--dns-advertise 10.0.0.1", f"--dns-advertise {address}").replace(
            "--id n1", f"--id {node}"
        )
        command = command.replace("--name discovery", f"--name host-{node}").replace(
            "--volume discovery:", f"--volume host-{node}:"
        )
        deployed.shell(command.replace("/etc/discovery/secret:", f"{deployed.folder}/cluster-secret:"))
    with deployed.inside():
        for address in hosts.values():
            url = f"http://{address}:8500"
            eventually(lambda u=url: request(u, "GET", "/readyz").status == 200, TIMEOUT_S, url)  # type: ignore[misc]
            eventually(
                lambda a=address: query_dns((a, 53), SYSTEM).addresses == sorted(hosts.values()), TIMEOUT_S, SYSTEM
            )  # type: ignore[misc]

    (tokens,) = code_blocks("deploy/docker.md", "Create tokens")
    (check,) = code_blocks("deploy/docker.md", "Upgrade")
    deployed.shell(f"set -e\n{tokens}".replace("discovery discovery", "host-n1 discovery"))
    check = f"export DISCOVERY_TOKEN=$(cat operator.token); {check}".replace("discovery discovery", "host-n1 discovery")
    eventually(lambda: "healthy" in deployed.shell(check), TIMEOUT_S, check)
    path = "/api/v1/namespaces/default/services/web/instances/web-0"
    web = bearer((deployed.folder / "web.token").read_text().strip())
    with deployed.inside():
        assert request("http://10.0.0.2:8500", "PUT", path, {"addresses": ["10.0.0.9"]}).status == 401
        assert request("http://10.0.0.2:8500", "PUT", path, {"addresses": ["10.0.0.9"]}, headers=web).status == 201
    deployed.shell(f"docker rm --force {' '.join(f'host-{node}' for node in NODES)}")


def test_compose_builds_a_missing_image_once_for_all_nodes(deployed: DockerHost) -> None:
    output = deployed.shell("DISCOVERY_IMAGE=missing docker compose up --detach 2>&1")
    assert output.count("Successfully tagged missing:latest") == 1
    assert {deployed.inspect(f"discovery-{node}")["Config"]["Image"] for node in NODES} == {"missing"}


def test_podman_builds_and_runs_the_same_image() -> None:
    image.require_wheels()
    with podman() as engine:
        engine.import_image(image.BASE, image.base_image())
        build = ["build", "--network=none", "--format", "docker"]
        engine.command(*build, "--tag", "discovery", str(image.ROOT))
        run = ["run", "--detach", "--name", "node", "--read-only", "--cap-drop", "ALL"]
        run += ["--sysctl", "net.ipv4.ip_unprivileged_port_start=53", "--volume", "node:/var/lib/discovery"]
        engine.command(*run, "discovery", "serve", "--dns", "127.0.0.1:53")
        eventually(lambda: "ready id=n1" in engine.command("logs", "node"), TIMEOUT_S, "the node's ready line")
        engine.command("healthcheck", "run", "node")
        engine.command("stop", "--time", "60", "node")
        (state,) = json.loads(engine.command("inspect", "node"))
        assert state["State"]["ExitCode"] == 0
