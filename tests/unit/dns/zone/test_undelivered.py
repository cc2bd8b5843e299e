"""Other hosts get the committed records while this host serves undelivered ones to its own callers."""

import random

import pytest
from msgspec.structs import replace

from discovery.dns.zone import service
from harness.fakes.container_hosts import container
from harness.fakes.dns_case import instance
from harness.scale import scaled
from tests.unit.dns.zone.test_audiences import H2, LOCAL, STRANGER, Worker, declare

ADDRESSES = {"a": "10.1.0.1", "b": "10.2.0.1", "c": "fd00::1"}
DOMAIN = "shop.svc.cluster.local"
QUESTIONS = [
    (DOMAIN, "A"),
    (f"web.{DOMAIN}", "A"),
    (f"a.web.{DOMAIN}", "A"),
    (f"_http._tcp.web.{DOMAIN}", "SRV"),
    (f"a._http._tcp.web.{DOMAIN}", "TXT"),
    (f"_tcp.{DOMAIN}", "PTR"),
    (f"_http._tcp.{DOMAIN}", "PTR"),
    (f"_services._dns-sd._udp.{DOMAIN}", "PTR"),
    ("1.0.1.10.in-addr.arpa", "PTR"),
    ("1.10.in-addr.arpa", "PTR"),
    ("0.2.10.in-addr.arpa", "PTR"),
    ("0.0.d.f.ip6.arpa", "PTR"),
]


def response(worker, client, question):
    reply = worker.reply(client, *question)
    return reply.header.rcode, sorted(str(record.rdata) for record in reply.rr)


def random_instance(rng):
    id = rng.choice("abc")
    spec = instance("db" if id == "c" else "web", id, ADDRESSES[id], ports={rng.choice(["http", "grpc"]): 80})
    return replace(spec, namespace="shop", hostname=rng.choice([None, "other"]))


@pytest.mark.parametrize("is_packed", [True, False])
@pytest.mark.parametrize("seed", range(scaled(5, 100)))
def test_undelivered_registrations_change_no_response_to_other_hosts(seed, is_packed, monkeypatch):
    if not is_packed:
        monkeypatch.setattr(service, "PACKED_INSTANCES_MAX", 0)
    rng = random.Random(seed)
    worker, plain = Worker(), Worker()
    client = rng.choice([H2, STRANGER])
    for _ in range(16):
        spec = random_instance(rng)
        key = (spec.namespace, spec.service, spec.id)
        step = rng.choice(["declare", "declare", "end", "ready", "ready", "not_ready", "drop"])
        if step == "declare":
            declare(worker, spec)
        elif step == "end":
            worker.zone.end_override(key)
        elif step == "drop":
            worker.zone.drop_instance(*key)
            plain.zone.drop_instance(*key)
        else:
            worker.zone.put_instance(replace(spec, status=step))
            plain.zone.put_instance(replace(spec, status=step))

        for question in QUESTIONS:
            assert response(worker, client, question) == response(plain, client, question), question


@pytest.mark.parametrize(
    ("change", "expected"),
    [({"tags": ("new",)}, ["10.0.0.1"]), ({"addresses": ("10.0.0.7",)}, []), ({"status": "not_ready"}, [])],
)
def test_other_hosts_get_the_committed_address_while_it_serves(change, expected):
    spec = instance("web", "a", "10.0.0.1")
    worker = Worker(spec)

    declare(worker, replace(spec, **change))

    assert worker.addresses(H2) == expected


def test_container_that_moved_on_its_bridge_keeps_its_published_address():
    worker = Worker(container("a", "h1", "172.17.0.2", published="10.0.0.1"))

    declare(worker, container("a", "h1", "172.17.0.3", published="10.0.0.1"))

    assert worker.addresses(H2) == ["10.0.0.1"]
    assert worker.addresses(LOCAL) == ["172.17.0.3"]


def test_remaining_address_stays_on_its_network():
    spec = replace(instance("web", "a", "10.0.0.1"), addresses=("10.0.0.1", "10.1.0.1"), networks=(None, "back"))
    moved = replace(spec, addresses=("10.0.0.7", "10.1.0.1"))
    worker = Worker(spec)
    declare(worker, moved)

    seen = worker.zone.undelivered.seen_from(None, moved)

    assert seen.addresses == ("10.1.0.1",)
    assert seen.networks == ("back",)
