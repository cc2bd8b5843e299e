"""The unmodified example in docs/examples/compose/multi-host, on two Docker hosts that follow a node on a third."""

import contextlib
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.cluster.dns_query import query_dns
from harness.cluster.setup_hosts import Machine, machines
from harness.containers import image
from harness.containers.compose import EXAMPLE, OUTSIDE_ADDRESS, OUTSIDE_NAME, DockerHost, SteadyRequests, docker_host
from harness.waiting import eventually

pytestmark = [pytest.mark.system, pytest.mark.long, pytest.mark.timeout(900)]

DIRECTORY = f"{EXAMPLE}/multi-host"
GUIDE = image.ROOT / "docs/deploy/docker.md"
TIMEOUT_S = 120


@pytest.fixture
def site(tmp_path: Path) -> Iterator[tuple[Machine, dict[str, DockerHost]]]:
    """Yield a machine for the node, and two Docker hosts by address, each with its own copy of the source tree."""
    with (
        machines(tmp_path / "machines", ["n1", "worker-1", "worker-2"]) as (node, *others),
        contextlib.ExitStack() as stack,
    ):
        workers = {}
        for machine in others:
            folder = tmp_path / machine.name
            ignored = shutil.ignore_patterns(".?*cache", ".git", ".venv", ".clients", ".wheels", "tests", "__pycache__")
            shutil.copytree(image.ROOT, folder, symlinks=True, ignore=ignored)
            with (folder / DIRECTORY / ".env").open("a") as file:
                file.write(f"HOST_NAME={machine.name}\nHOST_ADDRESS={machine.address}\n")
            workers[machine.address] = stack.enter_context(docker_host(folder, machine.network.names[machine.number]))
        yield node, workers


def start(node: Machine, workers: dict[str, DockerHost], nodes: str, setup: str) -> None:
    """Run ``setup`` and the guide's commands for tokens on the node, and start the project on the workers."""
    block = re.search(r"^```sh\n(install -d .*?)^```$", GUIDE.read_text(), re.M | re.S)
    assert block
    node.output(f"set -e\nmkdir secrets\n{setup}\n{block[1]}")
    for worker in workers.values():
        shutil.copytree(node.folder / "home/secrets", worker.folder / DIRECTORY / "secrets")
        worker.shell(f"echo NODES={nodes} >>.env && docker compose up --detach", DIRECTORY)
    for worker in workers.values():
        wait_for_addresses(worker, sorted(workers))


def wait_for_addresses(worker: DockerHost, expected: list[str]) -> None:
    name = "web.shop.svc.cluster.local."
    with worker.inside():
        eventually(lambda: query_dns(("172.28.54.2", 53), name).addresses == expected, TIMEOUT_S, f"{name} {expected}")


def test_containers_reach_other_hosts_and_outlive_the_node(site: tuple[Machine, dict[str, DockerHost]]) -> None:
    node, workers = site
    url = f"http://{node.address}:8500"
    node.output(f"setsid discovery serve --http {node.address}:8500 --http-anonymous none --dns-workers 1 >log 2>&1 &")
    eventually(lambda: node.shell("discovery tokens bootstrap >operator.token").returncode == 0, TIMEOUT_S, "a token")
    start(node, workers, url, f"export DISCOVERY_SERVER={url} DISCOVERY_TOKEN_FILE=operator.token")
    (_, first), (second_address, _) = workers.items()
    names = [worker.containers("shop", "web")[0]["Config"]["Hostname"] for worker in workers.values()]
    assert OUTSIDE_ADDRESS in first.shell(f"docker compose exec -T client nslookup {OUTSIDE_NAME}", DIRECTORY).split()

    requests = SteadyRequests(first)
    for worker in workers.values():
        worker.shell("docker compose run --detach web sleep 600", DIRECTORY)
        worker.shell("docker compose up --detach --force-recreate --no-deps --wait agent", DIRECTORY)
    requests.wait_for_more(600)  # at least 15 s
    assert set(requests.responses()) <= set(names)

    first.shell("docker compose stop web", DIRECTORY)
    wait_for_addresses(first, [second_address])
    node.power_off()
    requests.wait_for_more()  # those that were under way when the container stopped
    count = len(requests.responses())
    requests.wait_for_more(200)
    assert set(requests.responses()[count:]) == {names[1]}


def test_secure_cluster_with_documented_tokens(site: tuple[Machine, dict[str, DockerHost]]) -> None:
    node, workers = site
    node.output("discovery init")
    for worker in workers.values():
        worker.compose = "docker compose --file compose.yaml --file compose.secure.yaml"
    start(node, workers, f"https://{node.address}:8500", "cp /etc/discovery/ca.pem secrets/")
    edges = [rf"^worker-{number}\s+yes\s+{re.escape(address)}\s" for number, address in enumerate(workers, 1)]
    status = node.shell("discovery status").stdout
    assert all(re.search(edge, status, re.M) for edge in edges), status
