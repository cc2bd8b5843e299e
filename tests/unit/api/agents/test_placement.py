"""The host and locality that instances inherit, and how they follow their agents."""

from types import SimpleNamespace

import msgspec
import pytest

from discovery.base import feature_levels
from discovery.base.command import Revoke
from discovery.base.model import Instance
from discovery.base.reserved_keys.agents import AgentInfo, liveness_key
from discovery.base.traffic import placement
from discovery.cluster.catalog import agent_membership
from discovery.cluster.registry.agent_directory import AgentDirectory
from discovery.daemon.node import relocation
from discovery.daemon.node.relocation import Relocator
from harness.api.server import serving

WEB = "/api/v1/namespaces/default/services/web/instances"
OWN = AgentInfo("n1", "10.0.0.1", locality="eu/a")


class Cluster:
    """The node n1 in eu/a, which is the leader, and the edges h2 in eu/b and h3 without a locality."""

    def __init__(self, registry, client):
        self.registry, self.n1 = registry, client
        self.h2, self.h3 = client.via("h2"), client.via("h3")
        self.relocator = Relocator(registry)

    def set_level(self, level):
        self.registry.level = level

    async def start_edge(self, name, locality, address=None):
        agent = AgentInfo(name, address or f"10.0.0.{name[1:]}", "edge", locality=locality)
        assert (await self.n1.request("PUT", f"/api/v1/agents/{name}", msgspec.json.encode(agent))).status == 200

    async def put(self, client, id="a", query="", **body):
        response = await client.request("PUT", f"{WEB}/{id}{query}", {"address": "10.9.0.1", **body})
        assert response.status in (200, 201), response.body
        return response.json

    async def consul(self, client, path, **body):
        response = await client.request("PUT", f"/v1/{path}", body)
        assert response.status == 200, response.body

    def positions(self, service="web"):
        instances = self.registry.store.instances("default", service)
        return {id: (record.spec.agent, record.spec.locality) for id, record in instances.items()}


@pytest.fixture
async def hosts(registry, monkeypatch):
    monkeypatch.setattr(relocation, "SCAN_SHARE", float("inf"))
    registry.enable_agents()
    async with serving(registry, agent=OWN) as client:
        cluster = Cluster(registry, client)
        cluster.set_level(feature_levels.LEVEL)
        await agent_membership.register(registry, OWN, "n1")
        await cluster.start_edge("h2", "eu/b")
        await cluster.start_edge("h3", "")
        yield cluster


def position(view):
    return view.get("host"), view.get("locality")


@pytest.mark.parametrize(
    ("agent", "where", "body", "expected"),
    [
        (None, "host", {}, ("n1", "eu/a")),
        ("h2", "host", {}, ("h2", "eu/b")),
        ("h2", "container", {}, ("h2", "eu/b")),
        ("h3", "host", {}, ("h3", None)),
        ("h2", "host", {"locality": "US/C"}, ("h2", "us/c")),
        ("h2", "host", {"host": "n1"}, ("n1", "eu/a")),
        ("h2", "host", {"host": "h3"}, ("h3", None)),
        ("h2", "host", {"host": "elsewhere.example"}, ("elsewhere.example", None)),
        ("h2", "host", {"host": ""}, (None, None)),
        ("h2", "remote", {}, (None, "eu/b")),
        (None, "remote", {}, (None, "eu/a")),
        (None, "remote", {"address": "10.0.0.2"}, ("h2", "eu/b")),
        (None, "remote", {"address": "10.0.0.2", "host": ""}, (None, None)),
    ],
)
async def test_registration_inherits(hosts, agent, where, body, expected):
    client = hosts.n1 if (agent, where) == (None, "host") else hosts.n1.via(agent, "10.8.0.1", where)
    view = await hosts.put(client, **body)
    item = {"namespace": "default", "service": "web", "id": "b", "body": {"address": "10.9.0.1", **body}}
    bulk = await client.request("POST", "/api/v1/registrations", {"instances": [item]})
    assert position(view) == position(bulk.json["results"][0]["instance"]) == expected
    revision = hosts.registry.store.revision
    assert await hosts.relocator.step()
    assert hosts.registry.store.revision == revision, "the leader agrees"


async def test_agents_show_their_locality(hosts):
    agents = (await hosts.n1.request("GET", "/api/v1/agents")).json["agents"]
    assert {agent["name"]: agent["locality"] for agent in agents} == {"h2": "eu/b", "h3": "", "n1": "eu/a"}
    nodes = {node["Node"]: node.get("Locality") for node in (await hosts.n1.request("GET", "/v1/catalog/nodes")).json}
    assert (nodes["h2"], nodes["h3"]) == ({"Region": "eu", "Zone": "b"}, None)
    response = await hosts.n1.request("PUT", "/api/v1/agents/h4", {"address": "10.0.0.4", "locality": "a/b/c"})
    assert [field for field, _ in response.errors] == ["locality"]


@pytest.mark.parametrize("first", ["remote", "host"])
@pytest.mark.parametrize("second", ["remote", "host"])
@pytest.mark.parametrize("body", [{}, {"locality": "us/c"}])
async def test_failover_to_another_agent_is_a_renewal(hosts, first, second, body):
    before = await hosts.put(hosts.n1.via("h2", "10.8.0.1", first), **body)
    other = hosts.n1 if second == "host" else hosts.n1.remote("10.8.0.1")
    after = await hosts.put(other, query=f"?lease={before['lease']['id']}", **body)
    if (first, second) == ("remote", "host"):
        assert position(after) == ("n1", body.get("locality", "eu/a")), "a known host replaces a guess"
    else:
        assert (position(after), after["revision"]) == (position(before), before["revision"])


async def test_instance_moves_with_new_address_or_new_local_client(hosts):
    await hosts.put(hosts.h2)
    assert position(await hosts.put(hosts.n1)) == ("n1", "eu/a")
    assert position(await hosts.put(hosts.n1.via("h2", "10.8.0.1", "remote"), address="10.9.0.2")) == (None, "eu/b")


async def test_instance_without_lease_moves_only_after_its_agent_fails(hosts):
    before = await hosts.put(hosts.h2, ttl=None)
    for client in (hosts.n1, hosts.h3, hosts.n1.remote("10.8.0.1"), hosts.h2):
        assert await hosts.put(client, query=f"?if_revision={before['revision']}", ttl=None) == before
    await hosts.registry.write(Revoke(hosts.registry.store.key(liveness_key("h2")).lease))
    assert position(await hosts.put(hosts.n1, ttl=None)) == ("n1", "eu/a")
    assert position(await hosts.put(hosts.h3, ttl=None, address="10.9.0.2")) == ("h3", None)


@pytest.mark.parametrize(("body", "expected"), [({}, "h2"), ({"host": ""}, ""), ({"host": "h3"}, "h3")])
async def test_dynamic_update_keeps_a_given_host(hosts, body, expected):
    await hosts.put(hosts.n1, ttl=None, **body)
    spec = hosts.registry.store.instance("default", "web", "a").spec
    updated = msgspec.structs.replace(spec, addresses=("10.0.0.2",))
    assert placement.by_address(updated, AgentDirectory.of(hosts.registry)).host == expected


async def test_omitting_own_host_and_locality_removes_them(hosts):
    remote = hosts.n1.remote("10.8.0.1")
    await hosts.put(remote, host="h2", locality="us/c")
    assert position(await hosts.put(remote)) == (None, "eu/a")


async def test_resubmitted_values_stay_inherited(hosts):
    views = {id: await hosts.put(hosts.h2, id) for id in ("same", "pinned", "moved")}
    views["own"] = await hosts.put(hosts.h2, "own", locality="us/c")
    views["own"].pop("locality")
    edits = {"same": {}, "pinned": {"locality": "us/c"}, "moved": {"host": "n1"}, "own": {}}
    for id, edit in edits.items():
        response = await hosts.n1.request("PUT", f"{WEB}/{id}", views[id] | edit)
        assert (response.json["revision"] == views[id]["revision"]) == (id == "same")
    await hosts.start_edge("h2", "eu/c")
    assert await hosts.relocator.step()
    assert hosts.positions() == {
        "same": ("h2", "eu/c"), "pinned": ("h2", "us/c"), "moved": ("n1", "eu/a"), "own": ("h2", "eu/c"),
    }  # fmt: skip


async def test_instances_follow_their_agent_and_keep_their_state(hosts, monkeypatch):
    monkeypatch.setattr(relocation, "SLICE", 2)
    for id in "abcde":
        await hosts.put(hosts.h3, id)
    await hosts.put(hosts.h3, "own", locality="us/c")
    await hosts.n1.request("PUT", f"{WEB}/a/status", {"status": "draining"})
    store = hosts.registry.store
    before = dict(store.instances("default", "web"))
    leases = list(store.leases())
    for locality in ("eu/c", "us", ""):
        await hosts.start_edge("h3", locality)
        assert await hosts.relocator.step()
        assert hosts.positions() == dict.fromkeys("abcde", ("h3", locality)) | {"own": ("h3", "us/c")}
    after = store.instances("default", "web")
    assert [(record.spec, record.lease) for record in after.values()] == [(r.spec, r.lease) for r in before.values()]
    assert (after["a"].spec.status, after["own"], list(store.leases())) == ("draining", before["own"], leases)


async def move_h2(hosts):
    await hosts.registry.write(Revoke(hosts.registry.store.key(liveness_key("h2")).lease))
    await hosts.start_edge("h2", "eu/b", "10.0.0.22")
    assert await hosts.relocator.step()
    return {id: record.spec.addresses[0] for id, record in hosts.registry.store.instances("default", "web").items()}


async def test_only_an_inherited_address_follows_its_host(hosts):
    lease = (await hosts.h2.request("PUT", f"{WEB}/inherited", {"ttl": 30})).json["lease"]["id"]
    await hosts.n1.remote("10.0.0.2").request("PUT", f"{WEB}/failed-over", {})
    shown = (await hosts.h2.request("PUT", f"{WEB}/resubmitted", {})).json
    await hosts.h2.request("PUT", f"{WEB}/resubmitted", shown | {"weight": 2})
    await hosts.h2.request("PUT", f"{WEB}/elsewhere", {"host": "h3"})
    await hosts.put(hosts.h2, "given", address="10.0.0.2")
    addresses = await move_h2(hosts)
    assert {id for id in addresses if addresses[id] == "10.0.0.22"} == {"inherited", "failed-over", "resubmitted"}
    assert addresses["given"] == addresses["elsewhere"] == "10.0.0.2"
    assert (await hosts.h2.request("PUT", f"{WEB}/inherited/heartbeat?lease={lease}")).status == 200
    listed = (await hosts.n1.request("GET", "/v1/catalog/service/web")).json
    assert {entry["ServiceAddress"] for entry in listed} == {"10.0.0.2", "10.0.0.22"}


async def test_leader_pauses_after_each_full_batch(hosts, monkeypatch):
    for id in "abcde":
        await hosts.put(hosts.h3, id)
    await hosts.start_edge("h3", "eu/c")
    moved = []

    async def sleep(seconds):
        if seconds:
            moved.append(list(hosts.positions().values()).count(("h3", "eu/c")))

    monkeypatch.setattr(relocation, "SLICE", 2)
    monkeypatch.setattr(relocation, "asyncio", SimpleNamespace(sleep=sleep))
    assert await hosts.relocator.step()
    assert moved == [2, 4]


async def test_instance_follows_agent_that_registers_later(hosts):
    await hosts.put(hosts.n1, host="h4")
    assert await hosts.relocator.step()
    await hosts.start_edge("h4", "eu/d")
    assert await hosts.relocator.step()
    assert hosts.positions() == {"a": ("h4", "eu/d")}


async def test_instance_gets_its_host_when_the_failed_agent_returns(hosts):
    """After a cut, a client may register at a node before its own edge is alive again."""
    await hosts.registry.write(Revoke(hosts.registry.store.key(liveness_key("h2")).lease))
    await hosts.put(hosts.n1.remote("10.0.0.2"), address="10.0.0.2")
    assert await hosts.relocator.step()
    assert hosts.positions() == {"a": ("", "eu/a")}

    await hosts.start_edge("h2", "eu/b")

    assert await hosts.relocator.step()
    assert hosts.positions() == {"a": ("h2", "eu/b")}


async def test_instance_gets_its_host_when_another_agent_with_that_address_fails(hosts):
    await hosts.start_edge("h4", "eu/d", address="10.0.0.2")
    await hosts.put(hosts.n1.remote("10.0.0.2"), address="10.0.0.2")
    assert await hosts.relocator.step()
    assert hosts.positions() == {"a": ("", "eu/a")}

    await hosts.registry.write(Revoke(hosts.registry.store.key(liveness_key("h2")).lease))

    assert await hosts.relocator.step()
    assert hosts.positions() == {"a": ("h4", "eu/d")}


async def test_outdated_registration_is_corrected_without_a_scan(hosts):
    assert await hosts.relocator.step()
    hosts.n1.server.app.agent = msgspec.structs.replace(OWN, locality="old/a")
    assert position(await hosts.put(hosts.n1)) == ("n1", "old/a")
    assert await hosts.relocator.step()
    assert hosts.positions() == {"a": ("n1", "eu/a")}


async def test_upgrade_attributes_only_certain_instances(hosts):
    hosts.set_level(feature_levels.EXACT)
    addresses = {"one": "10.0.0.2", "two": "10.0.0.4", "loopback": "127.0.0.1", "dead": "10.0.0.7", "no": "10.9.0.1"}
    for id, address in addresses.items():
        hosts.registry.register(Instance("default", "web", id, (address,)))
    hosts.registry.register(Instance("default", "web", "network", ("10.0.0.2",), networks=("blue",)))
    hosts.registry.register(Instance("default", "web", "consul", ("10.0.0.2",)))
    assert set(hosts.positions().values()) == {("", "")}
    hosts.set_level(feature_levels.LEVEL)
    for name, address in (("h4", "10.0.0.4"), ("h5", "10.0.0.4"), ("h6", "127.0.0.1"), ("h7", "10.0.0.7")):
        await hosts.start_edge(name, "eu/d", address)
    await hosts.registry.write(Revoke(hosts.registry.store.key(liveness_key("h7")).lease))
    assert await hosts.relocator.step()
    placed = {id: where for id, where in hosts.positions().items() if any(where)}
    assert placed == {"one": ("h2", "eu/b"), "consul": ("h2", "eu/b")}


async def test_consul_service_has_its_own_locality_or_that_of_its_node(hosts):
    own = {"Region": "US", "Zone": "c"}
    await hosts.consul(hosts.h2, "agent/service/register", Name="web", ID="a")
    await hosts.consul(hosts.h2, "agent/service/register", Name="web", ID="b", Locality=own)
    await hosts.consul(hosts.h2, "agent/service/register", Name="web", ID="c", Locality={"Region": "no label"})
    assert hosts.positions() == {"a": ("h2", "eu/b"), "b": ("h2", "us/c"), "c": ("h2", "eu/b")}
    entries = (await hosts.n1.request("GET", "/v1/catalog/service/web")).json
    assert [entry.get("ServiceLocality") for entry in entries][:2] == [None, own]
    await hosts.start_edge("h2", "eu/c")
    await hosts.consul(hosts.h2, "agent/service/register", Name="web", ID="c")
    assert hosts.positions() == {"a": ("h2", "eu/c"), "b": ("h2", "us/c"), "c": ("h2", "eu/c")}
    await hosts.consul(hosts.h2, "agent/service/register", Name="web", ID="b")
    assert hosts.positions()["b"] == ("h2", "eu/c")
    revision = hosts.registry.store.revision
    await hosts.consul(hosts.h2, "agent/service/register", Name="web", ID="a")
    assert await hosts.relocator.step()
    assert hosts.registry.store.revision == revision


async def test_catalog_node_passes_on_its_locality(hosts):
    node = {"Node": "db1", "Address": "10.5.0.1"}
    await hosts.put(hosts.n1, host="db1")
    await hosts.consul(hosts.n1, "catalog/register", **node, Service={"Service": "web"})
    for locality, expected in (({"Region": "us", "Zone": ""}, "us"), (None, "")):
        await hosts.consul(hosts.n1, "catalog/register", **node, Locality=locality)
        assert (await hosts.n1.request("GET", "/v1/catalog/node/db1")).json["Node"].get("Locality") == locality
        assert await hosts.relocator.step()
        assert list(hosts.positions().values()) == [("db1", expected)] * 2
