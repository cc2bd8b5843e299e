"""The catalog for Traefik: which containers it offers, under which names, and who gets their labels."""

import asyncio
import gzip
import itertools
import logging
import re
from types import SimpleNamespace

import msgspec
import pytest
from msgspec.structs import replace

from discovery.base import feature_levels, limits
from discovery.base.access import host_tokens
from discovery.base.command import Delete, Deregister, Evict, MarkPorts, PortState, Put, PutToken, SetService
from discovery.base.credentials import tokens
from discovery.base.errors import NotFound
from discovery.base.model import Service
from discovery.base.reserved_keys import project_keys
from discovery.base.traffic import reach, traefik
from discovery.base.traffic.projects import ContainerService
from discovery.client.async_http import AsyncClient
from discovery.cluster.feed.edge_frames import LEVEL_HEADER
from discovery.cluster.registry import traefik_board
from discovery.cluster.registry.traefik_board import TraefikBoard
from discovery.cluster.store import Store
from discovery.containers.model import address
from discovery.containers.model.desired import Options, desired_state
from discovery.containers.tracker import traefik_reporter
from discovery.containers.tracker.reconciler import Reconciler
from discovery.containers.tracker.tasks import TrackerTasks
from discovery.containers.tracker.telemetry import Telemetry
from discovery.integrations.traefik import findings, host_names, keeper
from discovery.integrations.traefik.keeper import RouteKeeper
from discovery.integrations.traefik.labels import Container, Translator
from discovery.integrations.traefik.projects import Projects
from harness.api.reads import describe
from harness.api.server import Client, serving
from harness.containers import samples
from harness.fakes.container_hosts import DOCKER, container, host
from harness.waiting import until

CATALOG = "/v1/traefik/proxy/v1/catalog/services"
HEALTH = "/v1/traefik/proxy/v1/health/service"
HASH = "$apr1$H6uskkkW$IgXLP6ewTrSuBkTrqE8wj"
ENABLED = {"traefik.enable": "true"}
WITH_HASH = ENABLED | {"traefik.http.middlewares.auth.basicauth.users": f"ann:{HASH}"}
OPERATOR, OWN = tokens.generate("operator@n1", ("operate",))
FOR_TRAEFIK = ("read", "read:system/traefik")


class Node:
    """A node that requires tokens, the hosts h1 and h2 with the overlay, and a Traefik on h2."""

    def __init__(self, registry, client):
        self.registry, self.anonymous, self.now_s = registry, client, 0.0
        self.handlers, self.sent = {}, []
        raft = SimpleNamespace(status=registry.status, on_request=self.handlers.__setitem__, request=self._request)
        registry.traefik = TraefikBoard(raft, lambda: registry.store, lambda: self.now_s, registry.waiting)
        registry.lead.now = lambda: self.now_s
        self.keeper = RouteKeeper(registry)
        self.operator = self.holder_of(OPERATOR)
        self.traefik = self.client(*FOR_TRAEFIK)

    async def _request(self, peer, kind, payload, timeout_s):
        self.sent.append((peer, kind, payload))
        raise NotFound("as a node of an earlier release responds")

    def holder_of(self, secret):
        headers = {"Authorization": f"Bearer {secret}"} if secret else {}
        return Client(self.anonymous.session, self.anonymous.port, self.anonymous.server, headers)

    def client(self, *rules, name=""):
        secret, token = tokens.generate(name or f"t{self.registry.index}", rules)
        self.registry.apply(PutToken(token))
        return self.holder_of(secret)

    def register(self, number, meta=None, **fields):
        mapped = {"cluster_address": f"10.210.1.{number}", "traefik": "true"}
        spec = container(f"c{number}", "h1", f"172.17.0.{number}", **(mapped if meta is None else meta))
        ttl_ms = fields.pop("ttl_ms", None)
        spec = replace(spec, **{"namespace": "shop"} | fields)
        self.registry.register(spec, ttl_ms=ttl_ms)
        return traefik.Offer(spec.namespace, spec.service, spec.id, spec.id, 80, ENABLED)

    async def report(self, *offers, client=None):
        body = {"containers": msgspec.to_builtins(offers)}
        response = await (client or self.operator).request("POST", traefik.PATH, body)
        await self.keeper.work()
        return response.status

    async def run(self, number, labels=ENABLED, meta=None, **fields):
        assert await self.report(replace(self.register(number, meta, **fields), labels=labels)) == 204

    async def offered(self, name="web.shop", client=None):
        response = await (client or self.traefik).request("GET", f"{HEALTH}/{name}")
        assert response.status == 200, response.body
        return [entry["Service"] for entry in response.json]

    async def addresses(self):
        return sorted(each["Address"] for each in await self.offered())

    async def tags(self):
        """Return the tags of the whole catalog, without their prefix."""
        response = await self.traefik.request("GET", CATALOG)
        assert response.status == 200, response.body
        return {tag.removeprefix("traefik.") for tags in response.json.values() for tag in tags}

    def findings(self):
        projects = Projects.of(self.registry.store, self.registry.traefik.offers, self.registry.level)
        return list(findings.find(projects, [("", "proxy")]))

    def remove(self, number, service="web", namespace="shop"):
        self.registry.apply(Deregister(namespace, service, f"c{number}"))

    def expire(self, number, service="web", namespace="shop"):
        store = self.registry.store
        lease = store.instance(namespace, service, f"c{number}").lease
        version = store.lease_terms()[lease].version
        self.registry.apply(Evict(1, ((lease, version, None),), (lease,)))
        assert store.instance(namespace, service, f"c{number}") is None

    async def upgrade(self):
        """Raise the feature level under a new leader."""
        self.registry.level = feature_levels.LEVEL
        self.registry.lead.term += 1
        self.keeper.reset()
        await self.keeper.work()


@pytest.fixture
def anonymous():
    return "read"


@pytest.fixture
async def node(registry, anonymous, monkeypatch):
    monkeypatch.setattr("discovery.api.request.context.Call.source", "10.0.0.2")
    registry.enable_agents()
    async with serving(registry, anonymous, OWN) as client:
        node = Node(registry, client)
        for number in (1, 2):
            await describe(node.operator, host(number, DOCKER, has_overlay=True))
        await node.keeper.work()
        yield node


# Which containers


async def test_catalog_has_the_cluster_address_the_port_and_the_labels(node):
    await node.run(2)
    tags = ["traefik.enable=true", "traefik.http.services.web-shop:shop.loadbalancer.server.port="]
    assert (await node.traefik.request("GET", CATALOG)).json == {"web.shop": tags}
    assert await node.offered() == [{"ID": "web.shop/c2", "Address": "10.210.1.2", "Port": 80, "Tags": tags}]


async def test_container_without_expose_gets_its_lowest_listening_port(node):
    offer = node.register(2, {"cluster_address": "10.210.1.2", "listening": "10000/tcp,8080/tcp"})
    await node.report(replace(offer, port=0))
    assert [each["Port"] for each in await node.offered()] == [8080]


@pytest.mark.parametrize(
    ("labels", "is_offered"),
    [
        ({}, False),
        ({"http.routers.a.rule": "Host(`a`)"}, False),
        ({"udp.routers.a.entrypoints": "dns"}, False),
        ({"http.services.a.loadbalancer.passhostheader": "false"}, False),
        ({"http.services.a.loadbalancer.server.port": "80"}, True),
        ({"http.routers.a.service": "api@internal"}, True),
    ],
)
async def test_container_without_a_port_is_offered_only_if_it_needs_none(node, labels, is_offered):
    labels = ENABLED | {f"traefik.{key}": value for key, value in labels.items()}
    await node.report(replace(node.register(2), port=0, labels=labels))
    assert bool(await node.offered()) == is_offered


@pytest.mark.parametrize(
    "fields",
    [
        {"status": "not_ready"},
        {"status": "draining"},
        {"status": "maintenance"},
        {"weight": 0},
        {"meta": {"cluster_address": "10.210.1.3", "environment": "staging"}},
        {"meta": {"published": "10.0.0.1"}},  # the labels name the container's ports, not the host's
    ],
)
async def test_container_that_must_get_no_request_is_not_offered(node, fields):
    await node.run(2)
    await node.run(3, **fields)
    assert await node.addresses() == ["10.210.1.2"]


async def test_newest_replica_whose_server_has_died_is_not_offered(node):
    await node.run(2)
    await node.run(3, WITH_HASH)
    revision = node.registry.store.instance("shop", "web", "c3").mod_revision
    node.registry.apply(MarkPorts("h1", (PortState("shop", "web", "c3", revision, True),)))
    assert await node.addresses() == ["10.210.1.2"]


async def test_container_with_host_networking_is_offered_at_its_hosts_address(node):
    await node.run(2, meta={"unmapped": "host_network"}, addresses=("10.0.0.1",))
    assert await node.addresses() == ["10.0.0.1"]


async def test_successor_with_the_same_instance_id_inherits_no_labels(node):
    await node.report(replace(node.register(2), container="previous"))
    assert await node.addresses() == []


async def test_newest_ready_replica_decides_about_changed_labels(node):
    await node.run(2)
    await node.run(3, WITH_HASH, status="not_ready")
    assert await node.addresses() == ["10.210.1.2"]
    await node.run(3, WITH_HASH)
    assert await node.addresses() == ["10.210.1.3"]


async def test_host_without_the_container_network_gets_an_error(node):
    await describe(node.operator, host(2, DOCKER))
    response = await node.traefik.request("GET", CATALOG)
    assert response.status == 400
    assert b"container network" in response.body


# Names


@pytest.mark.parametrize(
    ("label", "tag"),
    [
        ("http.routers.a.rule=Host(`a`)", "http.routers.a:shop.rule=Host(`a`)"),
        ("HTTP.Routers.A.Service=b", "HTTP.Routers.A:shop.Service=b:shop"),
        ("tcp.routers.a.service=b@docker", "tcp.routers.a:shop.service=b:shop"),
        ("http.routers.a.service=api@internal", "http.routers.a:shop.service=api@internal"),
        ("http.routers.a.middlewares=own, x@docker,y@file", "http.routers.a:shop.middlewares=own:shop,x:proxy,y@file"),
        ("http.routers.a.middlewares=auth:sso", "http.routers.a:shop.middlewares=auth:sso"),
        ("http.routers.a.middlewares=auth:sso@consulcatalog", "http.routers.a:shop.middlewares=auth:sso"),
        ("http.routers.a.service=x", "http.routers.a:shop.service=x:shop"),
        ("http.routers.a.middlewares=", "http.routers.a:shop.middlewares="),
        ("http.middlewares.a.chain.middlewares=own", "http.middlewares.a:shop.chain.middlewares=own:shop"),
        ("http.middlewares.a.errors.service=b", "http.middlewares.a:shop.errors.service=b:shop"),
        ("http.middlewares.a.headers.x.service=b", "http.middlewares.a:shop.headers.x.service=b"),
        ("constraint-label=public", "constraint-label=public"),
    ],
)
def test_names_and_references_belong_to_the_project(label, tag):
    key, _, value = f"traefik.{label}".partition("=")
    offer = traefik.Offer("shop", "web", "c", "c", 80, {key: value})
    translator = Translator(Container(offer, "shop"), "proxy", {"x"})
    middleware = traefik.Name("http", "middlewares", "a")
    assert f"traefik.{tag}" in [*translator.route_tags(), *translator.middleware_tags(middleware)]


@pytest.mark.parametrize("reference", ["auth:sso", "auth:staging--sso"])
def test_label_names_a_project_of_its_own_environment(reference):
    offer = traefik.Offer("staging--shop", "web", "c", "c", 80, {})
    translator = Translator(Container(offer, "staging--shop", "staging"), "staging--proxy")
    assert translator.qualified("middlewares", reference) == "auth:staging--sso"


def test_tcp_router_gets_no_http_service():
    offer = traefik.Offer("shop", "db", "c", "c", 80, {"traefik.tcp.routers.a.rule": "HostSNI(`*`)"})
    tags = Translator(Container(offer, "shop"), "proxy").route_tags()
    assert tags[1:] == ["traefik.tcp.services.db-shop:shop.loadbalancer.server.port="]


# Middlewares

USES_AUTH = ENABLED | {"traefik.http.routers.web.middlewares": "auth"}
OWN_AUTH = "http.routers.web:shop.middlewares=auth:shop"
PROXYS_AUTH = "http.routers.web:shop.middlewares=auth:proxy"


def login(user):
    return ENABLED | {"traefik.http.middlewares.auth.basicauth.users": user}


async def users(node, scope="shop"):
    prefix = f"http.middlewares.auth:{scope}.basicauth.users="
    return {tag.removeprefix(prefix) for tag in await node.tags() if tag.startswith(prefix)}


@pytest.mark.parametrize("order", list(itertools.permutations(range(3))))
async def test_bare_name_means_the_own_middleware_in_any_order_of_starts_and_stops(node, order):
    containers = [(USES_AUTH, "web", "shop"), (login("finance"), "gate", "shop"), (login("staff"), "web", "proxy")]
    for number in order:
        labels, service, namespace = containers[number]
        await node.run(number + 2, labels, service=service, namespace=namespace)
        assert PROXYS_AUTH not in await node.tags()
    node.remove(3, "gate")
    node.now_s += traefik_board.PRUNE_S
    await node.report()
    assert OWN_AUTH in await node.tags()
    assert await users(node) == set()

    [closed] = node.findings()
    assert "web:shop, because no container defines the middleware auth:shop" in closed.what
    assert "write auth:proxy" in closed.remedy


@pytest.mark.parametrize("status", ["draining", "maintenance", "not_ready"])
async def test_container_without_traffic_still_defines_its_middleware(node, status):
    await node.run(2, login("ann"), status=status)
    assert await users(node) == {"ann"}
    assert await node.addresses() == []


async def test_middleware_outlasts_an_expired_lease_until_its_host_runs_the_service_again(node):
    await node.run(2, login("ann"), ttl_ms=10_000)
    node.expire(2)
    node.now_s += traefik_board.PRUNE_S
    await node.report()
    assert await users(node) == {"ann"}

    await node.run(3)
    node.now_s += traefik_board.PRUNE_S
    await node.report()
    assert await users(node) == set()


async def test_leader_repeats_the_labels_of_an_expired_lease_to_a_restarted_node(node):
    await node.run(2, login("ann"), ttl_ms=10_000)
    node.expire(2)
    node.registry.set_member("n2")
    await node.keeper.work()
    [(_, kind, payload)] = node.sent
    node.registry.traefik.offers.clear()
    node.handlers[kind]("n1", payload)
    assert await users(node) == {"ann"}


async def test_replica_that_registers_again_does_not_bring_back_its_older_middleware(node):
    await node.run(2, login("old"), ttl_ms=10_000)
    await node.run(3, login("new"), ttl_ms=10_000)
    node.expire(2)
    await node.run(2, login("old"))
    assert await users(node) == {"new"}
    node.expire(3)
    assert await users(node) == {"new"}


async def test_inactive_copy_defines_no_middleware(node):
    await node.run(2, login("ann"))
    node.registry.apply(SetService(Service("shop", "web", active_host="h1")))
    await node.run(3, login("bob"), host="h2")
    assert await users(node) == {"ann"}


async def test_different_definitions_of_two_services_are_reported(node):
    await node.run(2, login("ann"))
    await node.run(3, login("bob"), service="gate")
    assert await users(node) == {"ann", "bob"}  # so Traefik drops it
    [conflict] = node.findings()
    assert "auth:shop in different forms on gate, web" in conflict.what


async def test_stranger_in_a_projects_namespace_defines_none_of_its_names(node):
    node.registry.apply(Put(project_keys.PREFIX + "shop", b"{}"))
    await node.run(2, USES_AUTH, {"cluster_address": "10.210.1.2", "project": "web.shop"})
    await node.run(3, USES_AUTH | login("eve"), service="other")
    assert OWN_AUTH in await node.tags()
    assert await users(node) == set()
    assert "http.routers.web:shop:other.middlewares=auth:shop:other" in await node.tags()
    assert await users(node, "shop:other") == {"eve"}


async def test_stranger_among_the_replicas_does_not_replace_their_routers(node):
    node.registry.apply(Put(project_keys.PREFIX + "shop", b"{}"))
    await node.run(2, USES_AUTH, {"cluster_address": "10.210.1.2", "project": "web.shop"})
    await node.run(3, ENABLED)
    assert await node.addresses() == ["10.210.1.2"]


async def test_container_with_host_networking_is_a_member_if_its_host_says_so(node):
    node.registry.apply(Put(project_keys.PREFIX + "shop", b"{}"))
    listed = (ContainerService("shop", "web", is_in_project=True),)
    await describe(node.operator, host(1, DOCKER, has_overlay=True, container_services=listed))
    await node.run(2, login("ann"), {"unmapped": "host_network"}, addresses=("10.0.0.1",))
    assert await users(node) == {"ann"}


async def test_middleware_of_another_environment_is_not_offered(node):
    await node.run(2, login("ann"), {"cluster_address": "10.210.1.2", "environment": "staging"})
    assert await users(node) == set()


async def test_bare_reference_to_the_proxy_outlasts_the_upgrade_until_the_project_defines_the_name(node):
    node.registry.level = feature_levels.FLOOR
    await node.run(2, USES_AUTH)
    await node.run(3, login("staff"), namespace="proxy")
    assert PROXYS_AUTH in await node.tags()

    await node.upgrade()
    node.remove(2)
    await node.report()
    await node.run(4, USES_AUTH)
    await node.run(5, USES_AUTH, namespace="blog")
    assert PROXYS_AUTH in await node.tags()
    assert "http.routers.web:blog.middlewares=auth:blog" in await node.tags()

    await node.run(6, login("finance"), service="gate")
    node.remove(6, "gate")
    await node.report()
    assert OWN_AUTH in await node.tags()


async def test_first_containers_of_a_new_cluster_do_not_count_as_upgraded(node):
    node.keeper = RouteKeeper(node.registry)
    node.registry.waiting.replaced()  # as at the bootstrap, before the task's first turn
    await node.run(2, USES_AUTH)
    assert OWN_AUTH in await node.tags()


async def test_upgrade_waits_for_the_labels_of_all_containers(node):
    node.registry.level = feature_levels.FLOOR
    await node.run(3, login("staff"), namespace="proxy")
    late = replace(node.register(2), labels=USES_AUTH)
    await node.upgrade()
    assert (await node.traefik.request("GET", CATALOG)).status == 500
    await node.report(late)
    assert PROXYS_AUTH in await node.tags()


async def test_middleware_of_an_unhealthy_container_is_not_replaced_by_that_of_the_proxy(node):
    await node.run(2, ENABLED | {"traefik.http.routers.web.middlewares": "auth"})
    await node.run(3, WITH_HASH, service="login", status="not_ready")
    [web] = await node.offered()
    assert "traefik.http.routers.web:shop.middlewares=auth:shop" in web["Tags"]


# Host names

SHOP = "Host(`shop.example.com`)"
BLOG = SHOP + " && PathPrefix(`/blog`)"


def routing(rule, guests=""):
    return ENABLED | {"traefik.http.routers.web.rule": rule} | ({host_names.SHARE_LABEL: guests} if guests else {})


async def routed(node):
    """Return the projects whose router Traefik gets."""
    return {match[1] for tag in await node.tags() if (match := re.match(r"http\.routers\.web:(.+?)\.rule=", tag))}


async def test_host_name_stays_with_the_first_project_while_that_is_stopped(node):
    await node.run(2, routing(SHOP))
    await node.run(3, routing("Host(`SHOP.example.com.`)"), namespace="copy")
    assert await routed(node) == {"shop"}
    [finding] = node.findings()
    assert finding.what == "leaves out Traefik's router web:copy, because shop.example.com belongs to shop"
    assert "`discovery traefik move shop.example.com copy`" in finding.remedy

    node.remove(2)
    node.now_s += traefik_board.PRUNE_S
    await node.report()
    assert await routed(node) == set()
    await node.run(4, routing(SHOP))
    assert await routed(node) == {"shop"}


@pytest.mark.parametrize("labels", [routing("Host(`other`)"), None])
async def test_project_gives_a_host_name_up_by_running_without_it(node, labels):
    await node.run(2, routing(SHOP))
    await node.run(3, routing(SHOP), namespace="copy")
    node.remove(2)
    if labels is None:
        node.register(4, {"cluster_address": "10.210.1.4"})
        await node.report()
    else:
        await node.run(4, labels)
    assert "copy" in await routed(node)


async def test_leader_that_lacks_labels_gives_no_host_name_away(node):
    await node.run(2, routing(SHOP))
    node.registry.traefik.offers.clear()
    await node.run(3, routing(SHOP), namespace="copy")
    node.now_s += traefik_board.WARM_UP_S
    assert await routed(node) == set()


async def test_host_name_goes_with_the_record_of_its_project(node):
    node.registry.apply(Put(project_keys.PREFIX + "shop", b"{}"))
    await node.run(2, routing(SHOP), {"cluster_address": "10.210.1.2", "project": "web.shop"})
    await node.run(3, routing(SHOP), namespace="copy")
    node.remove(2)
    node.registry.apply(Delete(project_keys.PREFIX + "shop"))
    await node.report()
    assert await routed(node) == {"copy"}


async def test_only_an_invited_project_shares_a_host_name_and_only_by_another_path(node):
    await node.run(2, routing(SHOP, "blog, copy, late"))
    await node.run(3, routing(BLOG), namespace="blog")
    await node.run(4, routing(SHOP + " && PathPrefix(`/`)"), namespace="copy")
    await node.run(5, routing(BLOG), namespace="late")
    await node.run(6, routing(SHOP + " && PathPrefix(`/login`)"), namespace="uninvited")
    assert await routed(node) == {"shop", "blog"}
    assert len(node.findings()) == 3

    node.remove(2)
    await node.report()
    assert await routed(node) == {"blog"}
    await node.run(7, routing(SHOP))
    assert await routed(node) == {"shop"}


async def test_other_environment_has_its_own_host_names(node):
    staging = {"cluster_address": "10.210.1.3", "environment": "staging"}
    await node.run(3, routing(SHOP), staging, namespace="staging--shop")
    await node.run(2, routing(SHOP))
    assert await routed(node) == {"shop"}


async def test_router_waits_until_its_host_name_is_stored(node):
    await node.run(2)
    offer = replace(node.register(3), labels=routing(SHOP))
    await node.operator.request("POST", traefik.PATH, {"containers": [msgspec.to_builtins(offer)]})
    assert await routed(node) == set()


async def test_projects_that_share_a_host_name_at_the_upgrade_keep_their_routers(node):
    node.registry.level = feature_levels.FLOOR
    await node.run(2, routing(SHOP))
    await node.run(3, routing(BLOG), namespace="blog")
    await node.run(4, routing(SHOP), namespace="copy")
    assert await routed(node) == {"shop", "blog", "copy"}

    await node.upgrade()
    await node.run(5, routing(SHOP), namespace="new")
    assert await routed(node) == {"shop", "blog", "copy"}
    assert "the same rule for shop.example.com in copy, shop" in node.findings()[-1].what


async def test_writes_that_keep_failing_are_reported(node):
    node.registry.failure = NotFound("no room")
    with pytest.raises(NotFound):
        await node.run(2)
    node.now_s += keeper.FAILING_S_MAX
    [condition] = node.keeper.conditions()
    assert condition.what.endswith("new routes wait: no room")


# Who gets and sets labels


@pytest.mark.parametrize("path", [CATALOG, f"{HEALTH}/middlewares:shop"])
async def test_only_a_token_that_is_meant_for_traefik_gets_labels(node, path):
    await node.run(2, WITH_HASH)
    edge = node.client(*host_tokens.EDGE_RULES, name="joined-edge-h2")
    wide = [node.client(rule) for rule in ("read", "register", "read:system", "read:*/traefik", "operate:shop")]
    for client in (node.anonymous, edge, *wide):
        response = await client.request("GET", path)
        assert response.status == 403
        assert b"read:system/traefik" in response.body
    for client in (node.traefik, node.operator):
        assert HASH.encode() in (await client.request("GET", path)).body


@pytest.mark.parametrize("anonymous", ["operate"])
async def test_node_that_checks_no_tokens_gives_labels_to_nobody(node):
    await node.run(2, WITH_HASH)
    assert (await node.anonymous.request("GET", CATALOG)).status == 403


@pytest.mark.parametrize("anonymous", ["none"])
async def test_token_gets_only_the_projects_that_it_may_read(node):
    await node.run(2)
    await node.run(3, namespace="blog")
    client = node.client("read:blog", "read:system/traefik")
    assert list((await client.request("GET", CATALOG)).json) == ["web.blog"]
    assert await node.offered(client=client) == []


async def test_only_the_containers_host_sets_its_labels(node):
    offer = node.register(2, {"cluster_address": "10.210.1.2"})
    assert await node.report(offer, client=node.client("register:shop")) == 403
    await node.report(offer, client=node.client(*host_tokens.EDGE_RULES, name="joined-edge-h2"))
    assert await node.addresses() == []
    await node.report(offer, client=node.client(*host_tokens.EDGE_RULES, name="joined-edge-h1"))
    assert await node.addresses() == ["10.210.1.2"]


# The nodes


async def test_labels_reach_the_other_nodes_although_one_refuses_them(node):
    node.registry.set_member("n2")
    await node.run(2)
    [(peer, kind, payload)] = node.sent
    assert peer == "n2"
    node.registry.traefik.offers.clear()
    node.handlers[kind]("n2", payload)
    assert await node.addresses() == ["10.210.1.2"]


async def test_started_node_fails_while_it_may_lack_labels(node):
    await node.run(2)
    node.register(3)
    assert (await node.traefik.request("GET", CATALOG)).status == 500
    node.now_s += traefik_board.WARM_UP_S
    assert await node.addresses() == ["10.210.1.2"]


async def test_labels_of_a_removed_instance_are_forgotten(node):
    await node.run(2)
    await node.run(3)
    node.registry.apply(Deregister("shop", "web", "c2"))
    node.now_s += traefik_board.PRUNE_S
    await node.report()
    assert list(node.registry.traefik.offers["shop"]) == [("web", "c3")]


# From the tracker


def claim_of(id, labels, *, is_mapped=True):
    found = samples.container(labels, Id=id * 64, Name=f"/{id}")
    [claim] = desired_state(found, Options("h1", address.Options())).claims
    meta = claim.meta | ({reach.CLUSTER_ADDRESS: "10.210.1.2"} if is_mapped else {})
    return replace(claim, body={**claim.body, "meta": meta})


@pytest.fixture
async def tracker(node, monkeypatch):
    monkeypatch.setattr(traefik_reporter, "GATHER_S", 0.01)
    tasks = TrackerTasks()
    async with AsyncClient([f"http://127.0.0.1:{node.anonymous.port}"], OPERATOR, tls_context=lambda: False) as client:
        reconciler = Reconciler(client, "h1", Telemetry(), tasks)
        reporter = traefik_reporter.TraefikReporter(client, reconciler)
        tasks.spawn("reporter", reporter.run())
        yield SimpleNamespace(add=lambda claim: reconciler.set_claims(claim.container, [claim]), reporter=reporter)
        tasks.close()
        await asyncio.sleep(0)


@pytest.mark.parametrize("labels", [{}, {"traefik.enable": "false"}, {"traefik.http.routers.a.rule": "Host(`a`)"}])
def test_container_that_does_not_enable_traefik_has_no_offer(labels):
    assert claim_of("a", labels).offer is None


@pytest.mark.parametrize("value", ["1", "t", "True"])
def test_switch_has_the_values_that_traefik_accepts(value):
    assert claim_of("a", {"traefik.enable": value}).offer.labels == ENABLED


@pytest.mark.parametrize(("protocol", "port"), [("udp", 5353), ("http", 80), ("tcp", 80)])
def test_default_port_has_the_protocol_of_the_router(protocol, port):
    labels = {"discovery.service": "web", **ENABLED, f"traefik.{protocol}.routers.a.entrypoints": "a"}
    found = samples.container(Config={"Labels": labels, "ExposedPorts": {"80/tcp": {}, "5353/udp": {}}})
    [claim] = desired_state(found, Options("h1", address.Options())).claims
    assert claim.offer.port == port


async def test_router_without_the_switch_gets_advice(node, tracker):
    router = {"traefik.http.routers.a.rule": "Host(`a`)"}
    tracker.add(claim_of("a", router | {"traefik.enable": "false"}))
    tracker.add(claim_of("b", router))
    await until(lambda: len(node.registry.store.instances("default", "web")) == 2)
    tracker.add(claim_of("c", ENABLED))  # it starts a report at once
    await until(lambda: list(tracker.reporter.conditions()))

    [advice] = tracker.reporter.conditions()
    assert advice.name == "container_labels"
    assert "container b to Traefik, because it has Traefik labels, but not traefik.enable=true" in advice.what


def test_registration_has_no_label_and_no_new_field():
    plain, routed = claim_of("a", {}), claim_of("a", WITH_HASH)
    assert routed.body == {**plain.body, "meta": plain.meta | {traefik.ENABLED: "true"}}


async def test_hash_leaves_a_node_in_no_other_way(node, tracker, caplog):
    caplog.set_level(logging.DEBUG)
    commands = []
    apply = Store.apply
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Store, "apply", lambda store, data, meta: commands.append(data) or apply(store, data, meta))
        tracker.add(claim_of("a", WITH_HASH | {"discovery.port": "80"}))
        await until(lambda: node.registry.traefik.offers)
        await node.keeper.work()
    assert HASH in str(await node.offered("middlewares:default"))

    # DNS, backups, edges, syncs and the UI have only what these commands have stored.
    assert commands
    assert not any(HASH.encode() in command for command in commands)
    native = [f"/api/v1/{path}" for path in ("instances", "events", "sd/prometheus", "feed")]
    for path in (*native, "/v1/health/service/web", "/v1/catalog/service/web", "/eureka/apps"):
        body = (await node.operator.request("GET", path, headers={LEVEL_HEADER: str(feature_levels.LEVEL)})).body
        body = gzip.decompress(body) if path.endswith("/feed") else body
        assert b"a" * 12 in body, path
        assert HASH.encode() not in body
    assert HASH.encode() not in (await node.operator.request("GET", "/api/v1/audit")).body
    assert HASH not in caplog.text


async def test_containers_that_cannot_be_offered_stay_registered_and_are_named(node, tracker):
    many = {f"traefik.{number}": "" for number in range(limits.TRAEFIK_LABELS_MAX)}
    tracker.add(claim_of("a", ENABLED | many))
    tracker.add(claim_of("b", ENABLED | {"traefik.long": "x" * limits.TRAEFIK_LABELS_BYTES_MAX}))
    tracker.add(claim_of("c", ENABLED, is_mapped=False))
    tracker.add(claim_of("d", ENABLED))
    await until(lambda: node.registry.traefik.offers and len(list(tracker.reporter.conditions())) == 2)

    assert len(node.registry.store.instances("default", "web")) == 4
    assert list(node.registry.traefik.offers["default"]) == [("web", "d" * 12)]
    too_long, unmapped = (condition.what for condition in tracker.reporter.conditions())
    assert "container a, b to Traefik, because it has more than 512 Traefik labels or 32768 bytes" in too_long
    assert unmapped == "does not offer the container c to Traefik, because it has no cluster address"
