"""The image under Docker 26 and Podman 5, on Debian hosts that boot with systemd."""

from collections.abc import Iterator

import pytest

from harness.cluster.debian_hosts import ENGINES, PODMAN, Host, boot_all, code_blocks, debian_hosts
from harness.dev.tree import ROOT
from harness.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

TIMEOUT_S = 120
COMPOSE_NAME_SERVER = "172.28.54.2"


@pytest.fixture(scope="module")
def hosts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Host]]:
    """Run three hosts with Podman, and a fourth on which Docker has built the image."""
    with debian_hosts(tmp_path_factory.mktemp("hosts"), ["n1", "n2", "n3", "docker"], [PODMAN], boot=False) as hosts:
        hosts[3].layers = [ENGINES]
        boot_all(hosts)
        hosts[3].build_image()
        yield hosts


def test_compose_example_follows_its_containers_through_a_reboot(hosts: list[Host]) -> None:
    host = hosts[3]
    example = f"cd {host.checkout()}/docs/examples/compose"

    def wait_for(name: str, count: int) -> None:
        lookup = f"dig @{COMPOSE_NAME_SERVER} +short {name}.svc.cluster.local"
        eventually(lambda: len(host.output(lookup).split()) == count, TIMEOUT_S, f"{count} addresses of {name}")

    host.import_busybox()
    host.output(f"{example}; docker compose up --detach")
    wait_for("web.shop", 1)
    page = host.output(f"{example}; docker compose exec -T client wget -q -O - http://web:8080/")
    assert page == host.output("docker exec shop-web-1 hostname")

    host.output(f"{example}; docker compose up --detach --scale web=3")
    wait_for("web.shop", 3)
    host.output("docker kill shop-web-3")
    wait_for("web.shop", 2)

    host.output(f"{example}/second-project; docker compose up --detach")
    wait_for("web.billing", 1)

    host.reboot()
    wait_for("discovery.system", 1)
    wait_for("web.shop", 0)
    host.output(f"{example}/second-project; docker compose down; {example}; docker compose down --volumes")


def test_quadlets_form_a_cluster_that_passes_the_upgrade_check(hosts: list[Host]) -> None:
    """While the kernel filters bridged packets, a Podman container cannot reach its own published ports."""
    nodes, image = hosts[:3], hosts[3].pipe("docker save discovery")
    quadlet = (ROOT / "deploy/podman/discovery.container").read_text()
    _, *start = code_blocks("deploy/docker.md", "Podman")[0].splitlines()
    for host in nodes:
        own = quadlet.replace("--id n1", f"--id {host.name}").replace("n1=10.0.0.1", f"n1={hosts[0].address}")
        own = own.replace("10.0.0.1", host.address).replace("10.0.0.2", hosts[1].address)
        host.write("/etc/containers/systemd/discovery.container", own.replace("10.0.0.3", hosts[2].address))
        host.write("/root/cluster-secret", "the secret of the three quadlets\n")
        host.pipe("podman load; podman tag docker.io/library/discovery localhost/discovery", image)
        host.output("sysctl net.bridge.bridge-nf-call-iptables=1")
        host.output("\n".join(start))

    has_leader = "podman exec discovery discovery leader --token-file operator-token"
    eventually(lambda: nodes[0].output(has_leader), TIMEOUT_S, "a leader")
    nodes[0].output(code_blocks("deploy/docker.md", "Create tokens")[0].replace("docker ", "podman "))
    token = nodes[0].output("cat operator.token").strip()
    check = code_blocks("deploy/docker.md", "Upgrade")[0].replace("docker ", "podman ")
    check = f"export DISCOVERY_TOKEN={token}; {check}"
    for host in nodes:
        eventually(lambda: "healthy" in host.output(check), TIMEOUT_S, f"the check on {host.name}")  # noqa: B023
        host.output("systemctl restart discovery")
    eventually(lambda: "healthy" in hosts[0].output(check), TIMEOUT_S, "the check after the restarts")
