"""The rule ``register:containers:NAMESPACE`` lets an edge write the containers of its own host, and nothing else."""

import pytest

from discovery.base import feature_levels
from discovery.base.access import host_tokens, join_token
from discovery.base.command import Failure, PutToken
from discovery.base.credentials import tokens
from discovery.base.model import lease_text
from harness.api.registry import MemoryRegistry
from harness.api.server import serving

CONTAINER = {"address": "172.17.0.2", "meta": {"container.id": "0123456789ab"}}


class Edge:
    """The edge e1 with the token from its join, beside an edge e2."""

    def __init__(self, registry, api):
        self.registry, self.api = registry, api

    def join(self, *rules, name="joined-edge-e1"):
        self.token, stored = tokens.generate(name, (*host_tokens.EDGE_RULES, *rules))
        self.registry.apply(PutToken(stored))

    async def send(self, method, path, body=None):
        headers = {"Authorization": f"Bearer {self.token}", "X-Registry-Agent-Token": self.token}
        return await self.api.via("e1").request(method, f"/api/v1/{path}", body, headers)

    async def register(self, id="c1", namespace="default", query="?if_revision=0", **fields):
        return await self.send("PUT", f"namespaces/{namespace}/services/web/instances/{id}{query}", CONTAINER | fields)

    def add_instance(self, id, host, meta=(("container.id", "ba9876543210"),)):
        return self.registry.register(id, host=host, meta=meta, ttl_ms=15_000).instance


@pytest.fixture
async def edge():
    registry = MemoryRegistry()
    registry.enable_agents()
    async with serving(registry) as open_api:
        await open_api.add_edge("e1", "10.0.0.11")
        await open_api.add_edge("e2", "10.0.0.12")
    async with serving(registry, "none") as api:
        yield Edge(registry, api)


async def test_edge_registers_renews_drains_and_removes_its_container(edge):
    edge.join("register:containers:*")
    path = "namespaces/default/services/web/instances/c1"

    created = await edge.register()
    assert created.status == 201
    assert created.json["host"] == "e1"
    lease, revision = created.json["lease"]["id"], created.json["revision"]

    assert (await edge.register(query=f"?lease={lease}&if_revision={revision}", tags=["v2"])).status == 200
    assert (await edge.send("POST", "heartbeats", {"instances": [["default", "web", "c1", lease]]})).json["renewed"]
    assert (await edge.send("PUT", f"{path}/heartbeat?lease={lease}")).status == 200
    assert (await edge.send("PUT", f"{path}/status?lease={lease}", {"status": "draining"})).status == 200
    assert (await edge.send("DELETE", f"{path}?lease={lease}")).status == 204


async def test_token_without_the_rule_gains_nothing(edge):
    edge.join()

    assert (await edge.register()).status == 403


async def test_rule_grants_nothing_in_a_token_that_no_join_created(edge):
    edge.join("register:containers:*", name="shared")

    assert (await edge.register()).status == 403


@pytest.mark.parametrize(
    ("rule", "namespace", "status"),
    [("shop", "shop", 201), ("shop", "default", 403), ("sh*", "shop", 201), ("*", "system", 403), ("*", "a@b", 403)],
)
async def test_rule_covers_only_its_namespaces(edge, rule, namespace, status):
    edge.join(f"register:containers:{rule}")

    assert (await edge.register(namespace=namespace)).status == status


@pytest.mark.parametrize(
    "fields",
    [
        {"host": "e2"},
        {"meta": {}},
        {"ttl": None},
        {"query": ""},
        {"query": "?if_revision=999"},
        {"ports": {"http": 80}, "checks": [{"type": "tcp"}]},
    ],
    ids=str,
)
async def test_registration_of_anything_else_is_refused(edge, fields):
    edge.join("register:containers:*")

    assert (await edge.register(**fields)).status == 403
    assert edge.registry.store.instance("default", "web", "c1") is None


@pytest.mark.parametrize("owner", [{"host": "e2"}, {"host": "e1", "meta": ()}], ids=["other host", "not a container"])
async def test_edge_cannot_change_an_instance_that_is_not_its_container(edge, owner):
    edge.join("register:containers:*")
    other = edge.add_instance("c2", **owner)
    path, lease = "namespaces/default/services/web/instances/c2", lease_text(other.lease)
    item = {"namespace": "default", "service": "web", "id": "c2", "if_revision": other.mod_revision, "body": CONTAINER}

    assert (await edge.register("c2")).status == 412
    assert (await edge.register("c2", query=f"?if_revision={other.mod_revision}")).status == 403
    assert (await edge.register("c3", lease=lease)).status == 403
    assert (await edge.send("POST", "registrations", {"instances": [item]})).json["results"][0]["status"] == 403
    assert (await edge.send("DELETE", path)).status == 403
    assert (await edge.send("DELETE", f"{path}?lease={lease}")).status == 403
    assert (await edge.send("DELETE", f"leases/{lease}")).status == 403
    assert (await edge.send("PUT", f"{path}/status?lease={lease}", {"status": "draining"})).status == 403
    assert (await edge.send("PUT", f"{path}/heartbeat?lease={lease}")).status == 403
    assert (await edge.send("POST", "heartbeats", {"instances": [["default", "web", "c2", lease]]})).status == 403
    assert edge.registry.store.instance("default", "web", "c2") == other


async def test_heartbeat_for_an_id_that_another_host_has_taken_is_a_conflict(edge):
    edge.join("register:containers:*")
    edge.add_instance("c1", "e2")

    response = await edge.send("POST", "heartbeats", {"instances": [["default", "web", "c1", lease_text(77)]]})

    assert response.json["conflict"] == [["default", "web", "c1"]]


async def test_rule_gives_no_key_or_consul_service(edge):
    edge.join("register:containers:*")
    headers = {"Authorization": f"Bearer {edge.token}"}

    assert (await edge.send("PUT", "kv/a", b"1")).status == 403
    assert (await edge.api.request("PUT", "/v1/agent/service/register", {"Name": "web"}, headers)).status == 403


async def test_only_a_join_token_can_be_created_with_the_rule():
    async with serving(MemoryRegistry()) as api:
        rule = "register:containers:shop"
        plain = await api.request("POST", "/api/v1/tokens", {"name": "a", "allow": [rule]})
        joining = await api.request("POST", "/api/v1/tokens", {"name": "b", "allow": [join_token.RULES["edge"], rule]})

    assert plain.status == 400
    assert "tokens join --edge --containers" in plain.json["detail"]
    assert joining.status == 201


def test_join_token_with_the_rule_is_revoked_with_the_other_join_tokens():
    assert join_token.is_join_token([join_token.RULES["edge"], "register:containers:*"])
    assert not join_token.is_join_token(["register:containers:*"])


def test_rule_needs_its_feature_level():
    command = PutToken(tokens.generate("a", ("register:containers:*",))[1])
    registry = MemoryRegistry()
    registry.level = feature_levels.CONTAINERS - 1

    assert isinstance(registry.apply(command), Failure)


async def test_edge_gives_its_container_a_cluster_address(edge):
    edge.join("register:containers:*")

    assert (await edge.register(meta=CONTAINER["meta"] | {"container.cluster_address": "10.210.1.2"})).status == 201
