"""``discovery drill`` on a ``discovery dev`` cluster: interruption and refusals."""

import json
import os
import re
import signal
from pathlib import Path

import pytest

from discovery.cli.drill.local_injector import ProcessTable
from harness.checkers.guarantees import drill_leftovers
from harness.cluster.light_drill import LIGHT
from harness.cluster.procfile_cluster import ProcfileCluster
from harness.waiting import eventually


def test_ctrl_c_resumes_frozen_node_and_writes_partial_report(
    procfile_cluster: ProcfileCluster, tmp_path: Path
) -> None:
    drill = procfile_cluster.drill("leader-pause", "--yes", "--json", f"{tmp_path}/r.json")
    assert drill.stderr is not None
    for line in drill.stderr:
        if "freeze the leader" in line:
            break
    drill.send_signal(signal.SIGINT)
    out, err = drill.communicate(timeout=60)
    assert drill.returncode == 1
    assert re.search(r"resume n\d", err)
    assert "interrupted" in err
    assert "INTERRUPTED: 0 of 1 scenarios passed" in out
    (result,) = json.loads((tmp_path / "r.json").read_text())["results"]
    assert result["failure"] == "interrupted"
    assert {measure["key"]: measure["value"] for measure in result["measures"]}["lost_writes"] == 0
    eventually(procfile_cluster.healthy, 30, "a healthy cluster")
    eventually(lambda: drill_leftovers(procfile_cluster.cluster.nodes[0]) == ([], []), 30, "a clean cluster")


@pytest.mark.long
def test_read_storm_removes_its_service_when_interrupted(procfile_cluster: ProcfileCluster) -> None:
    drill = procfile_cluster.drill("read-storm", "--yes", "--short", "--readers", "2", light=True)
    assert drill.stderr is not None
    assert any(f"2 clients list {LIGHT.storm_instances} instances" in line for line in drill.stderr)
    processes = ProcessTable()
    (generator,) = [process for process in processes.all() if process.parent == drill.pid]
    drill.send_signal(signal.SIGINT)
    out, _ = drill.communicate(timeout=60)
    assert "INTERRUPTED" in out
    assert processes.find(generator.pid) is None
    page = procfile_cluster.cluster.nodes[0].request("GET", "namespaces/default/services?consistency=strong").json()
    assert page["services"] == []


@pytest.mark.long
def test_ctrl_c_ends_the_processes_of_a_sandbox(procfile_cluster: ProcfileCluster) -> None:
    drill = procfile_cluster.drill("host-loss", "--short", light=True)
    assert drill.stderr is not None
    assert any("silence the host" in line for line in drill.stderr)
    processes = ProcessTable()
    descendants = [drill.pid]
    for parent in descendants:
        descendants.extend(process.pid for process in processes.all() if process.parent == parent)
    drill.send_signal(signal.SIGINT)
    out, _ = drill.communicate(timeout=60)
    assert "INTERRUPTED" in out
    assert len(descendants) > 3
    assert not any(map(processes.find, descendants))


@pytest.mark.parametrize("scenario", ["node-kill", "read-storm"])
def test_disruptive_scenario_requires_confirmation(procfile_cluster: ProcfileCluster, scenario: str) -> None:
    before = procfile_cluster.supervisors()
    drill = procfile_cluster.drill(scenario)
    _, err = drill.communicate(timeout=60)
    assert drill.returncode == 2
    assert "add --yes" in err
    assert procfile_cluster.supervisors() == before


def test_second_drill_is_refused_while_lock_is_held(procfile_cluster: ProcfileCluster) -> None:
    node = procfile_cluster.cluster.nodes[0]
    lease = node.request("POST", "leases", {"ttl": 60}).json()["id"]
    assert node.request("PUT", f"kv/drill/lock?lease={lease}", b"another").status == 200
    drill = procfile_cluster.drill("heartbeat-stop", "--short")
    _, err = drill.communicate(timeout=60)
    assert (drill.returncode, "another drill is running" in err) == (1, True)
    assert node.request("DELETE", f"leases/{lease}").status == 204


def test_unhealthy_cluster_is_refused(procfile_cluster: ProcfileCluster) -> None:
    victim = procfile_cluster.cluster.nodes[2]
    os.kill(ProcessTable().supervisor(victim.id, victim.url).pid, signal.SIGKILL)
    drill = procfile_cluster.drill("all", "--short", "--yes")
    out, err = drill.communicate(timeout=60)
    assert (drill.returncode, out) == (1, "")
    assert "cannot run the drill: the cluster is not healthy" in err
    assert f"{victim.id} at {victim.url}" in err
