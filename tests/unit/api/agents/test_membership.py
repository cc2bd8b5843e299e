"""The agent routes, the rules for names, and the removal of failed agents."""

import uuid
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
from aiohttp import web
from hypothesis import given, settings
from hypothesis import strategies as st

from discovery.api.request.context import AGENT_LOCK
from discovery.base import feature_levels, limits
from discovery.base.access import host_tokens
from discovery.base.command import Evict, MarkHost, PutToken, SetHold, SetHostMaintenance
from discovery.base.credentials import tokens
from discovery.base.model import Instance
from discovery.base.reserved_keys.agents import AgentInfo, liveness_key
from discovery.base.reserved_keys.catalog_records import NodeRecord
from discovery.base.traffic import nat
from discovery.base.traffic.calls import HostCalls
from discovery.cluster.catalog import agent_membership, away_hosts
from discovery.cluster.catalog.check_reaper import AWAY_INTERVAL_S, CheckReaper
from discovery.cluster.catalog.failed_agents import EPHEMERAL_REAP_AFTER_S, REAP_AFTER_S
from discovery.cluster.registry.agent_contacts import Lag
from discovery.cluster.registry.name_claims import NameClaims
from harness.commands import registration
from harness.scale import scaled

pytestmark = pytest.mark.usefixtures("agent_scope")

FIRST, SECOND = str(uuid.UUID(int=1)), str(uuid.UUID(int=2))


class Contacts:
    """Stands in for the node's tracker of heartbeats."""

    def __init__(self) -> None:
        self.claims = NameClaims(float)
        self.renewed: list[int] = []
        self.revisions: dict[str, int] = {}
        self.conditions: dict[str, Any] = {}
        self.calls = SimpleNamespace(of_edge=lambda edge: HostCalls())
        self.wall_clock = SimpleNamespace(exchange=lambda edge, headers: {})

    async def renew(self, lease: int) -> bool:
        self.renewed.append(lease)
        return True

    def report(self, name: str, revision: int, conditions: Any, installed_revision: int | None) -> None:
        self.revisions[name] = revision
        self.conditions[name] = conditions

    async def lags(self) -> dict[str, Lag]:
        return {name: Lag(revision, 5) for name, revision in self.revisions.items()}


class Leader:
    """The leader's reaper, with a clock that the test advances."""

    def __init__(self, registry: Any) -> None:
        self.registry = registry
        self.now = 0.0
        self.reaper = CheckReaper(registry, lambda: self.now)

    async def settle(self) -> None:
        for _ in range(3):
            assert await self.reaper.try_work()

    async def fail(self, name: str) -> None:
        lease = self.registry.store.lease(self.registry.store.key(liveness_key(name)).lease)
        self.registry.apply(Evict(1, ((lease.id, lease.version, None),)))
        await self.settle()


@pytest.fixture
def leader(registry: Any) -> Leader:
    registry.agents = Contacts()
    return Leader(registry)


async def put_agent(client: Any, name: str = "h4", **fields: Any) -> Any:
    return await client.request("PUT", f"/api/v1/agents/{name}", {"address": "10.0.0.4", "id": FIRST, **fields})


async def heartbeat(client: Any, registered: Any, **fields: Any) -> int:
    body = {"registration": registered.json["registration"], **fields}
    return int((await client.request("PUT", "/api/v1/agents/h4/heartbeat", body)).status)


async def statuses(client: Any) -> dict[str, str]:
    return {agent["name"]: agent["status"] for agent in (await client.request("GET", "/api/v1/agents")).json["agents"]}


async def add_service(client: Any, name: str, **fields: Any) -> None:
    response = await client.request("PUT", "/v1/agent/service/register", {"Name": name, "Port": 80, **fields})
    assert response.status == 200, response.body


def services(registry: Any) -> dict[str, str]:
    store = registry.store
    return {
        name: record.spec.status
        for name in store.services("default")
        for record in store.instances("default", name).values()
    }


async def create_session(client: Any, name: str, **fields: Any) -> None:
    response = await client.request("PUT", "/v1/session/create", {"Name": name, **fields})
    assert response.status == 200, response.body


async def sessions(client: Any) -> dict[str, str]:
    return {session["Name"]: session["Node"] for session in (await client.request("GET", "/v1/session/list")).json}


# Registration and heartbeats


async def test_repeated_registration_and_heartbeats_write_nothing(client: Any, registry: Any, leader: Leader) -> None:
    first = await put_agent(client, meta={"rack": "r1"}, version="0.7.0", url="http://10.0.0.4:8500")
    index = registry.index
    again = await put_agent(client, meta={"rack": "r1"}, version="0.7.0", url="http://10.0.0.4:8500")
    assert (again.json, await heartbeat(client, first, revision=7), registry.index) == (first.json, 204, index)
    assert registry.agents.renewed == [registry.store.key(liveness_key("h4")).lease]
    assert (await client.request("GET", "/api/v1/agents")).json["agents"] == [
        {
            "name": "h4",
            "role": "edge",
            "id": FIRST,
            "in_maintenance": False,
            "suspect": False,
            "awaited": False,
            "ephemeral": False,
            "installed_revision": None,
            "address": "10.0.0.4",
            "locality": "",
            "meta": {"rack": "r1"},
            "version": "0.7.0",
            "url": "http://10.0.0.4:8500",
            "status": "alive",
            "lag_revisions": 7,
            "last_contact_ms": 5,
            "contacted_nodes": [],
            "earlier_nodes": [],
            "ca": "",
            "conditions": [],
            "network": None,
        }
    ]


@pytest.mark.parametrize(
    ("source", "headers", "is_behind_nat"),
    [("10.9.0.1", {}, True), ("10.5.0.4", {}, False), ("10.9.0.1", {"Host": "localhost:9000"}, False)],
    ids=["gateway", "second interface", "load balancer"],
)
async def test_silent_tunnel_of_an_edge_is_put_down_to_nat_only_on_evidence(
    client: Any, registry: Any, leader: Leader, monkeypatch: Any, source: str, headers: Any, is_behind_nat: bool
) -> None:
    await put_agent(client, "peer", address="10.1.0.1", id=SECOND)
    registered = await put_agent(client, network={"addresses": ["10.0.0.4", "10.5.0.4"], "silent_peers": ["peer"]})
    silent = {"name": "overlay_tunnel", "what": f"{nat.SILENT_TUNNEL} from peer", "remedy": "open the firewall"}
    body = {"registration": registered.json["registration"], "revision": 1, "conditions": [silent]}
    monkeypatch.setattr(web.BaseRequest, "remote", source)

    response = await client.request("PUT", "/api/v1/agents/h4/heartbeat", body, headers=headers)

    assert response.status == 204
    assert (registry.agents.conditions["h4"][0].name == nat.CONDITION) is is_behind_nat


async def test_heartbeat_gets_404_after_expiry_or_replacement(client: Any, leader: Leader) -> None:
    first = await put_agent(client)
    await leader.fail("h4")
    assert (await heartbeat(client, first), await statuses(client)) == (404, {"h4": "failed"})
    second = await put_agent(client, id=SECOND)
    assert (await heartbeat(client, first), await heartbeat(client, second)) == (404, 204)


@pytest.mark.parametrize(
    ("name", "fields", "status", "text"),
    [
        ("n1", {}, 409, "cluster member"),
        ("discovery", {}, 409, "reserved"),
        ("h4", {"datacenter": "eu"}, 409, "--datacenter dc1"),
        ("h4", {"role": "node"}, 400, "role"),
        ("h4", {"address": "10.0.0.256"}, 400, "address"),
        ("h4", {"id": "4"}, 400, "UUID"),
        ("h4", {"version": "1\n2"}, 400, "printable"),
        ("h4", {"meta": {"": "x"}}, 400, "meta"),
        ("h_4", {}, 400, "name"),
    ],
)
async def test_refused_registration_changes_nothing(
    client: Any, registry: Any, name: str, fields: dict[str, Any], status: int, text: str
) -> None:
    index = registry.index
    response = await put_agent(client, name, **fields)
    assert (response.status, registry.index) == (status, index)
    assert text in response.json["detail"]


async def test_number_of_agents_is_limited(client: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "AGENTS_MAX", 2)
    assert [(await put_agent(client, name)).status for name in ("a", "b", "c", "a")] == [200, 200, 409, 200]


@pytest.mark.parametrize(
    ("old", "new", "status"), [("10.0.0.4", "10.0.0.5", 409), ("10.0.0.4", "10.0.0.4", 200), ("::1", "::1", 409)]
)
async def test_live_name_passes_only_to_the_same_host(client: Any, old: str, new: str, status: int) -> None:
    await put_agent(client, address=old)
    assert (await put_agent(client, address=new, id=SECOND)).status == status


async def test_second_edge_on_one_host_does_not_take_a_live_name(client: Any, leader: Leader) -> None:
    await put_agent(client, url="http://10.0.0.4:8500")
    assert (await put_agent(client, id=SECOND, url="http://10.0.0.4:8501")).status == 409
    await leader.fail("h4")
    assert (await put_agent(client, id=SECOND, url="http://10.0.0.4:8501")).status == 200


@pytest.mark.parametrize(("address", "status"), [("10.0.0.4", 200), ("10.0.0.5", 409)])
async def test_catalog_node_is_adopted_if_address_matches(client: Any, address: str, status: int) -> None:
    await client.request("PUT", "/v1/catalog/register", {"Node": "h4", "Address": address})
    assert (await put_agent(client)).status == status


@pytest.mark.parametrize(
    ("fields", "left"), [({"address": "10.0.0.5"}, 2), ({"id": SECOND}, 2), ({"id": SECOND, "address": "10.0.0.5"}, 1)]
)
async def test_local_services_return_only_with_their_host(
    client: Any, registry: Any, leader: Leader, fields: dict[str, str], left: int
) -> None:
    await put_agent(client)
    await add_service(client.via("h4"), "local")
    await add_service(client.via("h4", "10.0.0.9", "remote"), "far")
    await leader.fail("h4")
    assert services(registry) == {"local": "not_ready", "far": "ready"}
    assert (await put_agent(client, **fields)).status == 200
    assert services(registry) == dict.fromkeys(["far", "local"][:left], "ready")


@settings(derandomize=True, max_examples=scaled(100, 300))
@given(
    st.sampled_from(["", FIRST, SECOND]),
    st.sampled_from(["", "node", "edge"]),
    st.lists(st.sampled_from(["10.0.0.4", "10.0.0.5", "127.0.0.1"]), min_size=2, max_size=2),
    st.booleans(),
    st.booleans(),
)
def test_edge_never_displaces_member_or_other_live_host(
    id: str, role: str, addresses: list[str], alive: bool, member: bool
) -> None:
    edge, holder = NodeRecord("h", addresses[0], FIRST, role="edge"), NodeRecord("h", addresses[1], id, role=role)
    accepted = not agent_membership.refusal(edge, holder, alive=alive, members=["h"] if member else [])
    elsewhere = addresses[0] != addresses[1] or addresses[0] == "127.0.0.1"
    if member or (role and alive and id == SECOND and elsewhere):
        assert not accepted
    elif role:
        assert accepted


# Removal


@pytest.mark.parametrize(("method", "path"), [("DELETE", "/api/v1/agents/h4"), ("PUT", "/v1/agent/force-leave/h4")])
async def test_only_failed_agent_can_be_removed(
    client: Any, registry: Any, leader: Leader, method: str, path: str
) -> None:
    await put_agent(client)
    await add_service(client.via("h4"), "local")
    await add_service(client.via("h4", "10.0.0.9", "remote"), "far")
    assert (await client.request(method, path)).status == 409
    await leader.fail("h4")
    assert (await client.request(method, path)).status in (200, 204)
    assert (await statuses(client), services(registry)) == ({}, {"far": "ready"})
    assert len((await client.request("GET", "/v1/health/service/far?passing")).json) == 1
    assert (await client.request("DELETE", "/api/v1/agents/h4")).status == 404
    assert (await put_agent(client, address="10.0.0.5", id=SECOND)).status == 200


async def test_failed_edge_is_reaped_after_three_days_despite_elections(client: Any, leader: Leader) -> None:
    for name in ("h4", "h5"):
        await put_agent(client, name)
        await leader.fail(name)
    leader.now = REAP_AFTER_S - 1
    await put_agent(client, "h5")
    await leader.fail("h5")
    await leader.reaper.start_term()
    await leader.settle()
    assert await statuses(client) == {"h4": "failed", "h5": "failed"}
    leader.now = REAP_AFTER_S
    await leader.settle()
    assert await statuses(client) == {"h5": "failed"}


@pytest.mark.parametrize("by", ["operator", "reaper"])
async def test_endless_logins_end_with_their_host(client: Any, registry: Any, leader: Leader, by: str) -> None:
    names = {host: f"jwt-nomad-{'0' * 12}-0000000{host[1]}" for host in ("h4", "h5")}
    for host, name in names.items():
        await put_agent(client, host)
        await registry.write(PutToken(tokens.generate(name, ("read",))[1]), actor=f"10.0.0.4 jwt:nomad@{host}")
    await leader.fail("h4")
    assert registry.store.token(names["h4"]) is not None

    if by == "operator":
        await client.request("DELETE", "/api/v1/agents/h4")
    else:
        leader.now = REAP_AFTER_S
        await leader.settle()

    assert [token.name for token in registry.store.tokens()] == [names["h5"]]


async def test_failed_node_is_reaped_only_if_it_is_no_member(client: Any, registry: Any, leader: Leader) -> None:
    for name in ("n1", "n2"):
        await agent_membership.register(registry, AgentInfo(name, "10.0.0.1"), name)
    await leader.settle()
    assert await statuses(client) == {"n1": "alive", "n2": "alive"}
    await leader.fail("n1")
    await leader.fail("n2")
    leader.now = 2 * REAP_AFTER_S
    await leader.settle()
    assert await statuses(client) == {"n1": "failed"}


async def test_former_member_keeps_its_local_services_until_it_joins_again(
    client: Any, registry: Any, leader: Leader
) -> None:
    agent = AgentInfo("n2", "10.0.0.2")
    await put_agent(client, "n2", address=agent.address)
    await add_service(client.via("n2"), "local")
    await agent_membership.register(registry, agent, "n2")
    await leader.fail("n2")
    await leader.settle()
    assert services(registry) == {"local": "not_ready"}
    await agent_membership.register(registry, agent, "n2")
    assert services(registry) == {"local": "ready"}
    await leader.fail("n2")
    leader.now = REAP_AFTER_S
    await leader.settle()
    assert services(registry) == {}


# Hosts that come and go

EDGE_TOKEN = host_tokens.of_edge("h4")


async def join(client: Any, registry: Any, **fields: Any) -> Any:
    await registry.write(PutToken(tokens.generate(EDGE_TOKEN, host_tokens.EDGE_RULES)[1]))
    return await put_agent(client, **fields)


async def leave(client: Any, lock: str = "") -> int:
    return int((await client.request("POST", "/api/v1/agents/h4/leave", {"lock": lock})).status)


async def hold_host(registry: Any) -> None:
    """Hold h4 by name and by address, and another host."""
    for host in ("h4", "10.0.0.4", "h5"):
        await registry.write(SetHostMaintenance(host, True, "10.0.0.4" if host == "h4" else ""))


async def wait_seven_days(leader: Leader) -> None:
    with mock.patch("discovery.base.reserved_keys.agents.AWAY_MS", -1000):
        leader.now += AWAY_INTERVAL_S
        await leader.settle()


async def go_away(client: Any, leader: Leader, way: str) -> None:
    if way == "leave":
        assert await leave(client) == 204
    else:
        await leader.fail("h4")
        leader.now = REAP_AFTER_S
        await leader.settle()


@pytest.mark.parametrize("way", ["remove", "force-leave", "reap", "leave"])
async def test_every_removal_ends_only_the_holds_of_the_host(
    client: Any, registry: Any, leader: Leader, way: str
) -> None:
    await put_agent(client)
    for name, address, host, ttl_ms in (
        ("leased", "10.0.0.4", "h4", 60_000),
        ("permanent", "10.0.0.4", "h4", None),
        ("static", "10.0.0.4", "", None),
        ("elsewhere", "10.0.0.9", "h9", 60_000),
    ):
        await registry.write(registration(Instance("default", name, "i", (address,), host=host), ttl_ms=ttl_ms))
        await registry.write(SetHold("default", name, "i", "host_drain", "start"))
    await registry.write(SetHold("default", "leased", "i", "weight", "start", weight=5))
    await hold_host(registry)
    await leader.fail("h4")

    if way == "remove":
        await client.request("DELETE", "/api/v1/agents/h4")
    elif way == "force-leave":
        await client.request("PUT", "/v1/agent/force-leave/h4")
    elif way == "leave":
        await leave(client)
        await wait_seven_days(leader)
    else:
        leader.now = REAP_AFTER_S
        await leader.settle()

    assert await statuses(client) == {}
    assert list(registry.store.held_hosts) == ["h5"]
    assert services(registry) == {"permanent": "maintenance", "static": "maintenance", "elsewhere": "draining"}
    assert registry.store.intent("default", "leased", "i").holds == ("weight",)
    assert registry.store.intent("default", "permanent", "i").holds == ("maintenance",)


async def test_instance_on_a_separate_lease_outlasts_its_host(client: Any, registry: Any, leader: Leader) -> None:
    await put_agent(client)
    lease = (await client.request("POST", "/api/v1/leases", {"ttl": 60})).json["id"]
    body = {"address": "10.0.0.4", "host": "h4", "lease": lease}
    await client.request("PUT", "/api/v1/namespaces/default/services/shared/instances/i", body)
    await hold_host(registry)
    await leader.fail("h4")
    await client.request("DELETE", "/api/v1/agents/h4")
    assert services(registry) == {"shared": "maintenance"}


@pytest.mark.parametrize("way", ["leave", "reap"])
async def test_edge_ends_no_hold_on_an_address_that_it_reports(
    client: Any, registry: Any, leader: Leader, way: str
) -> None:
    await registry.write(registration(Instance("default", "pay", "i", ("10.0.0.9",)), ttl_ms=60_000))
    await registry.write(SetHostMaintenance("10.0.0.9", True))
    await put_agent(client, address="10.0.0.9")
    await go_away(client, leader, way)
    await wait_seven_days(leader)
    assert list(registry.store.held_hosts) == ["10.0.0.9"]
    assert services(registry) == {"pay": "maintenance"}


@pytest.mark.parametrize("way", ["leave", "reap"])
@pytest.mark.parametrize(("id", "held"), [(FIRST, ["h4"]), (SECOND, [])], ids=["itself", "another machine"])
async def test_maintenance_waits_for_the_same_machine(
    client: Any, registry: Any, leader: Leader, way: str, id: str, held: list[str]
) -> None:
    await join(client, registry, ephemeral=True)
    await registry.write(SetHostMaintenance("h4", True, "10.0.0.4"))
    await go_away(client, leader, way)
    assert list(registry.store.held_hosts) == ["h4"]
    await put_agent(client, id=id, ephemeral=True)
    await wait_seven_days(leader)
    assert list(registry.store.held_hosts) == held


async def test_operator_ends_all_holds_of_an_edge_that_has_left(client: Any, registry: Any, leader: Leader) -> None:
    await put_agent(client)
    for host in ("h4", "10.0.0.4"):
        await registry.write(SetHostMaintenance(host, True))
    await leave(client)
    assert (await client.request("DELETE", "/api/v1/agents/h4")).status == 204
    assert not registry.store.held_hosts


@pytest.mark.parametrize("ephemeral", [True, False])
async def test_instances_of_a_reaped_host_stay_suspect_until_it_returns(
    client: Any, registry: Any, leader: Leader, ephemeral: bool
) -> None:
    await put_agent(client, ephemeral=ephemeral)
    await registry.write(registration(Instance("default", "db", "i", ("10.0.0.4",), host="h4"), ttl_ms=None))
    await registry.write(MarkHost("h4", True, registry.store.revision))
    await go_away(client, leader, "reap")
    await wait_seven_days(leader)
    assert registry.store.instance("default", "db", "i").spec.suspect == "host"
    assert not registry.store.suspect_hosts
    await put_agent(client, ephemeral=ephemeral)
    assert not registry.store.instance("default", "db", "i").spec.suspect


async def test_hold_on_the_address_of_a_successor_stays(client: Any, registry: Any, leader: Leader) -> None:
    await put_agent(client)
    await leader.fail("h4")
    await put_agent(client, "successor", id=SECOND)
    await hold_host(registry)
    await client.request("DELETE", "/api/v1/agents/h4")
    assert sorted(registry.store.held_hosts) == ["10.0.0.4", "h5"]


@pytest.mark.parametrize("name", ["n1", "n2"], ids=["member", "dropped by a recovery"])
async def test_node_that_nobody_removed_keeps_its_holds(client: Any, registry: Any, leader: Leader, name: str) -> None:
    await agent_membership.register(registry, AgentInfo(name, "10.0.0.1"), name)
    await registry.write(SetHostMaintenance(name, True))
    await leader.fail(name)
    await client.request("PUT", f"/v1/agent/force-leave/{name}")
    assert list(registry.store.held_hosts) == [name]


async def test_dead_ephemeral_edge_is_removed_soon_and_can_return(client: Any, registry: Any, leader: Leader) -> None:
    await join(client, registry, ephemeral=True)
    await leader.fail("h4")
    assert [sample.value for each in registry.fleet_samples for sample in each()] == [0]
    leader.now = EPHEMERAL_REAP_AFTER_S - 1
    await leader.settle()
    assert await statuses(client) == {"h4": "failed"}

    leader.now = EPHEMERAL_REAP_AFTER_S
    await leader.settle()
    assert await statuses(client) == {}
    assert list(away_hosts.token_deadlines_ms(registry.store)) == [EDGE_TOKEN]

    await put_agent(client, ephemeral=True)
    await wait_seven_days(leader)
    assert registry.store.token(EDGE_TOKEN) is not None


async def test_ephemeral_edge_stays_while_the_brake_keeps_its_services(
    client: Any, registry: Any, leader: Leader
) -> None:
    await put_agent(client, ephemeral=True)
    await add_service(client.via("h4"), "local")
    await client.request("PUT", "/api/v1/namespaces/default/services/local", {"min_healthy": 1})
    await leader.fail("h4")
    leader.now = EPHEMERAL_REAP_AFTER_S
    await leader.settle()
    assert services(registry) == {"local": "ready"}


async def test_tokens_wait_seven_days_for_an_edge_that_has_left(client: Any, registry: Any, leader: Leader) -> None:
    name = f"jwt-nomad-{'0' * 12}-00000004"
    await join(client, registry)
    await registry.write(PutToken(tokens.generate(name, ("read",))[1]), actor="10.0.0.4 jwt:nomad@h4")
    await leave(client)
    leader.now = AWAY_INTERVAL_S
    await leader.settle()
    assert {token.name for token in registry.store.tokens()} == {name, EDGE_TOKEN}
    await wait_seven_days(leader)
    assert not registry.store.tokens()


async def test_only_the_holder_of_a_name_can_leave(client: Any, registry: Any, leader: Leader) -> None:
    body = {"address": "10.0.0.4", "id": FIRST}
    await client.request("PUT", "/api/v1/agents/h4", body, headers={AGENT_LOCK: "original"})
    assert await leave(client, "copy") == 409
    assert await statuses(client) == {"h4": "alive"}
    assert [await leave(client, "original") for _ in range(2)] == [204, 204]


async def test_edge_is_ordinary_until_all_nodes_are_upgraded(client: Any, registry: Any, leader: Leader) -> None:
    registry.level = feature_levels.FLOOR
    await put_agent(client, ephemeral=True)
    assert b"ephemeral" not in registry.store.key("consul/node/h4").value
    assert await leave(client) == 409


# Sessions


async def test_agent_failure_ends_only_sessions_that_depend_on_it(client: Any, leader: Leader) -> None:
    await put_agent(client)
    local, remote = client.via("h4"), client.via("h4", "10.0.0.9", "remote")
    await create_session(local, "default")
    await create_session(client.via("h4", "172.17.0.2", "container"), "container", TTL="1h")
    await create_session(remote, "named", Node="h4")
    await create_session(local, "unchecked", Checks=[])
    await create_session(remote, "named-unchecked", Node="h4", Checks=[])
    await create_session(remote, "remote")
    await create_session(remote, "remote-listed", Checks=["serfHealth"])
    await leader.settle()
    assert list((await sessions(client)).values()) == ["h4"] * 7
    survivors = dict.fromkeys(["unchecked", "named-unchecked", "remote", "remote-listed"], "h4")
    await leader.fail("h4")
    assert await sessions(client) == survivors
    refused = await local.request("PUT", "/v1/session/create")
    assert (refused.status, refused.body) == (500, b"Check 'serfHealth' is in critical state")
    await client.request("DELETE", "/api/v1/agents/h4")
    await leader.reaper.start_term()
    await leader.settle()
    assert await sessions(client) == survivors


async def test_session_uses_its_own_agents_check(client: Any, leader: Leader) -> None:
    hosts = [await client.add_edge(f"h{number}", f"10.0.0.{number}") for number in (4, 5)]
    for number, host in enumerate(hosts):
        await add_service(host, "web", Check={"TTL": "1h", "Status": "passing"})
        await create_session(host, f"s{number}", ServiceChecks=[{"ID": "service:web"}])
    await hosts[0].request("PUT", "/v1/agent/check/fail/service:web")
    await leader.settle()
    assert await sessions(client) == {"s1": "h5"}


async def test_session_finds_check_that_its_client_registered_elsewhere(client: Any, leader: Leader) -> None:
    await put_agent(client)
    there, here = client.via("h4", "10.0.0.9", "remote"), client.remote("10.0.0.9")
    await add_service(there, "web", Check={"TTL": "1h", "Status": "passing"})
    await create_session(here, "s", Checks=["service:web"])
    await there.request("PUT", "/v1/agent/check/fail/service:web")
    await leader.settle()
    assert await sessions(client) == {}


async def test_session_on_member_follows_lease_once_member_is_an_agent(
    client: Any, registry: Any, leader: Leader
) -> None:
    """A member is unreachable during its restart, but its lease lives on."""
    await create_session(client, "early", Node="n1")
    await agent_membership.register(registry, AgentInfo("n1", "10.0.0.1"), "n1")
    await create_session(client, "late")
    registry.set_member("n1", alive=False)
    await leader.settle()
    assert await sessions(client) == {"early": "n1", "late": "n1"}
    await leader.fail("n1")
    assert await sessions(client) == {}


# Settings


async def test_settings_are_updated_in_part(client: Any) -> None:
    changed = await client.request("PUT", "/api/v1/settings", {"suspects": False})
    stored = await client.request("GET", "/api/v1/settings")
    assert changed.json == stored.json
    assert stored.json == {
        "consul_ids": "agent",
        "consul_zone": True,
        "edge_keys": False,
        "check_targets": "any",
        "suspects": False,
        "service_addresses": False,
    }


@pytest.mark.parametrize("body", [{"consul_ids": "host"}, {"consul_id": "agent"}])
async def test_refused_settings_change_nothing(client: Any, registry: Any, body: dict[str, Any]) -> None:
    index = registry.index
    assert (await client.request("PUT", "/api/v1/settings", body)).status == 400
    assert registry.index == index


async def test_list_shows_which_members_an_edge_can_know(registry: Any, client: Any, leader: Leader) -> None:
    async def join(id: str) -> None:
        registry.set_member(id)
        await agent_membership.register(registry, AgentInfo(id, "10.0.1.1", "node"), "")

    await join("n1")
    for name in ("new", "away"):
        assert (await put_agent(client, name)).status == 200
    await join("n2")
    await leader.fail("away")
    await join("n3")
    agents = (await client.request("GET", "/api/v1/agents")).json["agents"]
    earlier = {agent["name"]: agent["earlier_nodes"] for agent in agents if agent["role"] == "edge"}
    assert earlier == {"away": ["n1", "n2"], "new": ["n1", "n2", "n3"]}
