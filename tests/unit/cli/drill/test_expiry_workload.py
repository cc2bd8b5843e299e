"""Detection of removals when a node truncates its answers to a subset of the addresses."""

import time

import pytest

from discovery.cli.drill.expiry_workload import ExpiringGroup, watch_removal
from harness.fakes.dns_upstream import Upstream

MAX_ANSWERS = 10


@pytest.mark.parametrize("early", [False, True])
async def test_truncated_answers_are_not_mistaken_for_early_eviction(early: bool) -> None:
    """``dns.max_answers`` is lower than the number of instances in a service."""
    group = ExpiringGroup((), 30, 0.5, "drill", "dead-", "cluster.local")

    def respond(_: Upstream, query: bytes, by_tcp: bool) -> list[bytes]:
        alive = not group.last_heartbeat or time.monotonic() < group.expires_at
        records = MAX_ANSWERS - (early and group.last_heartbeat > 0) if alive else 0
        return [query[:2] + b"\x81\x80\0\1" + records.to_bytes(2, "big") + query[8:]]

    upstream = Upstream(respond)
    try:
        nodes = {"n1": (upstream.host, upstream.port)}
        await group.detect_max_answers(nodes)
        group.last_heartbeat = time.monotonic()
        removals = await watch_removal(group, nodes, group.expires_at + 10)
    finally:
        upstream.close()
    assert [removal.first is not None and removal.first < 0 for removal in removals] == [early, early]
    assert all(removal.last is not None and removal.last >= 0 for removal in removals)
