"""Short names such as ``web`` and ``web.shop``, through the responder and the forwarder, with a scripted upstream."""

import pytest

from discovery.base import limits
from discovery.base.traffic.hosts import FROM_HOST, HostNetwork, NetworkedHost
from discovery.dns.zone.former_names import PERIOD_S
from harness.fakes.dns_case import instance
from harness.fakes.forwarding_worker import CONTAINER, MEMBER, NETWORK, STRANGER, Server


@pytest.fixture
def server(monkeypatch):
    return Server(monkeypatch)


@pytest.mark.parametrize("client", [CONTAINER, MEMBER, "127.0.0.1"])
@pytest.mark.parametrize(
    "name", ["web", "WeB", "web.default", "a.web.default", "web.dns.discovery", "a.web.dns.discovery"]
)
def test_name_in_the_default_namespace_needs_no_upstream(server, name, client):
    assert server.ask(name, client) == "10.1.0.1"
    assert server.ask(name, client, "AAAA") == "NOERROR"
    assert server.forwarded == []


@pytest.mark.parametrize(("name", "address"), [("web", "10.1.0.1"), ("cart.shop", "10.1.0.2")])
def test_strangers_and_members_never_get_each_others_response(server, name, address):
    for _ in range(3):
        assert server.ask(name, STRANGER) == "NXDOMAIN"
        assert server.ask(name, MEMBER) == address


def test_short_name_has_the_addresses_for_the_host_of_its_caller(server):
    server.zone.put_instance(instance("local", "a", "172.17.0.2", host="n1"))
    for _ in range(3):
        assert server.ask("local.default", CONTAINER) == "172.17.0.2"
        assert server.ask("local.default", MEMBER) == server.ask("local.default.svc.cluster.local", MEMBER)
        assert server.ask("local.default", MEMBER) != "172.17.0.2"


@pytest.mark.parametrize(
    ("name", "namespace"), [("new", "default"), ("new.shop", "shop"), ("new.test", "test"), ("new.team", "team")]
)
def test_cached_denial_does_not_hide_a_new_service(server, name, namespace):
    for _ in range(3):
        assert server.ask(name) == "NXDOMAIN"
    server.zone.put_instance(instance("new", "a", "10.1.0.3", namespace=namespace))
    assert server.ask(name) == "10.1.0.3"


@pytest.mark.parametrize("name", ["web", "web.default", "a.web.default", "web.dns.discovery"])
@pytest.mark.parametrize("is_in_registry", [False, True], ids=["deregistered", "hidden by its host"])
def test_own_daemon_denies_a_lost_service_at_once_and_with_authority(server, name, is_in_registry):
    if is_in_registry:
        server.zone.override(("default", "web", "a"), None)
    else:
        server.zone.drop_instance("default", "web", "a")

    assert server.ask(name) == "NXDOMAIN"
    assert server.is_authoritative
    assert server.forwarded == []


def test_own_daemon_denies_a_service_that_it_has_hidden_before_it_learned_of_it(server):
    server.zone.override(("default", "new", "a"), None)  # after a crash, the host's record is ahead of its store
    server.zone.put_instance(instance("new", "a", "172.17.0.2"))

    assert server.ask("new") == "NXDOMAIN"
    assert server.forwarded == []


def test_own_daemon_denies_a_lost_instance_with_authority(server):
    assert server.ask("b.web.default") == "NXDOMAIN"
    assert server.is_authoritative


@pytest.mark.parametrize("client", [CONTAINER, MEMBER])
@pytest.mark.parametrize(("rtype", "answer"), [("A", "10.1.0.3"), ("AAAA", "NOERROR"), ("HTTPS", "NOERROR")])
def test_name_of_a_service_goes_to_no_upstream(server, client, rtype, answer):
    server.zone.put_instance(instance("real", "a", "10.1.0.3", namespace="shop"))

    assert server.ask("real.shop", client, rtype) == answer
    assert server.ask("a.real.shop", client, rtype) == answer
    assert server.forwarded == []


@pytest.mark.parametrize("client", [CONTAINER, MEMBER])
@pytest.mark.parametrize("state", ["lost", "not ready", "lost while not ready", "only its address"])
@pytest.mark.parametrize(("name", "namespace"), [("real.shop", "shop"), ("nas", "default"), ("db.app", "app")])
def test_name_of_a_service_without_instances_goes_to_no_upstream(server, name, namespace, state, client):
    service = name.partition(".")[0]
    if state == "lost":
        server.zone.put_instance(instance(service, "a", "10.1.0.3", namespace=namespace))
    elif "not ready" in state:
        server.zone.put_instance(instance(service, "a", "10.1.0.3", namespace=namespace, status="not_ready"))
    else:
        server.keep_address(namespace, service)
    if state.startswith("lost"):
        server.zone.drop_instance(namespace, service, "a")

    assert server.ask(name, client) == "NXDOMAIN"
    assert server.is_authoritative == (client == CONTAINER)
    assert server.forwarded == []


def test_new_service_replaces_the_cached_answer_of_the_upstream(server):
    for _ in range(3):
        assert server.ask("real.shop") == "192.0.2.1"

    server.zone.put_instance(instance("real", "a", "10.1.0.3", namespace="shop"))

    for _ in range(3):
        assert server.ask("real.shop") == "10.1.0.3"
        assert server.ask("real.shop", STRANGER) == "192.0.2.1"


def test_lost_service_gives_its_name_back_to_the_upstreams(server):
    former_names = server.zone.former_names
    server.zone.put_instance(instance("nas", "a", "10.1.0.3"))
    server.zone.drop_instance("default", "nas", "a")

    former_names.tick(0)
    former_names.tick(PERIOD_S)
    assert server.ask("nas") == "NXDOMAIN"

    former_names.tick(2 * PERIOD_S)
    assert server.ask("nas") == "192.0.2.2"


def test_oldest_of_too_many_lost_services_is_forgotten(server, monkeypatch):
    monkeypatch.setattr(limits, "DNS_FORMER_NAMES_MAX", 4)
    for name in ("nas", "b", "c", "d", "e"):
        server.zone.put_instance(instance(name, "a", "10.1.0.3"))
        server.zone.drop_instance("default", name, "a")

    assert server.ask("d") == "NXDOMAIN"
    assert server.forwarded == []
    assert server.ask("nas") == "192.0.2.2"


def test_service_hides_no_other_outside_name(server):
    server.zone.put_instance(instance("real", "a", "10.1.0.3", namespace="shop"))
    server.zone.put_instance(instance("corp", "a", "10.1.0.3"))
    server.zone.put_instance(instance("localhost", "a", "10.1.0.3"))
    assert server.ask("acme.real.shop") == "192.0.2.5"
    assert server.ask("nas") == "192.0.2.2"
    assert server.ask("corp") == "192.0.2.3"
    assert server.ask("localhost") == "127.0.0.1"
    assert server.ask("web", rtype="NS") == "NXDOMAIN"


def test_short_names_outlast_the_upstreams(server):
    server.has_upstream = False
    assert server.ask("cart.shop") == "10.1.0.2"
    assert server.ask("real.shop") == "SERVFAIL"
    assert server.ask("web.default") == "10.1.0.1"


@pytest.mark.parametrize("namespace", ["default", "shop"])
def test_short_name_follows_a_cname_to_the_outside(server, namespace):
    server.zone.put_instance(instance("db", "a", "db.example.net", namespace=namespace))
    assert server.ask(f"db.{namespace}") == "192.0.2.4"


def test_worker_without_the_state_does_not_deny_a_short_name(server):
    server.zone = None
    server.responder.install(None)
    assert server.ask("web") == "SERVFAIL"
    assert server.ask("cart.shop") == "SERVFAIL"
    assert server.ask("real.shop") == "192.0.2.1"


def test_cluster_without_containers_completes_no_name(server):
    server.zone.hosts.set_own(NetworkedHost("n1", "10.0.0.1"))
    server.zone.hosts.clear()
    assert server.ask("web", "10.0.0.1") == "NXDOMAIN"


def test_domain_of_podman_is_not_forwarded(server):
    assert server.ask("web.dns.podman") == "NXDOMAIN"
    assert server.forwarded == []


def test_search_domain_serves_any_client_and_is_not_forwarded(server):
    assert server.ask("web.dns.discovery", STRANGER) == "10.1.0.1"
    assert server.ask("missing.dns.discovery") == "NXDOMAIN"
    assert server.forwarded == []


@pytest.mark.parametrize("name", ["web", "WEB.dns.discovery"])
@pytest.mark.parametrize(
    ("source", "neighbor", "other"), [("172.17.0.0/16", CONTAINER, "10.0.0.1"), (FROM_HOST, "10.0.0.1", CONTAINER)]
)
def test_project_name_is_denied_only_to_its_project(server, name, source, neighbor, other):
    server.zone.hosts.set_own(NetworkedHost("n1", "10.0.0.1", NETWORK, project_callers={"web": [source]}))
    for _ in range(3):
        assert server.ask(name, other) == "10.1.0.1"
        assert server.ask(name, MEMBER) == "10.1.0.1"
        assert server.ask(name, neighbor) == "NXDOMAIN"
    assert server.ask("web.default", neighbor) == "10.1.0.1"
    assert server.ask("web.default.svc.cluster.local", neighbor) == "10.1.0.1"
    assert server.forwarded == []


def test_project_name_of_another_host_fails_for_a_caller_on_that_host(server):
    server.zone.hosts.put("n2", NetworkedHost("n2", MEMBER, HostNetwork(project_names=("web",))))
    assert server.ask("web", MEMBER) == "SERVFAIL"
    assert server.ask("web.dns.discovery", MEMBER) == "SERVFAIL"
    assert server.ask("web.default", MEMBER) == "10.1.0.1"
