"""discovery and a real Consul answer the same requests in the same way, except as the manual says."""

import os
from pathlib import Path

import pytest

from harness.consul import differential
from harness.consul.deployment import deployment
from harness.waiting import eventually

MANUAL = Path(__file__).parents[2] / "docs/integrations/consul/reference.md"
FAILURES_MAX = int(os.environ.get("DIFFERENTIAL_FAILURES_MAX", "5"))
TIMEOUT_S = float(os.environ.get("DIFFERENTIAL_TIMEOUT_S", "30"))


def wait_for_complete_catalog(consul):
    """Wait until each agent has written its addresses. One that misses its first sync retries within two minutes."""

    def is_complete():
        nodes = consul["n1"].request("GET", "/v1/catalog/nodes").json()
        return all(node["TaggedAddresses"] for node in nodes)

    eventually(is_complete, 240, "the addresses of all nodes in Consul's catalog")


def test_responses_match_those_of_consul(tmp_path):
    cases = differential.cases()
    assert len(cases) >= 250
    failures = []
    with (
        deployment(tmp_path / "b", "consul", wait_healthy=False) as consul,
        deployment(tmp_path / "a", "discovery") as ours,
    ):
        consul.wait_healthy()  # it elects its leader while discovery starts
        wait_for_complete_catalog(consul)
        subjects = differential.Subject(ours), differential.Subject(consul)
        for case in cases:
            if found := differential.compare(case, *subjects, TIMEOUT_S):
                failures.append("\n    ".join([case.line[:200], *found[:10]]))
            if len(failures) >= FAILURES_MAX:
                break
    if failures:
        pytest.fail("\n".join(failures), pytrace=False)


def test_manual_explains_every_known_difference():
    rows = {line.split("|")[1].strip() for line in MANUAL.read_text().splitlines() if line.startswith("| ")}
    assert {case.topic for case in differential.cases() if case.topic} <= rows
