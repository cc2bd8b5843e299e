"""A node with two DNS workers follows the selection policy of a service."""

import socket
from collections import Counter
from contextlib import ExitStack
from itertools import cycle, islice

import pytest

from harness.cluster.nodes import Node
from harness.fakes.dns_case import query_packet
from harness.waiting import eventually

WEB = "web.default.svc.cluster.local"
SERVICE = "namespaces/default/services/web"


pytestmark = pytest.mark.serve("--locality", "eu/a", workers=2)


def first_addresses(node: Node, queries: int) -> dict[str, float]:
    """Query from many ports, which reaches both workers. Return how often each address came first, in percent."""
    packet, counts = query_packet(WEB), Counter[str]()
    with ExitStack() as stack:
        sockets = [stack.enter_context(socket.socket(socket.AF_INET, socket.SOCK_DGRAM)) for _ in range(16)]
        for sock in islice(cycle(sockets), queries):
            sock.settimeout(30)
            sock.sendto(packet, node.dns)
            counts[socket.inet_ntoa(sock.recv(512)[len(packet) + 12 :][:4])] += 1
    return {address: 100 * count / queries for address, count in counts.items()}


def test_answers_follow_split_locality_and_tags(node: Node) -> None:
    for id, address, tag, locality in (
        ("near", "10.0.0.1", "v1", "eu/a"),
        ("far", "10.0.0.2", "v1", "eu/b"),
        ("canary", "10.0.0.3", "v2", "eu/b"),
    ):
        assert node.register("web", id, address, ttl=None, tags=[tag], locality=locality).status == 201
    assert node.request("PUT", SERVICE, {"prefer": ["zone"], "split": {"v1": 90, "v2": 10}}).status in (200, 201)
    eventually(lambda: "10.0.0.2" not in first_addresses(node, 100))
    assert first_addresses(node, 5000) == pytest.approx({"10.0.0.1": 90, "10.0.0.3": 10}, abs=1)
    assert list(node.query("v1._tag.web.default").addresses) == ["10.0.0.1"]
    resolved = [node.request("GET", f"resolve?name={WEB}&type=A").json()["answers"] for _ in range(50)]
    assert Counter(record["data"] for [record] in resolved) == pytest.approx({"10.0.0.1": 45, "10.0.0.3": 5}, abs=2)

    assert node.request("DELETE", f"{SERVICE}/instances/near").status in (200, 204)
    eventually(lambda: "10.0.0.1" not in first_addresses(node, 100))
    assert first_addresses(node, 500) == pytest.approx({"10.0.0.2": 90, "10.0.0.3": 10}, abs=2)
