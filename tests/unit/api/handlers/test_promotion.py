"""A service's new host gets calls only after the former one has reported the first step as installed."""

import asyncio
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from discovery.base import feature_levels
from discovery.base.command import SetService
from discovery.base.model import Service
from discovery.cluster.registry import handovers
from discovery.cluster.registry.agent_contacts import Lag
from discovery.cluster.registry.agent_directory import AgentDirectory
from harness.api.registry import MemoryRegistry
from harness.api.server import serving
from harness.commands import registration
from harness.fakes.container_hosts import container, host

PATH = "/api/v1/namespaces/default/services/web"


class Fleet:
    """Three hosts with an instance each. Those in ``stuck`` install nothing, and those in ``old`` do not say."""

    def __init__(self, registry, client):
        self.registry, self._client = registry, client
        self.stuck, self.old = set(), set()
        self.history = []  # each active_host that the hosts have seen
        registry.agents = SimpleNamespace(lags=self._lags)

    async def _lags(self):
        if [self.active_host] != self.history[-1:]:
            self.history.append(self.active_host)
        installed = dict.fromkeys(("h1", "h2", "h3"), self.registry.store.revision)
        installed |= dict.fromkeys(self.stuck, 1) | dict.fromkeys(self.old)
        return {name: Lag(0, 0, installed_revision=revision) for name, revision in installed.items()}

    @property
    def active_host(self):
        return self.registry.store.active_hosts.get(("default", "web"))

    def store(self, active_host):
        self.registry.apply(SetService(Service("default", "web", active_host=active_host)))

    async def promote(self, name, query=""):
        return await self._client.request("PUT", PATH + query, {"active_host": name})


@pytest.fixture
async def fleet(monkeypatch):
    monkeypatch.setattr(handovers, "FENCE_S_MAX", 0.02)
    monkeypatch.setattr("discovery.api.handlers.promotion.POLL_S", 0.005)
    monkeypatch.setattr("discovery.api.handlers.promotion.START_S_MAX", 0.02)
    monkeypatch.setattr(AgentDirectory, "is_alive", lambda self, name: True)
    registry = MemoryRegistry()
    async with serving(registry) as client:
        for number in (1, 2, 3):
            AgentDirectory.of(registry).hosts.put(f"h{number}", host(number))
            registry.apply(registration(container(f"web-{number}", f"h{number}", f"10.0.0.{number}")))
        yield Fleet(registry, client)


async def test_no_host_is_active_between_the_steps(fleet):
    fleet.store("h1")

    response = await fleet.promote("h2")

    assert response.json["active_host"] == "h2"
    assert fleet.history == ["h1", "h1>h2", "h2"]


@pytest.mark.parametrize("before", ["h1", "h1>h3", "h1|h2", "*", None])
async def test_promotion_is_undone_without_a_report(fleet, before):
    fleet.store(before)
    fleet.stuck = {"h1"}

    response = await fleet.promote("h2")

    assert response.status == 409
    assert "h1 has not confirmed" in response.json["detail"]
    assert fleet.active_host == (before and before.partition(">")[0])


async def test_replicas_end_without_a_pause_of_the_remaining_one(fleet):
    fleet.store("*")

    await fleet.promote("h2")

    assert fleet.history == ["*", "h2"]


@pytest.mark.parametrize("cause", ["force", "old host", "old cluster"])
async def test_promotion_has_one_step_without_the_need_or_the_means_for_a_report(fleet, cause):
    fleet.store("h1")
    fleet.stuck = {"h1"}
    fleet.old = {"h1"} if cause == "old host" else set()
    fleet.registry.level = feature_levels.FLOOR if cause == "old cluster" else feature_levels.LEVEL

    response = await fleet.promote("h2", "?force=true" if cause == "force" else "")

    assert response.status == 200
    assert "h1>h2" not in fleet.history


async def test_response_names_a_new_host_that_does_not_serve_yet(fleet):
    fleet.store("h1")
    fleet.stuck = {"h2"}

    [note] = (await fleet.promote("h2")).json["notes"]

    assert note.startswith("h2 has not installed")


async def test_two_promotions_at_once_leave_the_host_of_one_that_has_succeeded(fleet):
    fleet.store("h1")

    responses = await asyncio.gather(fleet.promote("h2"), fleet.promote("h3"))

    assert fleet.active_host in [each.json["active_host"] for each in responses if each.status == 200]


@pytest.mark.parametrize("value", ["h3>h2", "h2|h3"])
async def test_client_cannot_write_a_handover_or_a_dispute(fleet, value):
    fleet.store("h1")

    assert (await fleet.promote(value)).status == 400


async def test_leader_finishes_or_undoes_what_a_request_has_left(fleet):
    keeper = handovers.HandoverKeeper(fleet.registry)
    fleet.store("h1>h2")
    await keeper.work()
    assert fleet.active_host == "h2"

    fleet.stuck = {"h2"}
    fleet.store("h2>h3")
    await keeper.work()
    assert fleet.active_host == "h2>h3"

    await asyncio.sleep(2 * handovers.FENCE_S_MAX)
    await keeper.work()
    assert fleet.active_host == "h2"
    assert fleet.registry.store.handovers() == []


async def test_report_of_the_revision_before_the_first_step_is_no_proof(fleet):
    fleet.store("h1>h2")
    record = fleet.registry.store.service("default", "web")
    lag = Lag(0, 0, installed_revision=record.mod_revision)

    assert handovers.second_step(record, {"h1": replace(lag, installed_revision=record.mod_revision - 1)}, 0) is None
    assert handovers.second_step(record, {"h1": lag}, 0).service.active_host == "h2"
