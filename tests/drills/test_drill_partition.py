"""``discovery drill partition`` with a real network partition, using separate hosts and a ``--config`` file."""

import json
import re
import signal
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from harness.checkers.guarantees import drill_leftovers
from harness.cluster.hosts import RAFT_PORT, Hosts
from harness.cluster.light_drill import drill_command
from harness.cluster.measuring import also_measured
from harness.cluster.nodes import Cluster
from harness.waiting import eventually

pytestmark = pytest.mark.system

PrintResult = Callable[[str], None]
PARTITION_RULES = f"""table inet drill {{
    chain incoming {{ type filter hook input priority 0; tcp dport {RAFT_PORT} drop; tcp sport {RAFT_PORT} drop; }}
    chain outgoing {{ type filter hook output priority 0; tcp dport {RAFT_PORT} drop; tcp sport {RAFT_PORT} drop; }}
}}
"""


class PartitionEnv:
    """Three nodes on three hosts, and a plan that partitions each of them as docs/drill.md describes."""

    def __init__(self, network: Hosts, cluster: Cluster, folder: Path) -> None:
        self.network, self.cluster, self.plan = network, cluster, folder / "drill.toml"
        rules = folder / "cut-raft.nft"
        rules.write_text(PARTITION_RULES)
        lines = []
        for number, node in enumerate(cluster):
            prefix = " ".join(network.prefix(number))
            lines.append(f"[nodes.{node.id}]\npartition = '{prefix} nft -f {rules}'\n")
            lines.append(f"heal = '{prefix} nft delete table inet drill'\n")
        self.plan.write_text("".join(lines))

    def drill(self, *arguments: str, light: bool = False) -> subprocess.Popen[str]:
        command = [*drill_command(light=light), "partition", "--short", "--yes", *arguments]
        command += ["--config", str(self.plan), "--server", self.cluster.nodes[0].url]
        return subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
        )

    def partitioned(self) -> list[str]:
        """Return the nodes that are currently partitioned."""
        nodes = []
        for number, node in enumerate(self.cluster):
            command = [*self.network.prefix(number), "nft", "list", "tables"]
            tables = subprocess.run(command, capture_output=True, text=True, check=True).stdout
            nodes += [node.id] if "inet drill" in tables else []
        return nodes


@pytest.fixture
def env(network: Hosts, networked_cluster: Cluster, tmp_path: Path) -> PartitionEnv:
    return PartitionEnv(network, networked_cluster, tmp_path)


def read_report(file: Path) -> tuple[dict[str, Any], dict[str, float]]:
    """Return the report, and the measured values of its only result by key."""
    report = json.loads(file.read_text())
    (result,) = report["results"]
    return report, {measure["key"]: measure["value"] for measure in result["measures"]}


@also_measured
def test_partitioned_leader_is_replaced_and_rejoins(
    env: PartitionEnv, tmp_path: Path, print_result: PrintResult, measured: bool
) -> None:
    drill = env.drill("--json", f"{tmp_path}/r.json", "--html", f"{tmp_path}/r.html", light=not measured)
    out, err = drill.communicate(timeout=150)
    print_result(out.strip())
    assert drill.returncode == 0, err
    report, measures = read_report(tmp_path / "r.json")
    assert {measures[key] for key in ("lost_writes", "risen_writes", "wrong_answers", "false_evictions")} == {0}
    assert measures["write_gap"] > 0.1, "a real partition must pause writes"
    marks = [mark["text"] for mark in report["results"][0]["timeline"]["marks"]]
    (victim,) = re.findall(r"isolate the leader (n\d)", "\n".join(marks))
    leaders = [term["leader"] for term in report["results"][0]["timeline"]["reigns"]]
    assert leaders[0] == victim
    assert {None, victim} < set(leaders) or len(set(leaders)) > 1, "another node must have become leader"
    assert f"heal {victim}" in marks
    assert report["results"][0]["timeline"]["down"] == {}, "a partition must not count as downtime"
    if measured:
        assert measures[f"dns_gap.{victim}"] < 10
    assert 'role="img"' in (tmp_path / "r.html").read_text()
    assert env.partitioned() == []
    assert drill_leftovers(env.cluster.nodes[0]) == ([], [])


def test_sigterm_heals_partition_cleans_up_and_writes_partial_report(env: PartitionEnv, tmp_path: Path) -> None:
    drill = env.drill("--json", f"{tmp_path}/r.json", "--html", f"{tmp_path}/r.html")
    assert drill.stderr is not None
    for line in drill.stderr:
        if "isolate the leader" in line:
            break
    eventually(env.partitioned, 30, "a partitioned node")
    drill.send_signal(signal.SIGTERM)
    out, err = drill.communicate(timeout=60)
    assert drill.returncode == 1
    assert env.partitioned() == []
    assert "interrupted: restoring the nodes" in err
    assert "INTERRUPTED: 0 of 1 scenarios passed; 0 of" in out
    report, measures = read_report(tmp_path / "r.json")
    assert report["called_off"]
    assert report["results"][0]["failure"] == "interrupted"
    assert measures["lost_writes"] == 0, "acknowledged writes must still be verified"
    assert "write_gap" in measures
    assert "Interrupted" in (tmp_path / "r.html").read_text()
    assert drill_leftovers(env.cluster.nodes[0]) == ([], [])
    eventually(lambda: all(node.request("GET", "/readyz").status == 200 for node in env.cluster), 30, "all ready")
