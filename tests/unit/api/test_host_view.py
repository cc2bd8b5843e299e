"""What the callers on a host see while it is cut off, through every interface."""

import asyncio
import contextlib
import json
import re
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from msgspec import convert
from msgspec.structs import replace

from discovery.api.agents import check_results
from discovery.api.schema.responses.check_results import CheckResults
from discovery.api.schema.responses.instances import InstanceView
from discovery.base import feature_levels, limits
from discovery.base.command import Deregister, DropToken, PutToken, Register, SetHold, SetHostMaintenance, SetStatus
from discovery.base.config.schema import Config
from discovery.base.credentials import tokens
from discovery.base.errors import NotApplied, OutcomeUnknown
from discovery.base.retry import server_list
from discovery.base.traffic import hosts
from discovery.cli.explain.facts import Facts
from discovery.cli.explain.instances import report
from discovery.cli.explain.target import Target
from discovery.client import AsyncClient, async_http
from discovery.cluster.catalog import service_plan
from discovery.cluster.catalog.active_checks import StoredChecks
from discovery.cluster.catalog.checks.allowlist import Allowlist
from discovery.cluster.catalog.writer import CatalogWriter
from discovery.cluster.registry.agent_directory import AgentDirectory
from discovery.containers.model.desired import Claim
from discovery.containers.tracker.plan import DIED, Cause
from discovery.containers.tracker.reconciler import Reconciler
from discovery.containers.tracker.tasks import TrackerTasks
from discovery.containers.tracker.telemetry import Telemetry
from discovery.host.agent import client_requests
from discovery.host.agent.record_file import RecordFile
from discovery.host.agent.service import LocalServices
from discovery.host.checks.runner import Backend, Runner
from harness.api.agent import Agent
from harness.api.interfaces import offered
from harness.api.mounted import if_mounted
from harness.api.server import serving
from harness.waiting import until

REGISTER = "/v1/agent/service/register"
INSTANCES = "/api/v1/namespaces/default/services/web/instances"
WEB = f"{INSTANCES}/web"
HEALTH = "/v1/health/service/web"
OWN = "10.0.0.1"
CONSUL = {"Name": "web", "Address": OWN, "Port": 80, "Check": {"TTL": "1h", "Status": "passing"}}
NATIVE = {"address": OWN, "port": 80, "ttl": 30}
CONTAINER = {"address": "172.17.0.2", "port": 80, "ttl": 30, "meta": {"container.id": "c1"}}


@pytest.fixture
async def agent(registry: Any, agent_scope: None, tmp_path: Path, monkeypatch: Any) -> AsyncIterator[Agent]:
    monkeypatch.setattr(client_requests, "DELIVERY_WAIT_S", 0)
    agent = Agent(registry, tmp_path)
    AgentDirectory.of(registry).set_own(hosts.NetworkedHost("n1", OWN, hosts.HostNetwork(bridges=("172.17.0.0/16",))))
    allowed = Allowlist(["10.0.0.0/8", "127.0.0.1/32"])
    async with serving(registry, agent=agent.info, allowed=allowed, host=agent.host) as agent.client:
        await agent.register()
        await agent.run_for(3)
        yield agent


async def expect(client: Any, *addresses: str) -> None:
    """Assert that every HTTP interface offers exactly these addresses of ``web``."""

    async def send(method: str, path: str, body: Any) -> bytes:
        return (await client.request(method, path, body)).body

    found = await offered(send, "web")
    assert found == {interface: set(addresses) for interface in found}


async def start(agent: Agent, body: dict[str, Any]) -> str:
    """Register a native instance, and return its lease."""
    response = await agent.client.request("PUT", WEB, body)
    assert response.status == 201
    return response.json["lease"]["id"]


@pytest.mark.parametrize("body", [NATIVE, CONTAINER], ids=["process", "container"])
async def test_stopped_instance_leaves_every_interface_of_its_host(agent: Agent, body: Any) -> None:
    lease = await start(agent, body)
    agent.cut()
    await expect(agent.client, body["address"])
    digest = agent.registry.store.digest()

    await agent.client.request("DELETE", f"{WEB}?lease={lease}")

    await expect(agent.client)
    async with AsyncClient(f"http://127.0.0.1:{agent.client.port}") as python:
        assert (await python.select("web")).groups == ()
    assert agent.registry.store.digest() == digest


@pytest.mark.parametrize("path", ["/v1/agent/check/fail/service:web", "/v1/agent/service/deregister/web"])
async def test_consul_service_that_fails_or_leaves_does_so_only_for_its_host(agent: Agent, path: str) -> None:
    await agent.put(REGISTER, CONSUL)
    await expect(agent.client, OWN)
    agent.cut()
    digest = agent.registry.store.digest()

    assert await agent.put(path) == 200

    await expect(agent.client)
    assert "service:web" not in (await agent.client.request("GET", "/v1/health/state/passing")).body.decode()
    assert b"service:web" in (await agent.client.remote("10.0.0.9").request("GET", "/v1/health/state/passing")).body
    await expect(agent.client.remote("10.0.0.9"), OWN)
    await expect(agent.client)
    assert agent.registry.store.digest() == digest


@pytest.mark.parametrize(
    ("path", "headers"),
    [(f"{INSTANCES}?consistency=strong", {}), (f"{HEALTH}?consistent", {}), (INSTANCES, {"X-Registry-View": "off"})],
)
async def test_read_of_committed_state_ignores_the_view(agent: Agent, path: str, headers: Any) -> None:
    await agent.put(REGISTER, CONSUL)
    agent.cut()
    await agent.put("/v1/agent/service/deregister/web")
    agent.heal()

    response = await agent.client.request("GET", path, headers=headers)

    assert OWN in response.body.decode()


@pytest.mark.parametrize(("path", "header"), [(INSTANCES, "X-Registry-Index"), (HEALTH, "X-Consul-Index")])
async def test_blocking_query_wakes_when_the_view_starts_and_ends(agent: Agent, path: str, header: str) -> None:
    await agent.put(REGISTER, CONSUL)
    agent.cut()
    index = (await agent.client.request("GET", path)).headers[header]

    for verb in ("fail", "pass"):
        query = asyncio.create_task(agent.client.request("GET", f"{path}?index={index}&wait=5m"))
        await until(lambda: agent.registry.waiting._topics.members)
        await agent.put(f"/v1/agent/check/{verb}/service:web")
        woken = await asyncio.wait_for(query, 10)
        assert woken.headers[header] != index
        assert bool(re.search(b'"critical"|"not_ready"', woken.body)) == (verb == "fail")

        late = await asyncio.wait_for(agent.client.request("GET", f"{path}?index={index}&wait=5m"), 10)
        assert late.body == woken.body
        index = woken.headers[header]


async def test_view_leaves_the_index_of_another_service_alone(agent: Agent) -> None:
    await agent.put(REGISTER, CONSUL)
    await agent.put(REGISTER, {"Name": "db"})
    before = await agent.client.request("GET", HEALTH)
    agent.cut()

    await agent.put("/v1/agent/service/deregister/db")

    after = await agent.client.request("GET", HEALTH)
    assert after.headers["X-Consul-Index"] == before.headers["X-Consul-Index"]
    assert "db" not in (await agent.client.request("GET", "/v1/catalog/services")).json


async def test_watch_starts_again_with_each_edition(agent: Agent) -> None:
    query = "?namespace=default&service=web"
    await agent.put(REGISTER, CONSUL)
    agent.cut()
    async with agent.client.watch(query) as watch:
        await watch.until("synced")
        await agent.put("/v1/agent/check/fail/service:web")
        assert (await watch.next()).get("reason") == "view"

    async with agent.client.watch(query) as watch:
        put, synced = await watch.until("synced")
        assert put["instance"]["status"] == "not_ready"
        history = watch.response.headers["X-Registry-History"]
        await agent.put("/v1/agent/check/pass/service:web")
        assert (await watch.next())["reason"] == "view"

    async with agent.client.watch(f"{query}&since={synced['revision']}&history={history}") as watch:
        assert watch.response.status == 410


async def test_python_cache_follows_the_view_of_a_stale_agent(agent: Agent) -> None:
    await agent.put(REGISTER, CONSUL)
    async with AsyncClient(f"http://127.0.0.1:{agent.client.port}") as python, python.watch("web") as cache:
        assert len(cache.instances()) == 1
        agent.cut()

        await agent.put("/v1/agent/check/fail/service:web")
        await until(lambda: not cache.instances(), 10)

        await agent.put("/v1/agent/check/pass/service:web")
        await until(cache.instances, 10)


async def test_agent_with_a_new_id_names_the_former_one(agent: Agent, tmp_path: Path, caplog: Any) -> None:
    await agent.put(REGISTER, CONSUL)
    await agent.host.saver.save()

    RecordFile(tmp_path, "other", "boot").open_record(agent.host.proofs, agent.registry.store, 0)

    assert "from 'n1' to 'other', so it drops the 1 services" in caplog.text


# Declarations


def eureka(status: str) -> dict[str, Any]:
    instance = {"instanceId": "web", "app": "WEB", "hostName": OWN, "ipAddr": OWN, "status": status}
    return {"instance": instance | {"dataCenterInfo": {"name": "MyOwn"}, "port": {"$": 80, "@enabled": "true"}}}


async def heal(agent: Agent, *addresses: str) -> None:
    """End the cut, and assert that all callers then get these addresses."""
    agent.heal()
    await agent.run_for(4)
    await expect(agent.client.remote("10.0.0.9"), *addresses)
    await expect(agent.client, *addresses)
    assert agent.undelivered() == []


APIS = ["native", "consul", *if_mounted("eureka", "eureka")]
STARTS = {
    "native": ("PUT", WEB, NATIVE),
    "consul": ("PUT", REGISTER, CONSUL),
    "eureka": ("POST", "/eureka/apps/WEB", eureka("UP")),
}
STOPS = {
    "native": ("DELETE", WEB),
    "consul": ("PUT", "/v1/agent/service/deregister/web"),
    "eureka": ("DELETE", "/eureka/apps/WEB/web"),
}
MAINTENANCE = "/v1/agent/service/maintenance/web?enable="


@pytest.mark.parametrize(("api", "status"), [("native", 504), ("consul", 200), *if_mounted("eureka", ("eureka", 504))])
async def test_declared_service_serves_its_host_and_later_the_cluster(agent: Agent, api: str, status: int) -> None:
    agent.cut()

    for _ in range(2):
        assert (await agent.client.request(*STARTS[api])).status == status

    assert agent.overrides == {"web": "ready"}
    await expect(agent.client, OWN)
    await expect(agent.client.remote("10.0.0.9"))
    await heal(agent, OWN)


@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize("ends_running", [False, True])
async def test_declared_restarts_end_in_the_last_state(agent: Agent, api: str, ends_running: bool) -> None:
    await agent.client.request(*STARTS[api])
    agent.cut()

    for _ in range(2):
        await agent.client.request(*STOPS[api])
        await expect(agent.client)
        await agent.client.request(*STARTS[api])
        await expect(agent.client, OWN)

    if ends_running:
        await heal(agent, OWN)
    else:
        await agent.client.request(*STOPS[api])
        await heal(agent)


@pytest.mark.parametrize(
    ("api", "change"),
    [
        ("native", STOPS["native"]),
        *if_mounted("eureka", ("eureka", STOPS["eureka"]), ("eureka", ("POST", "/eureka/apps/WEB", eureka("DOWN")))),
        ("consul", ("PUT", MAINTENANCE + "true")),
    ],
)
async def test_declared_withdrawal_counts_at_once_and_is_delivered(agent: Agent, api: str, change: Any) -> None:
    await agent.client.request(*STARTS[api])
    agent.cut()

    await agent.client.request(*change)

    await expect(agent.client)
    assert agent.overrides["web"] != "ready"
    await heal(agent)


async def test_declared_end_of_a_clients_maintenance_is_delivered(agent: Agent) -> None:
    await agent.put(REGISTER, CONSUL)
    await agent.put(MAINTENANCE + "true")
    agent.cut()

    await agent.put(MAINTENANCE + "false")

    await expect(agent.client, OWN)
    await heal(agent, OWN)


async def test_declared_service_follows_its_ttl_check(agent: Agent) -> None:
    agent.cut()
    await agent.put(REGISTER, CONSUL | {"Check": {"TTL": "5s"}})
    await expect(agent.client)

    assert await agent.put("/v1/agent/check/pass/service:web") == 200
    await expect(agent.client, OWN)

    await agent.run_for(6)
    await expect(agent.client)


@pytest.mark.parametrize(("reports", "losses"), [("true", 0), ("false", 1), ("false true", 0), ("true false", 0)])
async def test_declared_clean_stop_is_no_loss(agent: Agent, tmp_path: Path, reports: str, losses: int) -> None:
    lease = await start(agent, NATIVE)
    agent.cut()
    for planned in reports.split():
        await agent.client.request("DELETE", f"{WEB}?lease={lease}&planned={planned}")
    await agent.expire(int(lease, 16))

    restarted = Agent(agent.registry, tmp_path)
    restarted.heal()
    await restarted.run_for(3)

    assert sum(loss.count for _, loss in agent.registry.store.services_with_losses() if loss) == losses


@pytest.mark.parametrize("api", ["native", *if_mounted("eureka", "eureka")])
async def test_clean_stop_is_no_loss_if_its_client_repeats_it_before_the_delivery(agent: Agent, api: str) -> None:
    await agent.client.request(*STARTS[api])
    agent.cut()
    await agent.client.request(*STOPS[api])
    await agent.expire(agent.registry.store.instance("default", "web", "web").lease)

    agent.heal()
    await agent.client.request(*STOPS[api])

    await heal(agent)
    assert not any(loss for _, loss in agent.registry.store.services_with_losses())


@pytest.mark.parametrize("is_reaped", [False, True])
@pytest.mark.parametrize("steps", ["stop", "stop start", "start stop", "stop start stop", "stop start stop start"])
async def test_clean_stop_is_no_loss_if_the_cluster_reaps_the_service(
    agent: Agent, steps: str, is_reaped: bool
) -> None:
    body = CONSUL | {"Check": {"TTL": "1h", "Status": "passing", "DeregisterCriticalServiceAfter": "1m"}}
    requests = {"start": ("PUT", REGISTER, body), "stop": STOPS["consul"]}
    await agent.put(REGISTER, body)
    service = agent.host.record.rows["service", "web"].entry.service
    agent.cut()
    for step in steps.split():
        await agent.client.request(*requests[step])

    if is_reaped:
        agent.registry.failure = None
        await CatalogWriter(agent.registry, "").run(
            lambda catalog: service_plan.remove_service(catalog, service, "check_failed")
        )

    running = [OWN] if steps.endswith("start") else []
    await heal(agent, *running)
    assert not any(loss for _, loss in agent.registry.store.services_with_losses())


@pytest.mark.parametrize(("silent_s", "is_served"), [(20, True), (31, False)])
@pytest.mark.parametrize(
    ("path", "body"), [(WEB, NATIVE), (REGISTER, CONSUL | {"Check": {"TTL": "30s", "Status": "passing"}})]
)
async def test_restart_does_not_revive_a_declared_instance(
    agent: Agent, tmp_path: Path, path: str, body: Any, silent_s: int, is_served: bool
) -> None:
    agent.cut()
    await agent.put(path, body)
    await agent.run_for(silent_s)
    await agent.host.saver.save()

    restarted = Agent(agent.registry, tmp_path)

    assert (restarted.overrides.get("web") == "ready") == is_served


async def test_declared_instance_ends_when_its_client_falls_silent(agent: Agent) -> None:
    agent.cut()
    await agent.put(WEB, NATIVE)
    await agent.run_for(20)
    await agent.put(f"{WEB}/heartbeat")
    await agent.run_for(20)
    await expect(agent.client, OWN)

    await agent.run_for(11)

    await expect(agent.client)
    await heal(agent)


@pytest.mark.parametrize("change", [{"address": "10.0.0.2"}, {"host": "n2"}, {"ttl": None}])
async def test_instance_that_is_not_the_hosts_own_is_not_declared(agent: Agent, change: Any) -> None:
    agent.cut()

    assert await agent.put(WEB, NATIVE | change) == 503

    await expect(agent.client)


@pytest.mark.parametrize("api", ["native", "consul"])
async def test_declared_registration_does_not_end_a_hold(agent: Agent, api: str) -> None:
    method, path, body = STARTS[api]
    await agent.client.request(method, path, body)
    await agent.put(f"{WEB}/status", {"status": "maintenance"})
    agent.cut()

    await agent.client.request(method, path, body | {"tags": ["new"]})

    await expect(agent.client)
    await heal(agent)


@pytest.mark.parametrize("change", [STOPS["native"], ("PUT", WEB, NATIVE | {"port": 81})])
async def test_declared_change_yields_to_a_later_registration(agent: Agent, change: Any) -> None:
    await start(agent, NATIVE)
    agent.cut()
    await agent.client.request(*change)

    agent.heal()
    await agent.client.remote("10.0.0.2").request("PUT", WEB, NATIVE | {"address": "10.0.0.2"})

    await heal(agent, "10.0.0.2")


async def test_declared_change_yields_to_a_later_deregistration(agent: Agent) -> None:
    await start(agent, NATIVE)
    agent.cut()
    await agent.put(WEB, NATIVE | {"port": 81})

    agent.registry.apply(Deregister("default", "web", "web"))

    await heal(agent)


async def test_declared_instance_needs_its_token(agent: Agent) -> None:
    text, token = tokens.generate("app", ("register:default/web",))
    agent.registry.apply(PutToken(token))
    headers = {"Authorization": f"Bearer {text}"}
    agent.cut()
    async with serving(agent.registry, "read", agent=agent.info, host=agent.host) as client:
        await client.request("PUT", WEB, NATIVE)
        await client.request("PUT", REGISTER, CONSUL | {"Name": "db"}, headers)
        assert agent.overrides == {}
        await client.request("PUT", WEB, NATIVE, headers)
        await expect(client, OWN)

    agent.registry.apply(DropToken("app"))

    await heal(agent)
    [condition] = agent.host.conditions()
    assert "revoked" in condition.what


async def test_declared_containers_follow_their_tracker(agent: Agent) -> None:
    def claim(container: str, address: str) -> Claim:
        meta = {"container.id": container, "container.host": "n1", "container.engine": "/run/d.sock"}
        body = {"addresses": [address], "ports": [{"port": 80, "protocol": "tcp"}], "meta": meta, "ttl": 30}
        return Claim(("default", "web", container), container, container, "1", body, "ready")

    async def shows(*addresses: str) -> None:
        def shown() -> set[str]:
            return {each.spec.addresses[0] for each in agent.host.view.store.instances("default", "web").values()}

        await until(lambda: shown() == set(addresses), 5)
        await expect(agent.client, *addresses)

    tasks = TrackerTasks()
    async with async_http.AsyncClient([f"http://127.0.0.1:{agent.client.port}"]) as client:
        tracker = Reconciler(client, "n1", Telemetry(), tasks)
        tracker.set_claims("a", [claim("a", "172.17.0.2")])
        await shows("172.17.0.2")
        agent.cut()

        tracker.set_claims("a", [], Cause(DIED))
        await shows()
        tracker.set_claims("a", [claim("a", "172.17.0.3")])
        tracker.set_claims("b", [claim("b", "172.17.0.2")])
        await shows("172.17.0.2", "172.17.0.3")
        tracker.set_claims("b", [], Cause(DIED))
        await shows("172.17.0.3")

        agent.heal()
        await until(lambda: tracker.is_idle)
        await heal(agent, "172.17.0.3")
        tasks.close()


@pytest.mark.parametrize("api", APIS)
async def test_maintenance_of_the_host_covers_a_declared_instance(agent: Agent, api: str) -> None:
    agent.registry.apply(SetHostMaintenance("n1", True))
    agent.cut()

    await agent.client.request(*STARTS[api])

    assert agent.overrides == {"web": "maintenance"}
    await expect(agent.client)
    await heal(agent)


async def test_agent_that_knows_no_feature_level_yet_takes_declarations(agent: Agent) -> None:
    agent.info = replace(agent.info, network=hosts.HostNetwork(addresses=(OWN,)))
    await agent.register()
    agent.cut()
    agent.registry.level = 0

    assert await agent.put(WEB, NATIVE) == 504

    await expect(agent.client, OWN)


async def test_edge_that_started_during_a_cut_waits_for_a_node_before_it_trusts_its_state(agent: Agent) -> None:
    agent.cut()
    agent.heal()  # a state that was saved just before the restart does not look stale
    agent.registry.level = 0

    await agent.run_for(1)
    assert not agent.host.record.in_contact

    agent.registry.level = feature_levels.FLOOR
    await agent.run_for(1)
    assert agent.host.record.in_contact


@pytest.mark.parametrize("change", [{"status": "draining"}, {"weight": 7}, {"priority": 7}, {"hostname": "other"}])
async def test_declared_registration_yields_to_a_later_write_under_its_lease(agent: Agent, change: Any) -> None:
    path = f"{WEB}?lease={await start(agent, NATIVE)}"
    agent.cut()
    assert await agent.put(path, NATIVE | {"port": 81}) == 504
    stored = agent.registry.store.instance("default", "web", "web")
    later = replace(stored.spec, **change)

    agent.registry.apply(
        Register(
            later,
            status_given=True,
            ttl_ms=30_000,
            ttl_given=True,
            join=0,
            holder=stored.lease,
            new_lease=stored.lease,
            if_revision=None,
        )
    )
    committed = agent.registry.store.instance("default", "web", "web")
    agent.heal()
    await agent.run_for(4)

    assert committed != stored
    assert agent.registry.store.instance("default", "web", "web") == committed


async def test_status_that_changes_nothing_on_the_host_gets_503(agent: Agent) -> None:
    await start(agent, NATIVE)
    agent.cut()

    assert await agent.put(f"{WEB}/status?lease={1:016x}", {"status": "not_ready"}) == 503

    await expect(agent.client, OWN)


@pytest.mark.parametrize("has_expired", [False, True])
@pytest.mark.parametrize(("before", "after"), [("ready", "draining"), ("ready", "not_ready"), ("draining", "ready")])
async def test_declared_status_is_delivered(agent: Agent, before: str, after: str, has_expired: bool) -> None:
    lease = await start(agent, NATIVE)
    await agent.put(f"{WEB}/status?lease={lease}", {"status": before})
    agent.cut()

    assert await agent.put(f"{WEB}/status?lease={lease}", {"status": after}) == 504
    assert agent.overrides == {"web": after}

    if has_expired:
        await agent.expire(int(lease, 16))
    agent.heal()
    await agent.run_for(4)
    assert agent.status("web") == after
    assert await agent.put(f"{WEB}/heartbeat?lease={lease}") == 200


async def test_declared_status_yields_to_later_ones_that_cancel_out(agent: Agent) -> None:
    lease = await start(agent, NATIVE)
    agent.cut()
    await agent.put(f"{WEB}/status?lease={lease}", {"status": "not_ready"})

    for status in ("not_ready", "ready"):
        agent.registry.apply(SetStatus("default", "web", "web", status, int(lease, 16)))

    await heal(agent, OWN)


@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize(("reason", "addresses"), [("deregistered", []), ("check_failed", [OWN])])
async def test_declared_restart_yields_only_to_a_deregistration(
    agent: Agent, api: str, reason: Any, addresses: list[str]
) -> None:
    await agent.client.request(*STARTS[api])
    agent.cut()
    await agent.client.request(*STOPS[api])
    await agent.client.request(*STARTS[api])

    agent.registry.apply(Deregister("default", "web", "web", reason=reason))

    await heal(agent, *addresses)


@pytest.mark.parametrize(("api", "step"), [*((api, "send_due") for api in APIS), ("consul", "send_removals")], ids=str)
async def test_declared_restart_survives_a_lost_receipt(agent: Agent, api: str, step: str, monkeypatch: Any) -> None:
    await agent.client.request(*STARTS[api])
    agent.cut()
    await agent.client.request(*STOPS[api])
    await agent.client.request(*STARTS[api])
    send = agent.reconciler.corrector._send

    async def lose_receipt(*arguments: Any) -> None:
        await send(*arguments)
        raise NotApplied("the link is down again")

    agent.heal()
    with monkeypatch.context() as patch:
        patch.setattr(agent.reconciler.corrector, "_send", lose_receipt)
        with pytest.raises(NotApplied):
            await getattr(agent.reconciler.corrector, step)()

    await heal(agent, OWN)


@pytest.mark.parametrize("body", [NATIVE, CONTAINER], ids=["process", "container"])
async def test_deregistration_that_gets_503_has_no_effect(agent: Agent, body: Any) -> None:
    lease = await start(agent, body)
    agent.cut()

    response = await agent.client.request("DELETE", f"{WEB}?lease={lease}&if_revision=999")

    assert response.status == 503
    await expect(agent.client, body["address"])


async def test_stop_counts_although_no_more_starts_do(agent: Agent, monkeypatch: Any) -> None:
    lease = await start(agent, NATIVE)
    monkeypatch.setattr(limits, "HOST_ENTRIES_MAX", 2)
    agent.cut()
    assert await agent.put(f"{WEB}2", NATIVE) == 504
    assert await agent.put(f"{WEB}3", NATIVE) == 503

    assert (await agent.client.request("DELETE", f"{WEB}?lease={lease}")).status == 504


@pytest.mark.parametrize(
    ("earlier", "write", "shown"),
    [
        *((None, STARTS[api], "ready") for api in APIS),
        *((STARTS[api], STOPS[api], None) for api in APIS),
        (STARTS["consul"], ("PUT", "/v1/agent/check/fail/service:web"), "not_ready"),
        (("PUT", REGISTER, CONSUL | {"Check": {"TTL": "1h"}}), ("PUT", "/v1/agent/check/pass/service:web"), "ready"),
    ],
)
async def test_waiting_write_counts_once_the_outage_is_noticed(
    agent: Agent, monkeypatch: Any, earlier: Any, write: Any, shown: str | None
) -> None:
    if earlier:
        await agent.client.request(*earlier)
    waiting, timed_out = asyncio.Event(), asyncio.Event()

    async def hang(*arguments: Any, **options: Any) -> None:
        waiting.set()
        await timed_out.wait()
        raise NotApplied("no leader")

    with monkeypatch.context() as patch:
        patch.setattr(agent.registry, "write", hang)
        request = asyncio.create_task(agent.client.request(*write))
        await waiting.wait()
        agent.cut()
        watcher = asyncio.create_task(agent.host.watch())
        try:
            await until(lambda: agent.overrides == {"web": shown}, 5)
        finally:
            timed_out.set()
            watcher.cancel()
            response = await request

    assert response.status != 503
    await heal(agent, *([OWN] if shown == "ready" else []))


@pytest.mark.parametrize(
    ("write", "addresses"),
    [
        (("PUT", REGISTER, CONSUL | {"Address": "172.17.0.2"}), ["172.17.0.2"]),
        (STOPS["consul"], []),
        (("PUT", "/v1/agent/check/fail/service:web"), []),
    ],
)
async def test_waiting_consul_write_gets_200_once_the_outage_is_noticed(agent, monkeypatch, write, addresses) -> None:
    await agent.put(REGISTER, CONSUL | {"Check": {"TTL": "1h", "Status": "passing"}})
    waiting = asyncio.Event()

    async def hang(*arguments, **options):
        waiting.set()
        await asyncio.Event().wait()

    with monkeypatch.context() as patch:
        patch.setattr(agent.registry, "write", hang)
        request = asyncio.create_task(agent.client.request(*write))
        await waiting.wait()
        agent.cut()
        agent.host.outage.set()
        response = await asyncio.wait_for(request, 10)

    assert response.status == 200
    await heal(agent, *addresses)


CHECKED = {"address": OWN, "port": 80, "checks": [{"type": "tcp"}]}


@pytest.mark.parametrize("ttl", [None, 30])
async def test_declared_instance_with_new_checks_waits_for_them(agent: Agent, ttl: int | None) -> None:
    agent.cut()

    assert await agent.put(WEB, CHECKED | {"ttl": ttl}) == 504
    await agent.run_for(40)

    assert agent.overrides == {"web": "not_ready"}
    await heal(agent)
    assert agent.status("web") == "not_ready"


@pytest.fixture
async def listener(agent: Agent, tmp_path: Path) -> AsyncIterator[Any]:
    """Run the agent's checks and service files, and yield a server to probe."""
    backend = Backend(lambda: OWN, StoredChecks(), lambda report: check_results.apply(agent.registry, report, "n1"))
    runner = Runner(agent.registry, backend, Allowlist(), lambda name, error: pytest.fail(f"{name}: {error!r}"))
    (tmp_path / "files").mkdir()
    config = Config(data_dir=str(tmp_path), services_dir=str(tmp_path / "files"))
    services = LocalServices(config, agent.host, agent.transport, runner, lambda: asyncio.sleep(0))
    agent.reconciler = services.reconciler
    await runner.start()
    async with await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0) as server:
        yield server
    await runner.stop()


def probed_at(api: str, server: Any, interval_s: int = 60) -> tuple[str, dict[str, Any]]:
    """Return the path and body that register ``web`` with a check of a server."""
    address, port = server.sockets[0].getsockname()
    if api == "native":
        check = {"type": "tcp", "interval": interval_s, "timeout": 1, "failure_threshold": 1}
        return WEB, {"address": address, "port": port, "status": "not_ready", "checks": [check]}
    check = {"TCP": f"{address}:{port}", "Interval": f"{interval_s}s"}
    return REGISTER, {"Name": "web", "Address": address, "Port": port, "Check": check}


@pytest.mark.parametrize("api", ["native", "consul"])
@pytest.mark.parametrize("case", ["starts", "moves", "client retries"])
async def test_declared_check_runs_and_counts_through_delivery(
    agent: Agent, listener: Any, api: str, case: str
) -> None:
    if case == "moves":
        async with await asyncio.start_server(print, "127.0.0.1", 0) as former:
            request = probed_at(api, former)
        assert await agent.put(*request) < 300
    agent.cut()

    assert await agent.put(*probed_at(api, listener)) in (200, 504)

    await until(lambda: agent.overrides == {"web": "ready"}, 5)
    await expect(agent.client, "127.0.0.1")
    await expect(agent.client.remote("10.0.0.9"))

    view, shown = agent.host.view, set()
    view.listeners.append(lambda: shown.add(view.store.instance("default", "web", "web").spec.status))
    agent.heal()
    if case == "client retries":
        assert await agent.put(*probed_at(api, listener)) < 300
    await agent.run_for(2)
    await until(lambda: agent.status("web") == "ready", 5)
    await heal(agent, "127.0.0.1")
    assert shown == {"ready"}


@pytest.mark.parametrize("api", ["native", "consul"])
async def test_declared_check_that_fails_takes_its_service_out(agent: Agent, listener: Any, api: str) -> None:
    agent.cut()
    await agent.put(*probed_at(api, listener, interval_s=1))
    await until(lambda: agent.overrides == {"web": "ready"}, 5)

    listener.close()

    await until(lambda: agent.overrides == {"web": "not_ready"}, 5)
    await heal(agent)


@pytest.mark.parametrize("api", ["native", "consul"])
async def test_check_outside_the_allowlist_is_not_declared(agent: Agent, listener: Any, api: str) -> None:
    agent.cut()

    async with serving(agent.registry, agent=agent.info, allowed=Allowlist([]), host=agent.host) as client:
        assert (await client.request("PUT", *probed_at(api, listener))).status == 400

    assert agent.undelivered() == []


@pytest.mark.parametrize("api", ["native", "consul"])
async def test_failing_move_does_not_inherit_the_stored_status(agent: Agent, api: str) -> None:
    def at(port: int) -> tuple[str, dict[str, Any]]:
        if api == "native":
            return WEB, CHECKED | {"port": port, "status": "ready"}
        check = {"TCP": f"{OWN}:{port}", "Interval": "1m", "Status": "passing"}
        return REGISTER, CONSUL | {"Port": port, "Check": check}

    await agent.put(*at(80))
    assert agent.status("web") == "ready"
    agent.cut()
    await agent.put(*at(81))
    (key,) = agent.declared_checks

    agent.host.probed(key, "critical", is_declared=True)

    await heal(agent)
    assert agent.status("web") == "not_ready"


@pytest.mark.parametrize("api", ["native", "consul"])
@pytest.mark.parametrize(("target", "is_declared"), [(OWN, True), ("10.0.0.2", False)])
async def test_declared_check_obeys_check_targets(agent: Agent, api: str, target: str, is_declared: bool) -> None:
    assert await agent.put("/api/v1/settings", {"check_targets": "instance"}) == 200
    text, token = tokens.generate("app", ("register:default/web",))
    agent.registry.apply(PutToken(token))
    requests = {
        "native": (WEB, NATIVE | {"checks": [{"type": "http", "target": target}]}),
        "consul": (REGISTER, CONSUL | {"Check": {"HTTP": f"http://{target}/", "Interval": "1m"}}),
    }
    agent.cut()

    allowed = Allowlist(["10.0.0.0/8"])
    async with serving(agent.registry, "read", agent=agent.info, allowed=allowed, host=agent.host) as client:
        await client.request("PUT", *requests[api], headers={"Authorization": f"Bearer {text}"})

    assert bool(agent.declared_checks) == is_declared


async def test_script_check_of_a_client_is_never_run(agent: Agent) -> None:
    agent.cut()

    await agent.put(REGISTER, CONSUL | {"Check": {"Args": ["true"], "Interval": "1s", "Status": "passing"}})

    assert agent.declared_checks == {}
    await expect(agent.client)


async def test_declared_alias_check_follows_a_declared_service(agent: Agent, listener: Any) -> None:
    agent.cut()
    await agent.put(REGISTER, CONSUL | {"Name": "db"})

    await agent.put(REGISTER, CONSUL | {"Check": {"AliasService": "db"}})

    await until(lambda: agent.overrides["web"] == "ready", 5)


@pytest.mark.parametrize("change", [{"dns_ttl": 300}, {"locality": "eu/b"}, {"addresses": [OWN]}])
async def test_dns_learns_that_a_change_is_undelivered(agent: Agent, change: Any, monkeypatch: Any) -> None:
    body = {"addresses": [{"address": OWN, "network": "back"}], "ttl": 30}
    await start(agent, body)
    for_dns: dict[Any, Any] = {}
    monkeypatch.setattr(agent.host.publisher, "_override", for_dns.update)
    agent.cut()

    assert await agent.put(WEB, body | change) == 504

    assert hosts.UNDELIVERED in for_dns["default", "web", "web"].spec.meta


async def test_repeated_request_changes_no_view_and_saves_nothing(agent: Agent) -> None:
    async def repeat() -> None:
        assert await agent.put(REGISTER, CONSUL) == 200
        assert await agent.put("/v1/agent/check/pass/service:web") == 200

    agent.cut()
    await repeat()
    await repeat()
    edition = agent.host.view.edition
    version = agent.host.record.version

    await repeat()

    assert agent.host.view.edition == edition
    assert agent.host.record.version == version


async def test_declared_check_must_pass_again_after_a_long_pause(agent: Agent, listener: Any) -> None:
    agent.cut()
    await agent.put(*probed_at("consul", listener))
    await until(lambda: agent.overrides == {"web": "ready"}, 5)

    agent.now += 60

    assert agent.host.was_paused
    assert agent.overrides == {"web": "not_ready"}
    await until(lambda: agent.overrides == {"web": "ready"}, 5)


async def test_write_that_waited_through_a_long_pause_takes_no_result_from_before_it(agent: Agent) -> None:
    service = {"Name": "web", "Port": 80, "Check": {"TTL": "1h"}}
    await agent.put(REGISTER, service)
    await agent.put("/v1/agent/check/pass/service:web")
    agent.cut()

    agent.now += 60
    await agent.put(REGISTER, service | {"Tags": ["new"]})

    assert agent.overrides == {"web": "not_ready"}


@pytest.fixture
def define(agent: Agent, listener: Any, tmp_path: Path) -> Any:
    """Return a function that makes the agent read a file with these services."""

    async def define(*services: Any) -> None:
        (tmp_path / "files" / "web.json").write_text(json.dumps({"services": services}))
        agent.reconciler.files.reload()
        await agent.reconciler.files.read_if_due()
        with contextlib.suppress(NotApplied):
            await agent.run_for(1)

    return define


@pytest.mark.parametrize("was_stored", [False, True])
async def test_service_file_counts_during_an_outage(agent: Agent, define: Any, was_stored: bool) -> None:
    if was_stored:
        await define(CONSUL)
    agent.cut()

    for address in ("172.17.0.2", OWN, "172.17.0.3"):
        await define(CONSUL | {"Address": address})
        await expect(agent.client, address)
    await define()
    await expect(agent.client)
    await define(CONSUL | {"Address": "172.17.0.4"})
    await expect(agent.client, "172.17.0.4")

    await expect(agent.client.remote("10.0.0.9"), *([OWN] if was_stored else []))
    await heal(agent, "172.17.0.4")
    await define()
    await expect(agent.client)


async def test_service_file_is_no_sign_that_the_cluster_needs_no_token(agent: Agent, define: Any) -> None:
    agent.registry.apply(PutToken(tokens.generate("app", ("register:default",))[1]))
    agent.cut()

    await define(CONSUL)

    await expect(agent.client, OWN)
    assert not agent.host.proofs.needs_no_token


async def test_check_in_a_service_file_runs_during_an_outage(agent: Agent, define: Any, listener: Any) -> None:
    agent.cut()
    await define(probed_at("consul", listener)[1])
    await until(lambda: agent.overrides == {"web": "ready"}, 5)

    agent.heal()
    await agent.run_for(1)

    await expect(agent.client, "127.0.0.1")


async def test_declared_script_check_needs_scripts_enabled(agent: Agent, define: Any, tmp_path: Path) -> None:
    check = {"Args": ["touch", str(tmp_path / "ran")], "Interval": "1s", "Status": "passing"}
    agent.cut()

    await define(CONSUL | {"Check": check})

    await until(lambda: agent.overrides == {"web": "not_ready"}, 5)
    assert not (tmp_path / "ran").exists()


async def test_report_for_a_declared_service_file_is_delivered(agent: Agent, define: Any) -> None:
    agent.cut()
    await define(CONSUL | {"Check": {"TTL": "1h"}})
    await expect(agent.client)

    assert await agent.put("/v1/agent/check/pass/service:web") == 200

    await expect(agent.client, OWN)
    await heal(agent, OWN)


@pytest.mark.parametrize("change", [{}, {"Address": "10.0.0.2"}, {"Port": 81, "Token": "unknown"}])
async def test_unchanged_or_refused_service_file_is_not_declared(agent: Agent, define: Any, change: Any) -> None:
    agent.registry.apply(PutToken(tokens.generate("app", ("register:default/web",))[1]))
    await define(CONSUL)
    agent.cut()

    await define(CONSUL | change)

    assert agent.undelivered() == []


@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize("is_overruled", [False, True])
async def test_restart_after_a_lost_response(agent: Agent, api: str, is_overruled: bool, monkeypatch: Any) -> None:
    await agent.client.request(*STARTS[api])
    sent = []

    async def lose_response(command: Any, **options: Any) -> None:
        sent.append(command)
        agent.cut()
        raise OutcomeUnknown("the link is down")

    with monkeypatch.context() as patch:
        patch.setattr(agent.registry, "write", lose_response)
        await agent.client.request(*STOPS[api])
    await agent.client.request(*STARTS[api])

    agent.registry.apply(sent[0])

    if is_overruled:
        agent.registry.apply(Deregister("default", "web", "web"))
        await heal(agent)
    else:
        await heal(agent, OWN)


@pytest.mark.parametrize(("api", "names_lease"), [*((api, False) for api in APIS), ("native", True)])
async def test_drain_of_a_lost_instance_ends_with_its_process(agent: Agent, api: str, names_lease: bool) -> None:
    await agent.client.request(*STARTS[api])
    lease = agent.registry.store.instance("default", "web", "web").lease
    agent.registry.apply(SetHold("default", "web", "web", "drain", "start"))
    agent.cut()
    await agent.client.request(*STOPS[api])
    if names_lease:
        await agent.put(f"{WEB}?lease={lease:016x}", NATIVE)
    else:
        await agent.client.request(*STARTS[api])

    agent.registry.apply(Deregister("default", "web", "web", reason="check_failed"))
    agent.heal()
    await agent.run_for(4)

    assert agent.status("web") == ("draining" if names_lease else "ready")


@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize(("hold", "offered_addresses"), [("drain", [OWN]), ("host_drain", [OWN]), ("maintenance", [])])
async def test_restart_ends_only_a_drain_in_the_view(agent: Agent, api: str, hold: str, offered_addresses: Any) -> None:
    await agent.client.request(*STARTS[api])
    agent.registry.apply(SetHold("default", "web", "web", hold, "start"))
    agent.cut()

    await agent.client.request(*STOPS[api])
    await agent.client.request(*STARTS[api])

    await expect(agent.client, *offered_addresses)
    await heal(agent, *offered_addresses)


async def test_declared_removal_needs_no_lease(agent: Agent) -> None:
    await agent.put(WEB, CHECKED)
    agent.cut()

    await agent.client.request("DELETE", WEB)

    await heal(agent)
    assert agent.status("web") is None


# A Consul agent's 200 is a promise


PLAIN = {"Name": "web", "Address": OWN, "Port": 80}


async def test_consul_registration_in_an_outage_does_not_wait_for_the_cluster(agent: Agent, monkeypatch: Any) -> None:
    agent.cut()
    monkeypatch.setattr(agent.registry, "write", lambda *arguments, **options: pytest.fail("it tried to write"))

    assert await agent.put(REGISTER, PLAIN) == 200
    assert await agent.put(MAINTENANCE + "true") == 500
    assert await agent.put("/v1/agent/service/deregister/web") == 200


async def test_consul_catalog_keeps_its_code_in_an_outage(agent: Agent) -> None:
    agent.cut()

    status = await agent.put("/v1/catalog/register", {"Node": "n1", "Address": OWN, "Service": {"Service": "web"}})

    assert status == 500


async def test_consul_registration_gets_200_only_once_it_is_saved(agent: Agent, tmp_path: Path) -> None:
    agent.cut()
    obstacle = tmp_path / "host.new"
    obstacle.mkdir()
    assert await agent.put(REGISTER, PLAIN) == 500
    assert await agent.put(REGISTER, PLAIN) == 500

    obstacle.rmdir()

    assert await agent.put(REGISTER, PLAIN) == 200


async def test_consul_registration_outlasts_a_reboot(agent: Agent, tmp_path: Path) -> None:
    agent.cut()
    assert await agent.put(REGISTER, PLAIN) == 200
    assert await agent.put(REGISTER, CONSUL | {"Name": "checked"}) == 200

    booted = Agent(agent.registry, tmp_path, "next boot")
    assert booted.overrides == {"web": "ready", "checked": "not_ready"}

    booted.heal()
    await booted.register()
    await booted.run_for(3)
    assert booted.status("web") == "ready"
    assert booted.status("checked") == "not_ready"


@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize("is_in_backup", [False, True])
async def test_declared_registration_outlasts_a_restore(agent: Agent, api: str, is_in_backup: bool) -> None:
    if is_in_backup:
        await agent.client.request(*STARTS[api])
    backup = await agent.backup()
    agent.cut()
    await agent.client.request(*STOPS[api])
    await agent.client.request(*STARTS[api])

    await agent.restore(backup)

    await heal(agent, OWN)


@pytest.mark.parametrize("api", APIS)
async def test_declared_stop_outlasts_a_restore(agent: Agent, api: str) -> None:
    await agent.client.request(*STARTS[api])
    backup = await agent.backup()
    agent.cut()
    await agent.client.request(*STOPS[api])

    await agent.restore(backup)

    await heal(agent)


@pytest.mark.parametrize(
    ("later", "addresses"),
    [(("PUT", REGISTER, PLAIN | {"Address": "172.17.0.2"}), ["172.17.0.2"]), (STOPS["consul"], [])],
    ids=["registration", "deregistration"],
)
async def test_consul_registration_that_commits_late_yields_to_a_later_request(
    agent: Agent, monkeypatch: Any, later: Any, addresses: list[str]
) -> None:
    sent = []

    async def lose_response(command: Any, **options: Any) -> None:
        sent.append(command)
        agent.cut()
        raise OutcomeUnknown("the link is down")

    with monkeypatch.context() as patch:
        patch.setattr(agent.registry, "write", lose_response)
        assert await agent.put(REGISTER, PLAIN) == 200
    assert (await agent.client.request(*later)).status == 200

    agent.registry.apply(sent[0])

    await heal(agent, *addresses)


async def test_consul_registration_that_an_operator_has_overruled_is_reported(agent: Agent) -> None:
    await agent.put(REGISTER, PLAIN)
    agent.cut()
    assert await agent.put(REGISTER, PLAIN | {"Port": 81}) == 200

    agent.registry.apply(Deregister("default", "web", "web"))

    await heal(agent)
    [condition] = agent.host.conditions()
    assert condition.name == "undelivered"


# Clients and nodes that do not know views


async def test_client_that_learns_members_reads_the_view_under_the_clusters_history(agent: Agent) -> None:
    agent.cut()
    await agent.put(WEB, NATIVE)

    response = await agent.client.request("GET", INSTANCES, headers={server_list.HEADER: "0"})

    assert OWN in response.body.decode()
    assert response.headers["X-Registry-History"] == agent.registry.store.history


async def test_watch_of_a_sync_or_an_earlier_client_ignores_the_view(agent: Agent) -> None:
    agent.cut()
    await agent.put(WEB, NATIVE)

    async with agent.client.watch("?namespace=default", headers={server_list.HEADER: "0"}) as watch:
        assert (await watch.next())["kind"] == "synced"
        assert watch.response.headers["X-Registry-History"] == agent.registry.store.history


@pytest.mark.parametrize("histories", [("h.n1.7", "h"), ("h", "h.n2.7")])
def test_history_of_a_view_belongs_to_the_same_cluster(histories: tuple[str, str]) -> None:
    urls = ["http://10.0.0.1:8500", "http://10.0.0.2:8500"]
    servers = server_list.ServerList(urls[:1], lambda: 0.0, learns=True)

    for url, history in zip(urls, histories, strict=True):
        servers.admit(url, 200, {"x-registry-history": history, "x-registry-members": " ".join(urls)})

    assert servers.known.history == "h"


async def test_declared_instance_is_explained_as_undelivered_until_the_cluster_has_it(agent: Agent) -> None:
    async def cause() -> str:
        instance = (await agent.client.request("GET", WEB)).json
        results = (await agent.client.request("GET", "/api/v1/namespaces/default/services/web/checks")).json
        facts = Facts(
            Target("service", "web"), "cluster.local", results={"web": convert(results, CheckResults).instances[0]}
        )
        return report(facts, convert(instance, InstanceView)).cause

    agent.cut()
    await agent.put(REGISTER, CONSUL)
    assert await cause() == "undelivered"

    agent.heal()
    await agent.run_for(5)
    assert await cause() == ""


@pytest.mark.parametrize("api", APIS)
async def test_declaration_over_the_quota_is_reported_until_there_is_room(agent: Agent, api: str, monkeypatch) -> None:
    agent.cut()
    await agent.client.request(*STARTS[api])

    with monkeypatch.context() as patch:
        patch.setattr(limits, "INSTANCES_MAX", 0)
        agent.heal()
        await agent.run_for(4)
    [condition] = agent.host.conditions()
    assert condition.name == "undelivered"
    await expect(agent.client.remote("10.0.0.9"))

    await agent.run_for(7)
    await heal(agent, OWN)
    assert not list(agent.host.conditions())
