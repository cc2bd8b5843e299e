"""Who left the answers of a node, and when, where the node gives only some of many addresses."""

from __future__ import annotations

import time

import pytest

from discovery.drill.expiry_workload import ExpiringGroup, watch_removal
from harness.fakes.dns_upstream import Upstream

MOST = 10


@pytest.mark.parametrize("early", [False, True])
async def test_short_answers_are_no_evictions_and_shorter_ones_are(early: bool) -> None:
    """``dns.max_answers`` is below what a service has."""
    fleet = ExpiringGroup((), 30, 0.5, "drill", "dead-", "cluster.local")

    def behave(_: Upstream, question: bytes, by_tcp: bool) -> list[bytes]:
        lives = not fleet.last_heartbeat or time.monotonic() < fleet.expires_at
        records = MOST - (early and fleet.last_heartbeat > 0) if lives else 0
        return [question[:2] + b"\x81\x80\0\1" + records.to_bytes(2, "big") + question[8:]]

    upstream = Upstream(behave)
    try:
        nodes = {"n1": (upstream.host, upstream.port)}
        await fleet.detect_max_answers(nodes)
        fleet.last_heartbeat = time.monotonic()
        found = await watch_removal(fleet, nodes, fleet.expires_at + 10)
    finally:
        upstream.close()
    assert [one.first is not None and one.first < 0 for one in found] == [early, early]
    assert all(one.last is not None and one.last >= 0 for one in found)
