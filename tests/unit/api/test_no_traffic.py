"""A share of 0, a weight of 0 and a worse priority keep an instance out of every interface that picks instances."""

import asyncio
import random

import dnslib
import pytest
from msgspec.structs import replace

from discovery.api.request import candidate_cache
from discovery.base.command import Deregister, SetService
from discovery.base.model import Instance, Policy, Port, Service
from discovery.base.traffic import balancing, selection
from discovery.base.traffic.selection import Position
from discovery.client import AsyncClient
from discovery.dns.zone import service as dns_service
from harness.api.mounted import is_mounted
from harness.cluster.cli import run_cli
from harness.fakes.dns_case import query_packet
from harness.fakes.dns_selection import answer_shares
from tests.unit.api.test_suspects import PASSING, SERVICE, consul, explain, get, numbers
from tests.unit.dns.lookup.test_suspects import QUERY, WEB, serve

NO_V2 = Policy(split=(("v1", 10_000), ("v2", 0)))
SPLITS = ((), NO_V2.split, (("v1", 0), ("v2", 10_000)), (("v1", 5_000), ("v2", 5_000)))
HEALTH = "/v1/health/service/web"


def instance(number, *tags, **fields):
    return Instance("default", "web", f"i{number}", (f"10.0.0.{number}",), (Port("http", 80),), tags=tags, **fields)


class Web:
    """The service ``web`` in a registry and in a DNS worker. Both keep their caches from one change to the next."""

    def __init__(self, client, registry):
        self.client = client
        self.registry = registry
        self.worker = serve()
        self.worker.catalog.put_instance(replace(QUERY, id="v2", hostname="v2", meta=(*QUERY.meta, ("tag", "v2"))))
        self.specs = {}
        self.policy = None

    def put(self, *specs):
        for spec in specs:
            self.specs[spec.id] = spec
            self.registry.register(spec)
            self.worker.catalog.put_instance(spec)

    def remove(self, id):
        del self.specs[id]
        self.registry.apply(Deregister("default", "web", id))
        self.worker.catalog.drop_instance("default", "web", id)

    def set_policy(self, policy):
        self.policy = None if policy == Policy() else policy
        settings = Service("default", "web", policy=self.policy)
        self.registry.apply(SetService(settings))
        self.worker.catalog.put_service(settings)

    def change(self, rng):
        kind = rng.random()
        number = rng.randint(1, 5)
        if kind < 0.25:
            self.set_policy(Policy(use_priority=rng.random() < 0.4, split=rng.choice(SPLITS)))
        elif kind < 0.4 and f"i{number}" in self.specs:
            self.remove(f"i{number}")
        else:
            tags = rng.sample(("v1", "v2"), rng.choice((0, 1, 1, 1, 2)))
            status = rng.choice(("ready", "ready", "ready", "not_ready", "draining"))
            self.put(
                instance(number, *tags, status=status, weight=rng.choice((0, 1, 1)), priority=rng.choice((0, 0, 1)))
            )

    def expected(self, tag=""):
        """Follow the manual: each rule applies unless it would leave no instance."""
        policy = self.policy or Policy()
        specs = [spec for spec in self.specs.values() if spec.status == "ready" and (not tag or tag in spec.tags)]
        specs = [spec for spec in specs if any(dict(policy.split).get(each) for each in spec.tags)] or specs
        if policy.use_priority:
            specs = [spec for spec in specs if spec.priority == min(each.priority for each in specs)]
        if not tag:
            weighted = {spec.priority for spec in specs if spec.weight}
            specs = [spec for spec in specs if spec.weight or spec.priority not in weighted]
        return numbers(spec.id for spec in specs)

    def dns(self, name):
        packet = query_packet(name, "A", edns=4096)
        return numbers(record for answer in answer_shares(self.worker.handle_datagram, packet, 12) for record in answer)

    async def selection(self, query=""):
        groups = (await get(self.client, f"{SERVICE}/selection{query}"))["groups"]
        return numbers(each["id"] for group in groups for each in group["instances"])

    async def prepared_query(self, name):
        nodes = (await get(self.client, f"/v1/query/{name}/execute"))["Nodes"]
        return numbers(each["Service"]["Address"] for each in nodes)

    async def healthy(self, query=""):
        """Filter the health list as Traefik's Consul provider does."""
        entries = await get(self.client, HEALTH + query)
        passing = [each for each in entries if all(check["Status"] == "passing" for check in each["Checks"])]
        return numbers(each["Service"]["Address"] for each in passing)

    async def by_checks(self, path):
        """Filter a list of checks as Fabio does: one must pass, and none may be a maintenance."""
        checks = [check for check in await get(self.client, path) if check["ServiceName"] == "web"]
        passing = {check["ServiceID"] for check in checks if check["Status"] == "passing"}
        held = {check["ServiceID"] for check in checks if check["CheckID"].startswith("_service_maintenance:")}
        return numbers(passing - held)

    async def envoy(self, name):
        """Return the healthy endpoints of the first priority that has any."""
        response = await self.client.request("POST", "/v3/discovery:endpoints", {"resource_names": [name]})
        healthy = [
            (group["priority"], each["endpoint"]["address"]["socket_address"]["address"])
            for group in response.json["resources"][0]["endpoints"]
            for each in group["lb_endpoints"]
            if each["health_status"] == "HEALTHY"
        ]
        first, _ = min(healthy)
        return numbers(address for priority, address in healthy if priority == first)

    async def picked(self, python):
        """Return the instances that each interface gives to a caller of the whole service."""
        ready = [spec for spec in self.specs.values() if spec.status == "ready"]
        shares = balancing.shares_by_port(ready, self.policy, Position(), 0, ()).get("80/tcp", [])
        groups = (await python.select("web")).groups
        return {
            "DNS": self.dns(WEB),
            "Consul's zone": self.dns("web.service.consul"),
            "prepared query in DNS": self.dns("q.query.consul"),
            "cluster set": self.dns("web.default.svc.clusterset.local"),
            "selection": await self.selection(),
            "Python": numbers(each.id for group in groups for each in group.instances),
            "service address": numbers(share.instance.id for share in shares),
            "?passing": await consul(self.client),
            "health list": await self.healthy(),
            "checks of the service": await self.by_checks("/v1/health/checks/web"),
            "all checks": await self.by_checks("/v1/health/state/any"),
            "prepared query": await self.prepared_query("web"),
        }

    async def picked_by_tag(self, python):
        groups = (await python.select("web", tags="v2")).groups
        return {
            "DNS": self.dns(f"v2._tag.{WEB}"),
            "Consul's zone": self.dns("v2.web.service.consul"),
            "prepared query in DNS": self.dns("v2.query.consul"),
            "selection": await self.selection("?tag=v2"),
            "Python": numbers(each.id for group in groups for each in group.instances),
            "?passing": await consul(self.client, f"{PASSING}&tag=v2"),
            "health list": await self.healthy("?tag=v2"),
            "prepared query": await self.prepared_query("v2"),
        }


@pytest.fixture
async def web(client, registry, agent_scope, monkeypatch):
    """Use the caches of large services."""
    if is_mounted("envoy"):
        monkeypatch.setattr("discovery.integrations.envoy.endpoints.assignment.CACHED_INSTANCES_MIN", 0)
    monkeypatch.setattr(candidate_cache, "INSTANCES_MIN", 0)
    await client.request("POST", "/v1/query", {"Name": "web", "Service": {"Service": "web"}})
    await client.request("POST", "/v1/query", {"Name": "v2", "Service": {"Service": "web", "Tags": ["v2"]}})
    return Web(client, registry)


@pytest.mark.parametrize(("seed", "packed_max"), [(1, 64), (2, 0)], ids=["packed", "resident"])
async def test_all_interfaces_pick_the_same_instances(web, seed, packed_max, monkeypatch):
    monkeypatch.setattr(dns_service, "PACKED_INSTANCES_MAX", packed_max)
    rng = random.Random(seed)
    async with AsyncClient(f"http://127.0.0.1:{web.client.port}") as python:
        for _ in range(60):
            web.change(rng)

            found = await web.picked(python)
            assert found == dict.fromkeys(found, web.expected())
            found = await web.picked_by_tag(python)
            assert found == dict.fromkeys(found, web.expected("v2"))
            assert await consul(web.client, HEALTH) == numbers(web.specs)
            if is_mounted("envoy") and web.expected():
                # Without use_priority, they still start with the best priority of each tag.
                assert await web.envoy("web.default") <= web.expected()
                assert await web.envoy("_proxyless.web.default") <= web.expected()


@pytest.mark.parametrize(
    "path", [PASSING, f"{HEALTH}?stale", "/v1/health/checks/web?stale", "/v1/health/state/any?stale"]
)
@pytest.mark.parametrize("cause", ["split", "registration"])
async def test_blocking_query_returns_for_an_instance_that_has_not_changed(web, path, cause):
    web.put(instance(2, "v2"))
    if cause == "split":
        web.put(instance(1, "v1"))
    else:
        web.set_policy(NO_V2)
    before = await web.client.request("GET", path)
    waiting = asyncio.create_task(web.client.request("GET", f"{path}&index={before.headers['x-consul-index']}"))

    if cause == "split":
        web.set_policy(NO_V2)
    else:
        service = {"Service": "web", "ID": "i1", "Tags": ["v1"]}
        await web.client.request(
            "PUT", "/v1/catalog/register", {"Node": "db", "Address": "10.0.0.1", "Service": service}
        )

    async with asyncio.timeout(10):
        assert (await waiting).body != before.body


@pytest.mark.parametrize("weights", [(0, 5), (5, 0)])
async def test_weight_0_changes_no_failover_priority(web, weights):
    web.put(instance(1, weight=weights[0]), instance(2, weight=weights[1], priority=10))

    reply = dnslib.DNSRecord.parse(web.worker.handle_datagram(query_packet(f"_http._tcp.{WEB}", "SRV")))

    assert {record.rdata.priority: record.rdata.weight for record in reply.rr} == {0: weights[0], 10: weights[1]}
    assert web.dns(WEB) == {1, 2}
    if is_mounted("envoy"):
        assert await web.envoy("web.default") == {1}


def test_service_address_has_no_empty_share_for_a_backup_with_weight_0():
    specs = [instance(1), instance(2, weight=0, priority=10)]
    shares = balancing.shares_by_port(specs, Policy(use_weight=True), Position(), 0, ())["80/tcp"]
    assert [share.instance.id for share in shares] == ["i1"]


def test_idle_instances_of_a_service_with_many_priorities_displace_no_others(web):
    web.put(instance(1), instance(2, weight=0, priority=1))
    web.put(*[instance(number, weight=0) for number in range(3, 70)])
    web.put(*[instance(number, priority=number) for number in range(70, 210)])

    assert {1, 2} <= web.dns(WEB)


async def test_reader_that_omits_warnings_gets_the_last_resort_rather_than_nothing(web):
    for number, status in ((1, "warning"), (2, "passing")):
        service = {"Name": "web", "ID": f"i{number}", "Tags": [f"v{number}"], "Address": f"10.0.0.{number}"}
        check = {"TTL": "60s", "Status": status}
        await web.client.request("PUT", "/v1/agent/service/register", service | {"Check": check})
    web.set_policy(NO_V2)

    query = {"Name": "sure", "Service": {"Service": "web", "OnlyPassing": True}}
    await web.client.request("POST", "/v1/query", query)

    assert await consul(web.client) == {2}
    assert await web.prepared_query("sure") == {2}


@pytest.mark.parametrize("path", ["/v1/health/state/any", "/v1/health/checks/web"])
async def test_checks_of_an_unchanged_service_need_no_new_decision(web, path, monkeypatch):
    web.put(instance(1), instance(2, weight=0))
    await get(web.client, path)
    web.registry.register(replace(instance(3), service="other"))
    monkeypatch.delattr(selection, "idle")

    assert await web.by_checks(path) == {1}


async def test_health_list_encodes_only_the_check_of_a_changed_instance(web, monkeypatch):
    web.put(instance(1), instance(2, weight=0))
    await get(web.client, HEALTH)
    web.put(instance(3))
    monkeypatch.delattr("discovery.integrations.consul.api.no_traffic.check_json")

    assert await web.healthy() == {1, 3}


async def test_filter_sees_the_check_of_an_instance_without_traffic(web):
    web.put(instance(1), instance(2, weight=0))
    assert await consul(web.client, f"{HEALTH}?filter=not+Checks.Status==critical") == {1}


async def test_instance_without_traffic_is_no_failure_for_monitoring(web):
    web.put(instance(1), instance(2, weight=0))
    assert await get(web.client, "/v1/health/state/critical") == []


async def test_own_name_and_plain_lists_keep_an_instance_without_traffic(web):
    web.put(instance(1), instance(2, weight=0))

    assert web.dns(f"i2.{WEB}") == {2}
    assert len(await get(web.client, "/v1/catalog/service/web")) == 2
    assert len((await get(web.client, f"{SERVICE}/instances"))["instances"]) == 2


@pytest.mark.parametrize("name", ["web", "web.query.consul", "web.default.svc.clusterset.local"])
async def test_explain_names_the_rule_that_leaves_an_instance_out(web, name):
    web.set_policy(replace(NO_V2, use_priority=True))
    web.put(instance(1, "v1"), instance(2, "v2"), instance(3, "v1", priority=1), instance(4, "v1", weight=0))

    reports = (await explain(web.client, name)).instances

    assert {each.id: each.cause for each in reports} == {"i1": "", "i2": "no_share", "i3": "standby", "i4": "no_weight"}
    assert [each.id for each in reports if each.in_dns] == ["i1"]


@pytest.mark.parametrize("arguments", ["web", "", "web i{number}"])
@pytest.mark.parametrize(
    ("number", "reason"), [(2, "has no tag with a share"), (3, "is a standby"), (4, "has weight 0")]
)
async def test_instances_command_says_why_one_gets_no_traffic(web, arguments, number, reason):
    web.set_policy(replace(NO_V2, use_priority=True))
    web.put(instance(1, "v1"), instance(2, "v2"), instance(3, "v1", priority=1), instance(4, "v1", weight=0))
    line = f"instances {arguments.format(number=number)} --server http://127.0.0.1:{web.client.port}"

    result = await asyncio.to_thread(run_cli, *line.split())

    rows = {row.split()[0]: row for row in result.stdout.splitlines()}
    assert reason in rows[f"default/web/i{number}"]
    assert rows.get("default/web/i1", "-").endswith("-")


async def test_preview_of_weight_0_has_no_share_of_the_addresses(web):
    web.put(instance(1), instance(2))

    [to_zero] = (await get(web.client, f"{SERVICE}/selection?id=i2&weight=0"))["outcomes"]
    [to_three] = (await get(web.client, f"{SERVICE}/selection?id=i2&weight=3"))["outcomes"]

    assert to_zero["address_percent"] == 0
    assert to_three["address_percent"] == 50
    assert to_three["percent"] == 75
