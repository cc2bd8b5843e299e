"""An agent's record, its reconciler and the API together, with a clock that the test advances."""

import asyncio
import os
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from discovery.base.command import Deregister, Evict, PutToken, ReportChecks
from discovery.base.credentials import tokens
from discovery.base.errors import NotApplied
from discovery.base.model import Verdict
from discovery.base.reserved_keys import catalog_records
from discovery.base.reserved_keys.agents import liveness_key
from discovery.cluster.catalog import agent_membership, check_plan
from discovery.cluster.catalog.checks.allowlist import Allowlist
from discovery.cluster.catalog.writer import CatalogWriter
from discovery.daemon.node.local_services import NodeTransport
from discovery.host.agent import client_requests
from discovery.host.agent.entries import Name
from discovery.host.agent.host import RecordKeeper
from discovery.host.agent.record_file import FILE, RecordFile
from harness.api.agent import Agent
from harness.api.server import serving
from harness.waiting import until

REGISTER = "/v1/agent/service/register"
WEB = {"Name": "web", "Check": {"TTL": "1h", "Status": "passing"}}
DB = "/api/v1/namespaces/default/services/db/instances/db"


@pytest.fixture
async def agent(registry: Any, agent_scope: None, tmp_path: Path, monkeypatch: Any) -> AsyncIterator[Agent]:
    monkeypatch.setattr(client_requests, "DELIVERY_WAIT_S", 0)
    agent = Agent(registry, tmp_path)
    async with serving(registry, agent=agent.info, allowed=Allowlist(["10.0.0.0/8"]), host=agent.host) as agent.client:
        await agent.register()
        await agent.run_for(3)
        yield agent


async def register_lease(agent: Agent) -> int:
    assert await agent.put(DB, {"address": "10.0.0.1", "ttl": 10}) == 201
    return agent.registry.store.instance("default", "db", "db").lease


async def report_check(agent: Agent, status: str) -> None:
    revision = agent.registry.store.instance("default", "db", "db").mod_revision
    await agent.registry.write(ReportChecks((Verdict("default", "db", "db", revision, status),)))


@pytest.mark.parametrize(("silent_s", "status"), [(9, "ready"), (11, None)])
async def test_lease_returns_only_if_its_client_tried_within_the_ttl(agent: Agent, silent_s: int, status: Any) -> None:
    lease = await register_lease(agent)
    agent.cut()
    assert await agent.put(f"{DB}/heartbeat") == 503
    await agent.expire(lease)
    await agent.run_for(silent_s - 1)
    agent.heal()
    await agent.run_for(5)
    assert agent.status("db") == status
    assert await agent.put(f"{DB}/heartbeat?lease={lease:016x}") == (200 if status else 404)


async def test_lease_that_expires_in_contact_is_not_revived_by_a_late_heartbeat(agent: Agent) -> None:
    await agent.expire(await register_lease(agent))
    assert await agent.put(f"{DB}/heartbeat") == 404
    await agent.run_for(2)
    assert agent.status("db") is None


async def test_lease_that_expires_just_after_the_cut_returns(agent: Agent) -> None:
    lease = await register_lease(agent)
    agent.cut()
    assert await agent.put(f"{DB}/heartbeat") == 503
    agent.heal()
    await agent.run_for(1)
    await agent.expire(lease)
    await agent.run_for(1)
    assert agent.status("db") == "ready"


async def test_late_failure_from_a_substitute_node_does_not_reach_the_hosts_dns(agent: Agent) -> None:
    assert await agent.put(DB, {"address": "10.0.0.1", "ttl": None, "checks": [{"type": "tcp", "port": 80}]}) == 201
    await report_check(agent, "ready")
    agent.cut()
    agent.heal()
    await agent.run_for(1)
    await report_check(agent, "not_ready")
    await agent.run_for(1)
    assert agent.status("db") == "not_ready"
    assert agent.overrides["db"] == "ready"


async def test_each_long_pause_discards_the_probe_that_was_under_way(agent: Agent) -> None:
    assert await agent.put(DB, {"address": "10.0.0.1", "ttl": None, "checks": [{"type": "tcp", "port": 80}]}) == 201
    await report_check(agent, "ready")
    agent.host.prove = mock.Mock(return_value=True)

    for pauses in (1, 2):
        agent.now += 60
        agent.host.tick()
        assert agent.host.prove.call_count == pauses
        agent.host.probed(("default", "db", "db"), "passing")


async def test_deregistration_of_a_removed_service_gets_200_only_in_an_outage(agent: Agent) -> None:
    await agent.put(REGISTER, WEB)
    backup = await agent.backup()
    await agent.registry.write(Deregister("default", "web", "web"))
    await agent.run_for(1)
    assert await agent.put("/v1/agent/service/deregister/web") == 404
    agent.cut()

    assert await agent.put("/v1/agent/service/deregister/web") == 200
    assert await agent.put("/v1/agent/service/deregister/unknown") == 500

    await agent.restore(backup)
    agent.heal()
    await agent.run_for(3)
    assert agent.status("web") is None


async def test_lease_returns_if_its_expiry_is_the_first_thing_that_a_paused_agent_sees(agent: Agent) -> None:
    lease = await register_lease(agent)
    agent.now += 18
    await agent.expire(lease)
    await agent.put(f"{DB}/heartbeat")
    await agent.run_for(3)
    assert agent.status("db") == "ready"


async def test_restore_during_a_pause_does_not_vouch_for_a_lease(agent: Agent) -> None:
    backup = (await agent.client.request("GET", "/api/v1/snapshot")).body
    await register_lease(agent)
    agent.registry.waiting.catalog_listeners.remove(agent.host)
    assert await agent.put("/api/v1/snapshot?force=true", backup) == 200
    agent.now += 5
    agent.host.replaced()
    await agent.run_for(2)
    assert agent.status("db") is None


async def test_edge_saves_a_drain_as_soon_as_it_sees_it(agent: Agent, tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.setattr("discovery.host.agent.saver.SAVE_INTERVAL_S", 3600)
    await register_lease(agent)
    (folder := tmp_path / "edge").mkdir()
    edge = RecordKeeper(RecordFile(folder, "n1", "boot"), agent.registry, lambda _: None, lambda: "", lambda: agent.now)
    await agent_membership.register(agent.registry, edge.identify(agent.info), "n1")
    edge.regain_contact(agent.now)
    saver = asyncio.create_task(edge.saver.run(edge.request_vouchers))
    assert await agent.put(f"{DB}/status", {"status": "draining"}) == 200
    await until(lambda: b"draining" in (folder / FILE).read_bytes())
    saver.cancel()


async def test_agent_stops_renewing_while_it_cannot_report_a_failure(agent: Agent) -> None:
    await agent.put(REGISTER, WEB)
    agent.cut()
    assert (await agent.put("/v1/agent/check/pass/service:web"), agent.host.may_stay_alive()) == (200, True)
    assert (await agent.put("/v1/agent/check/fail/service:web"), agent.host.may_stay_alive()) == (200, False)
    assert (agent.overrides, agent.status("web")) == ({"web": "not_ready"}, "ready")
    agent.heal()
    await agent.run_for(2)
    assert (agent.overrides, agent.status("web"), agent.host.may_stay_alive()) == ({}, "not_ready", True)


@pytest.mark.parametrize(("first", "last", "status"), [("pass", "critical", "not_ready"), ("fail", "passing", "ready")])
async def test_slow_report_survives_a_correction_that_overtakes_it(
    agent: Agent, monkeypatch: Any, first: str, last: Any, status: str
) -> None:
    assert await agent.put(REGISTER, WEB) == 200
    agent.cut()
    assert await agent.put(f"/v1/agent/check/{first}/service:web") == 200
    correct, started_s = NodeTransport.correct, [agent.now]

    async def overtake(*arguments: Any) -> Any:
        if started_s:  # the request has timed out at the registry, so the agent takes it over
            assert await client_requests.accept_report(agent.host, "service:web", last, "", "", started_s.pop())
        return await correct(*arguments)

    monkeypatch.setattr(NodeTransport, "correct", overtake)
    agent.heal()
    await agent.run_for(3)
    assert (started_s, agent.status("web")) == ([], status)


@pytest.mark.parametrize("is_corrected_first", [False, True])
async def test_slow_failure_counts_although_a_restore_has_met_its_request(
    agent: Agent, is_corrected_first: bool
) -> None:
    assert await agent.put(REGISTER, {"Name": "web", "Check": {"TTL": "1h", "Status": "critical"}}) == 200
    backup = await agent.backup()
    assert await agent.put("/v1/agent/service/deregister/web") == 200
    assert await agent.put(REGISTER, WEB) == 200
    await agent.run_for(1)
    started_s = agent.now
    await agent.run_for(1)

    await agent.restore(backup)
    agent.host.regain_contact(agent.now)
    if is_corrected_first:
        await agent.run_for(1)
    assert await client_requests.accept_report(agent.host, "service:web", "critical", "", "", started_s)
    await agent.run_for(3)

    assert agent.status("web") == "not_ready"


@pytest.mark.parametrize("is_deregistered_first", [False, True])
async def test_maintenance_does_not_overtake_a_registration_from_a_cut(
    agent: Agent, is_deregistered_first: bool
) -> None:
    maintenance = "/v1/agent/service/maintenance/web?enable=true"
    assert await agent.put(REGISTER, WEB | {"Port": 80}) == 200
    agent.cut()
    await agent.run_for(5)
    if is_deregistered_first:
        assert await agent.put("/v1/agent/service/deregister/web") == 200
    assert await agent.put(REGISTER, WEB | {"Port": 81}) == 200

    agent.heal()
    await agent.put(maintenance)
    await agent.run_for(3)

    assert agent.status("web") == "maintenance"
    assert [port.port for port in agent.registry.store.instance("default", "web", "web").spec.ports] == [81]
    assert await agent.put(maintenance) == 200


async def run_out_during_a_cut(agent: Agent) -> None:
    assert await agent.put(REGISTER, {"Name": "web", "Check": {"TTL": "10s", "Status": "passing"}}) == 200
    agent.cut()
    await agent.run_for(11)
    watcher = asyncio.create_task(agent.host.watch())
    await until(lambda: agent.overrides == {"web": "not_ready"})
    watcher.cancel()


async def test_check_that_ran_out_during_a_cut_stays_critical_in_the_next(agent: Agent) -> None:
    await run_out_during_a_cut(agent)
    agent.heal()
    [check] = agent.host.record.rows["service", "web"].entry.checks
    await agent.registry.write(Evict(1, ((check.lease, agent.registry.store.lease(check.lease).version, None),)))
    await CatalogWriter(agent.registry, "").run(
        lambda catalog: check_plan.expire(catalog, catalog_records.key_of(check))
    )
    await agent.run_for(2)
    assert (agent.status("web"), not agent.host.record.unsettled) == ("not_ready", True)
    agent.cut()
    agent.host.replaced()
    assert agent.overrides == {"web": "not_ready"}


async def test_check_that_ran_out_during_a_cut_stays_critical_after_a_restart(agent: Agent, tmp_path: Path) -> None:
    await run_out_during_a_cut(agent)
    await agent.host.saver.save()
    assert Agent(agent.registry, tmp_path).overrides == {"web": "not_ready"}


async def test_registration_follows_an_accepted_deregistration(agent: Agent) -> None:
    await agent.put(REGISTER, WEB)
    agent.cut()
    assert await agent.put("/v1/agent/service/deregister/web") == 200
    agent.heal()
    assert await agent.put(REGISTER, {"Name": "web"}) == 200
    await agent.run_for(2)
    assert (agent.status("web"), (await agent.client.request("GET", "/v1/agent/checks")).json) == ("ready", {})


async def test_returning_agent_distrusts_only_results_from_before_its_failure(agent: Agent) -> None:
    await agent.put(REGISTER, WEB)
    await agent.expire(agent.registry.store.key(liveness_key("n1")).lease)
    assert await agent.put(REGISTER, WEB | {"Name": "new"}) == 200
    await agent.register()
    assert (agent.status("web"), agent.status("new")) == ("not_ready", "ready")
    await agent.run_for(1)
    assert agent.status("web") == "ready", "the agent kept running, so its last result counts"


@pytest.mark.parametrize("per_plan", [1, 256])
async def test_no_revision_of_a_return_revives_a_service_with_an_old_result(
    agent: Agent, monkeypatch, per_plan
) -> None:
    for module in ("instance_plan", "node_plan", "agent_membership"):
        monkeypatch.setattr(f"discovery.cluster.catalog.{module}.NODE_SERVICES_PER_PLAN", per_plan)
    for name in ("web", "db", "api"):
        await agent.put(REGISTER, WEB | {"Name": name})
    store = agent.registry.store
    await agent.expire(store.key(liveness_key("n1")).lease)
    failed_at = store.revision
    await agent.register()
    change_sets = store.changes_since(failed_at)
    changed = [
        change.record for change_set in change_sets for change in change_set.changes if change.resource == "instance"
    ]
    assert all(record.spec.status == "not_ready" for record in changed)
    assert len(change_sets) == (4 if per_plan == 1 else 1)


async def test_restore_does_not_revive_a_service_in_the_dns_of_a_cut_host(agent: Agent) -> None:
    await agent.put(REGISTER, WEB)
    backup = (await agent.client.request("GET", "/api/v1/snapshot")).body
    await agent.put("/v1/agent/service/deregister/web")
    assert await agent.put("/api/v1/snapshot?force=true", backup) == 200
    agent.host.replaced()
    assert (agent.status("web"), agent.overrides) == ("ready", {"web": None})
    await agent.run_for(2)
    assert (agent.status("web"), agent.overrides) == (None, {})


@pytest.mark.parametrize(("address", "overrides"), [("10.0.0.1", {"db": "not_ready"}), ("10.2.0.9", {})])
async def test_permanent_instance_is_recorded_if_its_check_probes_the_host(
    agent: Agent, address: str, overrides: object
) -> None:
    assert await agent.put(DB, {"address": address, "port": 80, "checks": [{"type": "tcp"}]}) == 201
    agent.cut()
    agent.host.probed(("default", "db", "db"), "critical")
    agent.host.replaced()
    assert agent.overrides == overrides


async def test_service_that_moves_to_another_agent_is_not_restored(agent: Agent) -> None:
    await agent.put(REGISTER, WEB | {"Address": "10.0.0.1", "Port": 80})
    await agent.client.add_edge("e1", "10.0.0.2")
    remote = agent.client.via("e1", "10.0.0.1", "remote")
    assert (await remote.request("PUT", REGISTER, WEB | {"Address": "10.0.0.1", "Port": 80})).status == 200
    await agent.run_for(2)
    assert [record.spec.node for record in agent.registry.store.instances("default", "web").values()] == ["e1"]
    assert agent.recorded() == []


async def test_deregistration_of_a_service_that_awaits_its_restoration_completes(agent: Agent) -> None:
    await agent.put(REGISTER, WEB)
    await agent.registry.write(Deregister("default", "web", "web", reason="check_failed"))
    assert await agent.put("/v1/agent/service/deregister/web") == 200
    await agent.run_for(2)
    assert (agent.status("web"), await agent.put(REGISTER, WEB)) == (None, 200)


async def test_catalog_deregistration_of_a_service_that_was_reaped_wins_once(agent: Agent) -> None:
    for is_deregistered in (True, False):
        await agent.put(REGISTER, WEB)
        await agent.expire(agent.registry.store.key(liveness_key("n1")).lease)
        await agent.registry.write(Deregister("default", "web", "web", reason="check_failed"))
        if is_deregistered:
            assert await agent.put("/v1/catalog/deregister", {"Node": "n1", "ServiceID": "web"}) == 200
        await agent.register()
        await agent.run_for(2)
        assert agent.status("web") == (None if is_deregistered else "ready")


async def test_restore_does_not_interrupt_a_live_lease_in_the_dns_of_its_host(agent: Agent) -> None:
    backup = (await agent.client.request("GET", "/api/v1/snapshot")).body
    await register_lease(agent)
    assert await agent.put("/api/v1/snapshot?force=true", backup) == 200
    agent.host.replaced()
    assert (agent.status("db"), agent.overrides) == (None, {"db": "ready"})
    await agent.run_for(2)
    assert agent.status("db") == "ready"


async def test_instance_that_is_restored_late_stays_in_the_dns_of_its_host(agent: Agent, monkeypatch: Any) -> None:
    backup = (await agent.client.request("GET", "/api/v1/snapshot")).body
    await agent.put(DB, {"address": "10.0.0.1", "ttl": 60, "checks": [{"type": "tcp", "port": 80}]})
    await report_check(agent, "ready")
    await agent.put("/api/v1/snapshot?force=true", backup)
    agent.host.replaced()
    with monkeypatch.context() as full_disk:
        full_disk.setattr(agent.host.turns, "is_busy", lambda name: True)
        await agent.run_for(30)
    assert agent.status("db") is None

    await agent.run_for(3)

    assert agent.status("db") == "not_ready"
    assert agent.overrides == {"db": "ready"}


async def test_late_heartbeat_puts_nothing_into_dns_before_the_cluster_has_agreed(agent: Agent) -> None:
    lease = await register_lease(agent)
    agent.cut()
    await agent.run_for(11)
    await agent.expire(lease)
    agent.heal()
    await agent.run_for(1)

    assert client_requests.renewing(agent.host, Name.of_instance("default", "db", "db"), lease, "", agent.now)
    await asyncio.sleep(0)

    assert agent.overrides == {}
    await agent.run_for(2)
    assert agent.status("db") == "ready"


@pytest.mark.parametrize("content", [b"", b"{", b'{"format": 2}', b"\xff"])
async def test_unreadable_record_removes_nothing(agent: Agent, tmp_path: Path, content: bytes) -> None:
    await agent.put(REGISTER, WEB)
    (tmp_path / FILE).write_bytes(content)
    restarted = Agent(agent.registry, tmp_path)
    await restarted.register()
    await restarted.run_for(2)
    assert (restarted.status("web"), restarted.recorded()) == ("ready", [("service", "web")])


async def test_repeated_registration_leaves_nothing_to_save(agent: Agent) -> None:
    lease = await register_lease(agent)
    version = agent.host.record.version
    assert await agent.put(f"{DB}?lease={lease:016x}", {"address": "10.0.0.1", "ttl": 10}) == 200
    assert agent.host.record.version == version
    assert await agent.put(f"{DB}?lease={lease:016x}", {"address": "10.0.0.1", "ttl": 20}) == 200
    assert agent.host.record.version > version


async def test_registration_beyond_a_full_record_leaves_nothing_to_save(agent: Agent, monkeypatch: Any) -> None:
    monkeypatch.setattr("discovery.base.limits.HOST_ENTRIES_MAX", 1)
    await register_lease(agent)
    version = agent.host.record.version
    assert await agent.put(f"{DB}2", {"address": "10.0.0.1", "ttl": 10}) == 201
    assert agent.host.record.is_full
    assert agent.host.record.version == version


async def overfill(agent: Agent, monkeypatch: Any) -> None:
    """Fill the record with ``db``, and register ``web`` beyond it."""
    monkeypatch.setattr("discovery.base.limits.HOST_ENTRIES_MAX", 1)
    await register_lease(agent)
    assert await agent.put(REGISTER, {"Name": "web"}) == 200
    await agent.run_for(1)


async def test_entry_enters_a_full_record_once_there_is_room(agent: Agent, monkeypatch: Any) -> None:
    await overfill(agent, monkeypatch)

    await agent.registry.write(Deregister("default", "db", "db"))
    await agent.run_for(1)

    assert agent.recorded() == [Name("service", "web")]


async def test_full_record_is_reported_until_it_has_every_entry(agent: Agent, monkeypatch: Any) -> None:
    await overfill(agent, monkeypatch)
    [condition] = agent.host.conditions()
    assert condition.name == "host_record"

    await agent.registry.write(Deregister("default", "db", "db"))
    await agent.run_for(1)

    assert list(agent.host.conditions()) == []


async def test_record_that_stays_full_is_refilled_every_ten_seconds(agent: Agent, monkeypatch: Any) -> None:
    await overfill(agent, monkeypatch)
    assert await agent.put(REGISTER, {"Name": "worker"}) == 200
    await agent.registry.write(Deregister("default", "db", "db"))
    await agent.run_for(1)
    [first] = agent.recorded()

    assert await agent.put(f"/v1/agent/service/deregister/{first.id}") == 200
    await agent.run_for(9)
    assert agent.recorded() == []

    await agent.run_for(1)
    assert len(agent.recorded()) == 1


async def test_record_is_full_if_a_removed_entry_returns_without_room(agent: Agent, monkeypatch: Any) -> None:
    monkeypatch.setattr("discovery.base.limits.HOST_ENTRIES_MAX", 1)
    assert await agent.put(REGISTER, {"Name": "web"}) == 200
    assert await agent.put("/v1/agent/service/deregister/web") == 200
    await register_lease(agent)
    assert not agent.host.record.is_full

    assert await agent.put(REGISTER, {"Name": "web"}) == 200

    assert agent.host.record.is_full


async def test_dead_container_leaves_the_dns_of_a_cut_host_until_it_runs_again(agent: Agent) -> None:
    lease = f"{await register_lease(agent):016x}"
    agent.cut()

    response = await agent.client.request("DELETE", f"{DB}?lease={lease}&reason=container_died")
    assert response.status == 504
    await until(lambda: agent.overrides == {"db": None}, 5)

    agent.now += 1
    await agent.client.request("POST", "/api/v1/heartbeats", {"instances": [["default", "db", "db", lease]]})
    await until(lambda: agent.overrides == {"db": "ready"}, 5)


async def test_heartbeat_from_before_its_death_does_not_revive_a_container(agent: Agent) -> None:
    lease, name = await register_lease(agent), Name.of_instance("default", "db", "db")
    agent.cut()
    agent.now += 1
    await agent.client.request("DELETE", f"{DB}?lease={lease:016x}&reason=container_died")

    client_requests.renewing(agent.host, name, lease, "", sent_s=agent.now - 1)
    await asyncio.sleep(0)

    assert agent.overrides == {"db": None}


async def test_instance_whose_own_client_leaves_is_dropped_from_the_dns_of_a_cut_host(agent: Agent) -> None:
    lease = await register_lease(agent)
    agent.cut()

    await agent.client.request("DELETE", f"{DB}?lease={lease:016x}")

    assert agent.overrides == {"db": None}


@pytest.mark.parametrize("status", ["draining", "not_ready", "maintenance"])
async def test_status_that_its_own_client_sets_counts_in_the_dns_of_a_cut_host(agent: Agent, status: str) -> None:
    lease = f"{await register_lease(agent):016x}"
    agent.cut()

    assert await agent.put(f"{DB}/status?lease={lease}", {"status": status}) == 504
    assert agent.overrides == {"db": status}

    await agent.put(f"{DB}/heartbeat?lease={lease}")
    await asyncio.sleep(0)
    assert agent.overrides == {"db": status}

    await agent.put(f"{DB}/status?lease={lease}", {"status": "ready"})
    assert agent.overrides == {"db": "ready"}


async def test_instance_that_became_unready_during_a_cut_is_not_restored_as_ready(agent: Agent) -> None:
    lease = await register_lease(agent)
    agent.cut()
    await agent.put(f"{DB}/status?lease={lease:016x}", {"status": "not_ready"})
    await agent.expire(lease)

    agent.heal()
    await agent.run_for(5)

    assert agent.status("db") == "not_ready"


@pytest.mark.parametrize("boot", ["boot", "another boot"])
async def test_restart_during_a_cut_does_not_bring_a_stopped_instance_back(
    agent: Agent, tmp_path: Path, boot: str
) -> None:
    lease = f"{await register_lease(agent):016x}"
    await agent.host.saver.save()
    agent.cut()
    assert (await agent.client.request("DELETE", f"{DB}?lease={lease}")).status == 504

    restarted = Agent(agent.registry, tmp_path, boot)

    assert restarted.overrides == {"db": None}


async def test_pause_during_a_cut_does_not_bring_a_stopped_instance_back(agent: Agent) -> None:
    lease = f"{await register_lease(agent):016x}"
    agent.cut()
    await agent.client.request("DELETE", f"{DB}?lease={lease}")

    agent.now += 60

    assert agent.host.was_paused
    assert agent.overrides == {"db": None}


async def test_status_from_a_cut_does_not_outlast_a_restart(agent: Agent, tmp_path: Path) -> None:
    """Its client may have told another agent meanwhile that it is ready, and would not say so again."""
    lease = f"{await register_lease(agent):016x}"
    agent.cut()
    await agent.put(f"{DB}/status?keep_drain=true&lease={lease}", {"status": "not_ready"})
    await agent.host.saver.save()

    restarted = Agent(agent.registry, tmp_path)

    assert restarted.overrides == {}


async def test_status_from_a_cut_does_not_outlast_a_long_pause(agent: Agent) -> None:
    lease = f"{await register_lease(agent):016x}"
    agent.cut()
    await agent.put(f"{DB}/status?keep_drain=true&lease={lease}", {"status": "not_ready"})

    agent.now += 60

    assert agent.host.was_paused
    assert agent.overrides == {}


async def test_status_from_a_cut_ends_soon_if_its_client_has_moved_to_another_agent(agent: Agent) -> None:
    assert await agent.put(DB, {"address": "10.0.0.1", "ttl": 60}) == 201
    lease = f"{agent.registry.store.instance('default', 'db', 'db').lease:016x}"
    agent.cut()
    await agent.put(f"{DB}/status?keep_drain=true&lease={lease}", {"status": "not_ready"})

    agent.heal()
    await agent.run_for(5)
    assert agent.overrides == {"db": "not_ready"}

    await agent.run_for(5)
    assert agent.overrides == {"db": "ready"}


@pytest.mark.parametrize("contact_s", [2, 10])
async def test_status_from_a_cut_does_not_return_in_the_next_cut(agent: Agent, contact_s: int) -> None:
    assert await agent.put(DB, {"address": "10.0.0.1", "ttl": 60}) == 201
    lease = agent.registry.store.instance("default", "db", "db").lease
    agent.cut()
    await agent.put(f"{DB}/status?keep_drain=true&lease={lease:016x}", {"status": "not_ready"})
    agent.heal()
    await agent.run_for(contact_s)

    agent.cut()
    await agent.run_for(10)
    assert agent.overrides == {"db": "ready"}

    await agent.expire(lease)
    agent.heal()
    await agent.run_for(5)
    assert agent.status("db") == "ready"


async def test_status_that_is_repeated_in_the_next_cut_lasts_for_that_cut(agent: Agent) -> None:
    lease = f"{await register_lease(agent):016x}"
    agent.cut()
    await agent.put(f"{DB}/status?keep_drain=true&lease={lease}", {"status": "not_ready"})
    agent.heal()
    await agent.run_for(2)

    agent.cut()
    await agent.put(f"{DB}/status?keep_drain=true&lease={lease}", {"status": "not_ready"})
    await agent.run_for(30)

    assert agent.overrides == {"db": "not_ready"}


async def test_instance_that_stopped_during_a_cut_does_not_hide_its_successor(agent: Agent) -> None:
    lease = f"{await register_lease(agent):016x}"
    agent.cut()
    await agent.client.request("DELETE", f"{DB}?lease={lease}")

    agent.heal()
    await agent.client.remote("10.0.0.1").request("PUT", DB, {"address": "10.0.0.1", "ttl": 10})
    await agent.run_for(1)

    assert agent.overrides == {}


async def test_agent_keeps_its_lease_although_a_native_instance_is_not_ready(agent: Agent) -> None:
    """The agent's failure would not remove that instance, but only the healthy Consul services."""
    lease = await register_lease(agent)
    agent.cut()

    await agent.put(f"{DB}/status?lease={lease:016x}", {"status": "not_ready"})

    assert agent.host.may_stay_alive()


async def test_new_registration_ends_the_status_from_a_cut(agent: Agent) -> None:
    lease = await register_lease(agent)
    agent.cut()
    await agent.put(f"{DB}/status?lease={lease:016x}", {"status": "not_ready"})

    agent.heal()
    await agent.put(DB, {"address": "10.0.0.1", "ttl": 10})
    await agent.run_for(1)

    assert agent.overrides == {"db": "ready"}


@pytest.mark.parametrize(
    ("method", "path", "body", "expected"),
    [("PUT", "/status", {"status": "draining"}, "draining"), ("DELETE", "", None, None)],
)
async def test_status_that_fails_late_does_not_replace_a_later_request(
    agent: Agent, monkeypatch: pytest.MonkeyPatch, method: str, path: str, body: Any, expected: str | None
) -> None:
    lease = f"{await register_lease(agent):016x}"
    agent.cut()
    waiting, timed_out = asyncio.Event(), asyncio.Event()

    async def hang() -> None:
        waiting.set()
        await timed_out.wait()
        raise NotApplied("no leader")

    with monkeypatch.context() as patch:
        patch.setattr(agent.registry, "barrier", hang)
        early = asyncio.create_task(agent.put(f"{DB}/status?keep_drain=true&lease={lease}", {"status": "ready"}))
        await waiting.wait()
    agent.now += 1
    await agent.client.request(method, f"{DB}{path}?lease={lease}", body)

    timed_out.set()
    assert await early == 504

    assert agent.overrides == {"db": expected}


@pytest.mark.parametrize("status", ["ready", "not_ready"])
async def test_client_of_a_cut_host_cannot_end_a_drain(agent: Agent, status: str) -> None:
    lease = f"{await register_lease(agent):016x}"
    assert await agent.put(f"{DB}/status", {"status": "draining"}) == 200
    agent.cut()

    await agent.put(f"{DB}/status?lease={lease}", {"status": status})

    assert agent.overrides == {"db": "draining"}


@pytest.mark.parametrize("query", ["", "?lease=00000000000000aa"], ids=["operator", "predecessor"])
async def test_failed_drain_by_somebody_else_changes_no_answer(agent: Agent, query: str) -> None:
    await register_lease(agent)
    agent.cut()

    await agent.put(f"{DB}/status{query}", {"status": "draining"})

    assert agent.undelivered() == []


async def test_failed_deregistration_by_a_predecessor_changes_no_answer(agent: Agent) -> None:
    await register_lease(agent)
    agent.cut()

    await agent.client.request("DELETE", f"{DB}?lease=00000000000000aa")

    assert agent.undelivered() == []


@pytest.mark.parametrize("path", ["/v1/agent/service/deregister/web", "/v1/agent/check/fail/service:web"])
async def test_node_without_a_leader_acknowledges_only_what_it_saved(agent: Agent, tmp_path: Path, path: str) -> None:
    assert await agent.put(REGISTER, WEB) == 200
    agent.cut()
    (obstacle := (tmp_path / FILE).with_suffix(".new")).mkdir()
    assert await agent.put(path) == 500
    assert await agent.put(path) == 500
    assert [condition.name for condition in agent.host.conditions()] == ["disk"]
    obstacle.rmdir()
    assert await agent.put(path) == 200
    assert list(agent.host.conditions()) == []


async def register_container(agent: Agent) -> int:
    assert await agent.put(DB, {"address": "172.17.0.2", "ttl": 10, "meta": {"container.id": "c1"}}) == 201
    return agent.registry.store.instance("default", "db", "db").lease


async def test_container_is_hidden_after_a_boot_until_its_lease_is_renewed(agent: Agent, tmp_path: Path) -> None:
    lease = await register_container(agent)
    await agent.host.saver.save()
    assert Agent(agent.registry, tmp_path).overrides == {}

    assert Agent(agent.registry, tmp_path, "next boot").overrides == {"db": None}
    restarted = Agent(agent.registry, tmp_path, "next boot")
    assert restarted.overrides == {"db": None}

    client_requests.renewing(restarted.host, Name.of_instance("default", "db", "db"), lease, "", sent_s=1)
    await until(lambda: restarted.overrides == {"db": "ready"})


async def test_container_that_only_the_log_has_is_hidden_after_a_boot(agent: Agent, tmp_path: Path) -> None:
    await agent.host.saver.save()
    booted = Agent(agent.registry, tmp_path, "next boot")

    await register_container(agent)

    await until(lambda: booted.overrides == {"db": None})


async def test_dead_container_is_hidden_before_the_agent_notices_a_cut(agent: Agent) -> None:
    lease = await register_container(agent)
    await agent.run_for(20)
    agent.registry.failure = NotApplied("no leader")

    await agent.client.request("DELETE", f"{DB}?lease={lease + 1:016x}")
    assert agent.overrides == {}
    assert (await agent.client.request("DELETE", f"{DB}?lease={lease:016x}")).status == 504
    for _ in range(5):
        with pytest.raises(NotApplied):
            await agent.run_for(1)
    assert agent.overrides == {"db": None}


@pytest.fixture
def shown_at_writes(agent: Agent, monkeypatch: Any) -> list[tuple[dict, int]]:
    """Collect the overrides of DNS and the edition of the host's view at the start of each write."""
    shown = []
    write = agent.registry.write

    async def observe(*arguments: Any, **options: Any) -> Any:
        shown.append((agent.overrides, agent.host.view.edition))
        return await write(*arguments, **options)

    monkeypatch.setattr(agent.registry, "write", observe)
    return shown


async def test_dead_container_leaves_dns_before_the_commit_and_ends_no_watch(agent: Agent, shown_at_writes) -> None:
    lease = await register_container(agent)
    await agent.run_for(20)

    await agent.client.request("DELETE", f"{DB}?lease={lease:016x}")

    assert shown_at_writes[-1] == ({"db": None}, 0)
    assert agent.overrides == {}


async def test_container_stays_in_dns_during_the_removal_of_its_predecessor(agent: Agent, shown_at_writes) -> None:
    lease = await register_container(agent)
    await agent.run_for(20)
    shown_at_writes.clear()

    await agent.client.request("DELETE", f"{DB}?lease={lease + 1:016x}")

    assert shown_at_writes == [({}, 0)]


@pytest.mark.parametrize(
    ("rule", "is_hidden"), [("register:default/db", True), ("register:default/web", False), (None, False)]
)
async def test_edge_hides_a_container_only_for_a_client_that_may_remove_it(
    agent: Agent, monkeypatch: Any, rule: str | None, is_hidden: bool
) -> None:
    monkeypatch.setattr(agent.host, "is_edge", True)
    tracker_token, stored = tokens.generate("tracker", ("register:default/db",))
    agent.registry.apply(PutToken(stored))
    agent.client.headers = {"Authorization": f"Bearer {tracker_token}"}
    lease = await register_container(agent)
    await agent.run_for(20)
    removing = mock.Mock(wraps=agent.host.publisher.removing_container)
    monkeypatch.setattr(agent.host.publisher, "removing_container", removing)
    agent.client.headers = {}  # the server admits this, as an edge does with the requests that it forwards
    if rule is not None:
        token, stored = tokens.generate("app", (rule,))
        agent.registry.apply(PutToken(stored))
        agent.client.headers = {"Authorization": f"Bearer {token}"}

    await agent.client.request("DELETE", f"{DB}?lease={lease:016x}")

    assert removing.called == is_hidden


async def test_remote_client_does_not_hide_a_container_before_the_commit(agent: Agent, shown_at_writes) -> None:
    lease = await register_container(agent)
    await agent.run_for(20)

    await agent.client.remote("10.0.0.9").request("DELETE", f"{DB}?lease={lease:016x}")

    assert shown_at_writes[-1] == ({}, 0)
    assert agent.status("db") is None


async def test_container_returns_to_dns_if_its_removal_is_refused(agent: Agent) -> None:
    lease = await register_container(agent)
    await agent.run_for(20)

    response = await agent.client.request("DELETE", f"{DB}?lease={lease:016x}&if_revision=1")

    assert response.status == 412
    assert agent.overrides == {}


async def test_registration_that_a_lagging_store_lacks_does_not_revive_a_container(agent: Agent) -> None:
    lease = await register_container(agent)
    agent.cut()
    await agent.client.request("DELETE", f"{DB}?lease={lease:016x}")

    await client_requests.registered(agent.host, [Name.of_instance("default", "db", "db")], "", agent.now)
    await asyncio.sleep(0)

    assert agent.overrides == {"db": None}


async def test_container_that_renews_elsewhere_returns_after_a_long_stop(agent: Agent, tmp_path: Path) -> None:
    await register_container(agent)
    await agent.host.saver.save()
    os.utime(tmp_path / FILE, (0, 0))

    restarted = Agent(agent.registry, tmp_path)
    assert restarted.overrides == {"db": None}

    await restarted.run_for(9)
    assert restarted.overrides == {}
