"""``discovery drill edge-partition`` on the host of a real edge, with the firewall rule of docs/drill.md."""

import contextlib
import json
import signal
import subprocess
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from harness.checkers.guarantees import drill_leftovers
from harness.cluster.edges import Edge
from harness.cluster.hosts import DNS_PORT, HTTP_PORT, Hosts, cluster_on, hosts
from harness.cluster.light_drill import drill_command
from harness.cluster.nodes import Node
from harness.cluster.requirements import require_root, require_tool
from harness.waiting import eventually

EDGE_GROUP = 4242
RULES = f"""table inet drill {{
    chain outgoing {{ type filter hook output priority 0; meta skgid {EDGE_GROUP} oif != lo tcp dport 8500 drop; }}
}}
"""


@dataclass
class Site:
    """A node on host 0, and an edge on host 1, where the drill runs."""

    network: Hosts
    node: Node
    folder: Path

    def drill(self, *, partition: str = "nft -f cut-edge.nft", heal: str = "nft delete table inet drill", edge=""):
        (self.folder / "drill.toml").write_text(f"[edge]\npartition = '{partition}'\nheal = '{heal}'\n{edge}")
        command = [*self.network.prefix(1), *drill_command(light=True), "edge-partition", "--short", "--yes"]
        command += ["--config", "drill.toml", "--server", self.node.url, "--json", "report.json"]
        return subprocess.Popen(command, cwd=self.folder, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)

    def result(self) -> dict:
        return json.loads((self.folder / "report.json").read_text())["results"][0]

    def partitioned(self) -> bool:
        return b"inet drill" in subprocess.check_output([*self.network.prefix(1), "nft", "list", "tables"])

    def assert_clean(self) -> None:
        assert not self.partitioned()
        eventually(self.edge_is_alive, what="the edge's return")
        assert drill_leftovers(self.node) == ([], [])
        assert self.node.request("GET", "/v1/session/list").json() == []
        assert self.node.request("GET", "/v1/kv/drill?keys").status == 404

    def edge_is_alive(self) -> bool:
        agents = self.node.request("GET", "agents").json()["agents"]
        return any((agent["name"], agent["status"]) == ("e1", "alive") for agent in agents)


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    require_root()
    require_tool("ip", "iproute2")
    require_tool("nft", "nftables")
    setpriv = require_tool("setpriv", "util-linux")
    folder = tmp_path_factory.mktemp("edge")
    (folder / "cut-edge.nft").write_text(RULES)
    with hosts(2) as network, network.inside(), contextlib.closing(cluster_on(network, folder, 1)) as cluster:
        prefix = *network.prefix(1), setpriv, f"--regid={EDGE_GROUP}", "--clear-groups"
        edge = Edge("e1", folder, HTTP_PORT, DNS_PORT, prefix=prefix, follow=cluster.urls)
        with contextlib.closing(edge):
            site = Site(network, cluster.start().nodes[0], folder)
            edge.start().wait_ready()
            eventually(site.edge_is_alive, what="the edge's registration")
            yield site


@pytest.mark.long
def test_edge_converges_and_its_lock_has_one_holder(site: Site, print_result: Callable[[str], None]) -> None:
    drill = site.drill()
    out, err = drill.communicate(timeout=200)
    print_result(out.strip())
    assert drill.returncode == 0, err
    measures = {measure["key"]: measure["value"] for measure in site.result()["measures"]}
    assert measures["return_delay"] is not None
    assert {measures[key] for key in ("missing_at_edge", "dead_instances", "lock_overlaps")} == {0}
    marks = [mark["text"] for mark in site.result()["timeline"]["marks"]]
    assert marks.index("the lock holder at e1 stops") < marks.index("a client of a node takes the lock")
    assert marks.index("e1 has failed as an agent") < marks.index("heal e1")
    site.assert_clean()


@pytest.mark.long
def test_sigterm_heals_the_edge_and_cleans_up(site: Site) -> None:
    drill = site.drill()
    eventually(site.partitioned, 90, "the partition")
    drill.send_signal(signal.SIGTERM)
    drill.communicate(timeout=90)
    assert (drill.returncode, site.result()["failure"]) == (1, "interrupted")
    site.assert_clean()


def test_node_is_refused_as_the_edge(site: Site) -> None:
    drill = site.drill(edge=f"http = '{site.node.url}'")
    drill.communicate(timeout=90)
    assert drill.returncode == 1
    assert "is not a live edge of this cluster" in site.result()["failure"]
    site.assert_clean()


@pytest.mark.long
def test_partition_command_without_effect_fails_the_scenario(site: Site) -> None:
    drill = site.drill(partition="true", heal="true")
    drill.communicate(timeout=200)
    assert drill.returncode == 1
    assert "its agent is still alive" in site.result()["failure"]
    site.assert_clean()
