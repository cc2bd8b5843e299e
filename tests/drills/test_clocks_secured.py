"""A wrong wall clock at one host of a cluster from ``init`` and ``join``."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

import pytest

from harness.cluster.cli import run_cli
from harness.cluster.clocks import HostClocks
from harness.cluster.secured import secured_cluster
from harness.waiting import eventually

HOUR_S = 3600


@pytest.fixture
def clocks(require_tool: Callable[..., str], tmp_path: Path) -> HostClocks:
    return HostClocks(require_tool("gcc", "gcc"), tmp_path)


def problems() -> dict[str, str]:
    """Return the problems that ``discovery status`` reports, by host."""
    findings = json.loads(run_cli("status", "--json", code=None).stdout)["findings"]
    return {finding["node"]: finding["what"] for finding in findings if finding["kind"] == "problem"}


def wait_for_wrong_clocks(*hosts: str) -> dict[str, str]:
    eventually(lambda: set(problems()) == set(hosts), 60, f"problems at {hosts} only")
    return problems()


@pytest.mark.long
@pytest.mark.timeout(240)
def test_status_names_the_host_whose_clock_is_wrong(clocks: HostClocks, tmp_path: Path) -> None:
    with secured_cluster(tmp_path, size=3, clocks=clocks) as secured:
        edge, leader = secured.edge, secured.cluster.leader()

        clocks[leader.id].set(2 * HOUR_S)
        assert "s ahead of the other hosts" in wait_for_wrong_clocks(leader.id)[leader.id]

        clocks[leader.id].set(0)
        clocks[edge.id].set(-60)
        assert "s behind the other hosts" in wait_for_wrong_clocks(edge.id)[edge.id]

        clocks[edge.id].set(0)
        wait_for_wrong_clocks()
