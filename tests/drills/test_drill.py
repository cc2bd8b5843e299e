"""``discovery drill`` on a ``make run`` cluster: scenarios, reports, cleanup, refusals and interruption."""

from __future__ import annotations

import json
import os
import re
import shlex
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from discovery.drill.local_injector import ProcessTable
from harness.checkers.guarantees import drill_leftovers
from harness.cluster.nodes import Cluster, eventually

PrintResult = Callable[[str], None]
DISCOVERY = str(Path(sys.executable).with_name("discovery"))
SCENARIOS = [
    "leader-kill",
    "leader-pause",
    "node-kill",
    "heartbeat-stop",
    "mass-expiry",
    "read-storm",
    "rolling-restart",
]
ZERO_MEASURES = {"wrong_answers", "false_evictions", "lost_writes", "risen_writes"}


class ProcfileCluster:
    """A Procfile runner with three nodes, which are its child processes."""

    def __init__(self, folder: Path) -> None:
        self.cluster = Cluster(folder / "data")
        procfile, output = folder / "Procfile", folder / "output"
        procfile.write_text("".join(f"{node.id}: {shlex.join(node.command())}\n" for node in self.cluster))
        with output.open("wb") as out:
            command = [sys.executable, "-P", "-m", "harness.dev.procfile", str(procfile)]
            self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=out, stderr=out)

    def drill(self, *arguments: str) -> subprocess.Popen[str]:
        command = [DISCOVERY, "drill", *arguments, *(word for url in self.cluster.urls for word in ("--server", url))]
        return subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
        )

    def supervisors(self) -> set[int]:
        return {ProcessTable().supervisor(node.id, node.url).pid for node in self.cluster}

    def healthy(self) -> bool:
        """Return whether every node is ready, has contact with all members, and reports the same leader."""
        views = [node.request("GET", "cluster", timeout_s=2).json() for node in self.cluster]
        ready = all(node.request("GET", "/readyz", timeout_s=2).status == 200 for node in self.cluster)
        alive = all(member["alive"] for view in views for member in view["members"])
        return ready and alive and len({view["leader"] for view in views}) == 1

    def close(self) -> None:
        self.process.terminate()
        self.process.wait(40)


@pytest.fixture(scope="module")
def procfile_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProcfileCluster]:
    procfile_cluster = ProcfileCluster(tmp_path_factory.mktemp("run"))
    try:
        eventually(procfile_cluster.healthy, 30, "a healthy cluster")
        yield procfile_cluster
    finally:
        procfile_cluster.close()


@pytest.mark.timeout(300)
def test_all_runs_possible_scenarios_reports_and_cleans_up(
    procfile_cluster: ProcfileCluster, tmp_path: Path, print_result: PrintResult
) -> None:
    before = procfile_cluster.supervisors()
    drill = procfile_cluster.drill(
        "all", "--short", "--yes", "--json", f"{tmp_path}/r.json", "--html", f"{tmp_path}/r.html"
    )
    out, err = drill.communicate(timeout=270)
    print_result(out.strip().replace("\n", "\n    "))
    assert drill.returncode == 0, err
    report = json.loads((tmp_path / "r.json").read_text())
    results = {result["name"]: result for result in report["results"]}
    assert [name for name, result in results.items() if result["verdict"] == "passed"] == SCENARIOS
    assert results["partition"]["skipped"] == "no command configured to heal or partition n1"
    for name in SCENARIOS:
        measures = {measure["key"]: measure["value"] for measure in results[name]["measures"]}
        assert {measures[key] for key in ZERO_MEASURES} == {0}
        assert measures["write_gap"] > 0
        assert {f"dns_gap.{node.id}" for node in procfile_cluster.cluster} <= measures.keys()
    storm = {measure["key"]: measure["value"] for measure in results["read-storm"]["measures"]}
    assert (storm["elections"], storm["failed_reads"], storm["answered_reads"] > 0) == (0, 0, True)
    assert report["writes"] > 500
    assert report["answers"] > 1000
    assert re.search(r"kill the leader n\d", err), "progress goes to stderr"
    page = (tmp_path / "r.html").read_text()
    assert re.findall(r'<section id="([a-z-]+)"', page) == [*SCENARIOS, "partition"]
    assert page.count('role="img"') == len(SCENARIOS)
    assert procfile_cluster.healthy()
    assert drill_leftovers(procfile_cluster.cluster.nodes[0]) == ([], [])
    assert not before & procfile_cluster.supervisors(), "the runner restarted every node"


@pytest.mark.timeout(60)
def test_ctrl_c_resumes_frozen_node_and_writes_partial_report(
    procfile_cluster: ProcfileCluster, tmp_path: Path
) -> None:
    drill = procfile_cluster.drill("leader-pause", "--yes", "--json", f"{tmp_path}/r.json")
    assert drill.stderr is not None
    for line in drill.stderr:
        if "freeze the leader" in line:
            break
    drill.send_signal(signal.SIGINT)
    out, err = drill.communicate(timeout=30)
    assert drill.returncode == 1
    assert re.search(r"resume n\d", err)
    assert "interrupted" in err
    assert "INTERRUPTED: 0 of 1 scenarios passed" in out
    (result,) = json.loads((tmp_path / "r.json").read_text())["results"]
    assert result["failure"] == "interrupted"
    assert {measure["key"]: measure["value"] for measure in result["measures"]}["lost_writes"] == 0
    eventually(procfile_cluster.healthy, 30, "a healthy cluster")
    eventually(lambda: drill_leftovers(procfile_cluster.cluster.nodes[0]) == ([], []), 30, "a clean cluster")


def test_read_storm_removes_its_service_when_interrupted(procfile_cluster: ProcfileCluster) -> None:
    drill = procfile_cluster.drill("read-storm", "--yes", "--readers", "2")
    assert drill.stderr is not None
    assert any("2 clients list 1,000 instances" in line for line in drill.stderr)
    processes = ProcessTable()
    (generator,) = [process for process in processes.all() if process.parent == drill.pid]
    drill.send_signal(signal.SIGINT)
    out, _ = drill.communicate(timeout=30)
    assert "INTERRUPTED" in out
    assert processes.find(generator.pid) is None
    page = procfile_cluster.cluster.nodes[0].request("GET", "namespaces/default/services?consistency=strong").json()
    assert page["services"] == []


@pytest.mark.parametrize("scenario", ["node-kill", "read-storm"])
def test_disruptive_scenario_requires_confirmation(procfile_cluster: ProcfileCluster, scenario: str) -> None:
    before = procfile_cluster.supervisors()
    drill = procfile_cluster.drill(scenario)
    _, err = drill.communicate(timeout=30)
    assert drill.returncode == 2
    assert "pass --yes" in err
    assert procfile_cluster.supervisors() == before


def test_second_drill_is_refused_while_lock_is_held(procfile_cluster: ProcfileCluster) -> None:
    node = procfile_cluster.cluster.nodes[0]
    lease = node.request("POST", "leases", {"ttl": 60}).json()["id"]
    assert node.request("PUT", f"kv/drill/lock?lease={lease}", b"another").status == 200
    drill = procfile_cluster.drill("heartbeat-stop", "--short")
    _, err = drill.communicate(timeout=30)
    assert (drill.returncode, "another drill is running" in err) == (1, True)
    assert node.request("DELETE", f"leases/{lease}").status == 204


def test_unhealthy_cluster_is_refused(procfile_cluster: ProcfileCluster) -> None:
    victim = procfile_cluster.cluster.nodes[2]
    os.kill(ProcessTable().supervisor(victim.id, victim.url).pid, signal.SIGKILL)
    drill = procfile_cluster.drill("all", "--short", "--yes")
    out, err = drill.communicate(timeout=30)
    assert (drill.returncode, out) == (1, "")
    assert "cannot run the drill: the cluster is not healthy" in err
    assert f"{victim.id} at {victim.url}" in err
