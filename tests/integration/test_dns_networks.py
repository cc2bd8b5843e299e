"""A real node with clients on two loopback networks, over UDP, TCP and HTTP."""

import json
import socket

import dnslib
import pytest
from click.testing import CliRunner

from discovery.cli.services.explain import explain
from harness.cluster.nodes import Node

BLUE, GREEN, ELSEWHERE = "127.1.0.1", "127.2.0.1", "127.3.0.1"
WEB = "web.default.svc.cluster.local"
ADDRESSES = [{"address": "10.1.0.7", "network": "blue"}, {"address": "10.2.0.7", "network": "green"}]


pytestmark = pytest.mark.serve("--network", "blue=127.1.0.0/16", "--network", "green=127.2.0.0/16")


@pytest.fixture(scope="module", autouse=True)
def web(node: Node) -> None:
    assert node.register("web", "w1", ADDRESSES, ports={"http": 80}, ttl=None).status == 201


def query(node: Node, client: str, name: str = WEB, rtype: str = "A", *, tcp: bool = False) -> dnslib.DNSRecord:
    packet = dnslib.DNSRecord.question(name, rtype).pack()
    kind = socket.SOCK_STREAM if tcp else socket.SOCK_DGRAM
    with socket.socket(socket.AF_INET, kind) as sock:
        sock.settimeout(30)
        sock.bind((client, 0))
        sock.connect(node.dns)
        sock.sendall(len(packet).to_bytes(2, "big") + packet if tcp else packet)
        with sock.makefile("rb") as stream:
            data = stream.read(int.from_bytes(stream.read(2), "big")) if tcp else sock.recv(4096)
    return dnslib.DNSRecord.parse(data)


def addresses(message: dnslib.DNSRecord) -> list[str]:
    return sorted(str(item.rdata) for item in (*message.rr, *message.ar) if item.rtype in (1, 28))


@pytest.mark.parametrize("tcp", [False, True])
@pytest.mark.parametrize(
    ("client", "expected"), [(BLUE, ["10.1.0.7"]), (GREEN, ["10.2.0.7"]), (ELSEWHERE, ["10.1.0.7", "10.2.0.7"])]
)
def test_client_gets_addresses_on_its_network(node: Node, client: str, expected: list[str], tcp: bool) -> None:
    for _ in range(4):
        assert addresses(query(node, client, tcp=tcp)) == expected
        assert addresses(query(node, client, f"w1.{WEB}", tcp=tcp)) == expected
        assert addresses(query(node, client, f"_http._tcp.{WEB}", "SRV", tcp=tcp)) == expected
        assert len(query(node, client, "7.0.2.10.in-addr.arpa", "PTR", tcp=tcp).rr) == 1


def test_resolve_api_honors_client_parameter(node: Node) -> None:
    def resolved(query: str) -> list[str]:
        result = node.request("GET", f"resolve?name={WEB}&type=A{query}").json()["answers"]
        return sorted(item["data"] for item in result)

    assert resolved(f"&client={BLUE}") == ["10.1.0.7"]
    assert resolved(f"&client={GREEN}") == ["10.2.0.7"]
    assert resolved("") == ["10.1.0.7", "10.2.0.7"]


def test_change_is_visible_at_once_on_every_network(node: Node) -> None:
    for number in range(20):
        endpoints = [ADDRESSES[0], {"address": f"10.2.1.{number}", "network": "green"}]
        assert node.register("moving", "m", endpoints, ttl=None).status in (200, 201)
        assert addresses(query(node, GREEN, "moving.default.svc.cluster.local")) == [f"10.2.1.{number}"]
        assert addresses(query(node, BLUE, "moving.default.svc.cluster.local")) == ["10.1.0.7"]


def test_address_networks_survive_restart(node: Node) -> None:
    node.kill()
    node.restart()
    assert node.request("GET", "namespaces/default/services/web/instances/w1").json()["networks"] == ["blue", "green"]
    assert addresses(query(node, BLUE)) == ["10.1.0.7"]


def test_explain_resolves_for_the_network_of_another_client(node: Node) -> None:
    for client in ("127.1.0.5", "127.2.0.5"):
        result = CliRunner().invoke(explain, ["web", "--from", client, "--json", "--server", node.url])
        answers = {answer["data"] for answer in json.loads(result.stdout)["answers"] if answer["type"] == "A"}
        assert answers == {str(record.rdata) for record in query(node, client).rr}
