"""`explain` and `status` say where calls cannot arrive, and stay quiet about setups that work."""

import asyncio
import json

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.api.schema import views
from discovery.client.instance import Instance
from discovery.command import Register
from discovery.dns.lookup.resolver import Resolver
from discovery.dns.zone.settings import DnsSettings
from discovery.explain import collect, target
from discovery.explain.obstacles import Fleet
from discovery.model import InstanceRecord
from discovery.registry.agent_directory import AgentDirectory
from discovery.traffic.hosts import Host, HostNetwork, SubnetRoute
from harness.api.registry import MemoryRegistry
from harness.api.server import serving
from harness.cluster.cli import run_cli
from harness.fakes.container_hosts import DOCKER, container, host

PODMAN = "10.88.0.0/16"
TWO = [host(1, DOCKER), host(2, DOCKER)]
OVERLAY = [host(1, DOCKER, has_overlay=True), host(2, DOCKER, has_overlay=True)]
PLAIN = container("a", "h1", "172.17.0.2")
PUBLISHED = container("a", "h1", "172.17.0.2", published="10.0.0.1")
MAPPED = container("a", "h1", "172.17.0.2", cluster_address="10.210.1.2", cluster_ports="80/tcp")
WORKING = {
    "one host": (TWO[:1], PLAIN),
    "one host on loopback": (TWO[:1], container("a", "h1", "127.0.0.1")),
    "a dedicated node": ([Host("h3", "10.0.0.3", HostNetwork(("10.0.0.3",))), TWO[0]], PLAIN),
    "routed": ([host(1, "172.17.1.0/24"), host(2, "172.17.2.0/24")], container("a", "h1", "172.17.1.2")),
    "routed with one default": ([host(1, DOCKER), host(2, "172.18.0.0/16")], PLAIN),
    "macvlan or uplink": (TWO, container("a", "h1", "172.20.0.5")),
    "published": (TWO, PUBLISHED),
    "overlay": (OVERLAY, MAPPED),
    "overlay and a route": ([OVERLAY[0], host(2, PODMAN, has_overlay=True, routes=(SubnetRoute(DOCKER),))], MAPPED),
    "turned off": ([TWO[0], host(2, DOCKER, keeps_addresses=True)], PLAIN),
}
BROKEN = [
    ("withheld", TWO, PLAIN, 1, "same number"),
    ("default_range", [TWO[0], host(2, PODMAN)], PLAIN, 0, "routed container subnet"),
    ("loopback_port", TWO, container("a", "h1", "127.0.0.1"), 1, "without 127.0.0.1"),
    ("no_cluster_ports", OVERLAY, container("a", "h1", "172.17.0.2", cluster_address="10.210.1.2"), 0, "label"),
    ("no_overlay", [OVERLAY[0], TWO[1]], MAPPED, 1, "that lacks it"),
    ("no_overlay", [TWO[0], OVERLAY[1]], PLAIN, 1, "that lacks it"),
]


class Site:
    """The real API, and commands that run on the last of its hosts."""

    def __init__(self, registry, client):
        self.registry, self.client = registry, client

    async def add(self, hosts, *specs):
        for member in hosts:
            body = msgspec.json.encode({"address": member.address, "network": member.network})
            assert (await self.client.request("PUT", f"/api/v1/agents/{member.name}", body)).status == 200
        AgentDirectory.of(self.registry).hosts.set_own(hosts[-1])
        for spec in specs:
            await self.registry.write(Register(spec, True, None, True, 0, 0, 0))

    async def run(self, *arguments, code=0):
        server = f"http://127.0.0.1:{self.client.port}"
        result = await asyncio.to_thread(run_cli, *arguments, "--json", "--server", server, code=code)
        return json.loads(result.stdout)

    async def explain(self, *arguments, code=0):
        return await self.run("explain", *arguments, "--skip-resolver", code=code)

    async def status(self):
        return (await self.run("status", code=None))["findings"]


@pytest.fixture
async def site(monkeypatch):
    registry = MemoryRegistry()
    hosts = AgentDirectory.of(registry).hosts
    resolver = Resolver("cluster.local", DnsSettings(), lambda: registry.store, lambda: False, hosts=hosts)
    monkeypatch.setattr("harness.api.server.EchoResolver", lambda: resolver)
    async with serving(registry) as client:
        yield Site(registry, client)


def codes(explanation):
    return [finding["code"] for finding in explanation["findings"]]


@pytest.mark.parametrize("setup", WORKING)
async def test_working_setup_has_no_findings(site, setup):
    before = await site.status()
    await site.add(*WORKING[setup])

    assert codes(await site.explain("web")) == []
    assert await site.status() == before


@pytest.mark.parametrize(("code", "hosts", "spec", "exit_code", "remedy"), BROKEN)
async def test_obstacle_is_reported_on_both_hosts_and_by_status(site, code, hosts, spec, exit_code, remedy):
    before = await site.status()
    await site.add(hosts, spec)

    [here] = (await site.explain("web", code=exit_code))["findings"]
    assert here["code"] == code
    assert here["severity"] == ("error" if exit_code else "warning")
    assert here["message"].startswith("Callers on h2 ")
    assert remedy in here["remedy"]

    for origin in ("--from=10.0.0.1", "--from-host=h1"):
        [there] = (await site.explain("web", origin))["findings"]
        assert there["code"] == code
        assert there["severity"] == "warning"
        assert "such as h2" in there["message"]

    [advice] = [finding for finding in await site.status() if finding not in before]
    assert advice["kind"] == "advice"
    assert remedy in advice["remedy"]


@pytest.mark.parametrize("settings", [{}, {"use_weight": True}])
async def test_instances_show_what_the_caller_gets(site, settings):
    await site.add(TWO, PUBLISHED, container("b", "h1", "172.17.0.3"))
    await site.client.request("PUT", "/api/v1/namespaces/default/services/web", settings)

    published, withheld = (await site.explain("web"))["instances"]

    assert published["addresses"] == ["172.17.0.2"]
    assert published["caller_addresses"] == ["10.0.0.1"]
    assert published["in_dns"]
    assert withheld["cause"] == "withheld"
    assert not withheld["in_dns"]
    assert all(each["in_dns"] for each in (await site.explain("web", "--from=10.0.0.1"))["instances"])


@pytest.mark.parametrize("address", ["10.210.1.2", "10.210.1.3"])
async def test_resolver_may_return_any_cluster_address(site, monkeypatch, address):
    other = container("b", "h1", "172.17.0.3", cluster_address="10.210.1.3", cluster_ports="80/tcp")
    await site.add(OVERLAY, MAPPED, other)
    await site.client.request("PUT", "/api/v1/namespaces/default/services/web", {"use_weight": True})
    monkeypatch.setattr(collect, "system_resolver", lambda name: [address])

    assert codes(await site.run("explain", "web.default.svc.cluster.local.")) == ["resolver_ok"]


@pytest.mark.parametrize(("bridge", "exit_code"), [(DOCKER, 1), (PODMAN, 0)])
async def test_container_outside_the_overlay_is_explained_without_advice(site, bridge, exit_code):
    before = await site.status()
    await site.add([OVERLAY[0], host(2, bridge, has_overlay=True)], PLAIN)

    [finding] = (await site.explain("web", code=exit_code))["findings"]

    assert finding["code"] == "no_cluster_address"
    assert "discovery.overlay=false" in finding["message"]
    assert "internal network" in finding["message"]
    assert await site.status() == before


async def test_cluster_address_is_shown_with_its_open_ports(site):
    await site.add(OVERLAY, MAPPED)

    [report] = (await site.explain("web"))["instances"]

    assert report["reason"].endswith("10.210.1.2 (ports open to other hosts: 80/tcp)")


async def test_cluster_address_finds_its_container(site):
    await site.add(OVERLAY, MAPPED, container("b", "h1", "172.17.0.3"))

    explanation = await site.explain("10.210.1.2")

    assert [each["id"] for each in explanation["instances"]] == ["a"]
    assert codes(explanation) == ["cluster_address"]
    assert codes(await site.explain("10.210.1.9", code=1)) == ["no_record"]


async def test_loopback_address_is_a_warning_unless_the_cluster_is_on_loopback(site):
    await site.client.remote("10.0.0.9").register("a", address="127.0.1.1")
    assert codes(await site.explain("web")) == []

    await site.add([Host("h3", "10.0.0.3", HostNetwork(("10.0.0.3",)))])
    assert codes(await site.explain("web")) == ["loopback"]


def fleet_of(hosts):
    return Fleet(msgspec.to_builtins(each) | {"status": "alive"} for each in hosts)


def instance_of(spec):
    record = InstanceRecord(spec, 0, 1, 1, 1)
    return Instance.from_json(msgspec.to_builtins(views.instance(record, None, None, "cluster.local")))


@given(
    st.lists(st.tuples(st.sampled_from([DOCKER, PODMAN, "172.17.0.0/24", "10.5.0.0/24"]), st.booleans()), max_size=40)
)
def test_sample_of_hosts_finds_an_obstacle_if_any_host_has_one(networks):
    others = [host(number, bridge, has_overlay=overlay) for number, (bridge, overlay) in enumerate(networks, 2)]
    fleet, instance = fleet_of([TWO[0], *others]), instance_of(PLAIN)
    everywhere = {fleet.obstacle(fleet.hosts.viewpoint(each), instance) for each in others} - {None}

    found = set(fleet.obstacles(instance))

    assert found <= everywhere
    assert bool(found) == bool(everywhere)


def test_work_for_an_instance_does_not_grow_with_the_hosts(monkeypatch):
    def judged(count):
        calls = []
        monkeypatch.setattr(Fleet, "obstacle", lambda *arguments: calls.append(arguments))
        fleet_of([host(number, DOCKER) for number in range(1, count)]).obstacles(instance_of(PLAIN))
        return len(calls)

    assert judged(250) == judged(10) > 0


def test_host_of_an_earlier_release_lacks_the_overlay():
    upgraded = {"name": "h1", "status": "alive", "network": {"has_overlay": True}}
    earlier = {"name": "h2", "status": "alive"}
    assert Fleet([upgraded, earlier]).lacking_overlay() == ["h2"]
    assert Fleet([earlier]).lacking_overlay() == []


def test_name_with_the_search_domain_of_containers_means_its_service():
    found = target.parse(
        "web.dns.discovery", namespace="shop", zone="cluster.local", namespaces=(), consul_zone="consul"
    )
    assert found.name == "web.default.svc.cluster.local"
