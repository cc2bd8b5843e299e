"""A wrong wall clock at one host of a cluster from ``init`` and ``join``."""

import json
import os
import time
from collections.abc import Callable
from contextlib import closing
from datetime import datetime
from pathlib import Path
from unittest.mock import patch

import pytest

from discovery.security.identity import read_former
from harness.cluster.cli import run_cli
from harness.cluster.clocks import ClockOffset, HostClocks
from harness.cluster.installations import Host
from harness.cluster.secured import secured_cluster
from harness.cluster.setup_hosts import join_commands
from harness.waiting import eventually

HOUR_S = 3600
DAY_S = 24 * HOUR_S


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


def wait_until_healthy() -> None:
    eventually(lambda: run_cli("status", code=None).exit_code == 0, 60, "a healthy cluster")


def set_up_with_wrong_clock(host: Host, clock: ClockOffset, ahead_s: int, *arguments: str) -> str:
    """Run ``init`` or ``join``, and then correct the clock of the daemon."""
    clock.set(ahead_s)
    with patch.dict(os.environ, (variable.split("=") for variable in clock.prefix[1:])):
        output = host.set_up(*arguments)
    clock.set(0)
    return output


@pytest.mark.parametrize(
    "ahead_s", [3 * HOUR_S, *(pytest.param(days * DAY_S, marks=pytest.mark.long) for days in (20 * 365, -400))]
)
def test_wrong_clock_during_init(clocks: HostClocks, tmp_path: Path, ahead_s: int) -> None:
    with closing(Host("n1", tmp_path)) as host, patch.dict(os.environ, DISCOVERY_PROFILE=str(host.profile)):
        set_up_with_wrong_clock(host, clocks["n1"], ahead_s, "init")
        wait_until_healthy()
        assert ("2 tokens dated in the future" in run_cli("status").stdout) == (ahead_s > 0)


@pytest.mark.long
@pytest.mark.parametrize("ahead_s", [3 * DAY_S, -3 * DAY_S])
def test_wrong_clock_during_join(clocks: HostClocks, tmp_path: Path, ahead_s: int) -> None:
    with secured_cluster(tmp_path), closing(Host("n2", tmp_path)) as host:
        [command] = join_commands(run_cli("tokens", "join").stdout)
        set_up_with_wrong_clock(host, clocks["n2"], ahead_s, *command.split()[1:])
        wait_until_healthy()


@pytest.mark.long
def test_edge_whose_clock_keeps_it_from_connecting_says_so(clocks: HostClocks, tmp_path: Path) -> None:
    with secured_cluster(tmp_path, clocks=clocks) as secured:
        edge = secured.edge
        edge.terminate()
        clocks[edge.id].set(-30 * DAY_S)
        edge.start()

        def conditions() -> list[str]:
            return [condition["name"] for condition in edge.request("GET", "cluster").json()["conditions"]]

        eventually(lambda: conditions() == ["clock"], 60, "the condition")
        clocks[edge.id].set(0)
        eventually(lambda: conditions() == [], 60, "the end of the condition")


@pytest.mark.long
@pytest.mark.parametrize("ahead_s", [5 * DAY_S, -5 * DAY_S])
def test_wrong_clock_of_the_leader_during_rotations(clocks: HostClocks, tmp_path: Path, ahead_s: int) -> None:
    with secured_cluster(tmp_path, size=3, clocks=clocks) as secured:
        leader = secured.cluster.leader()
        assert isinstance(leader, Host)
        clocks[leader.id].set(ahead_s)
        wait_for_wrong_clocks(leader.id)

        run_cli("certs", "rotate", "--wait", "60")
        created = leader.request("POST", "tokens", {"name": "app", "allow": ["read"], "ttl": 2 * DAY_S}).json()
        clocks[leader.id].set(0)

        wait_until_healthy()
        rotated = leader.request("POST", "tokens/app/rotate", {}).json()
        [former] = read_former((leader.data / "tls/former-ca.pem").read_text())
        assert seconds_until(created["expires"]) == pytest.approx(2 * DAY_S, abs=300)
        assert seconds_until(rotated["expires"]) == pytest.approx(2 * DAY_S, abs=300)
        assert former.trusted_until - time.time() == pytest.approx(3 * DAY_S, abs=300)
        run_cli("certs", "distrust", "--wait", "60")


def seconds_until(timestamp: str) -> float:
    return datetime.fromisoformat(timestamp).timestamp() - time.time()
