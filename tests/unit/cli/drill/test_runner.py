"""Scenario selection, usage errors of the drill command, and the cleanup of the drill's keys."""

import asyncio
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from click.testing import CliRunner

from discovery.api.schema.responses.problems import ProblemView
from discovery.cli.admin.drill import SCENARIO_NAMES, drill
from discovery.cli.drill import runner
from discovery.cli.drill.cluster import NodeAddress, TargetCluster
from discovery.cli.drill.plan import FaultPlan, InvalidPlan, parse
from discovery.cli.drill.report.evaluation import WRITE_GAP_S_GOALS
from discovery.cli.drill.report.model import FAILED
from discovery.cli.drill.runner import DrillOptions, _remove_writes, select_scenarios
from discovery.cli.drill.scenarios import SCENARIOS
from harness.api.filled import filled

KILL_ONLY = parse("[commands]\nkill = 'true'\nstart = 'true'\n")


def target(nodes: int = 3) -> TargetCluster:
    addresses = [NodeAddress(f"n{n}", f"http://10.0.0.{n}:8500", (f"10.0.0.{n}", 53)) for n in range(1, nodes + 1)]
    return TargetCluster(cast(Any, None), addresses)


def select(*names: str, plan: FaultPlan | None = KILL_ONLY, nodes: int = 3) -> tuple[list[str], dict[str, str]]:
    selection = select_scenarios(DrillOptions(names, [], plan=plan), target(nodes))
    return [scenario.name for scenario in selection.scenarios], {
        result.name: result.skipped for result in selection.skipped
    }


def test_every_scenario_has_goal_and_cli_name() -> None:
    assert set(SCENARIOS) == set(WRITE_GAP_S_GOALS)
    assert {*SCENARIOS, "all"} == set(SCENARIO_NAMES)


def test_all_selects_scenarios_that_have_commands() -> None:
    selected, skipped = select("all")
    assert selected == ["leader-kill", "node-kill", "heartbeat-stop", "mass-expiry", "read-storm"]
    assert skipped == {
        "leader-pause": "no command configured to pause or resume n1",
        "partition": "no command configured to heal or partition n1",
        "rolling-restart": "no command configured to stop n1",
        "edge-partition": "needs a --config file with an [edge] section",
    }


def test_named_scenario_that_cannot_run_is_an_error() -> None:
    with pytest.raises(InvalidPlan, match="partition: no command configured"):
        select("leader-kill", "partition")


def test_edge_partition_needs_only_the_commands_of_the_edge() -> None:
    plan = parse("[edge]\npartition = 'true'\nheal = 'true'\n")
    assert select("edge-partition", plan=plan, nodes=1) == (["edge-partition"], {})
    with pytest.raises(InvalidPlan, match=r"edge-partition: needs a --config file with an \[edge\] section"):
        select("edge-partition", plan=None)


@pytest.mark.parametrize(
    ("section", "message"),
    [
        ("partition = 'true'", "missing required field `heal`"),
        ("partition = 'true'\nheal = ''", "must not be empty"),
    ],
)
def test_invalid_edge_section_is_refused(section: str, message: str) -> None:
    with pytest.raises(InvalidPlan, match=message):
        parse(f"[edge]\n{section}\n")


def test_all_with_a_plan_loses_the_quorum_only_if_that_is_named() -> None:
    plan = parse("[commands]\nstop = 'true'\nstart = 'true'\n[container]\nprovider = 'true'\nkill = 'true'\n")
    assert select("all", plan=plan)[0][-1] == "rolling-restart"
    assert select("all", "quorum-loss", plan=plan)[0][-1] == "quorum-loss"


@pytest.mark.parametrize("plan", [None, KILL_ONLY])
def test_sandbox_never_stands_in_for_a_real_cluster(plan: FaultPlan | None) -> None:
    with pytest.raises(InvalidPlan, match=r"needs a --config file with a \[host\] section"):
        select("host-loss", plan=plan)


def test_machine_without_namespaces_skips_the_sandboxed_scenarios(monkeypatch) -> None:
    monkeypatch.setattr(runner, "LocalInjector", lambda _: runner.CommandInjector(KILL_ONLY))
    monkeypatch.setattr(runner.sandbox, "UNSHARE", ("sh", "-c", "echo not permitted >&2; exit 1"))
    _, skipped = select("all", plan=None)
    assert "(not permitted): install" in skipped["host-loss"]


def test_node_faults_need_three_nodes() -> None:
    selected, skipped = select("all", nodes=2)
    assert selected == ["heartbeat-stop", "mass-expiry", "read-storm"]
    assert skipped["leader-kill"] == "needs 3 nodes, the cluster has 2"


def test_node_faults_without_plan_need_make_run_cluster() -> None:
    with pytest.raises(InvalidPlan, match=r"not a `discovery dev` cluster.*--config"):
        select("all", plan=None)
    assert select("heartbeat-stop", plan=None) == (["heartbeat-stop"], {})


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ([], "Missing argument"),
        (["leader-kil"], "leader-kil"),
        (["all", "--config", "{none}"], "No such file"),
        (["all", "--config", "{bad}"], "unknown field `comands`"),
        (["all", "--html", "{none}/page.html"], "the directory does not exist"),
        (["all", "--rounds", "0"], "rounds"),
        (["all", "--write-gap", "soon"], "must be a duration"),
    ],
)
def test_usage_error_exits_with_2(tmp_path: Path, arguments: list[str], message: str) -> None:
    (tmp_path / "bad.toml").write_text("[comands]\n")
    paths = {"none": str(tmp_path / "none"), "bad": str(tmp_path / "bad.toml")}
    result = CliRunner().invoke(drill, [word.format(**paths) for word in arguments])
    assert result.exit_code == 2, result.output
    assert message in result.output.replace("\n", " ")


def test_unreachable_cluster_exits_with_1() -> None:
    result = CliRunner().invoke(drill, ["all", "--yes", "--server", "http://127.0.0.1:1"])
    assert result.exit_code == 1
    assert "cannot run the drill: no server responded" in result.output


Refusals = dict[bool, int]
"""The error status of a DELETE with a ``limit`` parameter (True) and without one (False)."""


@pytest.mark.parametrize(
    ("refusals", "expected_limits", "expected_errors"),
    [
        ({}, ["10000", "10000", "10000"], []),
        ({True: 413}, ["10000"], ["too many"]),
    ],
)
async def test_keys_are_deleted_in_batches_and_failure_is_reported(
    refusals: Refusals, expected_limits: list[str | None], expected_errors: list[str]
) -> None:
    """A single DELETE of more than 10,000 keys is rejected."""
    limits: list[str | None] = []

    async def delete(request: web.Request) -> web.Response:
        assert request.query["prefix"] == "true"
        limits.append(request.query.get("limit"))
        if status := refusals.get("limit" in request.query):
            return web.json_response(filled(ProblemView, {"detail": "too many"}), status=status)
        more = {"more": len(limits) < 3} if "limit" in request.query else {}
        return web.json_response({"deleted": 1, "revision": 1} | more)

    app = web.Application()
    app.router.add_delete("/api/v1/kv/{key:.+}", delete)
    lines: list[str] = []
    async with TestServer(app) as server, aiohttp.ClientSession() as http:
        address = NodeAddress("n1", str(server.make_url("")).rstrip("/"), ("127.0.0.1", 53))
        await _remove_writes(TargetCluster(http, [address]), lines.append)
    assert limits == expected_limits
    assert [line.rpartition(": ")[2] for line in lines] == expected_errors


async def test_scenario_that_times_out_without_a_message_fails(monkeypatch) -> None:
    """``str(TimeoutError())`` is empty, and an empty failure would mean that the scenario completed."""

    async def nothing(*_):
        return None

    async def time_out(_):
        raise TimeoutError

    monkeypatch.setattr(runner, "evaluate", lambda *_: [])
    monkeypatch.setattr(runner, "overload", lambda _: "")
    monkeypatch.setattr(runner, "build_timeline", lambda *_: None)
    context = SimpleNamespace(progress=print, log=SimpleNamespace(marks=[]), leader_terms=[])
    context.start_scenario = context.restore = context.collect_observations = nothing
    scenario = replace(SCENARIOS["leader-kill"], run=time_out)
    result = await runner._run_scenario(scenario, context, DrillOptions((), []), asyncio.Event())
    assert (result.verdict, result.failure) == (FAILED, "TimeoutError")
