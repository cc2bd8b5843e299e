"""The image, built by a real Docker from the Dockerfile as it stands, as the three nodes of compose.yaml.

Nothing is fetched: see :mod:`harness.containers.image`. What is typed is what docs/deploy/docker.md says to type.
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
from harness.cluster.nodes import eventually, request
from harness.cluster.requirements import require_tool
from harness.containers import image
from harness.containers.engines import Docker, podman, require_docker
from harness.containers.sandbox import open_sandbox

PAGE = image.ROOT / "docs/deploy/docker.md"
NODES = ("n1", "n2", "n3")
PATIENCE_S = 90
DRILL = "discovery drill"
SYSTEM = "discovery.system.svc.cluster.local."


def typed() -> list[tuple[str, list[str]]]:
    """What the page says to type to have three nodes on one host, each with the lines it shows."""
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
    """A folder as it comes out of the source distribution, and a Docker to type commands at."""

    def __init__(self, engine: Docker, folder: Path) -> None:
        self.engine, self.folder = engine, folder
        self.said: dict[str, str] = {}
        # Debian's package has the compose of before it became a plugin; it reads the same file.
        self.compose = "docker compose" if self._has_plugin() else require_tool("docker-compose", "docker-compose")
        self.environment = os.environ | {
            "DOCKER_HOST": engine.url,
            "DOCKER_BUILDKIT": "0",
            "COMPOSE_PROJECT_NAME": "discovery",
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        }

    def _has_plugin(self) -> bool:
        return subprocess.run(["docker", "compose", "version"], capture_output=True, check=False).returncode == 0

    def type(self, command: str) -> str:
        """Type a command in the folder, beside the engine; what it printed. Raises :class:`OSError` when it fails."""
        here = command.replace("docker compose", self.compose).replace(
            "docker build", f"docker build --network=none --build-arg BASE={image.BASE}"
        )
        line = [*self.engine.sandbox.prefix, "sh", "-c", f"cd {self.folder} && {here}"]
        done = subprocess.run(line, env=self.environment, capture_output=True, text=True, timeout=300, check=False)
        if done.returncode:
            raise OSError(f"{command}:\n{done.stdout}{done.stderr}")
        self.said[command] = done.stdout
        return done.stdout

    def inspect(self, name: str) -> dict[str, Any]:
        (found,) = json.loads(self.type(f"docker inspect {name}"))
        return dict(found)

    def health(self, node: str) -> str:
        return str(self.inspect(f"discovery-{node}")["State"]["Health"]["Status"])

    def in_step(self, node: str) -> bool:
        """Whether a node of compose.yaml is ready and hears from all."""
        url = f"http://172.28.53.1{node[1]}:8500"
        with in_namespace(f"/proc/{self.engine.sandbox.holder_pid}/ns/net"):
            members = request(url, "GET", "/api/v1/cluster").json()["members"]
            ready = request(url, "GET", "/readyz").status == 200
        return ready and len(members) == len(NODES) and all(member["alive"] for member in members)

    def status(self, node: str) -> str:
        """``discovery status`` within a node's container; empty while it does not say that all is well."""
        ask = f"docker exec discovery-{node} discovery status --server http://172.28.53.1{node[1]}:8500 || true"
        return self.type(ask)


@pytest.fixture(scope="module")
def deployed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    require_docker()
    image.require_wheels()
    folder = tmp_path_factory.mktemp("image") / "discovery"
    sdist(folder)
    with open_sandbox() as place:
        (place.folder / "data").mkdir()
        place.run("mount", "-t", "tmpfs", "tmpfs", f"{place.folder}/data")  # thousands of small files come and go
        engine = Docker(place, ["--cgroup-parent", f"/{place.name}"])
        engine.start()
        engine.import_image(image.BASE, image.base_image())
        deployment = Deployment(engine, folder)
        for command, _ in typed():
            if command.startswith("docker exec"):  # who has just started may be waiting for the others
                eventually(lambda c=command: (deployment.type(c),), PATIENCE_S, command)  # type: ignore[misc]
            elif not command.startswith(DRILL):
                deployment.type(command)
        yield deployment


def sdist(folder: Path) -> None:
    """The unpacked source distribution."""
    line = [sys.executable, "-P", "-m", "build", "--no-isolation", "--sdist", "--outdir", f"{folder}.dist"]
    subprocess.run([*line, str(image.ROOT)], check=True, capture_output=True, timeout=100)
    (archive,) = Path(f"{folder}.dist").iterdir()
    shutil.unpack_archive(archive, folder.parent, filter="data")
    (unpacked,) = (path for path in folder.parent.iterdir() if path.name.startswith("discovery-"))
    unpacked.rename(folder)


@pytest.mark.timeout(400)
def test_the_commands_of_the_page_build_start_and_ask_three_nodes(deployed: Deployment) -> None:
    for command, shown in typed():
        if not command.startswith(DRILL):
            assert not shown or deployed.said[command].splitlines() == shown
    assert "n1" in eventually(lambda: deployed.status("n1"), PATIENCE_S, "the status of n1")


@pytest.mark.timeout(400)
def test_the_image_runs_as_nobody_on_a_root_that_cannot_be_written(deployed: Deployment) -> None:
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
        assert re.search(r"^CapEff:\s+0+$", status, re.M), "port 53 needs no right"
        assert re.search(r"^NSpid:\s+\d+\s+1$", status, re.M), "the supervisor is the first process"


@pytest.mark.timeout(400)
def test_a_stopped_container_drains_and_comes_back_with_its_data(deployed: Deployment) -> None:
    put = "docker exec discovery-n2 discovery kv put kept value --server http://172.28.53.12:8500"
    get = "docker exec discovery-n2 discovery kv get kept --server http://172.28.53.12:8500 || true"
    deployed.type(put)
    deployed.type("docker stop --time 60 discovery-n2")
    state = deployed.inspect("discovery-n2")["State"]
    assert (state["ExitCode"], state["OOMKilled"], state["Status"]) == (0, False, "exited")
    assert "draining" in deployed.type("docker logs discovery-n2 2>&1")
    deployed.type("docker start discovery-n2")
    eventually(lambda: deployed.type(get).strip() == "value", PATIENCE_S, "what n2 kept")


@pytest.mark.timeout(400)
def test_the_leaders_container_is_killed_and_nobody_loses_a_write_or_an_answer(
    deployed: Deployment, say: Callable[[str], None]
) -> None:
    (command,) = (command for command, _ in typed() if command.startswith(DRILL))
    for node in NODES:  # a drill begins with nothing less
        eventually(lambda n=node: deployed.in_step(n), PATIENCE_S, f"{node} in step")  # type: ignore[misc]
    say(deployed.type(command).strip().replace("\n", "\n    "))
    report = json.loads((deployed.folder / "drill.json").read_text())
    (result,) = report["results"]
    measures = {measure["key"]: measure["value"] for measure in result["measures"]}
    assert result["verdict"] == "passed"
    assert [measures[key] for key in ("lost_writes", "risen_writes", "wrong_answers", "false_evictions")] == [0] * 4
    assert {f"dns_gap.{node}" for node in NODES} <= measures.keys()
    assert report["writes"] > 100


@pytest.mark.timeout(400)
def test_the_line_for_three_hosts_founds_a_cluster_whose_nodes_advertise_their_hosts(deployed: Deployment) -> None:
    """All three hosts of the page are this one, which has the addresses of all."""
    hosts = {node: f"10.0.0.{node[1]}" for node in NODES}
    line = re.search(r"^docker run --detach (?:.*\\\n)+.*$", PAGE.read_text().partition("## Three hosts")[2], re.M)
    assert line
    for node, address in hosts.items():
        deployed.engine.sandbox.run("ip", "address", "add", f"{address}/32", "dev", "lo")
        told = re.sub(r"(?<!n1=)(?<!n2=)(?<!n3=)10\.0\.0\.1:", f"{address}:", line[0])
        told = told.replace("--dns-advertise 10.0.0.1", f"--dns-advertise {address}").replace("--id n1", f"--id {node}")
        told = told.replace("--name discovery", f"--name host-{node}").replace(
            "--volume discovery:", f"--volume host-{node}:"
        )
        deployed.type(told.replace("/etc/discovery/secret:", f"{deployed.folder}/cluster-secret:"))
    with in_namespace(f"/proc/{deployed.engine.sandbox.holder_pid}/ns/net"):
        for address in hosts.values():
            url = f"http://{address}:8500"
            eventually(lambda u=url: request(u, "GET", "/readyz").status == 200, PATIENCE_S, url)  # type: ignore[misc]
            eventually(
                lambda a=address: query_dns((a, 53), SYSTEM).addresses == sorted(hosts.values()), PATIENCE_S, SYSTEM
            )  # type: ignore[misc]


@pytest.mark.timeout(400)
def test_the_health_check_tells_a_node_that_lives_from_none(deployed: Deployment) -> None:
    """``discovery health`` within the container, as Docker asks it every ten seconds."""
    for node in NODES:
        eventually(lambda n=node: deployed.health(n) == "healthy", PATIENCE_S, f"the health of {node}")  # type: ignore[misc]
    assert re.fullmatch(
        r"http://172.28.53.11:8500: 200 .*\n?", deployed.type("docker exec discovery-n1 discovery health")
    )
    asked = deployed.type("docker run --rm discovery health 2>&1; echo $?")
    assert asked.splitlines()[-1] == "1"
    assert "no node runs on the data directory /var/lib/discovery" in asked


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
        eventually(lambda: "ready id=n1" in engine.command("logs", "node"), PATIENCE_S, "a node that serves")
        engine.command("healthcheck", "run", "node")
        engine.command("stop", "--time", "60", "node")
        (state,) = json.loads(engine.command("inspect", "node"))
        assert state["State"]["ExitCode"] == 0
