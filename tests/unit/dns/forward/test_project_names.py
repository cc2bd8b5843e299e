"""What a name means on hosts with private projects, and in environments."""

import dnslib
import pytest
from msgspec.structs import replace

from discovery.base.model import Policy, Service
from discovery.base.traffic import reach
from discovery.base.traffic.container_names import NO_PROJECT, UNKNOWN_PROJECT
from discovery.base.traffic.hosts import FROM_HOST, AddressState, HostNetwork, NetworkedHost
from discovery.base.traffic.projects import CallerGroup, ContainerService, GroupAddress
from discovery.dns.forward import handler
from discovery.dns.forward.project_names import WAIT_AGAIN_S, WAIT_S_MAX
from harness.fakes.dns_case import instance
from harness.fakes.forwarding_worker import MEMBER, OUTSIDE, STRANGER, Server

SHOP, BLOG, LONER, NEWCOMER, ON_DEFAULT_BRIDGE = "172.18.0.2", "172.18.0.3", "172.18.0.4", "172.18.0.5", "172.17.0.5"
OWN_HOST, THIRD_HOST = "10.0.0.1", "10.0.0.3"
SHOP_DB, DEFAULT_DB, STAGING_DB = "10.1.1.1", "10.1.1.2", "10.1.1.3"
PRIVATE = HostNetwork(bridges=("172.17.0.0/16", "172.18.0.0/16"), tracks_containers=True, has_private_projects=True)
BACK = CallerGroup("shop", ("shop_back",))
CALLERS = {SHOP: BACK, BLOG: CallerGroup("blog")} | dict.fromkeys((LONER, "172.17.0.0/16", FROM_HOST), NO_PROJECT)


def of_shop(name, *aliases, **fields):
    return ContainerService("shop", name, True, aliases, **{"networks": BACK.networks} | fields)


DB = of_shop("db", "postgres", "db.example.net")
WEB = of_shop("web")


def set_own(server, *services, callers=CALLERS, environment=""):
    network = replace(PRIVATE, container_services=services, environment=environment)
    server.zone.hosts.set_own(NetworkedHost("n1", OWN_HOST, network, caller_projects=callers))


def put_other(server, *services, name="n2", address=MEMBER, environment=""):
    network = replace(PRIVATE, container_services=services, environment=environment)
    server.zone.hosts.put(name, NetworkedHost(name, address, network))


@pytest.fixture
def server(monkeypatch):
    """The callers' host has `web` of the project shop, and another host has its `db`."""
    server = Server(monkeypatch)
    server.responder.may_postpone = True
    set_own(server, WEB)
    put_other(server, DB)
    server.zone.put_instance(instance("db", "a", SHOP_DB, namespace="shop"))
    server.zone.put_instance(instance("db", "a", DEFAULT_DB))
    return server


@pytest.mark.parametrize(
    "name", ["db", "DB", "postgres", "db.example.net", "db.shop_back", "db.dns.discovery", "a.db.dns.discovery"]
)
def test_project_reaches_its_service_on_another_host_by_each_name(server, name):
    assert server.ask(name, SHOP) == SHOP_DB
    assert server.ask(name, SHOP, "AAAA") == "NOERROR"
    assert server.forwarded == []


@pytest.mark.parametrize("name", ["db", "db.dns.discovery", "nas"])
def test_bare_name_that_the_project_lacks_means_nothing_else(server, name):
    assert server.ask(name, BLOG) == "NXDOMAIN"
    assert server.ask("db.default", BLOG) == DEFAULT_DB
    assert server.forwarded == []


@pytest.mark.parametrize("client", [LONER, ON_DEFAULT_BRIDGE, OWN_HOST])
def test_caller_outside_the_projects_gets_the_default_namespace(server, client):
    assert server.ask("db", client) == DEFAULT_DB
    assert server.ask("postgres", client) == "NXDOMAIN"
    assert server.forwarded == []
    assert server.ask("nas", client) == "192.0.2.2"


def test_bare_name_does_not_exist_on_another_network(server):
    put_other(server, of_shop("db", networks=("shop_front",)))

    assert server.ask("db", SHOP) == "NXDOMAIN"
    assert server.ask("db.shop", SHOP) == SHOP_DB


@pytest.mark.parametrize("name", ["db", "postgres", "db.shop", "postgres.shop", "db.dns.discovery", "db.example.net"])
def test_project_that_is_apart_gets_no_name_of_its_namesake(server, name):
    set_own(server, ContainerService("shop", "web", is_apart=True))

    assert server.ask(name, SHOP) != SHOP_DB
    assert server.ask("db.default", SHOP) == DEFAULT_DB
    assert server.ask("db.shop", BLOG) == SHOP_DB


@pytest.mark.parametrize(
    ("fields", "is_given"),
    [
        ({"host": "n2"}, False),
        ({"host": "n2", "meta": (reach.EVERY_ENVIRONMENT,)}, True),
        ({"host": "n1"}, True),
        ({}, True),
    ],
)
def test_program_serves_only_the_environment_of_its_host(server, fields, is_given):
    set_own(server, WEB, environment="staging")
    server.zone.put_instance(instance("mail", "a", "10.1.1.7", **fields))

    assert (server.ask("mail.default", SHOP) == "10.1.1.7") == is_given


def test_another_hosts_copy_stands_in_for_a_stopped_container(server):
    set_own(server, WEB, DB)

    assert server.ask("db", SHOP) == SHOP_DB
    assert server.ask("postgres.dns.discovery", SHOP) == SHOP_DB


def test_name_of_one_stopped_container_leads_to_no_other(server):
    set_own(server, WEB, replace(DB, hostnames=("postgres",)))

    assert server.ask("postgres", SHOP) == "NXDOMAIN"


def test_name_that_only_the_callers_host_has_is_left_to_its_engine(server):
    set_own(server, WEB, DB)
    put_other(server)

    assert server.ask("db", SHOP) == "NXDOMAIN"


@pytest.mark.parametrize("client", [SHOP, BLOG, LONER, MEMBER])
@pytest.mark.parametrize("rtype", ["A", "TXT"])
def test_name_of_a_stopped_service_goes_to_no_upstream(server, client, rtype):
    put_other(server, of_shop("real"))

    assert server.ask("real.shop", client, rtype) == "NXDOMAIN"
    assert server.ask("real", client, rtype) in ("NXDOMAIN", "SERVFAIL")
    assert server.forwarded == []


@pytest.mark.parametrize("client", [SHOP, BLOG, LONER, MEMBER])
def test_service_hides_only_its_instances_below_its_name(server, client):
    put_other(server, of_shop("real"))
    server.zone.put_instance(instance("real", "a", "10.1.1.9", namespace="shop"))

    assert server.ask("a.real.shop", client) == "10.1.1.9"
    assert server.ask("acme.real.shop", client) == "192.0.2.5"
    assert server.forwarded == ["acme.real.shop."]


@pytest.mark.parametrize(("environment", "namespace"), [("", "shop"), ("staging", "staging--shop")])
def test_name_of_a_removed_project_goes_to_no_upstream_while_its_address_is_kept(server, environment, namespace):
    set_own(server, environment=environment)
    put_other(server)
    server.keep_address(namespace, "real")

    assert server.ask("real.shop", BLOG) == "NXDOMAIN"
    assert server.forwarded == []


@pytest.mark.parametrize("other", ["shop_admin", "shop_back"], ids=["like a network", "named as a network"])
def test_name_of_another_project_never_means_the_callers_service(server, other):
    put_other(server, ContainerService(other, "db", True), name="n3", address=THIRD_HOST)
    server.zone.put_instance(instance("db", "a", "10.1.1.9", namespace=other))

    assert server.ask(f"db.{other}", SHOP) == "10.1.1.9"
    assert server.ask("db.shop_other", SHOP) == "NXDOMAIN"


def test_network_with_a_name_of_its_own_qualifies_only_the_projects_names(server):
    group = CallerGroup("shop", ("Shop", "net"))
    set_own(server, WEB, callers=CALLERS | {SHOP: group})
    put_other(server, of_shop("db", networks=group.networks))

    assert server.ask("db.net", SHOP) == SHOP_DB
    assert server.ask("real.shop", SHOP) == "192.0.2.1"


def test_upstreams_answer_for_a_stranger_is_not_served_to_the_project(server):
    for _ in range(3):
        assert server.ask("db.example.net", STRANGER) == "192.0.2.4"
    assert server.ask("db.example.net", SHOP) == SHOP_DB


def test_new_service_replaces_a_cached_outside_name(server):
    put_other(server)
    set_own(server)
    for _ in range(3):
        assert server.ask("real.shop", BLOG) == "192.0.2.1"

    put_other(server, of_shop("real"))
    server.zone.put_instance(instance("real", "a", "10.1.1.9", namespace="shop"))

    assert server.ask("real.shop", BLOG) == "10.1.1.9"


def test_shared_alias_leads_to_the_service_that_runs(server):
    put_other(server, of_shop("blue", "app"), of_shop("green", "app"))
    server.zone.put_instance(instance("green", "a", "10.1.1.9", namespace="shop"))

    assert server.ask("app", SHOP) == "10.1.1.9"


def test_name_of_one_container_leads_to_no_other_replica(server):
    server.zone.put_instance(instance("etcd", "a", "10.1.2.2", namespace="shop", hostname="etcd2"))
    for host, address, name in (("n2", MEMBER, "etcd2"), ("n3", THIRD_HOST, "etcd3")):
        put_other(server, of_shop("etcd", name, hostnames=(name,)), name=host, address=address)

    assert server.ask("etcd2", SHOP) == "10.1.2.2"
    assert server.ask("etcd3", SHOP) == "NXDOMAIN"


def replica(service, id, number, **fields):
    """Return a container of shop on the other host. Its cluster address ends with ``number``."""
    meta = {"container.id": id, "container.name": f"shop-{service}-{number}", "container.project": f"{service}.shop"}
    meta[reach.CLUSTER_ADDRESS] = f"10.210.2.{number}"
    return instance(service, id, "172.18.0.9", namespace="shop", host="n2", meta=tuple(meta.items()), **fields)


@pytest.fixture
def overlay(server):
    """The callers' host has the overlay. The other one has two replicas of `api`."""
    own = server.zone.hosts.own
    server.zone.hosts.set_own(replace(own, network=replace(own.network, has_overlay=True)))
    put_other(server, of_shop("api", "shop-api-1", "shop-api-2", "app"), of_shop("next", "app"))
    return server


def all_answers(server, name, client=SHOP):
    server.ask(name, client)
    [(reply, _)] = server.replies
    return {str(record.rdata).removeprefix("10.210.2.") for record in dnslib.DNSRecord.parse(reply).rr}


def test_shared_alias_leads_to_the_ready_containers_of_each_service(overlay):
    for spec in (replica("api", "a", 1), replica("api", "b", 2, status="not_ready"), replica("next", "c", 3)):
        overlay.zone.put_instance(spec)

    assert all_answers(overlay, "app") == {"1", "3"}
    assert overlay.ask("app", SHOP, "AAAA") == "NOERROR"


@pytest.mark.parametrize("name", ["shop-api-2", "0123456789ab"])
@pytest.mark.parametrize(("status", "found"), [("ready", {"2"}), ("not_ready", {"2"}), ("maintenance", set())])
def test_name_of_one_container_ignores_its_health_but_no_hold(overlay, name, status, found):
    overlay.zone.put_instance(replica("api", "a", 1))
    overlay.zone.put_instance(replica("api", "0123456789ab", 2, status=status))

    assert all_answers(overlay, name) == found
    assert all_answers(overlay, name, BLOG) == set()
    assert overlay.forwarded == []


@pytest.mark.parametrize("name", ["api", "api.shop", "app"])
def test_health_leaves_the_project_some_replicas(overlay, name):
    overlay.zone.put_instance(replica("api", "a", 1, status="not_ready"))
    overlay.zone.put_instance(replica("api", "b", 2, status="not_ready", priority=1))
    overlay.zone.put_instance(replica("api", "c", 3, status="draining"))

    assert all_answers(overlay, name) == {"1"}
    assert all_answers(overlay, "api.shop", BLOG) == set()

    overlay.zone.put_instance(replica("api", "d", 4))
    assert all_answers(overlay, name) == {"4"}


@pytest.mark.parametrize("fields", [{"tags": ("v2",)}, {"tags": ("v1",), "weight": 0}], ids=["share", "weight"])
def test_container_without_traffic_has_only_its_own_name(overlay, fields):
    overlay.zone.put_service(Service("shop", "api", policy=Policy(split=(("v1", 10_000), ("v2", 0)))))
    overlay.zone.put_instance(replica("api", "a", 1, tags=("v1",)))
    overlay.zone.put_instance(replica("api", "b", 2, **fields))

    assert all_answers(overlay, "api") == {"1"}
    assert all_answers(overlay, "app") == {"1"}
    assert all_answers(overlay, "shop-api-2") == {"2"}


def test_shared_alias_leaves_out_a_dead_server(overlay):
    for spec in (replica("api", "a", 1), replica("api", "b", 2, marks=("port",)), replica("next", "c", 3)):
        overlay.zone.put_instance(spec)

    assert all_answers(overlay, "app") == {"1", "3"}


@pytest.mark.parametrize(("name", "client"), [("api", SHOP), ("api.shop", SHOP), ("api.shop", BLOG)])
def test_alias_does_not_share_the_calls_of_the_service_with_that_name(overlay, name, client):
    put_other(overlay, of_shop("api"), of_shop("pooler", "api"))
    overlay.zone.put_instance(replica("api", "a", 1))
    overlay.zone.put_instance(replica("pooler", "b", 2))

    assert all_answers(overlay, name, client) == {"1"}


def test_source_in_the_tunnel_that_no_host_lists_gets_no_bare_name(overlay):
    own = overlay.zone.hosts.own
    overlay.zone.hosts.set_own(replace(own, service_addresses=AddressState(overlay_range="10.210.0.0/16")))
    overlay.responder.may_postpone = False

    assert overlay.ask("db.dns.discovery", "10.210.9.7") == "SERVFAIL"


def test_search_domain_does_not_replace_a_service_that_is_down_or_a_caller_that_is_unknown(overlay, tmp_path):
    (tmp_path / "resolv.conf").write_text("search example.net\nnameserver 192.0.2.53\n")
    overlay.handler._names.search_domains = handler._search_domains([str(tmp_path / "resolv.conf")])
    put_other(overlay, of_shop("db"))
    for _ in range(3):
        assert overlay.ask("db.example.net", SHOP) == "192.0.2.4"  # only a caller that means this name asks for it

    overlay.zone.drop_instance("shop", "db", "a")
    assert overlay.ask("db.example.net", SHOP) == "NXDOMAIN"
    assert overlay.ask("db.example.net", BLOG) == "192.0.2.4"

    set_own(overlay, WEB, callers={})
    overlay.responder.may_postpone = False
    assert overlay.ask("db.example.net", SHOP) == "NXDOMAIN"
    assert overlay.ask("db.example.net", OWN_HOST) == "192.0.2.4"


def test_cluster_address_has_a_ptr_record(overlay):
    overlay.zone.put_instance(replica("api", "a", 1))
    assert overlay.ask("1.2.210.10.in-addr.arpa", SHOP, "PTR") == "a.api.shop.svc.cluster.local."

    overlay.zone.put_instance(replica("api", "a", 2))
    assert overlay.zone.ptr_names(bytes([10, 210, 2, 1])) is None


def test_stand_in_tells_the_project_from_the_source_in_the_tunnel(overlay):
    groups = {"10.210.3.1": NO_PROJECT, "10.210.3.7": BACK, "10.210.3.8": CallerGroup("blog")}
    listed = tuple(GroupAddress(*each) for each in groups.items())
    network = replace(PRIVATE, has_overlay=True, container_services=(of_shop("cache"),), group_addresses=listed)
    overlay.zone.hosts.put("n3", NetworkedHost("n3", THIRD_HOST, network))
    overlay.zone.put_instance(replica("api", "a", 1))
    overlay.zone.put_instance(replica("cache", "b", 2))
    overlay.zone.put_instance(replica("web", "c", 3))

    assert overlay.ask("api", "10.210.3.7") == "10.210.2.1"
    assert overlay.ask("web", "10.210.3.7") == "10.210.2.3"  # the stand-in's own container does not hide it
    assert overlay.ask("cache", "10.210.3.7") == "NXDOMAIN"  # that of the caller's host does
    assert overlay.ask("api", "10.210.3.8") == "NXDOMAIN"
    assert overlay.ask("db", "10.210.3.1") == DEFAULT_DB
    assert overlay.ask("api.shop", "10.210.3.0") == "10.210.2.1"
    assert overlay.ask("api", "10.210.3.0") == "silence"


@pytest.mark.parametrize("name", ["db", "db.dns.discovery", "db.shop"])
def test_stand_in_gives_a_project_that_is_apart_no_name_of_its_namesake(overlay, name):
    outsider = GroupAddress("10.210.3.1", NO_PROJECT)
    own = GroupAddress("10.210.3.7", UNKNOWN_PROJECT)
    apart = ContainerService("shop", "web", is_apart=True)
    network = replace(PRIVATE, has_overlay=True, container_services=(apart,), group_addresses=(outsider, own))
    overlay.zone.hosts.put("n3", NetworkedHost("n3", THIRD_HOST, network))
    put_other(overlay, DB)

    assert overlay.ask(name, own.address) == "SERVFAIL"
    assert overlay.ask("db.default", own.address) == DEFAULT_DB
    assert overlay.ask("db", outsider.address) == DEFAULT_DB


def test_stand_in_gives_no_bare_name_to_the_first_project_of_a_host_whose_daemon_is_stopped(overlay):
    outsider = GroupAddress("10.210.3.1", NO_PROJECT)
    overlay.zone.hosts.put(
        "n3", NetworkedHost("n3", THIRD_HOST, replace(PRIVATE, has_overlay=True, group_addresses=(outsider,)))
    )

    assert overlay.ask("db", "10.210.3.7") == "SERVFAIL"
    assert overlay.ask("db", outsider.address) == DEFAULT_DB


def test_name_of_another_environments_project_goes_to_no_upstream(server):
    put_other(server, of_shop("real"), environment="production")

    assert server.ask("real.shop", SHOP) == "NXDOMAIN"
    assert server.forwarded == []


def test_denial_is_authoritative(server):
    server.ask("mail", BLOG)

    [(reply, _)] = server.replies
    assert dnslib.DNSRecord.parse(reply).header.aa


def test_stand_in_past_the_tunnel_completes_bare_names_only_for_a_host_without_projects(server):
    put_other(server, name="n3", address=THIRD_HOST)
    server.zone.put_instance(instance("mail", "a", "10.1.1.9"))

    assert server.ask("mail", THIRD_HOST) == "10.1.1.9"
    assert server.ask("mail", MEMBER) == "SERVFAIL"


@pytest.mark.parametrize("name", ["db", "db.dns.discovery", "db.example.net"])
def test_stand_in_past_the_tunnel_gives_no_address_that_could_be_wrong(server, name):
    assert server.ask(name, MEMBER) == "SERVFAIL"
    assert server.ask("db.shop", MEMBER) == SHOP_DB
    assert server.ask("db.default", MEMBER) == DEFAULT_DB


def test_podman_gets_only_qualified_names(server):
    set_own(server, WEB, callers=CALLERS | {FROM_HOST: UNKNOWN_PROJECT})

    assert server.ask("db", OWN_HOST) == "NXDOMAIN"
    assert server.ask("db.shop", OWN_HOST) == SHOP_DB


def test_host_without_private_projects_keeps_its_answers(server):
    server.zone.hosts.put("n3", NetworkedHost("n3", THIRD_HOST, HostNetwork(tracks_containers=True)))

    assert server.ask("db", THIRD_HOST) == DEFAULT_DB


def test_first_query_of_a_container_waits_for_the_tracker(server):
    assert server.ask("db", NEWCOMER) == "held"

    set_own(server, WEB, callers=CALLERS | {NEWCOMER: BACK})

    assert server.ask("db", NEWCOMER) == SHOP_DB


def test_caller_that_stays_unknown_waits_once_and_gets_no_bare_name(server):
    server.zone.put_instance(instance("mail", "a", "10.1.1.9"))
    assert server.ask("db", NEWCOMER) == "held"

    server.now_s += WAIT_S_MAX
    assert server.ask("db", NEWCOMER) == "NXDOMAIN"
    assert server.ask("mail", NEWCOMER) == "NXDOMAIN"
    assert server.ask("mail.default", NEWCOMER) == "10.1.1.9"

    server.now_s += WAIT_AGAIN_S
    assert server.ask("db", NEWCOMER) == "held"


FULL = "db.shop.svc.cluster.local"
WAYS_IN = [("db", SHOP_DB), ("db.shop", SHOP_DB), ("db.default", DEFAULT_DB), (FULL, SHOP_DB), (f"a.{FULL}", SHOP_DB)]


@pytest.mark.parametrize(("name", "address"), WAYS_IN)
def test_new_container_gets_no_address_before_it_is_reported(server, name, address):
    assert server.ask(name, SHOP) == address  # fills the caches
    assert server.ask(name, NEWCOMER) == "held"
    server.now_s += WAIT_S_MAX - 0.1
    assert server.ask(name, NEWCOMER) == "held"
    assert server.ask(name, SHOP) == address

    set_own(server, WEB, callers=CALLERS | {NEWCOMER: BACK})

    assert server.ask(name, NEWCOMER) == address


def test_machine_that_is_no_container_waits_once_for_a_full_name(server):
    assert server.ask(FULL, NEWCOMER) == "held"

    server.now_s += WAIT_S_MAX
    assert server.ask(FULL, NEWCOMER) == SHOP_DB

    server.now_s += WAIT_AGAIN_S
    set_own(server, WEB, of_shop("cache"))
    assert server.ask(FULL, NEWCOMER) == SHOP_DB


def test_next_owner_of_an_address_waits_for_a_full_name_again(server):
    assert server.ask(FULL, NEWCOMER) == "held"
    set_own(server, WEB, callers=CALLERS | {NEWCOMER: BACK})
    assert server.ask(FULL, NEWCOMER) == SHOP_DB

    server.now_s += WAIT_S_MAX
    set_own(server, WEB)

    assert server.ask(FULL, NEWCOMER) == "held"


def test_full_name_does_not_wait_for_a_silent_container_process(server):
    set_own(server, WEB, callers={})

    assert server.ask(FULL, SHOP) == SHOP_DB


def test_service_does_not_hide_the_delegation_of_a_domain(server):
    server.ask("db", SHOP, "DS")

    assert server.forwarded == ["db."]


def test_outside_name_never_waits(server):
    assert server.ask("real.shop", NEWCOMER) == "192.0.2.1"


def container(service, address, namespace, environment=None):
    meta = {"container.id": "a"} | ({"container.environment": environment} if environment else {})
    return instance(service, "a", address, namespace=namespace, meta=tuple(meta.items()))


@pytest.fixture
def staging(server):
    """The callers' host and a third one are in staging. The second host has no environment."""
    set_own(server, WEB, environment="staging")
    put_other(server, DB, ContainerService("default", "api"), name="n3", address=THIRD_HOST, environment="staging")
    server.zone.put_instance(container("db", STAGING_DB, "staging--shop", "staging"))
    server.zone.put_instance(container("api", "10.1.1.4", "staging--default", "staging"))
    server.zone.put_instance(container("cache", "10.1.1.5", "default"))
    return server


@pytest.mark.parametrize("name", ["db.shop", "db.shop.svc.cluster.local", "a.db.shop.svc.cluster.local"])
def test_each_environment_gets_its_own_service(staging, name):
    for _ in range(3):
        assert staging.ask(name, SHOP) == STAGING_DB
        assert staging.ask(name, THIRD_HOST) == STAGING_DB
        assert staging.ask(name, MEMBER) == SHOP_DB
    assert staging.ask("db", SHOP) == STAGING_DB


def test_missing_service_of_a_project_does_not_lead_out_of_the_environment(staging):
    assert staging.ask("cart.shop.svc.cluster.local", MEMBER) == "10.1.0.2"
    assert staging.ask("cart.shop.svc.cluster.local", SHOP) == "NXDOMAIN"


@pytest.mark.parametrize("name", ["api", "api.default", "api.default.svc.cluster.local"])
def test_labeled_container_has_its_name_only_in_its_environment(staging, name):
    for _ in range(3):  # the cached denials must not apply to the environment
        assert staging.ask(name, MEMBER) in ("NXDOMAIN", "SERVFAIL")
        assert staging.ask(name, LONER) == "10.1.1.4"


def test_environment_gets_other_services_but_no_other_containers(staging):
    assert staging.ask("web.default", SHOP) == "10.1.0.1"
    assert staging.ask("cache.default", SHOP) == "NOERROR"
    assert staging.ask("db.staging--shop.svc.cluster.local", MEMBER) == "NOERROR"


@pytest.mark.parametrize("name", ["db", "db.example.net", "db.shop_back", "new", "new.shop"])
def test_copy_older_than_max_stale_neither_gives_nor_denies_a_containers_name(server, name):
    server.responder.is_expired = True

    assert server.ask(name, SHOP) == "SERVFAIL"


def test_copy_older_than_max_stale_does_not_stop_forwarding(server):
    server.responder.is_expired = True

    assert server.ask("db.example.net", BLOG) == OUTSIDE["db.example.net."]
