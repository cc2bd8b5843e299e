"""A service's new host gets calls only after the former one has reported the first step as installed."""

import asyncio
import contextlib
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from discovery.base import feature_levels
from discovery.base.command import SetService
from discovery.base.conditions import Condition
from discovery.base.errors import NotApplied, PreconditionFailed, Unavailable
from discovery.base.model import Service
from discovery.cluster.registry import handovers, remembered_hosts
from discovery.cluster.registry.agent_contacts import Lag
from discovery.cluster.registry.agent_directory import AgentDirectory
from harness.api.registry import MemoryRegistry
from harness.api.server import serving
from harness.commands import registration
from harness.fakes.container_hosts import container, host
from harness.waiting import until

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
        record = self.registry.store.service("default", "web")
        return record and record.spec.active_host

    def served(self):
        records = self.registry.store.instances("default", "web").values()
        return sorted(each.spec.agent for each in records if each.spec.status == "ready")

    def store(self, active_host):
        self.registry.apply(SetService(Service("default", "web", active_host=active_host)))

    async def promote(self, name, query="", headers=None):
        return await self._client.request("PUT", PATH + query, {"active_host": name}, headers)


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


async def test_host_whose_trouble_with_its_rules_has_just_ended_must_report_too(fleet):
    fleet.store("h1")
    fleet.stuck = {"h1"}
    read_lags = fleet.registry.agents.lags
    trouble = [{"h1": Lag(0, 0, (), (Condition("overlay", "cannot change its rules", "free processes"),), 1)}]

    async def lags():
        return trouble.pop() if trouble else await read_lags()

    fleet.registry.agents.lags = lags

    assert (await fleet.promote("h2")).status == 409
    assert fleet.active_host == "h1"


async def test_refusal_names_the_trouble_of_a_host_that_is_in_contact(fleet, monkeypatch):
    monkeypatch.setattr("discovery.api.handlers.active_host.SILENT_S_MAX", 0)
    fleet.store("h1")

    async def lags():
        return {"h1": Lag(0, 0, (), (Condition("overlay", "cannot change its rules", "free processes"),), 1)}

    fleet.registry.agents.lags = lags
    response = await fleet.promote("h2")

    assert response.status == 409
    assert "h1 reports a problem with its container network" in response.json["detail"]
    assert "cannot be reached" not in response.json["detail"]


@pytest.mark.parametrize("before", ["h1", None])
@pytest.mark.parametrize("query", ["", "?force=true"])
async def test_memory_that_arrives_during_a_promotion_after_a_rebuild_does_not_replace_it(
    fleet, monkeypatch, before, query
):
    fleet.store(before)
    fleet.old = {"h1", "h3"}
    store, write = fleet.registry.store, fleet.registry.write
    monkeypatch.setattr(store._tables, "base", store.revision)

    async def write_and_remember(command, **options):
        result = await write(command, **options)
        with contextlib.suppress(NotApplied, PreconditionFailed):
            for each in remembered_hosts.put_back(
                store, feature_levels.LEVEL, "default", {"web": "h3"}, store.base - 1
            ):
                await write(each, actor="h3")
        return result

    monkeypatch.setattr(fleet.registry, "write", write_and_remember)

    assert (await fleet.promote("h2", query)).status == 200
    assert fleet.active_host == "h2"


@pytest.mark.parametrize("before", ["*", None])
async def test_replicas_end_without_a_pause_of_the_remaining_one(fleet, monkeypatch, before):
    monkeypatch.setattr(handovers, "FENCE_S_MAX", 30)
    fleet.store(before)
    fleet.stuck = {"h1"}

    promoting = asyncio.create_task(fleet.promote("h2"))
    await until(lambda: fleet.active_host != before)
    assert fleet.served() == ["h2"]

    fleet.stuck = set()
    assert (await promoting).json["active_host"] == "h2"


@pytest.mark.parametrize("before", ["h1", "h1|h2", "*", None])
@pytest.mark.parametrize("repeat", ["same key", "h2", "h3"])
async def test_repeat_during_the_wait_needs_the_fence_too(fleet, monkeypatch, before, repeat):
    monkeypatch.setattr(handovers, "FENCE_S_MAX", 30)
    fleet.store(before)
    fleet.stuck = {"h1"}
    revision = fleet.registry.store.service("default", "web").mod_revision
    request = ("h2", f"?if_revision={revision}", {"Idempotency-Key": "k" * 20})
    first = asyncio.create_task(fleet.promote(*request))
    await until(lambda: len(fleet.history) > 1)

    second = asyncio.create_task(fleet.promote(*request) if repeat == "same key" else fleet.promote(repeat))
    await asyncio.wait([second], timeout=0.05)
    monkeypatch.setattr(handovers, "FENCE_S_MAX", 0)

    assert (await second).status == 409
    assert (await first).status == 409
    assert fleet.active_host == before


@pytest.mark.parametrize("before", ["*", None])
async def test_leader_brings_back_the_replicas_if_the_node_of_the_request_dies(fleet, monkeypatch, before):
    fleet.store(before)
    fleet.stuck = {"h3"}
    with monkeypatch.context() as patch:
        patch.setattr(handovers, "has_installed", Mock(side_effect=Unavailable("this node stops")))
        await fleet.promote("h2")
    keeper = handovers.HandoverKeeper(fleet.registry)

    await keeper.work()
    await asyncio.sleep(2 * handovers.FENCE_S_MAX)
    await keeper.work()

    assert fleet.active_host == before
    assert fleet.served() == ["h1", "h2", "h3"]


@pytest.mark.parametrize("value", ["h1", "h1>h2"])
async def test_write_that_races_with_the_second_step_does_not_undo_it(fleet, monkeypatch, value):
    fleet.store("h1>h2")
    write = fleet.registry.write

    async def write_after_the_keeper(command, **options):
        monkeypatch.setattr(fleet.registry, "write", write)
        await handovers.HandoverKeeper(fleet.registry).work()
        return await write(command, **options)

    monkeypatch.setattr(fleet.registry, "write", write_after_the_keeper)

    assert (await fleet.promote(value)).status == 412
    assert fleet.active_host == "h2"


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


@pytest.mark.parametrize("value", ["h3>h2", "*>h2:h3", "h2|h3"])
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
