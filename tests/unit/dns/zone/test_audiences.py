"""DNS gives the callers of each host the addresses that are right for it, also from its cache."""

import random

import dnslib
import msgspec
import pytest
from msgspec.structs import replace

from discovery.base import limits
from discovery.base.model import Policy, Service
from discovery.base.reserved_keys.core_keys import NODES
from discovery.base.traffic.hosts import UNDELIVERED, HostNetwork
from discovery.cluster.feed import catalog_keys
from discovery.dns.lookup.resolver import Resolver
from discovery.dns.server.network_responder import NetworkResponder
from discovery.dns.zone import build, service
from discovery.dns.zone.settings import DnsSettings
from harness.fakes.container_hosts import DOCKER, container, host
from harness.fakes.dns_case import Registry, query_packet
from harness.scale import scaled

WEB = "web.default.svc.cluster.local"
SETTINGS = DnsSettings(node="h1", consul_zone="consul", udp_max=4096)
LOCAL, H2, STRANGER = "172.17.0.9", "10.0.0.2", "10.9.9.9"


class Worker:
    """The DNS worker of h1, in a cluster of two Docker hosts."""

    def __init__(self, *specs):
        self.registry = Registry().put(*specs)
        self.zone = self.registry.zone(SETTINGS)
        self.responder = NetworkResponder(SETTINGS, "")
        self.responder.install(self.zone)
        self.describe(host(1, DOCKER))
        self.describe(host(2, DOCKER))

    def describe(self, member):
        record = {"name": member.name, "address": member.address, "role": "node", "network": member.network}
        self.zone.put_instance(catalog_keys.dns_instance(NODES + member.name, msgspec.json.encode(record)))
        if member.name == "h1":
            self.zone.override(catalog_keys.OWN_HOST, catalog_keys.own_host_instance(member))

    def reply(self, client, name=WEB, rtype="A"):
        [(reply, _)] = self.responder.serve([(query_packet(name, rtype, edns=4096), (client, 53))])
        return dnslib.DNSRecord.parse(reply)

    def addresses(self, client, name=WEB):
        return sorted(str(record.rdata) for record in self.reply(client, name).rr)


@pytest.mark.parametrize("name", [WEB, "web.service.consul"])
def test_each_host_gets_its_own_replica(name):
    worker = Worker(container("a", "h1", "172.17.0.2"), container("b", "h2", "172.17.0.3"))
    for _ in range(3):
        assert worker.addresses(LOCAL, name) == ["172.17.0.2"]
        assert worker.addresses(H2, name) == ["172.17.0.3"]
        assert worker.addresses(STRANGER, name) == ["172.17.0.2", "172.17.0.3"]


def test_name_exists_without_records_if_all_instances_are_withheld():
    reply = Worker(container("a", "h1", "172.17.0.2")).reply(H2)
    assert reply.header.rcode == dnslib.RCODE.NOERROR
    assert reply.rr == []


def test_srv_target_has_the_published_address():
    worker = Worker(container("a", "h1", "172.17.0.2", published="10.0.0.1"))
    reply = worker.reply(H2, f"_http._tcp.{WEB}", "SRV")
    assert str(reply.ar[0].rdata) == "10.0.0.1"
    assert worker.addresses(H2, str(reply.rr[0].rdata.target)) == ["10.0.0.1"]


def test_new_bridge_ends_a_cached_answer():
    worker = Worker(container("a", "h2", "172.18.0.2"))
    assert worker.addresses(LOCAL) == ["172.18.0.2"]
    worker.describe(host(1, DOCKER, "172.18.0.0/16"))
    assert worker.addresses(LOCAL) == []


def test_caller_on_another_host_gets_the_instances_of_that_host():
    nearest = Service("default", "web", policy=Policy(prefer=("host",)))
    worker = Worker(nearest, container("a", "h1", "10.0.0.1"), container("b", "h2", "10.0.0.2"))
    assert worker.addresses(H2) == ["10.0.0.2"]
    assert worker.addresses(STRANGER) == ["10.0.0.1"]


def change_something(worker, rng):
    id = rng.choice("abcd")
    namespace = rng.choice(["default", "default", "default", "default@east"])
    match rng.randrange(7):
        case 0 | 1 | 2:
            meta = rng.choice([{}, {"published": "10.0.0.7"}, {"cluster_address": "10.210.1.2"}])
            address = rng.choice(["172.17.0.2", "172.18.0.2", "127.0.0.1", "10.5.0.1"])
            spec = container(id, rng.choice(["h1", "h2"]), address, host_address="10.5.0.9", **meta)
            spec = replace(spec, namespace=namespace, status=rng.choice(["ready", "ready", "not_ready"]), tags=("v1",))
            worker.registry.put(spec)
            worker.zone.put_instance(spec)
        case 3 | 4:
            worker.registry.specs.pop((namespace, "web", id), None)
            worker.zone.drop_instance(namespace, "web", id)
        case 5:
            policy = rng.choice([None, Policy(prefer=("host",)), Policy(failover=("east",))])
            settings = Service("default", "web", publish_not_ready=rng.random() < 0.5, policy=policy)
            worker.registry.put(settings)
            worker.zone.put_service(settings)
        case 6:
            bridges = rng.choice([[DOCKER], [DOCKER, "172.18.0.0/16"]])
            worker.describe(host(rng.choice([1, 2]), *bridges, has_overlay=rng.random() < 0.3))


QUESTIONS = [
    (WEB, "A"),
    (f"a.{WEB}", "A"),
    (f"v1._tag.{WEB}", "A"),
    (f"_http._tcp.{WEB}", "SRV"),
    ("web.service.consul", "A"),
    ("web.default.svc.clusterset.local", "A"),
]


@pytest.mark.parametrize("seed", range(scaled(3, 40)))
@pytest.mark.parametrize("form", ["packed", "resident", "over the limit"])
def test_cached_answers_equal_fresh_ones_after_any_change(seed, form, monkeypatch):
    if form == "resident":
        monkeypatch.setattr(service, "PACKED_INSTANCES_MAX", 1)
        monkeypatch.setattr(build, "AT_ONCE_MAX", 1)
    elif form == "over the limit":
        monkeypatch.setattr(limits, "DNS_AUDIENCE_INSTANCES_MAX", 8)
    rng = random.Random(seed)
    worker = Worker()
    resolver = Resolver("cluster.local", SETTINGS, lambda: worker.registry, lambda: False, hosts=worker.zone.hosts)
    for _ in range(40):
        origin = worker.zone.origin
        change_something(worker, rng)
        if worker.zone.origin is not origin:
            worker.responder.install(worker.zone)
        for client in rng.sample([LOCAL, H2, STRANGER], 2):
            for name, rtype in QUESTIONS:
                fresh = resolver.query(name, rtype, client)
                cached = worker.reply(client, name, rtype)
                assert dnslib.RCODE[cached.header.rcode] == fresh["rcode"], name
                assert {str(record.rdata) for record in cached.rr} == {each["data"] for each in fresh["answers"]}, name


@pytest.mark.parametrize("name", [WEB, f"a.{WEB}", "web.service.consul"])
@pytest.mark.parametrize("has_containers", [False, True])
def test_undelivered_instance_is_served_only_to_its_own_host(name, has_containers):
    worker, spec = Worker(), container("a", "h1", "10.0.0.1")
    if not has_containers:
        for number in (1, 2):
            worker.describe(replace(host(number), network=HostNetwork()))

    worker.zone.override(("default", "web", "a"), replace(spec, meta=(*spec.meta, UNDELIVERED)))
    for _ in range(3):
        assert worker.addresses("127.0.0.1", name) == ["10.0.0.1"]
        assert worker.addresses(H2, name) == []
        assert worker.addresses(STRANGER, name) == []
        assert worker.reply(H2, "1.0.0.10.in-addr.arpa", "PTR").rr == []

    worker.zone.put_instance(spec)
    worker.zone.end_override(("default", "web", "a"))
    assert worker.addresses(H2, name) == ["10.0.0.1"]


def declare(worker, spec):
    worker.zone.override((spec.namespace, spec.service, spec.id), replace(spec, meta=(*spec.meta, UNDELIVERED)))


@pytest.mark.parametrize("name", [WEB, f"a.{WEB}", "web.service.consul"])
def test_undelivered_service_has_no_name_for_other_hosts(name):
    worker, spec = Worker(), container("a", "h1", "10.0.0.1")
    declare(worker, spec)
    declare(worker, replace(spec, service="db"))  # it keeps the audiences apart after the delivery
    for _ in range(3):
        assert worker.reply(H2, name).header.rcode == dnslib.RCODE.NXDOMAIN
        assert worker.addresses(LOCAL, name) == ["10.0.0.1"]

    worker.zone.put_instance(spec)
    worker.zone.end_override(("default", "web", "a"))

    assert worker.addresses(H2, name) == ["10.0.0.1"]


@pytest.mark.parametrize("id", ["a", "b"], ids=["moved", "added"])
def test_undelivered_instance_leaves_other_hosts_the_committed_name(id):
    worker = Worker(container("a", "h1", "172.17.0.2"))

    declare(worker, container(id, "h1", "172.17.0.3"))

    assert worker.reply(H2).header.rcode == dnslib.RCODE.NOERROR


def test_undelivered_instance_leaves_other_hosts_the_committed_ptr_of_its_address():
    worker = Worker(container("a", "h1", "10.0.0.1"))

    declare(worker, container("b", "h1", "10.0.0.1"))

    reply = worker.reply(H2, "1.0.0.10.in-addr.arpa", "PTR")
    assert [str(record.rdata) for record in reply.rr] == [f"a.{WEB}."]
