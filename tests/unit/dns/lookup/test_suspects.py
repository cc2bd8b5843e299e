"""Suspect instances in every form of DNS name."""

import random

import pytest
from msgspec.structs import replace

from discovery.base.model import DEFAULTS_SERVICE, Instance, Policy, Port, Service
from discovery.base.reserved_keys import catalog_names
from discovery.base.traffic.selection import Position, select
from discovery.cluster.feed import catalog_keys
from discovery.dns.lookup.resolver import Resolver
from discovery.dns.zone import service
from discovery.dns.zone.settings import DnsSettings
from harness.fakes.dns_case import ZONE, Registry, query_packet, responder
from harness.fakes.dns_selection import answer_shares

WEB = f"web.default.svc.{ZONE}"
HERE = DnsSettings(node="h0", consul_zone="consul")
QUERY = Instance(*catalog_keys.DNS_LOCATIONS[catalog_names.QUERIES], "q", (), hostname="q", meta=(("service", "web"),))
QUESTIONS = [
    f"{WEB} A",
    f"{WEB} AAAA",
    f"{WEB} SRV",
    f"{WEB} SVCB",
    f"_http._tcp.{WEB} SRV",
    f"v1._tag.{WEB} A",
    f"_http._tcp.v1._tag.{WEB} SRV",
    "web.service.consul A",
    "web.service.consul SRV",
    "v1.web.service.consul A",
    "_web._tcp.service.consul SRV",
    "web.service.http.port.consul A",
    "q.query.consul A",
    "q.query.consul SRV",
    "web.default.svc.clusterset.local A",
    "web.default.svc.clusterset.local SRV",
    "_http._tcp.web.default.svc.clusterset.local SRV",
]


def web(number, *marks, **fields):
    spec = Instance("default", "web", f"w{number}", (f"10.0.0.{number}", f"fd00::{number}"), (Port("http", 80),))
    return replace(spec, **{"tags": ("v1",), "host": f"h{number}", "marks": marks, **fields})


def serve(*items):
    with_sites = Service("default", "other", policy=Policy(failover=("*",)))
    server = responder(Registry().put(with_sites, *items), HERE)
    server.catalog.put_instance(QUERY)
    return server


def records(server, question=f"{WEB} A"):
    packet = query_packet(*question.split(), edns=4096)
    answers = answer_shares(server.handle_datagram, packet, 10) | answer_shares(server.handle_message, packet, 2)
    return {record for answer in answers for record in answer}


@pytest.fixture(autouse=True, params=["packed", "resident"])
def _form(request, monkeypatch):
    if request.param == "resident":
        monkeypatch.setattr(service, "PACKED_INSTANCES_MAX", 0)


@pytest.mark.parametrize("question", QUESTIONS)
def test_suspect_leaves_cached_answers_while_others_can_take_its_traffic(question):
    server = serve(web(1), web(2), web(3))
    everyone = records(server, question)
    others = records(serve(web(2), web(3)), question)
    assert others < everyone

    server.catalog.put_instance(web(1, "host"))
    assert records(server, question) == others

    server.catalog.put_service(Service(*DEFAULTS_SERVICE, min_healthy_ppm=700_000))
    assert records(server, question) == everyone

    server.catalog.put_service(Service("default", "web", min_healthy_ppm=0))
    assert records(server, question) == others

    server.catalog.put_instance(web(2, "port", doubt="queue"))
    assert records(server, question) == everyone

    server.catalog.put_instance(web(2))
    assert records(server, question) == others

    server.catalog.put_instance(web(1))
    assert records(server, question) == everyone


@pytest.mark.parametrize("question", QUESTIONS)
def test_closed_ports_stay_out_while_any_other_instance_remains(question):
    server = serve(web(1, "port"), web(2, "port"), web(3))
    assert records(server, question) == records(serve(web(3)), question)

    server.catalog.put_instance(web(2, "port", doubt="queue"))
    server.catalog.put_instance(web(3, "host"))
    assert records(server, question) == records(serve(web(2), web(3)), question)


def test_closed_canary_gives_up_its_share_unless_it_has_the_only_record_of_a_type():
    split = Service("default", "web", policy=Policy(split=(("v1", 5000), ("v2", 5000))))
    canary = web(2, "port", tags=("v2",))
    assert records(serve(split, web(1), canary)) == {"10.0.0.1"}

    server = serve(split, web(1, addresses=("10.0.0.1",)), replace(canary, addresses=("fd00::2",)))
    assert records(server, f"{WEB} AAAA") == {"fd00::2"}


def test_suspect_keeps_its_own_names():
    server = serve(web(1, "host"), web(2))

    assert records(server, f"w1.{WEB} A") == {"10.0.0.1"}
    assert records(server, "1.0.0.10.in-addr.arpa PTR") == {f"w1.{WEB}."}


def test_virtual_service_keeps_its_address():
    server = serve(Service("default", "web", "virtual", ("10.9.0.1",)), web(1, "host"), web(2))

    assert records(server) == {"10.9.0.1"}
    assert records(server, "web.service.consul A") == {"10.9.0.1"}
    assert records(server, f"v1._tag.{WEB} A") == {"10.0.0.2"}


@pytest.mark.parametrize("name", [WEB, "q.query.consul"])
@pytest.mark.parametrize("other", ["10.0.0.2", "web.example.com"])
def test_suspect_stays_in_a_family_that_no_other_instance_has(name, other):
    server = serve(web(1, "host"), web(2, addresses=(other,)))

    assert records(server, f"{name} AAAA") == {"fd00::1"}


def test_suspects_do_not_fail_over_to_another_site():
    failover = Service("default", "web", policy=Policy(failover=("west",)))
    server = serve(failover, web(1, "host"), web(2, namespace="default@west"))

    assert records(server) == {"10.0.0.1"}


def test_answer_with_a_suspect_comes_from_the_cache(monkeypatch):
    server = serve(web(1, "host"), web(2), web(3))
    packet = query_packet(WEB)
    before = answer_shares(server.handle_datagram, packet, 100)

    monkeypatch.delattr(service.ServiceRoster, "selector")

    assert answer_shares(server.handle_datagram, packet, 1000).keys() == before.keys()


@pytest.mark.parametrize(("is_stale", "count"), [(False, 1), (True, 2)])
def test_resolver_of_the_api_hides_suspects_unless_it_is_stale(is_stale, count):
    registry = Registry().put(web(1, "host"), web(2))
    resolver = Resolver(ZONE, HERE, lambda: registry, lambda: is_stale)

    assert len(resolver.query(WEB, "A")["answers"]) == count


@pytest.mark.parametrize("seed", range(6))
def test_answers_follow_the_rule_through_changes_overrides_and_cuts(seed):
    rng = random.Random(seed)
    policy = [None, Policy(use_priority=True), Policy(prefer=("host",))][seed % 3]
    server = serve(Service("default", "web", policy=policy))
    zone = server.catalog
    stored = {}
    overrides = {}
    is_stale = False
    for _ in range(100):
        spec = web(rng.randrange(1, 7), *rng.choice([(), (), ("host",)]), priority=rng.choice([0, 0, 0, 1]))
        key = ("default", "web", spec.id)
        match rng.randrange(8):
            case 0:
                zone.drop_instance(*key)
                stored.pop(key, None)
            case 1:
                is_stale = not is_stale
                zone.set_freshness(is_stale=is_stale, has_agent=True)
            case 2:
                overrides[key] = replace(spec, host="h0", marks=("port",))
                zone.override(key, overrides[key])
            case 3 | 4:
                overrides.pop(key, None)
                zone.end_override(key)
            case _:
                stored[key] = spec
                zone.put_instance(spec)
        replicated = {key: replace(spec, marks=()) for key, spec in stored.items()} if is_stale else stored
        groups = select((replicated | overrides).values(), policy, Position("h0")).members
        assert records(server) == {spec.addresses[0] for group in groups for spec in group}
