"""Commands show and select containers by the addresses that callers see, against a real node."""

import json
from collections.abc import Iterator

import pytest
from click.testing import Result

from discovery.base.reserved_keys import service_addresses
from harness.cluster.cli import run_cli
from harness.cluster.nodes import Node, running_node

pytestmark = pytest.mark.system

BRIDGE_ADDRESS = "172.17.0.2"
SERVICE_ADDRESS = "10.210.255.1"


def add_container(node: Node, service: str, id: str, host_number: int, address: str = BRIDGE_ADDRESS) -> None:
    meta = {
        "container.id": id,
        "container.name": f"shop-{id}",
        "container.host": f"h{host_number}",
        "container.host_address": f"10.0.0.{host_number}",
        "container.cluster_address": f"10.210.{host_number}.{address[-1]}",
    }
    assert node.register(service, id, address, ttl=None, host=f"h{host_number}", meta=meta).status == 201


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    """A node that knows two container hosts. ``web-1`` and ``db`` have the same bridge address."""
    with running_node(tmp_path_factory.mktemp("shop")) as node:
        agent = {"address": "10.0.0.1", "network": {"bridges": ["172.17.0.0/16"]}}
        assert node.request("PUT", "agents/h1", agent).status in (200, 201)
        add_container(node, "web", "web-1", 1)
        add_container(node, "db", "db", 2)
        add_container(node, "web", "web-2", 2, "172.17.0.3")
        node.register("ssh", "process", "10.0.0.1", ttl=None, host="h1")
        node.register("mail", "alias", "10.0.0.50", ttl=None, host="h1")
        record = json.dumps({"address": SERVICE_ADDRESS}).encode()
        key = service_addresses.key("default", "web")
        assert node.request("PUT", f"kv/{key}", record).status == 200
        yield node


def cli(node: Node, line: str, code: int = 0) -> Result:
    return run_cli("--server", node.url, *line.split(), code=code)


def ids(node: Node, line: str) -> list[str]:
    return [instance["id"] for instance in json.loads(cli(node, f"{line} --json").stdout)["instances"]]


@pytest.mark.parametrize(
    ("selection", "expected"),
    [
        ("--address 10.210.2.2", ["db"]),
        (f"--address {SERVICE_ADDRESS}", ["web-1", "web-2"]),
        ("--address 10.0.0.1", ["process", "web-1"]),
        ("--host 10.0.0.2", ["db", "web-2"]),
        ("--address 172.17.0.3", ["web-2"]),
        (f"--address {BRIDGE_ADDRESS} --host h2", ["db"]),
        (f"web --address {BRIDGE_ADDRESS}", ["web-1"]),
    ],
)
def test_address_selects_the_same_instances_in_each_command(shop: Node, selection: str, expected: list[str]) -> None:
    assert ids(shop, f"instances {selection}") == expected
    cli(shop, f"drain {selection}")
    assert ids(shop, "instances --status draining") == expected
    cli(shop, f"undrain {selection}")
    assert ids(shop, "instances --status draining") == []


@pytest.mark.parametrize(
    "command",
    ["instances --address", "drain --address", "drain --host", "maintenance on --address", "weight set 5 --address"],
)
def test_bridge_address_of_several_hosts_is_refused(shop: Node, command: str) -> None:
    error = cli(shop, f"{command} {BRIDGE_ADDRESS}", code=1).stderr
    assert "h1 (default/web/web-1 at 10.210.1.2), h2 (default/db/db at 10.210.2.2)" in error
    assert "--host NAME" in error
    assert shop.request("GET", "holds").json()["instances"] == []


def test_host_beside_an_address_does_not_put_the_whole_host_into_maintenance(shop: Node) -> None:
    cli(shop, f"maintenance on --address {BRIDGE_ADDRESS} --host h2")
    assert ids(shop, "instances --status maintenance") == ["db"]
    cli(shop, "maintenance off db db")


@pytest.mark.parametrize("address", ["10.0.0.1", SERVICE_ADDRESS])
def test_address_ends_the_maintenance_of_a_stopped_container(shop: Node, address: str) -> None:
    add_container(shop, "web", "stopped", 1, "172.17.0.4")
    cli(shop, f"maintenance on --address {address}")
    cli(shop, "deregister web stopped")
    cli(shop, f"maintenance off --address {address}")
    assert shop.request("GET", "holds").json()["instances"] == []


def test_instances_shows_the_container_and_its_addresses(shop: Node) -> None:
    headings, first, _ = (line.split() for line in cli(shop, "instances web").stdout.splitlines())
    assert headings[6:] == ["HOST", "CONTAINER", "CLUSTER-ADDRESS", "SERVICE-ADDRESS"]
    assert first[1] == BRIDGE_ADDRESS
    assert first[-4:] == ["h1", "shop-web-1", "10.210.1.2", SERVICE_ADDRESS]
