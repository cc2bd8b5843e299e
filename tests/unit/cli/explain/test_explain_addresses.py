"""`explain` and `status` say where calls cannot arrive, and stay quiet about setups that work."""

import asyncio
from typing import get_args

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.api.schema import views
from discovery.base.command import Put
from discovery.base.conditions import Condition
from discovery.base.model import Instance as Spec
from discovery.base.model import InstanceRecord, Port
from discovery.base.reserved_keys import service_addresses
from discovery.base.traffic import balancing
from discovery.base.traffic.hosts import HostNetwork, NetworkedHost, SubnetRoute
from discovery.cli.explain import collect, service_address, target
from discovery.cli.explain.obstacles import Fleet
from discovery.client.http import Client
from discovery.client.instance import Instance
from harness.api import cluster_views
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
    "a dedicated node": ([NetworkedHost("h3", "10.0.0.3", HostNetwork(("10.0.0.3",))), TWO[0]], PLAIN),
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


def codes(explanation):
    return [finding["code"] for finding in explanation["findings"]]


async def new_findings(site, before):
    """Return those of ``status``, except the advice that every host without the container network gets."""
    return [each for each in await site.status() if each not in before and "container network on" not in each["what"]]


@pytest.mark.parametrize("setup", WORKING)
async def test_working_setup_has_no_findings(site, setup):
    before = await site.status()
    await site.add(*WORKING[setup])

    assert codes(await site.explain("web")) == []
    assert await new_findings(site, before) == []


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

    [advice] = await new_findings(site, before)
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
    assert finding["message"].endswith("the container has no cluster address: its host gave no reason.")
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

    await site.add([NetworkedHost("h3", "10.0.0.3", HostNetwork(("10.0.0.3",)))])
    assert codes(await site.explain("web")) == ["loopback"]


VIP = "10.210.255.1"
WEB = "/api/v1/namespaces/default/services/web"
BALANCING = [OVERLAY[0], host(2, DOCKER, has_overlay=True, has_service_addresses=True)]


def machine(address, ports=(Port("http", 80),), **fields):  # noqa: B008
    return Spec("default", "web", "vm", (address,), ports, **fields)


async def turn_on(site, hosts, *specs):
    await site.add(hosts, *specs)
    await site.client.request("PUT", "/api/v1/settings", {"service_addresses": True})
    for member in hosts:
        if member.network.has_overlay:
            path = f"/api/v1/agents/{member.name}/overlay"
            assert (await site.client.request("PUT", path, {"range": "10.210.0.0/16"})).status == 200


def allocate(site, obstacle=""):
    record = service_addresses.AddressRecord(VIP, obstacle=obstacle)
    site.registry.apply(Put(service_addresses.key("default", "web"), msgspec.json.encode(record)))


def test_each_reason_has_a_text():
    assert service_address._REASONS.keys() == set(get_args(balancing.Reason))


@pytest.mark.parametrize(
    ("spec", "code"),
    [
        (machine("db.example.org"), "host_name"),
        (machine("fd00::1"), "ipv6"),
        (machine("10.0.5.1", networks=("lan",)), "networks"),
        (machine("10.0.5.1", ports=()), "no_ports"),
        (machine("10.210.1.2"), "local_address"),
        (PLAIN, "no_cluster_address"),
        (MAPPED, "unallocated"),
    ],
)
async def test_service_without_a_service_address_gets_the_reason(site, spec, code):
    await turn_on(site, BALANCING, spec)

    findings = (await site.explain("web", code=None))["findings"]

    [finding] = [each for each in findings if each["code"].startswith("service_address")]
    assert finding["code"] == f"service_address_{code}"
    assert finding["remedy"]


@pytest.mark.parametrize(
    ("settings", "code"),
    [({"service_address": False}, "off"), ({"type": "virtual", "virtual_ips": ["10.96.0.1"]}, "type")],
)
async def test_settings_rule_out_the_service_address(site, settings, code):
    await turn_on(site, BALANCING, MAPPED)
    await site.client.request("PUT", WEB, settings)

    assert f"service_address_{code}" in codes(await site.explain("web"))


async def test_cluster_without_the_overlay_warns_only_of_a_service_that_asks_for_an_address(site):
    await turn_on(site, TWO, PUBLISHED)
    assert codes(await site.explain("web")) == []

    await site.client.request("PUT", WEB, {"service_address": True})
    assert codes(await site.explain("web")) == ["service_address_no_overlay"]


async def test_former_service_address_is_not_mentioned_once_the_feature_is_off(site):
    await site.add(BALANCING, MAPPED)
    allocate(site, "off")

    assert codes(await site.explain("web")) == []


@pytest.mark.parametrize(("last", "remedy"), [(OVERLAY[1], "`discovery status` on h2"), (TWO[1], "overlay add")])
async def test_host_that_does_not_balance_gets_no_service_address(site, last, remedy):
    await turn_on(site, [OVERLAY[0], last], machine("10.0.5.1"))
    allocate(site)

    [finding] = (await site.explain("web"))["findings"]

    assert finding["code"] == "service_address_host"
    assert VIP in finding["message"]
    assert remedy in finding["remedy"]


async def test_full_range_is_the_reason_if_the_leader_reports_it(site):
    await turn_on(site, BALANCING, MAPPED)
    with Client([f"http://127.0.0.1:{site.client.port}"]) as client:
        facts = await asyncio.to_thread(collect.Collector(client.get).collect, "web", "default")
    facts.conditions = {"n1": [Condition("service_addresses_full", "has no free address", "free some")]}

    assert [finding.code for finding in service_address.diagnose(facts)] == ["service_address_range_full"]


async def test_drill_service_gets_no_finding_about_service_addresses(site):
    await turn_on(site, BALANCING, msgspec.structs.replace(MAPPED, namespace="drill"))

    assert codes(await site.explain("drill/web")) == []


async def test_service_address_is_shown_with_the_ready_instances_that_it_misses(site):
    draining = msgspec.structs.replace(machine("10.0.5.2", ports=()), id="old", status="draining")
    await turn_on(site, BALANCING, MAPPED, machine("10.0.5.1", ports=()), draining)
    allocate(site)

    explanation = await site.explain("web")

    assert explanation["verdict"].endswith(f"resolves to {VIP} (its service address).")
    assert codes(explanation) == ["draining", "service_address_unreachable", "service_address"]
    assert "cannot reach vm: no open port" in explanation["findings"][1]["message"]


async def test_address_of_an_empty_service_finds_it_and_says_that_calls_are_refused(site):
    await turn_on(site, BALANCING)
    allocate(site)

    explanation = await site.explain(VIP)

    assert explanation["name"] == "web.default.svc.cluster.local"
    assert "refused" in explanation["verdict"]
    assert codes(explanation) == ["service_address_refuses", "service_address_owner", "service_address"]


async def test_resolver_may_return_the_service_address(site, monkeypatch):
    await turn_on(site, OVERLAY, MAPPED)
    allocate(site)
    monkeypatch.setattr(collect, "system_resolver", lambda name: [VIP])

    assert codes(await site.run("explain", "web.default.svc.cluster.local.")) == ["service_address_host", "resolver_ok"]


async def test_containers_behind_a_silent_tunnel_are_named(site):
    await site.add([OVERLAY[0], host(2, DOCKER, has_overlay=True, silent_peers=("h1",))], MAPPED)

    [finding] = [each for each in (await site.explain("web"))["findings"] if each["code"] == "silent_tunnel"]

    assert "no response from h1" in finding["message"]
    assert "silent_tunnel" not in codes(await site.explain("web", "--from-host=h1"))


async def test_instance_line_names_the_container_its_host_and_its_cluster_address(site):
    spec = container("a", "h1", "172.17.0.2", cluster_address="10.210.1.2", engine="docker", name="shop-web-1")
    await site.add(OVERLAY, msgspec.structs.replace(spec, status="draining"))

    [report] = (await site.explain("web", code=1))["instances"]

    assert report["reason"] == "is draining; is the container shop-web-1 on h1; has the cluster address 10.210.1.2"


def fleet_of(hosts):
    return Fleet(cluster_views.agent(each.name, address=each.address, network=each.network) for each in hosts)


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


def test_name_with_the_search_domain_of_containers_means_its_service():
    found = target.parse(
        "web.dns.discovery", namespace="shop", zone="cluster.local", namespaces=(), consul_zone="consul"
    )
    assert found.name == "web.default.svc.cluster.local"
