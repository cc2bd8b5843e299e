"""A drill on a healthy cluster that has a default brake, a rate limit or a restricted token."""

import asyncio
import contextlib
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from discovery.cli.drill.context import SHORT
from discovery.cli.drill.plan import FaultPlan
from discovery.cli.drill.report.model import Result
from discovery.cli.drill.runner import DrillOptions, run_drill
from harness.cluster.light_drill import WIDE_LIMITS
from harness.cluster.nodes import Node, running_cluster
from harness.waiting import eventually

SCALE = replace(SHORT, ttl_s=10.0, expiring_ttl_s=4.0, mass=30, writes_per_second=10.0)
DRILL_PERMISSIONS = ["read:system", "register:drill", "register:key:drill/*"]


@contextlib.contextmanager
def single_node(folder: Path, *options: str) -> Iterator[Node]:
    with running_cluster(folder, 1, options=options) as cluster:
        node = cluster.nodes[0]
        eventually(lambda: node.request("GET", "namespaces/system/services/discovery/instances").json()["instances"])
        yield node


def drill(node: Node, scenario: str, token: str = "") -> dict[str, Result]:
    options = DrillOptions([scenario], [node.url], token, FaultPlan(), WIDE_LIMITS, scale=SCALE)
    return {
        result.name: result
        for result in asyncio.run(run_drill(options, lambda _: None, print, asyncio.Event())).results
    }


def services(node: Node, namespace: str) -> list[str]:
    return [service["name"] for service in node.request("GET", f"namespaces/{namespace}/services").json()["services"]]


@pytest.mark.long
def test_all_skips_the_read_storm_if_the_token_does_not_allow_it(tmp_path: Path) -> None:
    with single_node(tmp_path, "--http-anonymous", "read") as node:
        token = node.create_token("drill", *DRILL_PERMISSIONS)
        results = drill(node, "all", token)
        assert {result.failure for result in results.values()} == {""}
        assert "does not have permission to register" in results["read-storm"].skipped
        assert "does not have permission to register" in drill(node, "read-storm", token)["read-storm"].failure


@pytest.mark.long
def test_all_bypasses_a_default_brake_and_skips_the_read_storm_under_a_rate_limit(tmp_path: Path) -> None:
    with single_node(tmp_path, "--http-rate-limit", "120") as node:
        assert node.request("PUT", "namespaces/system/services/defaults", {"min_healthy": 0.5}).status == 201
        results = drill(node, "all")
        assert {result.failure for result in results.values()} == {""}
        assert [measure.label for measure in results["mass-expiry"].measures if measure.value is None] == []
        assert "at most 120 requests per second" in results["read-storm"].skipped
        assert services(node, "default") == services(node, "drill") == []
