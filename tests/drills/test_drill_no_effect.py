"""A drill fails when its commands succeed without causing the fault."""

import asyncio
import json
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest

from discovery.cli.drill.context import SHORT
from discovery.cli.drill.plan import ACTIONS, parse
from discovery.cli.drill.report.model import Result
from discovery.cli.drill.runner import DrillOptions, run_drill
from harness.cluster.nodes import Cluster
from harness.cluster.requirements import PROGRAM
from harness.waiting import eventually

NO_EFFECT = "[commands]\n" + "".join(f'{act} = "true"\n' for act in ACTIONS)


@pytest.fixture(scope="module", autouse=True)
def wait_until_nodes_are_registered(nodes: Cluster) -> None:
    """The drill finds the nodes by their instances."""
    path = "namespaces/system/services/discovery/instances"
    eventually(lambda: len(nodes.nodes[0].request("GET", path).json()["instances"]) == 3)


async def run_scenario(cluster: Cluster, scenario: str, plan: str) -> Result:
    options = DrillOptions([scenario], cluster.urls, plan=parse(plan), scale=replace(SHORT, confirm_s=1.0))
    (result,) = (await run_drill(options, lambda _: None, print, asyncio.Event())).results
    return result


@pytest.mark.long
def test_plan_of_true_commands_fails_and_reports_no_fault(nodes: Cluster, tmp_path: Path) -> None:
    (tmp_path / "plan.toml").write_text(NO_EFFECT)
    command = [str(PROGRAM), "drill", "all", "--yes", "--short"]
    command += ["--config", "plan.toml", "--json", "r.json", "--html", "r.html", "--server", nodes.urls[0]]
    drill = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert drill.returncode == 1, drill.stdout
    assert "FAILED: 0 of 1" in drill.stdout, drill.stderr
    assert "still responds to HTTP requests" in drill.stdout
    assert {result["story"] for result in json.loads((tmp_path / "r.json").read_text())["results"]} == {""}
    page = (tmp_path / "r.html").read_text()
    assert [
        claim
        for claim in ("was killed", "kill the leader", "was taken down by the drill", "was isolated")
        if claim in page
    ] == []


@pytest.mark.parametrize("scenario", ["leader-pause", "partition", "node-kill", "rolling-restart"])
async def test_scenario_fails_when_its_command_has_no_effect(nodes: Cluster, scenario: str) -> None:
    result = await run_scenario(nodes, scenario, NO_EFFECT)
    assert "the fault was not observed" in result.failure
    assert result.timeline is not None
    assert result.timeline.down == {}
    assert [mark for mark in result.timeline.marks if mark.is_action] == []


async def test_pause_that_ends_by_itself_fails(nodes: Cluster) -> None:
    plan = NO_EFFECT
    for node in nodes:
        pid = node.node_process()
        plan += f"[nodes.{node.id}]\npause = ['sh', '-c', 'kill -STOP {pid}; sleep 3; kill -CONT {pid}']\n"
    assert "ended before the resume command" in (await run_scenario(nodes, "leader-pause", plan)).failure
