"""The node image, built from the unmodified Dockerfile by a real Docker and run as the nodes of compose.yaml.

Nothing is downloaded; see :mod:`harness.containers.image`. The commands are taken from docs/deploy/docker.md.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from harness.cluster.dns_query import query_dns
from harness.cluster.hosts import in_namespace
from harness.cluster.light_drill import WIDE_LIMIT_FLAGS
from harness.cluster.nodes import eventually, request
from harness.cluster.requirements import require_tool
from harness.containers import image
from harness.containers.engines import Docker, podman, require_docker
from harness.containers.sandbox import open_sandbox

pytestmark = pytest.mark.system

PAGE = image.ROOT / "docs/deploy/docker.md"
NODES = ("n1", "n2", "n3")
TIMEOUT_S = 90
DRILL = "discovery drill"
SYSTEM = "discovery.system.svc.cluster.local."


def documented_commands() -> list[tuple[str, list[str]]]:
    """Return the commands of the page's "Three nodes on one host" section, each with its documented output."""
    text = PAGE.read_text().partition("## Three nodes on one host")[2]
    block = re.search(r"^```console\n(.*?)^```$", text, re.M | re.S)
    assert block
    steps: list[tuple[str, list[str]]] = []
    for line in block[1].splitlines():
        if line.startswith("$ "):
            steps.append((line[2:], []))
        else:
            steps[-1][1].append(line)
    return steps


class Deployment:
    """An unpacked source distribution, and a Docker engine to run commands against."""

    def __init__(self, engine: Docker, folder: Path) -> None:
        self.engine, self.folder = engine, folder
        self.outputs: dict[str, str] = {}
        # Debian packages the standalone docker-compose, which reads the same file as the plugin.
        self.compose = "docker compose" if self._has_plugin() else require_tool("docker-compose", "docker-compose")
        self.environment = os.environ | {
            "DOCKER_HOST": engine.url,
            "DOCKER_BUILDKIT": "0",
            "COMPOSE_PROJECT_NAME": "discovery",
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        }

    def _has_plugin(self) -> bool:
        return subprocess.run(["docker", "compose", "version"], capture_output=True, check=False).returncode == 0

    def shell(self, command: str) -> str:
        """Run a shell command in the folder and sandbox, and return its output. Raises :class:`OSError` if it fails."""
        local_command = command.replace("docker compose", self.compose).replace(
            "docker build", f"docker build --network=none --build-arg BASE={image.BASE}"
        )
        arguments = [*self.engine.sandbox.prefix, "sh", "-c", f"cd {self.folder} && {local_command}"]
        process = subprocess.run(
            arguments, env=self.environment, capture_output=True, text=True, timeout=300, check=False
        )
        if process.returncode:
            raise OSError(f"{command}:\n{process.stdout}{process.stderr}")
        self.outputs[command] = process.stdout
        return process.stdout

    def inspect(self, name: str) -> dict[str, Any]:
        (inspection,) = json.loads(self.shell(f"docker inspect {name}"))
        return dict(inspection)

    def health(self, node: str) -> str:
        return str(self.inspect(f"discovery-{node}")["State"]["Health"]["Status"])

    def is_healthy(self, node: str) -> bool:
        """Return whether a node of compose.yaml is ready and has contact with all members."""
        url = f"http://172.28.53.1{node[1]}:8500"
        with in_namespace(f"/proc/{self.engine.sandbox.holder_pid}/ns/net"):
            members = request(url, "GET", "/api/v1/cluster").json()["members"]
            ready = request(url, "GET", "/readyz").status == 200
        return ready and len(members) == len(NODES) and all(member["alive"] for member in members)

    def status(self, node: str) -> str:
        """Return the output of ``discovery status`` inside a node's container, ignoring its exit code."""
        command = f"docker exec discovery-{node} discovery status --server http://172.28.53.1{node[1]}:8500 || true"
        return self.shell(command)


@pytest.fixture(scope="module")
def deployed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    require_docker()
    image.require_wheels()
    folder = tmp_path_factory.mktemp("image") / "discovery"
    sdist(folder)
    with open_sandbox() as sandbox:
        (sandbox.folder / "data").mkdir()
        # the build creates thousands of small files
        sandbox.run("mount", "-t", "tmpfs", "tmpfs", f"{sandbox.folder}/data")
        engine = Docker(sandbox, ["--cgroup-parent", f"/{sandbox.name}"])
        engine.start()
        engine.import_image(image.BASE, image.base_image())
        deployment = Deployment(engine, folder)
        for command, _ in documented_commands():
            if command.startswith("docker exec"):  # a node that just started may still be waiting for its peers
                eventually(lambda c=command: (deployment.shell(c),), TIMEOUT_S, command)  # type: ignore[misc]
            elif not command.startswith(DRILL):
                deployment.shell(command)
        yield deployment


def sdist(folder: Path) -> None:
    """Build the source distribution and unpack it into ``folder``."""
    command = [sys.executable, "-P", "-m", "build", "--no-isolation", "--sdist", "--outdir", f"{folder}.dist"]
    subprocess.run([*command, str(image.ROOT)], check=True, capture_output=True, timeout=100)
    (archive,) = Path(f"{folder}.dist").iterdir()
    shutil.unpack_archive(archive, folder.parent, filter="data")
    (unpacked,) = (path for path in folder.parent.iterdir() if path.name.startswith("discovery-"))
    unpacked.rename(folder)


@pytest.mark.timeout(400)
def test_documented_commands_build_start_and_query_three_nodes(deployed: Deployment) -> None:
    for command, expected in documented_commands():
        if not command.startswith(DRILL):
            assert not expected or deployed.outputs[command].splitlines() == expected
    assert "n1" in eventually(lambda: deployed.status("n1"), TIMEOUT_S, "the status of n1")


@pytest.mark.timeout(400)
def test_image_runs_unprivileged_with_read_only_root(deployed: Deployment) -> None:
    config = deployed.inspect("discovery")["Config"]
    assert config["User"] == "65532:65532"
    assert list(config["Volumes"]) == ["/var/lib/discovery"]
    assert config["Entrypoint"] == ["discovery"]
    assert config["StopSignal"] == "SIGTERM"
    assert config["Healthcheck"]["Test"] == ["CMD", "discovery", "health"]
    assert set(config["ExposedPorts"]) == {"53/udp", "53/tcp", "8300/tcp", "8500/tcp"}
    for node in NODES:
        container = deployed.inspect(f"discovery-{node}")
        assert container["HostConfig"]["ReadonlyRootfs"]
        status = Path(f"/proc/{container['State']['Pid']}/status").read_text()
        assert re.search(r"^Uid:\s+65532\s+65532\s+65532", status, re.M)
        assert re.search(r"^CapEff:\s+0+$", status, re.M), "port 53 must need no capability"
        assert re.search(r"^NSpid:\s+\d+\s+1$", status, re.M), "the supervisor must be PID 1"


@pytest.mark.timeout(400)
def test_stopped_container_drains_and_keeps_its_data(deployed: Deployment) -> None:
    put = "docker exec discovery-n2 discovery kv put durable value --server http://172.28.53.12:8500"
    get = "docker exec discovery-n2 discovery kv get durable --server http://172.28.53.12:8500 || true"
    deployed.shell(put)
    deployed.shell("docker stop --time 60 discovery-n2")
    state = deployed.inspect("discovery-n2")["State"]
    assert (state["ExitCode"], state["OOMKilled"], state["Status"]) == (0, False, "exited")
    assert "draining" in deployed.shell("docker logs discovery-n2 2>&1")
    deployed.shell("docker start discovery-n2")
    eventually(lambda: deployed.shell(get).strip() == "value", TIMEOUT_S, "n2 to return the key")


@pytest.mark.timeout(400)
def test_leader_container_kill_loses_no_write_or_answer(
    deployed: Deployment, print_result: Callable[[str], None]
) -> None:
    (command,) = (command for command, _ in documented_commands() if command.startswith(DRILL))
    for node in NODES:  # a drill requires a healthy cluster
        eventually(lambda n=node: deployed.is_healthy(n), TIMEOUT_S, f"{node} to be healthy")  # type: ignore[misc]
    print_result(deployed.shell(" ".join([command, *WIDE_LIMIT_FLAGS])).strip().replace("\n", "\n    "))
    report = json.loads((deployed.folder / "drill.json").read_text())
    (result,) = report["results"]
    measures = {measure["key"]: measure["value"] for measure in result["measures"]}
    assert result["verdict"] == "passed"
    assert [measures[key] for key in ("lost_writes", "risen_writes", "wrong_answers", "false_evictions")] == [0] * 4
    assert {f"dns_gap.{node}" for node in NODES} <= measures.keys()
    assert report["writes"] > 100


@pytest.mark.timeout(400)
def test_documented_three_host_command_bootstraps_cluster(deployed: Deployment) -> None:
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
    with in_namespace(f"/proc/{deployed.engine.sandbox.holder_pid}/ns/net"):
        for address in hosts.values():
            url = f"http://{address}:8500"
            eventually(lambda u=url: request(u, "GET", "/readyz").status == 200, TIMEOUT_S, url)  # type: ignore[misc]
            eventually(
                lambda a=address: query_dns((a, 53), SYSTEM).addresses == sorted(hosts.values()), TIMEOUT_S, SYSTEM
            )  # type: ignore[misc]


@pytest.mark.timeout(400)
def test_health_check_distinguishes_running_node_from_none(deployed: Deployment) -> None:
    """Docker runs ``discovery health`` inside the container every ten seconds."""
    for node in NODES:
        eventually(lambda n=node: deployed.health(n) == "healthy", TIMEOUT_S, f"the health of {node}")  # type: ignore[misc]
    assert re.fullmatch(
        r"http://172.28.53.11:8500: 200 .*\n?", deployed.shell("docker exec discovery-n1 discovery health")
    )
    output = deployed.shell("docker run --rm discovery health 2>&1; echo $?")
    assert output.splitlines()[-1] == "1"
    assert "no node is running on the data directory /var/lib/discovery" in output


@pytest.mark.long
@pytest.mark.timeout(400)
def test_podman_builds_and_runs_the_same_image() -> None:
    image.require_wheels()
    with podman() as engine:
        engine.import_image(image.BASE, image.base_image())
        build = ["build", "--network=none", "--format", "docker", "--build-arg", f"BASE={image.BASE}"]
        engine.command(*build, "--tag", "discovery", str(image.ROOT))
        run = ["run", "--detach", "--name", "node", "--read-only", "--cap-drop", "ALL"]
        run += ["--sysctl", "net.ipv4.ip_unprivileged_port_start=53", "--volume", "node:/var/lib/discovery"]
        engine.command(*run, "discovery", "serve", "--dns", "127.0.0.1:53")
        eventually(lambda: "ready id=n1" in engine.command("logs", "node"), TIMEOUT_S, "the node's ready line")
        engine.command("healthcheck", "run", "node")
        engine.command("stop", "--time", "60", "node")
        (state,) = json.loads(engine.command("inspect", "node"))
        assert state["State"]["ExitCode"] == 0
