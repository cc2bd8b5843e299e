"""Who reaches a container of a private project, with the real rules. The hosts have a firewall like Docker's."""

import socket
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from msgspec.structs import replace

from discovery.base.traffic import projects
from discovery.base.traffic.balancing import ANY_PORT
from discovery.base.traffic.projects import CallerGroup, GroupAddress, Opening, PrivateContainer
from discovery.containers.model.overlay_files import Backend, BalancedService, Services
from discovery.containers.network.model.access import plan_access
from discovery.containers.network.model.calls import Call
from discovery.containers.network.model.services import Planner
from discovery.containers.network.model.targets import Attachment, Caller
from harness.containers.bridges import DROPPED, REFUSED, SILENCE_S, TIMEOUT_S
from harness.containers.overlay_site import WEB, overlay_site, target

SERVICE = "10.210.255.1"
BACK = CallerGroup("shop", ("shop_back",))
FRONT = CallerGroup("shop", ("shop_front",))
BLOG = CallerGroup("blog", ("shop_back",))  # it has joined a network of shop
EXPOSED, UNEXPOSED = 80, 81
PATIENCE_S = 120  # TCP gives up after 127 s; under emulation, applying the rules takes over 10 s
PRIVATE = PrivateContainer("web", BACK)


class Projects:
    """The container `web` of the site is in the project shop. Both hosts have private projects."""

    def __init__(self, site):
        self.site = site
        self.hosts = (site.here, site.there)
        self.callers = {site.here: {Caller("br0", "172.17.0.2"): BACK}, site.there: {}}
        self.target = target(instances=(("shop", "web", "a"),), private=PRIVATE)
        self.openings = ()
        for number, host in enumerate(self.hosts):
            groups = [GroupAddress(f"10.210.{number}.{100 + n}", each) for n, each in enumerate((BACK, FRONT, BLOG))]
            host.member = replace(host.member, has_private_projects=True, group_addresses=tuple(groups))

    def start(self, host, group, bridge="br1"):
        """Start a container, which its host identifies at the next `apply`."""
        subnet = "172.17.0" if bridge == "br0" else "172.18.0"
        address = f"{subnet}.{10 + len(self.callers[host])}"
        self.callers[host][Caller(bridge, address)] = group
        return host.start(f"{group} on {host.name} {bridge}", bridge, address)

    def apply(self, *hosts):
        for host in hosts or self.hosts:
            peers = tuple(other.member for other in self.hosts if other is not host)
            tunnel = replace(host.plan.tunnel, peers=peers)
            targets = {WEB: self.target} if host is self.site.here else {}
            service = BalancedService("shop", "web", {ANY_PORT: (Backend(WEB, 1, "a"),)})
            wanted = Services(confirmed_s=time.time(), by_address={SERVICE: service})
            rules, balancing = Planner().plan(wanted, tunnel, host.observe(), targets, (), time.time())
            access = plan_access(host.member, peers, targets.values(), self.callers[host], self.openings)
            host.apply(tunnel=tunnel, targets=targets, services=rules, balancing=balancing, access=access)
            assert host.kernel.service_error == ""


@pytest.fixture
def shop(require_root, require_tool):
    with overlay_site(require_tool) as site:
        yield Projects(site)


def source_seen(caller, server, address):
    listener = server.open_socket(socket.SOCK_STREAM)
    with listener, caller.open_socket(socket.SOCK_STREAM) as client:
        listener.bind(("", 0))
        listener.listen()
        client.settimeout(TIMEOUT_S)
        client.connect((address, listener.getsockname()[1]))
        accepted, (source, _) = listener.accept()
        accepted.close()
        return source


@pytest.mark.parametrize("br_netfilter", [0, 1])
def test_kernel_agrees_with_the_rule_and_refuses_at_once(shop, br_netfilter):
    site = shop.site
    callers = {site.there: None}
    for host, bridge in ((site.here, "br0"), (site.here, "br1"), (site.there, "br1")):
        host.set_sysctl("bridge/bridge-nf-call-iptables", br_netfilter)
        for group in (BACK, FRONT, BLOG, None):
            callers[shop.start(host, group, bridge)] = group
    variants = [
        (PRIVATE, ()),
        (replace(PRIVATE, open_ports=("80/tcp",)), ()),
        (replace(PRIVATE, open_to=("blog",)), ()),
        (PRIVATE, (Opening("web.shop", "*"),)),
        (PRIVATE, (Opening("db.shop", "*"), Opening("*", "shop"))),
    ]

    for private, shop.openings in variants:
        shop.target = replace(shop.target, private=private)
        shop.apply()
        for caller, group in callers.items():
            for address in (WEB, SERVICE):
                for port in (EXPOSED, UNEXPOSED):
                    verdict = projects.decide(group, private, f"{port}/tcp", shop.openings)
                    expected = "web" if verdict in projects.ALLOWING else REFUSED
                    assert caller.call(address, port) == expected, (caller.name, address, port, verdict)


@pytest.mark.parametrize("br_netfilter", [0, 1])
def test_only_members_call_a_last_resort(shop, br_netfilter):
    shop.target = replace(shop.target, private=replace(PRIVATE, open_ports=("80/tcp", "80/udp")))
    callers = {host: (shop.start(host, BACK), shop.start(host, BLOG, "br0")) for host in shop.hosts}
    shop.apply()

    for host, (member, stranger) in callers.items():
        host.set_sysctl("bridge/bridge-nf-call-iptables", br_netfilter)
        members = frozenset(caller for caller, group in shop.callers[host].items() if group == BACK)
        host.apply(last_resorts={SERVICE: members})

        assert member.call(SERVICE) == member.send(SERVICE) == "web"
        assert stranger.call(SERVICE) == host.call(SERVICE) == REFUSED
        received = len(shop.site.web.datagrams)
        stranger.open_socket(socket.SOCK_DGRAM).sendto(b"stranger", (SERVICE, 80))
        assert member.send(SERVICE) == "web"
        assert b"stranger" not in shop.site.web.datagrams[received:]
        assert stranger.call(WEB) == "web"


@pytest.mark.parametrize("br_netfilter", [0, 1])
def test_service_address_answers_ping_while_it_has_slots(shop, br_netfilter):
    there = shop.site.there
    there.set_sysctl("bridge/bridge-nf-call-iptables", br_netfilter)
    callers = [there, shop.start(there, BACK), shop.start(there, None)]
    shop.apply()

    def is_answered(caller):
        caller.set_sysctl("ipv4/ping_group_range", "0 0")
        with caller.inside(), socket.socket(socket.AF_INET, socket.SOCK_DGRAM, socket.IPPROTO_ICMP) as sock:
            sock.settimeout(SILENCE_S)
            try:
                sock.sendto(b"\x08" + bytes(7), (SERVICE, 0))
                return sock.recvfrom(64)[1][0] == SERVICE
            except OSError:
                return False

    assert all(map(is_answered, callers))
    there.apply(balancing=replace(there.plan.balancing, slots={SERVICE: {}}))
    assert not any(map(is_answered, callers))


@pytest.mark.parametrize("br_netfilter", [0, 1])
def test_stand_in_gets_the_queries_with_the_source_of_the_callers_group(shop, br_netfilter):
    here, there = shop.hosts
    there.set_sysctl("bridge/bridge-nf-call-iptables", br_netfilter)
    there.shell("iptables -A FORWARD -i br+ -j ACCEPT; iptables -A FORWARD -m state --state ESTABLISHED -j ACCEPT")
    member, outsider = shop.start(there, BACK), shop.start(there, None)
    shop.apply()
    servers = {host: host.keep(host.open_socket(socket.SOCK_DGRAM)) for host in shop.hosts}
    for host, server in servers.items():
        server.bind((host.member.address, 53))
        server.settimeout(TIMEOUT_S)
    clients = {caller: caller.keep(caller.open_socket(socket.SOCK_DGRAM)) for caller in (member, outsider, there)}

    def source_at(host, caller):
        client = clients[caller]  # it keeps its socket, as nginx does
        client.settimeout(TIMEOUT_S)
        client.sendto(b"query", (there.member.address, 53))
        _, source = servers[host].recvfrom(64)
        servers[host].sendto(b"response", source)
        assert client.recvfrom(64) == (b"response", (there.member.address, 53))
        return source[0]

    assert source_at(there, member).startswith("172.18.")
    there.apply(stand_in="10.210.0.1")
    assert [source_at(here, caller) for caller in clients] == ["10.210.1.100", "10.210.1.1", "10.210.1.255"]
    assert member.call("10.210.0.1", 80) == REFUSED
    there.apply(stand_in=here.member.address)
    assert {source_at(here, caller) for caller in clients} == {there.member.address}
    there.apply(stand_in="")
    assert source_at(there, member).startswith("172.18.")


def test_next_owner_of_a_bridge_address_gets_no_gossip_for_the_last_one(shop):
    here, there = shop.hosts
    peer_address = "10.210.1.2"
    here.member = replace(here.member, group_addresses=(*here.member.group_addresses, GroupAddress(WEB, BACK)))
    shop.apply()
    first = Caller("br0", "172.17.0.2")
    here.apply(access=replace(here.plan.access, sources={first: WEB}))
    there.apply(
        targets={peer_address: target(private=PRIVATE)},
        access=replace(
            there.plan.access,
            remote={WEB: frozenset({"172.17.0.2"})},
            sources={first: peer_address},
            local={first: frozenset()},
        ),
    )
    here.apply(access=replace(here.plan.access, remote={peer_address: frozenset({"172.17.0.2", "172.17.0.9"})}))
    successor = here.start("successor", "br0", "172.17.0.9")
    old, peer, new = (
        each.keep(each.open_socket(socket.SOCK_DGRAM)) for each in (shop.site.web, shop.site.remote, successor)
    )
    for sock in (old, peer, new):
        sock.bind(("", 7946))
        sock.settimeout(TIMEOUT_S)
    old.sendto(b"hello", (peer_address, 7946))
    assert peer.recvfrom(64)[1] == (WEB, 7946)

    access = replace(here.plan.access, local={}, sources={})
    here.apply(targets={WEB: target("172.17.0.9", private=PRIVATE)}, access=access)
    peer.sendto(b"gossip", (WEB, 7946))

    assert new.recv(64) == b"gossip"


@pytest.mark.parametrize("br_netfilter", [0, 1])
def test_callers_host_alone_counts_each_call_and_each_refusal(shop, br_netfilter):
    callers = {}
    for host in shop.hosts:
        host.set_sysctl("bridge/bridge-nf-call-iptables", br_netfilter)
        callers[host] = shop.start(host, BACK, "br0"), shop.start(host, BLOG, "br0")
    shop.apply()

    for host, (member, stranger) in callers.items():
        own, other = [each.address for each in shop.callers[host]][-2:]
        gateway = f"10.210.{shop.hosts.index(host)}.1"
        assert [member.call(SERVICE) for _ in range(5)] == ["web"] * 5
        assert member.send(WEB) == "web"
        assert [member.call(SERVICE, 99), member.call(SERVICE, 99), stranger.call(SERVICE)] == [REFUSED] * 3
        assert host.call(SERVICE, 99) == host.call("10.210.255.9") == REFUSED

        refused = {
            Call(own, SERVICE, "99/tcp"): 2,
            Call(other, SERVICE, "80/tcp"): 1,
            Call(gateway, SERVICE, "99/tcp"): 1,
            Call(gateway, "10.210.255.9", "80/tcp"): 1,
        }
        allowed = {Call(own, SERVICE, "80/tcp"): 5, Call(own, WEB, "80/udp"): 1}
        with host.inside():
            assert not host.kernel.poll()
            assert host.kernel.has_new_calls
            assert host.kernel.read_calls() == (allowed | refused, refused)
        for each in shop.hosts:
            with each.inside():
                assert each.kernel.read_calls() == ({}, {})


def test_calls_are_counted_through_a_replacement_of_the_rules(shop):
    there = shop.site.there
    member = shop.start(there, BACK)
    shop.apply()
    assert member.call(SERVICE) == "web"

    there.apply(tunnel=replace(there.plan.tunnel, mss=1000))
    assert member.call(SERVICE) == "web"

    with there.inside():
        connections, _ = there.kernel.read_calls()
    assert list(connections.values()) == [2]
    there.shell("nft delete table ip discovery_calls")
    assert there.poll()
    there.apply()
    assert not there.poll()


def test_udp_follows_the_same_rule(shop):
    members = [shop.start(host, BACK) for host in shop.hosts]
    strangers = [shop.start(host, BLOG) for host in shop.hosts]
    shop.apply()

    for member in members:
        assert member.send(SERVICE, UNEXPOSED) == "web", member.name
    for stranger in strangers:
        assert stranger.send(SERVICE, EXPOSED) == REFUSED, stranger.name


def test_own_host_and_the_container_itself_reach_every_port(shop):
    shop.apply()

    for address in (WEB, SERVICE):
        assert shop.site.here.call(address, UNEXPOSED) == "web"
        assert shop.site.web.call(address, UNEXPOSED) == "web"


@pytest.mark.parametrize("host", ["here", "there"])
def test_call_of_a_new_container_waits_until_its_host_has_identified_it(shop, host):
    shop.apply()
    member = shop.start(getattr(shop.site, host), BACK)
    assert member.call(SERVICE, UNEXPOSED, SILENCE_S) == DROPPED

    with ThreadPoolExecutor() as pool:
        call = pool.submit(member.call, SERVICE, UNEXPOSED, PATIENCE_S)
        time.sleep(SILENCE_S)  # its first packet is lost
        shop.apply()

        assert call.result() == "web"


@pytest.mark.parametrize("host", ["here", "there"])
def test_next_owner_of_a_bridge_address_does_not_inherit_access(shop, host):
    host = getattr(shop.site, host)
    shop.callers[host][Caller("br1", "172.18.0.50")] = BACK  # a member that has died unnoticed
    shop.apply()

    successor = host.start("successor", "br1", "172.18.0.50")

    assert successor.call(WEB, UNEXPOSED, SILENCE_S) == DROPPED


def test_members_address_on_another_bridge_gives_no_access(shop):
    here = shop.site.here
    here.shell("sysctl -qw net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.br1.rp_filter=0")
    stranger = shop.start(here, BLOG)
    stranger.shell("ip address add 172.17.0.77/32 dev br1")
    shop.callers[here][Caller("br0", "172.17.0.77")] = BACK
    shop.apply()

    with stranger.open_socket(socket.SOCK_DGRAM) as sock:
        sock.bind(("172.17.0.77", 0))
        sock.sendto(b"forged", (WEB, UNEXPOSED))
    assert here.send(WEB, UNEXPOSED) == "web"  # the server has read all earlier datagrams

    assert b"forged" not in shop.site.web.datagrams


@pytest.mark.parametrize("is_multihomed", [False, True])
def test_no_caller_appears_in_the_servers_own_subnet(shop, is_multihomed):
    site = shop.site
    if is_multihomed:
        site.here.connect(site.web, "br1", "172.18.0.2")
        attachments = (Attachment("br0", "172.17.0.2"), Attachment("br1", "172.18.0.2"))
        shop.target = replace(shop.target, attachments=attachments)
    local, remote = (shop.start(host, BACK) for host in shop.hosts)
    shop.apply()

    for address in (WEB, SERVICE):
        assert source_seen(local, site.web, address) == "10.210.0.1"
        assert source_seen(remote, site.web, address) == "10.210.1.100"
