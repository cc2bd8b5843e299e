"""`explain --from` judges whether a call arrives, and says from which address."""

from typing import get_args

import msgspec
import pytest
from msgspec.structs import replace

from discovery.base.command import Put
from discovery.base.conditions import Condition
from discovery.base.reserved_keys import service_addresses
from discovery.base.traffic import container_meta, nat
from discovery.base.traffic.projects import CallerGroup, ContainerService, GroupAddress, PrivateContainer
from discovery.cli.explain import collect
from discovery.containers.model import resolvers
from harness.fakes.container_hosts import DOCKER, container, host

SHOP = CallerGroup("shop", ("net",))
SERVICE_ADDRESS = "10.210.255.1"


def adopted(number, *services, **network):
    listed = tuple(ContainerService("shop", name, is_in_project=True, networks=("net",)) for name in services)
    network = {"container_services": listed} | network
    return host(number, DOCKER, has_overlay=True, has_private_projects=True, has_service_addresses=True, **network)


def member(name, on, group=SHOP, *, position=2, status="ready", priority=0, **meta):
    """Describe a private container. The keys of ``meta`` get the prefix ``container.``."""
    id = f"{name}-{on}"
    spec = container(id, f"h{on}", "172.17.0.2", cluster_address=f"10.210.{on}.{position}", engine="docker", **meta)
    pairs = tuple(sorted((*spec.meta, *PrivateContainer(name, group, open_to=("blog",)).to_meta().items())))
    return replace(spec, namespace=group.project, service=name, meta=pairs, status=status, priority=priority)


def unmapped(name, on, reason, address="172.17.0.2"):
    return replace(container(name, f"h{on}", address, unmapped=reason), namespace="shop", service=name)


def finding(explanation, code):
    [found] = [each for each in explanation["findings"] if each["code"] == code]
    return found


async def start(site, hosts, *specs, has_service_address=False):
    hosts = [adopted(0), *hosts]  # so that the host hN gets the block 10.210.N.0/24
    await site.add(hosts, *specs)
    for each in hosts:
        await site.client.request("PUT", f"/api/v1/agents/{each.name}/overlay", {"range": "10.210.0.0/16"})
    if has_service_address:
        await site.client.request("PUT", "/api/v1/settings", {"service_addresses": True})
        record = msgspec.json.encode(service_addresses.AddressRecord(SERVICE_ADDRESS))
        site.registry.apply(Put(service_addresses.key("shop", "db"), record))


HOSTS = [adopted(1, "db"), adopted(2, "api")]
DB = member("db", 1)
API = member("api", 2, position=3)
BLOG = member("app", 2, CallerGroup("blog", ("net",)), position=4)
CAUSES = {
    "label_overlay": "discovery.overlay=false",
    "label_address": "discovery.address",
    "internal": "internal networks",
    "no_ipv4": "no IPv4 address",
    "spanning_network": "no bridge",
    "full": "no free address",
    "no_rules": "could not install",
    "of_a_later_release": "of_a_later_release",
}


def test_each_reason_of_a_host_is_tested():
    assert set(get_args(container_meta.Unmapped)) - set(CAUSES) == {"host_network"}


@pytest.mark.parametrize("reason", CAUSES)
async def test_missing_cluster_address_has_only_the_reported_cause(site, reason):
    await start(site, HOSTS, DB, API, unmapped("job", 1, reason), unmapped("cron", 2, reason))

    as_callee = await site.explain("job.shop", "--from", "api.shop", code=1)
    as_caller = await site.explain("db.shop", "--from", "cron.shop", code=1)

    for explanation in (as_callee, as_caller):
        assert [each for each, cause in CAUSES.items() if cause in explanation["verdict"]] == [reason]
        assert explanation["findings"][0]["remedy"]


async def test_container_without_ipv4_is_reported_by_explain_and_status(site):
    await start(site, HOSTS, API, unmapped("db", 1, "no_ipv4", "fd00:1::2"))

    explanation = await site.explain("db.shop", "--from", "api.shop", code=1)

    assert "enable_ipv4" in finding(explanation, "no_ipv4")["remedy"]
    assert any("shop/db" in each["what"] and "no IPv4 address" in each["what"] for each in await site.status())


@pytest.mark.parametrize("on", [1, 2])
async def test_container_with_host_networking_may_be_called(site, on):
    await start(site, HOSTS, API, unmapped("job", on, "host_network", f"10.0.0.{on}"))

    assert (await site.explain("job.shop:80", "--from", "api.shop"))["call"]["may_call"] is True


async def test_container_with_host_networking_calls_as_its_host(site):
    await start(site, HOSTS, DB, unmapped("job", 1, "host_network"), unmapped("cron", 2, "host_network"))

    await site.explain("db.shop", "--from", "job.shop")
    assert finding(await site.explain("db.shop", "--from", "cron.shop", code=1), "private")


@pytest.mark.parametrize("flaw", [*get_args(resolvers.Flaw), "of_a_later_release"])
async def test_caller_with_its_own_dns_gets_neither_permission_nor_an_answer(site, flaw):
    await start(site, HOSTS, DB, member("api", 2, dns=flaw))

    explanation = await site.explain("db.shop", "--from", "api.shop", code=1)

    assert explanation["call"]["may_call"] is None
    assert explanation["resolves"] is None
    assert explanation["answers"] == []
    assert "api-2" in finding(explanation, "caller_dns")["message"]


async def test_own_dns_does_not_affect_an_address_or_a_neighbor(site):
    await start(site, [adopted(1, "db"), adopted(2, "api")], DB, member("api", 2, dns="servers"))

    await site.explain("10.210.1.2", "--from", "api.shop")
    await site.explain("api", "--from", "api.shop")


@pytest.mark.parametrize("silent_on", [1, 2])
async def test_silent_tunnel_between_the_two_hosts_breaks_the_call(site, silent_on):
    hosts = [adopted(1, "db"), adopted(2, "api")]
    hosts[silent_on - 1] = adopted(silent_on, silent_peers=(f"h{3 - silent_on}",))
    await start(site, hosts, DB, API)

    explanation = await site.explain("db.shop", "--from", "api.shop", code=1)

    assert explanation["call"]["may_call"] is False
    assert "tunnel" in explanation["verdict"]


async def test_replica_behind_a_silent_tunnel_leaves_the_calls_to_the_others(site):
    await start(site, [adopted(1, "db"), adopted(3, "db"), adopted(2, silent_peers=("h1",))], DB, member("db", 3), API)

    assert finding(await site.explain("db.shop", "--from", "api.shop"), "silent_tunnel")["severity"] == "warning"


@pytest.mark.parametrize(
    ("on", "name", "what", "may_call"),
    [
        ("h2", "overlay_firewall", "drops calls", None),
        ("h1", "overlay", "cannot set up the overlay", None),
        ("h2", nat.CONDITION, "is behind NAT", None),
        ("h2", "overlay_tunnel", "has no tunnel to h1, which has a public address", None),
        ("h2", "overlay_tunnel", "keeps its tunnel to other hosts closed", None),
        ("h2", "overlay_tunnel", "has no tunnel to h3, which has a public address", True),
        ("h3", "overlay_firewall", "drops calls", True),
        ("h2", "backup", "cannot write backups", True),
    ],
)
async def test_only_conditions_on_the_way_put_a_call_in_doubt(site, monkeypatch, on, name, what, may_call):
    def report(collector):
        collector._facts.conditions = {on: [Condition(name, what, "fix it")]}

    monkeypatch.setattr(collect.Collector, "_conditions", report)
    await start(site, [adopted(3), *HOSTS], DB, API)

    explanation = await site.explain("db.shop", "--from", "api.shop", code=None)

    assert explanation["call"]["may_call"] is may_call
    assert (what in explanation["verdict"]) == (may_call is None)


@pytest.mark.parametrize(("name", "hosts"), [("db.shop", HOSTS), ("db", [adopted(1, "db", "api")])])
@pytest.mark.parametrize(
    ("listening", "text"), [("80/tcp,81/tcp", "only on 80/tcp, 81/tcp"), ("none", "Nothing listens")]
)
async def test_closed_port_is_refused_with_the_open_ones(site, name, hosts, listening, text):
    await start(site, hosts, member("db", 1, listening=listening), member("api", len(hosts), position=3))

    explanation = await site.explain(f"{name}:5432", "--from", "api.shop", code=1)

    assert explanation["call"]["may_call"] is False
    assert text in explanation["verdict"]


@pytest.mark.parametrize("name", ["db.shop", "db.shop:80", "db.shop:53"])
async def test_port_that_listens_or_is_not_reported_may_be_called(site, name):
    await start(site, HOSTS, member("db", 1, listening="80/tcp", cluster_ports="53/udp"), API)

    await site.explain(name, "--from", "api.shop")


async def test_closed_replica_gets_no_calls_at_the_service_address(site):
    replicas = member("db", 1, listening="80/tcp"), replace(member("db", 1, position=5, listening="none"), id="dead")
    await start(site, HOSTS, *replicas, API, has_service_address=True)

    message = finding(await site.explain("db.shop:80", "--from", "api.shop"), "not_listening")["message"]

    assert "dead" in message
    assert "no calls at the service address" in message


async def test_closed_primary_is_not_replaced_by_a_listening_standby(site):
    replicas = member("db", 1, listening="none"), member("db", 3, priority=1, listening="80/tcp")
    await start(site, [adopted(3, "db"), *HOSTS], *replicas, API, has_service_address=True)
    await site.client.request("PUT", "/api/v1/namespaces/shop/services/db", {"use_priority": True})

    assert (await site.explain("db.shop:80", "--from", "api.shop", code=1))["call"]["may_call"] is False


@pytest.mark.parametrize(
    ("caller", "known", "address"),
    [
        ("api.shop", ("10.210.2.7", "10.210.2.3"), "10.210.2.3"),
        ("api.shop", ("10.210.2.7",), "10.210.2.7"),
        ("api.shop", (), None),
        ("near.shop", (), "10.210.1.1"),
        ("h1", (), "10.210.1.1"),
        ("h2", (), "10.210.2.255"),
        ("web.default", (), "10.210.2.1"),
    ],
)
async def test_source_is_the_address_that_the_server_sees(site, caller, known, address):
    hosts = [adopted(1, "db"), adopted(2, "api", group_addresses=tuple(GroupAddress(each, SHOP) for each in known))]
    outsider = container("a", "h2", "172.17.0.9", cluster_address="10.210.2.9")
    await start(site, hosts, DB, API, member("near", 1, position=3), outsider)
    await site.run("overlay", "open", "shop", "--to", "*")

    [source] = (await site.explain("db.shop", "--from", caller))["call"]["sources"]

    assert source["address"] == address
    assert source["server_host"] == "h1"
    assert (address or "its group") in (await site.text("explain", "db.shop", "--from", caller)).stdout


async def test_refused_call_has_no_source(site):
    await start(site, HOSTS, DB)

    assert (await site.explain("db.shop", "--from", "h2", code=1))["call"]["sources"] == []


@pytest.mark.parametrize(("has_service_address", "answer"), [(True, SERVICE_ADDRESS), (False, "10.210.1.2")])
async def test_unready_instances_get_only_their_own_projects_calls(site, has_service_address, answer):
    await start(site, HOSTS, member("db", 1, status="not_ready"), API, BLOG, has_service_address=has_service_address)

    own = await site.explain("db.shop", "--from", "api.shop")
    other = await site.explain("db.shop", "--from", "app.blog", code=1)

    assert [record["data"] for record in own["answers"]] == [answer]
    assert [each for each in own["findings"] if each["severity"] == "error"] == []
    assert "refused" not in str(own["findings"])
    assert other["findings"][0]["code"] == "last_resort"
    assert "publish-not-ready" not in str([own, other])


@pytest.mark.parametrize("fields", [{"status": "draining"}, {"status": "not_ready", "priority": 1}])
async def test_drain_or_standby_is_no_last_resort(site, fields):
    await start(site, HOSTS, member("db", 1, **fields), API)

    await site.explain("db.shop", "--from", "api.shop", code=1)


async def test_full_name_has_no_last_resort_without_a_service_address(site):
    await start(site, HOSTS, member("db", 1, status="not_ready"), API)

    await site.explain("db.shop.svc.cluster.local", "--from", "api.shop", code=1)


@pytest.mark.parametrize("caller", ["api.shop", "shop-api-1"])
async def test_call_of_a_container_is_judged_without_this_hosts_resolver(site, monkeypatch, caller):
    monkeypatch.setattr(collect, "system_resolver", lambda name: [])
    named = replace(API, meta=tuple(sorted((*API.meta, ("container.name", "shop-api-1")))))
    await start(site, HOSTS, DB, named)

    explanation = await site.run("explain", "db", "--from", caller)

    assert explanation["verdict"].startswith("shop/api may call shop/db.")
    assert explanation["resolver"] is None


async def test_replica_with_host_networking_is_reached_at_the_service_address(site):
    await start(site, HOSTS, DB, API, unmapped("db", 2, "host_network", "10.0.0.2"), has_service_address=True)

    assert {each["severity"] for each in (await site.explain("db.shop"))["findings"]} == {"note"}


async def test_service_with_only_host_networking_gets_no_warning(site):
    await start(site, HOSTS, unmapped("job", 1, "host_network", "10.0.0.1"), has_service_address=True)

    [note] = (await site.explain("job.shop"))["findings"]

    assert note["severity"] == "note"
    assert "host's network" in note["message"]


async def test_cluster_address_may_be_called_whatever_its_health(site):
    await start(site, HOSTS, member("db", 1, status="not_ready"), BLOG)

    await site.explain("10.210.1.2", "--from", "app.blog")


def with_names(number, service, *aliases, hostnames=()):
    names = {"aliases": (*aliases, *hostnames), "hostnames": hostnames}
    return adopted(number, container_services=(ContainerService("shop", service, True, networks=("net",), **names),))


def answers(explanation):
    return sorted(record["data"] for record in explanation["answers"])


SHORT_ID = "3f2a9c1b7d4e"
REPLICA_HOSTS = [with_names(1, "db", "one", hostnames=("pg1",)), with_names(2, "db", hostnames=("pg2",))]


def first_replica(**fields):
    meta = dict(DB.meta) | {"container.id": SHORT_ID, "container.name": "one"}
    return replace(DB, hostname="pg1", meta=tuple(sorted(meta.items())), **fields)


@pytest.mark.parametrize("name", ["pg1", "pg1.shop", "one", SHORT_ID])
@pytest.mark.parametrize("status", ["ready", "not_ready"])
async def test_name_of_one_container_leads_to_it_whatever_its_health(site, name, status):
    await start(site, REPLICA_HOSTS, first_replica(status=status), member("db", 2), API, has_service_address=True)

    explanation = await site.explain(name, "--from", "api.shop")

    assert answers(explanation) == ["10.210.1.2"]
    assert "db-1" in finding(explanation, "project_alias")["message"]
    assert finding(explanation, "allowed")["message"].startswith("From h2 to h1")


@pytest.mark.parametrize(("status", "caller"), [("draining", "api.shop"), ("not_ready", "app.blog")])
async def test_name_of_one_container_obeys_a_drain_and_hides_it_from_others(site, status, caller):
    await start(site, REPLICA_HOSTS, first_replica(status=status), member("db", 2), API, BLOG)

    assert answers(await site.explain("pg1.shop", "--from", caller, code=1)) == []


async def test_name_of_a_stopped_container_does_not_lead_to_another_replica(site):
    await start(site, REPLICA_HOSTS, member("db", 2), API)

    explanation = await site.explain("pg1", "--from", "api.shop", code=1)

    assert "No registered container has the name pg1" in explanation["verdict"]


@pytest.mark.parametrize(
    ("statuses", "expected"),
    [
        (("ready", "ready"), ["10.210.1.2", "10.210.2.2"]),
        (("not_ready", "ready"), ["10.210.2.2"]),
        (("not_ready", "not_ready"), ["10.210.1.2", "10.210.2.2"]),
    ],
)
async def test_shared_alias_leads_to_the_containers_of_all_its_services(site, statuses, expected):
    hosts = [with_names(1, "blue", "app"), with_names(2, "green", "app"), adopted(3, "api")]
    await start(site, hosts, member("blue", 1, status=statuses[0]), member("green", 2, status=statuses[1]))
    await site.add(hosts, member("api", 3))

    explanation = await site.explain("app", "--from", "api.shop")

    assert answers(explanation) == expected
    assert "blue-1, green-2" in finding(explanation, "project_alias")["message"]
    assert [each for each in explanation["findings"] if each["severity"] == "error"] == []


@pytest.mark.parametrize("name", ["pg1", SHORT_ID])
async def test_name_of_a_container_outside_its_project_is_not_a_service_to_register(site, name):
    await start(site, REPLICA_HOSTS, first_replica())

    explanation = await site.explain(name, code=1)

    assert "project shop" in explanation["verdict"]
    assert "register" not in explanation["findings"][0]["remedy"]


@pytest.mark.parametrize("name", ["db", "db.shop", "alias"])
async def test_server_that_cannot_list_the_hosts_gives_no_verdict(site, monkeypatch, name):
    await start(site, HOSTS, DB, API)
    monkeypatch.setattr(collect.Collector, "_agents", lambda collector: None)

    explanation = await site.explain(f"{name}:5432", "--from", "api.shop", code=1)

    assert explanation["verdict"].startswith("Cannot tell whether shop/api may call shop/")
    assert "did not list the hosts" in explanation["verdict"]
    assert [each for each in explanation["findings"] if each["severity"] == "error"] == []


CALLER_REPLICAS = member("api", 1, position=3), API


async def test_verdict_names_the_host_whose_callers_a_drain_refuses(site):
    await start(site, HOSTS, member("db", 1, status="draining"), *CALLER_REPLICAS, has_service_address=True)

    explanation = await site.explain("db", "--from", "api.shop", code=1)

    assert "depends on its host: yes on h1; no on h2. Instance db-1 is draining" in explanation["verdict"]
    assert explanation["call"]["hosts"] == {"h1": True, "h2": False}


async def test_verdict_names_the_host_whose_callers_get_a_dead_server(site):
    replicas = member("db", 1, listening="none"), member("db", 3, listening="80/tcp")
    await start(site, [adopted(3, "db"), *HOSTS], *replicas, *CALLER_REPLICAS, has_service_address=True)

    explanation = await site.explain("db:80", "--from", "api.shop", code=1)

    assert "no on h1; yes on h2. Port 80 accepts no connections in db-1 on h1." in explanation["verdict"]
    assert finding(explanation, "not_listening")["severity"] == "error"


async def test_server_that_listens_on_nothing_is_named_without_a_port(site, monkeypatch):
    monkeypatch.setattr(collect, "system_resolver", lambda name: [])
    monkeypatch.setattr(collect.dns_probe, "failures", lambda servers, timeout_s: {})
    await start(site, HOSTS, member("db", 1, listening="none"), API)

    call = await site.explain("db", "--from", "api.shop", code=1)
    plain = await site.run("explain", "db.shop")

    assert call["call"]["may_call"] is None  # it may serve UDP
    assert "No TCP port accepts connections in db-1 on h1." in call["verdict"]
    assert "No TCP port accepts connections in db-1 on h1." in plain["verdict"]
    assert "resolver" not in plain["verdict"]


async def test_neighbor_without_an_instance_may_still_run(site):
    await start(site, [adopted(2, "api", "db")], API)

    explanation = await site.explain("db", "--from", "api.shop", code=1)

    assert explanation["call"]["may_call"] is None
    assert "stopped or not registered" in explanation["verdict"]
    assert "discovery status" in finding(explanation, "bare_name")["remedy"]
    assert "discovery register" not in str(explanation)


async def test_nobody_is_told_to_set_the_status_of_a_container(site):
    await start(site, HOSTS, member("db", 1, status="not_ready"))

    assert "set the status" not in finding(await site.explain("db.shop", code=1), "not_ready")["remedy"]


@pytest.mark.parametrize(
    ("address", "owner", "may_call"),
    [
        ("10.210.1.8", "the source address of containers of shop on h1", False),
        ("172.21.0.2", "on a container bridge of h1", False),
        ("172.17.0.2", "on a container bridge of h0, h2", None),
    ],
)
async def test_address_that_a_member_must_not_announce_is_named(site, address, owner, may_call):
    groups = (GroupAddress("10.210.1.8", SHOP),)
    first = host(1, "172.21.0.0/16", has_overlay=True, has_private_projects=True, group_addresses=groups)
    await start(site, [first, adopted(2, "api")], API)

    explanation = await site.explain(f"{address}:6379", "--from", "api.shop", code=1)

    assert explanation["call"]["may_call"] is may_call
    assert f"call {address} on port 6379. {address} is {owner}" in explanation["verdict"]
    assert "docs/guides/compose.md#clustered-software" in explanation["findings"][0]["remedy"]


async def test_caller_on_another_network_is_told_which_one_to_join(site):
    await start(site, HOSTS, DB, member("api", 2, CallerGroup("shop", ("other",))))

    remedy = finding(await site.explain("db", "--from", "api.shop", code=1), "bare_name")["remedy"]

    assert remedy.startswith("Connect the caller to one of its networks (net).")
