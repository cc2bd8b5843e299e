"""Consul writes on real nodes that lag behind: stale state never loses a write or gives an unknown-ID error."""

from __future__ import annotations

import signal
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from harness.cluster.nodes import Node, running_cluster
from harness.waiting import eventually

EXTERNAL = {"Node": "host", "Address": "10.0.0.9", "Service": {"Service": "ext", "ID": "e1"}}
REMOVALS = {
    "ext": ("catalog/deregister", {"Node": "host", "ServiceID": "e1"}),
    "api": ("agent/check/fail/service:api", None),
    "late": ("agent/service/deregister/late", None),
}


def put(node: Node, path: str, body: object = None) -> int:
    return node.request("PUT", f"/v1/{path}", body).status


def put_until_accepted(node: Node, path: str, body: object = None) -> None:
    """Repeat after a 500. That attempt may have been applied, so a deregistration may then find nothing."""
    if (status := put(node, path, body)) != 200:
        assert status == 500
        eventually(lambda: put(node, path, body) in (200, 404), what=path)


def test_stale_node_fails_writes_until_it_has_a_quorum(tmp_path: Path) -> None:
    with running_cluster(tmp_path) as cluster:
        leader, (follower, stale) = cluster.leader(), cluster.followers()
        api = {"Name": "api", "Address": "10.0.0.7", "Check": {"TTL": "1h"}}
        put_until_accepted(stale, "agent/service/register", api)
        stale.terminate()
        put_until_accepted(leader, "agent/check/pass/service:api")
        put_until_accepted(leader, "agent/service/register", {"Name": "late", "Address": "10.0.0.8"})
        put_until_accepted(leader, "catalog/register", EXTERNAL)

        for node in (leader, follower):
            node.signal_processes(signal.SIGSTOP)
        stale.start()
        eventually(lambda: "api" in stale.request("GET", "/v1/agent/services").json(), 60)
        with ThreadPoolExecutor() as pool:
            statuses = list(pool.map(lambda request: put(stale, *request), REMOVALS.values()))
        for node in (leader, follower):
            node.signal_processes(signal.SIGCONT)
        assert statuses == [500, 200, 500], "the agent accepts only the report for its own check"
        eventually(
            lambda: "critical" in leader.request("GET", "/v1/health/checks/api").body.decode(), 60, "that report"
        )
        eventually(lambda: not stale.query("api.default").addresses)

        for service in ("ext", "late"):
            request, name = REMOVALS[service], f"{service}.default"
            eventually(lambda name=name: stale.query(name).addresses)
            put_until_accepted(stale, *request)
            eventually(lambda name=name: not stale.query(name).addresses)
