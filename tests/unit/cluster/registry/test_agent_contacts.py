"""Batched heartbeats of edges, and the lag that nodes exchange."""

import asyncio
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any, cast

import pytest

from discovery.base import limits
from discovery.base.conditions import Condition
from discovery.base.errors import NotApplied
from discovery.base.system.tasks import BackgroundTasks
from discovery.cluster.lease.heartbeats import MISSING, Beat
from discovery.cluster.lease.leadership import log_task_failure
from discovery.cluster.registry.agent_contacts import AgentContacts, Lag, NodeContacts, merge


class Node:
    """A node at revision 10 whose leases 1 and 2 exist. The renewal of lease 9 fails."""

    def __init__(self) -> None:
        self.batches: list[list[int]] = []
        self.now = 0.0
        self.removed: set[str] = set()
        status = SimpleNamespace(node="n1", members=[])
        raft = SimpleNamespace(on_request=lambda kind, handler: None, status=lambda: status)
        tasks = BackgroundTasks(log_task_failure)
        self.contacts = AgentContacts(cast(Any, raft), tasks, self._beat, lambda: 10, self._exists, lambda: self.now)

    def _exists(self, name: str) -> bool:
        return name not in self.removed

    async def _beat(self, items: Sequence[Beat]) -> list[int]:
        self.batches.append([item[3] for item in items])
        if 9 in self.batches[-1]:
            raise NotApplied("no leader is known")
        return [12_000 if item[3] in (1, 2) else MISSING for item in items]


async def test_renewals_share_one_batch_and_its_failure() -> None:
    node = Node()
    assert await asyncio.gather(*map(node.contacts.renew, (1, 2, 3))) == [True, True, False]
    failures = await asyncio.gather(*map(node.contacts.renew, (1, 9)), return_exceptions=True)
    assert ([type(failure) for failure in failures], node.batches) == ([NotApplied] * 2, [[1, 2, 3], [1, 9]])


async def test_oldest_report_is_dropped_at_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "AGENTS_MAX", 2)
    node = Node()
    for name, revision in (("a", 1), ("b", 2), ("a", 7), ("c", 11)):
        node.contacts.report(name, revision)
        node.now += 1
    assert await node.contacts.lags() == {"a": Lag(3, 2000, ("n1",)), "c": Lag(0, 1000, ("n1",)), "n1": Lag(0, 0)}


async def test_reports_of_removed_edges_are_dropped() -> None:
    node = Node()
    node.contacts.report("silent", 1)
    for number in range(1_000):
        node.contacts.report(f"e{number}", 1)
        node.removed.add(f"e{number}")
    lags = await node.contacts.lags()
    assert "silent" in lags
    assert len(lags) < 10


def test_most_recent_report_of_an_edge_counts() -> None:
    reports = {
        "n1": NodeContacts(8, {"a": Lag(5, 9000), "b": Lag(1, 10)}),
        "n2": NodeContacts(10, {"a": Lag(0, 20), "b": Lag(4, 7000)}),
    }
    assert merge(reports, [("n3", 4000)]) == {
        "a": Lag(0, 20, ("n1", "n2")),
        "b": Lag(1, 10, ("n1", "n2")),
        "n1": Lag(2, 0),
        "n2": Lag(0, 0),
        "n3": Lag(None, 4000),
    }


async def test_conditions_of_an_edge_are_those_of_its_latest_heartbeat() -> None:
    node, engine = Node(), Condition("engine", "cannot reach its engine", "start it")
    node.contacts.report("e1", 10, (engine,))

    assert (await node.contacts.lags())["e1"].conditions == (engine,)
    assert [dict(sample.labels)["host"] for sample in node.contacts.samples()] == ["e1"]

    node.now += 60  # the edge uses another node now
    elsewhere = NodeContacts(10, {"e1": Lag(0, 5)})
    assert merge({"n1": node.contacts._own_contacts(), "n2": elsewhere}, ())["e1"].conditions == ()
    assert list(node.contacts.samples()) == []
