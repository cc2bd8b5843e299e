"""``discovery drill all`` on a ``discovery dev`` cluster: scenarios, reports and cleanup."""

import json
import re
from collections.abc import Callable
from pathlib import Path

import pytest

from harness.checkers.guarantees import drill_leftovers
from harness.cluster.measuring import also_measured
from harness.cluster.procfile_cluster import ProcfileCluster

PrintResult = Callable[[str], None]
SCENARIOS = [
    "leader-kill",
    "leader-pause",
    "node-kill",
    "heartbeat-stop",
    "mass-expiry",
    "read-storm",
    "rolling-restart",
    "quorum-loss",
]
SANDBOXED = ["host-loss", "container-death"]
ZERO_MEASURES = {"wrong_answers", "false_evictions", "lost_writes", "risen_writes"}


@pytest.mark.long
@also_measured
def test_all_runs_possible_scenarios_reports_and_cleans_up(
    procfile_cluster: ProcfileCluster, tmp_path: Path, print_result: PrintResult, measured: bool
) -> None:
    before = procfile_cluster.supervisors()
    drill = procfile_cluster.drill(
        "all", "--short", "--yes", "--json", f"{tmp_path}/r.json", "--html", f"{tmp_path}/r.html", light=not measured
    )
    out, err = drill.communicate(timeout=420)
    print_result(out.strip().replace("\n", "\n    "))
    assert drill.returncode == 0, err
    report = json.loads((tmp_path / "r.json").read_text())
    results = {result["name"]: result for result in report["results"]}
    assert [name for name, result in results.items() if result["verdict"] == "passed"] == SCENARIOS + SANDBOXED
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
    assert re.findall(r'<section id="([a-z-]+)"', page) == [*SCENARIOS, *SANDBOXED, "partition", "edge-partition"]
    assert page.count('role="img"') == len(SCENARIOS + SANDBOXED)
    assert procfile_cluster.healthy()
    assert drill_leftovers(procfile_cluster.cluster.nodes[0]) == ([], [])
    assert not before & procfile_cluster.supervisors(), "the runner restarted every node"
