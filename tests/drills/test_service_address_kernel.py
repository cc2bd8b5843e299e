"""Where the kernel sends the calls to a service address. The hosts have a firewall like Docker's."""

import socket
import time
from collections import Counter

import pytest
from msgspec.structs import replace

from discovery.base import limits
from discovery.containers.model.overlay_files import CONFIRMED_S_MAX, Backend, BalancedService, Services
from discovery.containers.network.kernel import control, service_table
from discovery.containers.network.model.services import Planner
from harness.containers.bridges import DROPPED, REFUSED, SILENCE_S, TIMEOUT_S, exchange
from harness.containers.overlay_site import WEB, overlay_site, target
from harness.waiting import eventually

SERVICE = "10.210.255.1"
REMOTE = "10.210.1.2"
LOCAL_WEB = Backend(WEB, 1, "a", "host0")
REMOTE_WEB = Backend(REMOTE, 1, "b", "host1")


@pytest.fixture
def site(require_root, require_tool):
    with overlay_site(require_tool) as site:
        site.here.apply(targets={WEB: target(instances=(("default", "web", "a"),))})
        site.there.apply(targets={REMOTE: target(instances=(("default", "web", "b"),))})
        yield site


def balance(host, *backends, name="web", ports=("80/tcp", "80/udp"), dead=(), age_s=0):
    """Make SERVICE lead to some instances on a host."""
    service = BalancedService("default", name, dict.fromkeys(ports, backends))
    wanted = Services(confirmed_s=time.time() - age_s, by_address={SERVICE: service})
    dead_peers = [peer.member for peer in dead]
    rules, balancing = Planner().plan(
        wanted, host.plan.tunnel, host.observe(), host.plan.targets, dead_peers, time.time()
    )
    host.apply(services=rules, balancing=balancing)
    assert host.kernel.service_error == ""


def answers(caller, count=40):
    return Counter(caller.call(SERVICE) for _ in range(count))


def connect(caller, server):
    """Return both ends of a connection to port 90 of SERVICE."""
    listener = server.open_socket(socket.SOCK_STREAM)
    listener.bind(("", 90))
    listener.listen()
    client = caller.open_socket(socket.SOCK_STREAM)
    client.settimeout(TIMEOUT_S)
    client.connect((SERVICE, 90))
    accepted = server.keep(listener.accept()[0])
    accepted.settimeout(TIMEOUT_S)
    return client, accepted


def open_port_90(site):
    for host, address, id in ((site.here, WEB, "a"), (site.there, REMOTE, "b")):
        host.apply(targets={address: target(ports={(90, "tcp"): "172.17.0.2"}, instances=(("default", "web", id),))})


@pytest.mark.parametrize("br_netfilter", [0, 1])
def test_every_caller_of_a_host_reaches_local_and_remote_instances(site, br_netfilter):
    site.here.set_sysctl("bridge/bridge-nf-call-iptables", br_netfilter)
    neighbor = site.here.start("neighbor", "br0", "172.17.0.3")
    stranger = site.here.start("stranger", "br1", "172.18.0.2")
    balance(site.here, LOCAL_WEB, REMOTE_WEB)

    for caller in (site.here, neighbor, stranger, site.web):
        assert set(answers(caller)) == {"web", "remote"}, caller.name
        assert caller.send(SERVICE) in ("web", "remote"), caller.name
        assert caller.call(SERVICE, 81) == REFUSED, caller.name


def test_calls_follow_the_slots(site):
    balance(site.here, Backend(WEB, 9, "a"), REMOTE_WEB)

    counts = answers(site.here, 400)

    assert counts["web"] + counts["remote"] == 400
    assert 10 < counts["remote"] < 90


def test_port_can_have_the_most_slots(site):
    half = limits.SERVICE_SLOTS_MAX // 2
    balance(site.here, Backend(WEB, half, "a"), Backend(REMOTE, half, "b"), ports=["80/tcp"])

    assert set(answers(site.here)) == {"web", "remote"}


def test_empty_service_refuses_calls(site):
    balance(site.here, LOCAL_WEB)
    balance(site.here)

    for caller in (site.here, site.web):
        assert caller.call(SERVICE) == REFUSED, caller.name
        assert caller.send(SERVICE) == REFUSED, caller.name


def test_calls_from_the_tunnel_and_the_lan_are_not_translated(site):
    balance(site.here, LOCAL_WEB)
    outsider = site.outsider()
    outsider.shell(f"ip route add {SERVICE} via {site.here.member.address}")
    site.there.shell(f"nft delete table ip discovery_overlay; ip route add {SERVICE} via 10.210.0.1")

    assert outsider.call(SERVICE, timeout_s=SILENCE_S) == DROPPED
    assert site.there.call(SERVICE) == REFUSED


def test_machine_outside_the_overlay_gets_calls(site):
    machine = site.outsider()
    balance(site.here, Backend(machine.member.address, 1, "vm"))

    for caller in (site.here, site.web):
        assert caller.call(SERVICE) == machine.name, caller.name
        assert caller.send(SERVICE) == machine.name, caller.name


def test_firewall_that_blocks_a_machine_also_blocks_it_behind_a_service_address(site):
    machine = site.outsider()
    site.here.shell("iptables -D FORWARD -i br+ -o eth0 -j ACCEPT")
    balance(site.here, Backend(machine.member.address, 1, "vm"))

    assert site.web.call(SERVICE, timeout_s=SILENCE_S) == DROPPED


def test_instance_at_the_hosts_own_address_gets_calls(site):
    balance(site.here, Backend(site.here.member.address, 1, "process"))

    assert site.web.call(SERVICE) == "host0"
    assert site.here.call(SERVICE) == "host0"


@pytest.mark.parametrize("address", ["172.17.0.2", "172.17.0.1", WEB, "10.210.0.1", "127.0.0.1"])
def test_registration_opens_no_way_into_a_network_of_the_host(site, address):
    stranger = site.here.start("stranger", "br1", "172.18.0.2")
    balance(site.here, Backend(address, 1, "a", "host0"), name="intruder")

    assert stranger.call(SERVICE) == REFUSED
    assert site.here.call(SERVICE) == REFUSED


def test_internal_network_calls_no_service_address(site):
    internal = site.here.start("internal", "br1", "172.18.0.2")
    site.here.apply(closed_bridges=("br1",))
    balance(site.here, Backend(site.outsider().member.address, 1, "vm"))

    assert internal.call(SERVICE, timeout_s=SILENCE_S) == DROPPED


def test_udp_socket_follows_the_service(site):
    sock = site.here.start("sender", "br1", "172.18.0.2").open_socket(socket.SOCK_DGRAM)
    balance(site.here, REMOTE_WEB)
    assert exchange(sock, SERVICE, 80, b"x") == "remote"

    balance(site.here)
    assert exchange(sock, SERVICE, 80, b"x") == REFUSED

    balance(site.here, LOCAL_WEB)
    assert exchange(sock, SERVICE, 80, b"x") == "web"


def test_unanswered_connection_goes_to_the_next_instance(site):
    balance(site.here, REMOTE_WEB)
    site.there.shell("ip link set eth0 down")
    sock = site.web.open_socket(socket.SOCK_STREAM)
    sock.setblocking(False)
    sock.connect_ex((SERVICE, 80))

    balance(site.here, LOCAL_WEB)

    sock.settimeout(TIMEOUT_S)
    assert sock.recv(100) == b"web"


@pytest.mark.parametrize("place", ["local", "remote"])
def test_drain_leaves_open_connections(site, place):
    backend, server = (LOCAL_WEB, site.web) if place == "local" else (REMOTE_WEB, site.remote)
    open_port_90(site)
    balance(site.here, backend, ports=["90/tcp"])
    client, accepted = connect(site.here.start("caller", "br1", "172.18.0.2"), server)

    balance(site.here, ports=["90/tcp"])

    client.sendall(b"request")
    assert accepted.recv(100) == b"request"
    accepted.sendall(b"response")
    assert client.recv(100) == b"response"


def test_connection_to_a_dead_host_is_reset(site):
    open_port_90(site)
    balance(site.here, REMOTE_WEB, ports=["90/tcp"])
    client, _ = connect(site.web, site.remote)
    site.there.shell("ip link set eth0 down")

    balance(site.here, LOCAL_WEB, REMOTE_WEB, ports=["90/tcp"], dead=[site.there])

    client.sendall(b"request")
    with pytest.raises(ConnectionResetError):
        client.recv(100)


def test_next_owner_of_a_bridge_address_gets_no_call(site):
    balance(site.here, LOCAL_WEB)
    sock = site.here.open_socket(socket.SOCK_DGRAM)
    assert exchange(sock, SERVICE, 80, b"x") == "web"

    site.here.apply(targets={"10.210.0.3": target(instances=(("default", "billing", "c"),))})
    balance(site.here, LOCAL_WEB)

    assert exchange(sock, SERVICE, 80, b"x") == REFUSED
    assert site.here.call(SERVICE) == REFUSED


def test_unconfirmed_file_leads_only_to_local_instances(site):
    balance(site.here, LOCAL_WEB, REMOTE_WEB, age_s=CONFIRMED_S_MAX)

    assert set(answers(site.here)) == {"web"}


def test_kernel_stops_balancing_if_nobody_confirms_the_instances(site):
    balance(site.here, REMOTE_WEB)
    assert site.here.call(SERVICE) == "remote"

    site.here.apply(balancing=replace(site.here.plan.balancing, valid_until_s=time.time() + 2))

    eventually(lambda: site.here.call(SERVICE) == REFUSED, 120, "the end of the balancing", poll_s=1)


@pytest.mark.parametrize("command", ["flush ruleset", f"flush table ip {service_table.TABLE}"])
def test_removed_rules_are_restored(site, command):
    balance(site.here, REMOTE_WEB)
    site.here.shell(f"nft {command}")

    site.here.apply()

    assert site.here.call(SERVICE) == "remote"


def test_intact_table_is_left_alone(site):
    balance(site.here, LOCAL_WEB, REMOTE_WEB)
    balance(site.here, REMOTE_WEB)
    listing = f"nft --handle list chain ip {service_table.TABLE} pick_2"
    before = site.here.output(listing)

    site.here.apply()

    assert site.here.output(listing) == before


def test_table_is_replaced_if_a_change_does_not_fit(site):
    balance(site.here, REMOTE_WEB)
    site.here.shell(f"nft flush map ip {service_table.TABLE} slot_0")

    balance(site.here, LOCAL_WEB)

    assert site.here.call(SERVICE) == "web"


def test_failing_nft_leaves_the_last_slots_in_force(site, monkeypatch):
    balance(site.here, REMOTE_WEB)
    find = control._find
    monkeypatch.setattr(control, "_find", lambda program: "/bin/false" if program == "nft" else find(program))

    with pytest.raises(AssertionError, match="nft"):
        balance(site.here, REMOTE_WEB, LOCAL_WEB)

    assert site.here.call(SERVICE) == "remote"


def test_cluster_addresses_work_if_the_kernel_refuses_the_service_table(site, monkeypatch):
    monkeypatch.setattr(service_table, "empty_table", lambda tunnel: "add rule ip missing chain accept\n")

    with pytest.raises(AssertionError, match="add rule ip missing chain accept"):
        balance(site.here, REMOTE_WEB)

    assert site.here.call(REMOTE) == "remote"
    assert site.here.call(SERVICE) == REFUSED

    monkeypatch.undo()
    assert site.here.poll()
    site.here.apply()
    assert site.here.call(SERVICE) == "remote"
