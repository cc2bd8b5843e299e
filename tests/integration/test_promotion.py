"""``discovery service promote`` away from an edge, on a cluster from ``init`` and ``join``."""

import signal

import pytest

from harness.cluster.cli import run_cli
from harness.waiting import eventually

pytestmark = pytest.mark.long


def test_promotion_needs_force_from_the_moment_that_the_old_host_falls_silent(secured):
    node, edge = secured.node, secured.edge
    edge.register("db", "a", "127.0.3.1", ttl=600, host=edge.id)
    node.register("db", "b", "127.0.3.2", ttl=600, host=node.id)
    eventually(lambda: edge.id in [each["name"] for each in node.request("GET", "agents").json()["agents"]])
    for host in (edge, node, edge):
        run_cli("service", "promote", "db", "--host", host.id)

    edge.signal_processes(signal.SIGSTOP)
    try:
        refusal = run_cli("service", "promote", "db", "--host", node.id, code=1)
    finally:
        edge.signal_processes(signal.SIGCONT)

    assert f"{edge.id} cannot be reached" in refusal.stderr
    assert node.query("db.default").addresses == ["127.0.3.1"]
