"""A small version of the benchmark with 1,000 edges under changes. It checks what arrives, and not how quickly."""

from contextlib import ExitStack
from pathlib import Path

import pytest

from discovery.api.watch.pacing import WRITES_PER_S
from harness.bench.agent_fleet import fleet_network, measure_changes, running_fleet
from harness.cluster.edges import running_edge
from harness.cluster.nodes import running_cluster
from harness.cluster.releases import PREVIOUS, running_from, source_of
from harness.waiting import eventually

EDGES, CHANGES_PER_S, SECONDS, TTL_S = 150, 150, 4, 10


@pytest.mark.long
def test_every_edge_gets_every_revision_while_the_feeds_are_paced(tmp_path: Path) -> None:
    with fleet_network(), running_cluster(tmp_path) as cluster, ExitStack() as stack:
        assert EDGES / len(cluster.nodes) * CHANGES_PER_S > WRITES_PER_S
        edges = [stack.enter_context(running_edge(tmp_path, cluster.urls))]
        prefix = running_from(source_of(PREVIOUS))
        edges.append(stack.enter_context(running_edge(tmp_path, cluster.urls, "old", prefix=prefix)))
        fleet = stack.enter_context(running_fleet(cluster, EDGES))
        result = measure_changes(cluster, fleet, edges[0], CHANGES_PER_S, SECONDS, TTL_S)
        assert (result.deliveries, result.elections, result.evictions) == (EDGES * CHANGES_PER_S * SECONDS, 0, 0)
        assert cluster.leader().register("last", "a", "10.0.0.1", ttl=None).status == 201
        eventually(lambda: all(edge.query("last.default").addresses for edge in edges), what="the last write")
        assert [edge.full_syncs() for edge in edges] == [1] * len(edges)
