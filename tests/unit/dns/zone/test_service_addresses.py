"""Which callers get a service address from DNS, also from its caches, and which wait for it."""

import dnslib
import msgspec
import pytest
from msgspec.structs import replace

from discovery.base import limits
from discovery.base.model import Policy, Service
from discovery.base.reserved_keys import service_addresses
from discovery.base.reserved_keys.core_keys import NODES
from discovery.base.reserved_keys.service_addresses import AddressRecord
from discovery.base.traffic.hosts import AddressState
from discovery.cluster.feed import catalog_keys
from discovery.dns.forward import handler
from discovery.dns.server.deferred import DeferringServer, IndexWaiter
from discovery.dns.server.network_responder import NetworkResponder
from discovery.dns.zone.service_addresses import ELSEWHERE_WAIT_S, WAIT_S_MAX
from discovery.dns.zone.settings import DnsSettings
from harness.fakes.container_hosts import DOCKER, container, host
from harness.fakes.dns_case import Registry, query_packet

WEB = "web.default.svc.cluster.local"
ADDRESS, A, B = "10.210.255.1", "10.210.2.2", "10.210.3.2"
SETTINGS = DnsSettings(node="h1", consul_zone="consul", forward=("192.0.2.53",), subnets_host="h1")
LOCAL, H2, WITHOUT_ADDRESSES, STRANGER = "172.17.0.9", "10.0.0.2", "10.0.0.3", "10.9.9.9"
KEY = service_addresses.key("default", "web")
WAITS = "waits"


def web(id, host, address, **fields):
    return replace(container(id, host, "172.17.0.2", cluster_address=address, cluster_ports="80/tcp"), **fields)


class Worker:
    """The DNS worker of h1, without sockets. h1 and h2 balance service addresses, and h3 has only the overlay."""

    def __init__(self, monkeypatch):
        monkeypatch.setattr(handler, "SocketTransport", lambda *_: self)
        self.now = 0.0
        self.late = []
        self.zone = Registry().zone(SETTINGS)
        self.responder = NetworkResponder(SETTINGS, "")
        self.responder.install(self.zone)
        forwarding = handler.ForwardHandler(None, self.responder, self.zone.origin, [], lambda: 0.0, lambda: self.zone)
        self.waiter = IndexWaiter(self.responder, forwarding, lambda: self.now)
        self.server = DeferringServer(self.waiter)
        self.server.sock = self
        for number in (1, 2, 3):
            member = host(number, DOCKER, has_overlay=True, has_service_addresses=number < 3)
            record = {"name": member.name, "address": member.address, "role": "node", "network": member.network}
            self.zone.put_instance(catalog_keys.dns_instance(NODES + member.name, msgspec.json.encode(record)))
        self.describe()

    def describe(self, silent_peers=(), **state):
        own = host(1, DOCKER, has_overlay=True, has_service_addresses=True, silent_peers=silent_peers)
        own = replace(own, service_addresses=AddressState(**{"is_default": True, **state}))
        self.zone.override(catalog_keys.OWN_HOST, catalog_keys.own_host_instance(own))

    def allocate(self, **fields):
        self.zone.put_instance(catalog_keys.dns_instance(KEY, msgspec.json.encode(AddressRecord(ADDRESS, 5, **fields))))

    def run(self, seconds=0.05):
        """Let time pass, and return the responses to the queries that have waited."""
        self.zone.service_addresses.tick(self.now)
        self.now += seconds
        self.zone.service_addresses.tick(self.now)
        self.waiter.work()
        late, self.late = self.late, []
        return late

    def start(self, attempt):
        return False  # there is no upstream

    def fileno(self):
        return 0

    def sendto(self, reply, sender):
        self.late.append(content(reply))

    def ask(self, client=LOCAL, name=WEB, rtype="A"):
        replies = self.server.serve([(query_packet(name, rtype, rd=True), (client, 5353))])
        return content(replies[0][0]) if replies else WAITS

    def answer(self, *arguments):
        """Like `ask`, often enough to fill every cache."""
        answers = [self.ask(*arguments) for _ in range(4)]
        assert answers == answers[:1] * 4
        return answers[0]


def content(reply):
    message = dnslib.DNSRecord.parse(reply)
    return sorted(str(record.rdata) for record in message.rr) or dnslib.RCODE[message.header.rcode]


@pytest.fixture
def worker(monkeypatch):
    return Worker(monkeypatch)


@pytest.fixture
def installed(worker):
    """The worker with two instances of `web`, and its address."""
    worker.zone.put_instance(web("a", "h2", A, tags=("v1",)))
    worker.zone.put_instance(web("b", "h3", B))
    worker.allocate()
    worker.describe(installed_revision=5)
    worker.run(WAIT_S_MAX)
    return worker


def test_only_callers_on_a_balancing_host_get_the_address(installed):
    assert installed.answer(LOCAL) == [ADDRESS]
    assert installed.answer(LOCAL, "web") == [ADDRESS]
    assert installed.answer(H2) == [ADDRESS]
    assert installed.answer(WITHOUT_ADDRESSES) == [A, B]
    assert installed.answer(STRANGER) == ["172.17.0.2"]


def test_caller_on_a_host_whose_daemon_is_down_gets_the_instances(installed):
    assert installed.answer(H2) == [ADDRESS]

    installed.describe(installed_revision=5, failed_hosts=("h2",))

    assert installed.answer(H2) == [A, B]


def test_other_names_and_types_list_the_instances(installed):
    assert len(installed.answer(LOCAL, WEB, "SRV")) == 2
    assert installed.answer(LOCAL, f"a.{WEB}") == [A]
    assert installed.answer(LOCAL, f"v1._tag.{WEB}") == [A]
    assert installed.answer(LOCAL, "web.service.consul") == [A, B]
    assert installed.answer(LOCAL, WEB, "AAAA") == "NOERROR"


def test_alias_gets_the_address(installed):
    installed.zone.put_service(Service("default", "web", aliases=("www.cluster.local",)))

    assert installed.answer(LOCAL, "www.cluster.local") == [ADDRESS]


def test_empty_service_keeps_its_name_only_for_callers_that_get_the_address(installed):
    installed.zone.drop_instance("default", "web", "a")
    installed.zone.drop_instance("default", "web", "b")

    assert installed.answer(LOCAL, "absent.default.svc.cluster.local") == "NXDOMAIN"
    assert installed.answer(STRANGER) == "NXDOMAIN"
    assert installed.answer(LOCAL) == [ADDRESS]
    assert installed.answer(LOCAL, "web") == [ADDRESS]
    assert installed.answer(LOCAL, WEB, "SRV") == "NOERROR"
    assert installed.answer(LOCAL, "default.svc.cluster.local") == "NOERROR"
    assert installed.answer(STRANGER, "default.svc.cluster.local") == "NXDOMAIN"


def test_declared_service_ends_a_cached_denial(worker):
    worker.zone.put_instance(web("a", "h2", A, service="other"))
    for _ in range(20):
        assert worker.answer() == "NXDOMAIN"

    worker.allocate()
    worker.describe(installed_revision=5)

    assert worker.answer() == [ADDRESS]


def test_obstacle_and_release_end_the_cached_address(installed):
    assert installed.answer() == [ADDRESS]
    installed.allocate(obstacle="off")
    assert installed.answer() == [A, B]

    installed.allocate()
    assert installed.answer() == [ADDRESS]

    installed.zone.drop_instance(*catalog_keys.DNS_LOCATIONS[service_addresses.PREFIX], KEY)
    installed.run(WAIT_S_MAX)
    assert installed.answer() == [A, B]


@pytest.mark.parametrize("name", [WEB, "web"])
def test_lookup_waits_until_the_address_of_a_new_service_is_installed(worker, name):
    worker.zone.put_instance(web("a", "h2", A))
    assert worker.ask(LOCAL, name) == WAITS
    assert worker.ask(WITHOUT_ADDRESSES, name) == [A]
    assert worker.run() == []

    worker.allocate()
    assert worker.run() == []

    worker.describe(installed_revision=5)
    assert worker.run() == [[ADDRESS]]


def test_lookup_waits_for_an_address_that_came_with_a_full_sync(worker):
    worker.zone.end_override(catalog_keys.OWN_HOST)
    worker.zone.put_instance(web("a", "h2", A))
    worker.allocate()
    worker.run(WAIT_S_MAX)

    worker.describe()
    assert worker.ask() == WAITS

    worker.describe(installed_revision=5)
    assert worker.run() == [[ADDRESS]]


def test_lookup_from_another_host_waits_for_that_host_to_install_the_address(worker):
    worker.zone.put_instance(web("a", "h2", A))
    worker.allocate()

    assert worker.ask(H2) == WAITS
    assert worker.run(ELSEWHERE_WAIT_S) == [[ADDRESS]]


@pytest.mark.parametrize("is_allocated", [False, True])
def test_lookup_gets_the_instances_if_the_address_does_not_come(worker, is_allocated):
    worker.zone.put_instance(web("a", "h2", A))
    if is_allocated:
        worker.allocate()
    assert worker.ask() == WAITS

    assert worker.run(WAIT_S_MAX) == [[A]]
    assert worker.answer() == [A]

    worker.allocate()
    worker.run(WAIT_S_MAX)
    assert worker.answer() == [A]
    worker.describe(installed_revision=5)
    assert worker.answer() == [ADDRESS]


def test_lookup_does_not_wait_for_a_service_that_gets_no_address(worker):
    worker.zone.put_instance(web("a", "h1", A, service="portless", meta=(), ports=()))
    worker.zone.put_service(Service("default", "web", service_address=False))
    worker.zone.put_instance(web("a", "h2", A))

    assert worker.ask(LOCAL, "portless") == ["172.17.0.2"]
    assert worker.ask() == [A]


def test_only_so_many_lookups_wait(worker, monkeypatch):
    monkeypatch.setattr(limits, "DNS_WAITING_QUERIES_MAX", 2)
    worker.zone.put_instance(web("a", "h2", A))

    assert [worker.ask() for _ in range(3)] == [WAITS, WAITS, [A]]


def test_containers_behind_a_silent_tunnel_are_left_out_for_its_callers_only(installed):
    installed.allocate(obstacle="off")
    assert installed.answer() == [A, B]

    installed.describe(silent_peers=("h2",))
    assert installed.answer() == [B]
    assert installed.answer(H2) == [A, B]

    installed.describe(silent_peers=("h2", "h3"))
    assert installed.answer() == [A, B]


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        (Service("default", "web", policy=Policy(use_priority=True)), [A]),
        (Service("default", "web", min_healthy_ppm=1_000_000), [A, B]),
        (Service("system", "defaults", min_healthy_ppm=1_000_000), [A, B]),
    ],
)
def test_silent_tunnel_is_subject_to_the_limits_of_suspects(installed, settings, expected):
    installed.allocate(obstacle="off")
    installed.describe(silent_peers=("h2",))
    assert installed.answer() == [B]

    installed.zone.put_instance(web("b", "h3", B, priority=int(settings.policy is not None)))
    installed.zone.put_service(settings)

    assert installed.answer() == expected
