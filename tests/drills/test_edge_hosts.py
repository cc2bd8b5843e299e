"""An edge on its own host, with nodes on loopback or that vanish without closing their connections."""

import re
import time
from pathlib import Path

import pytest

from harness.cluster.edges import running_edge
from harness.cluster.hosts import cluster_on, hosts
from harness.cluster.nodes import Node
from harness.cluster.requirements import require_root
from harness.waiting import eventually

pytestmark = pytest.mark.long

OUTAGE_S = 15.0  # longer than the TTL of an agent


def test_edge_stays_alive_and_forwards_while_each_node_vanishes(tmp_path: Path) -> None:
    require_root()
    with hosts(4) as network, network.inside():
        cluster = cluster_on(network, tmp_path / "nodes", 3)
        place = {"prefix": network.prefix(3), "host": network.address(3), "options": ["--http-insecure"]}
        try:
            with running_edge(tmp_path / "edges", cluster.start().urls, **place) as edge:
                assert edge.request("GET", "/v1/agent/self").json()["Member"]["Addr"] == network.address(3)
                assert edge.register("web", "web-0", "10.0.0.1", ttl=60).status == 201
                alive = f"/v1/health/node/{edge.id}"
                [before] = edge.request("GET", alive).json()
                for number in range(3):
                    network.isolate(number)
                    end = time.monotonic() + OUTAGE_S
                    while time.monotonic() < end:
                        path = "namespaces/default/services/web/instances/web-0/heartbeat"
                        assert edge.request("PUT", path, timeout_s=30).status == 200
                        time.sleep(0.2)
                    assert edge.request("PUT", "/v1/kv/a", b"%d" % number).json() is True
                    network.heal()
                    eventually(lambda: all(node.request("GET", "/readyz").status == 200 for node in cluster), 60)
                assert edge.request("GET", alive).json() == [before], "its liveness check never changed"
        finally:
            cluster.close()


def test_edge_that_follows_loopback_advertises_the_address_of_its_host(tmp_path: Path) -> None:
    require_root()
    with hosts(1) as network:
        place = {"prefix": network.prefix(0)}
        node = Node("n1", tmp_path / "nodes", options=["--agent-address", network.address(0)], **place)
        try:
            with running_edge(tmp_path / "edges", [node.start().url], **place) as edge:
                registered = eventually(lambda: re.findall(r"agent e1 with the address (\S+)", edge.log()))
                assert registered == [network.address(0)]
        finally:
            node.close()
