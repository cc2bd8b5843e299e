"""Who reaches what through the overlay's rules, in the kernel. The hosts have a firewall like Docker's."""

import asyncio
import socket
from concurrent.futures import ThreadPoolExecutor
from ipaddress import IPv4Network

import pytest
from msgspec.structs import replace

from discovery.base.system.tasks import wait_for_event
from discovery.containers.network.kernel import changes, conntrack, control, links, probes, rules
from discovery.containers.network.model.host import Route
from discovery.containers.network.model.plan import PORT, VNI, gateway, mac
from discovery.containers.network.model.targets import Attachment
from harness.containers.bridges import DROPPED, REFUSED, SILENCE_S, TIMEOUT_S, exchange
from harness.containers.glibc_caller import call_by_name
from harness.containers.overlay_site import RANGE, WEB, overlay_site, target
from harness.waiting import eventually


@pytest.fixture
def site(require_root, require_tool):
    with overlay_site(require_tool) as site:
        yield site


@pytest.mark.parametrize("br_netfilter", [0, 1])
def test_neighbors_reach_every_port_and_others_only_the_open_ones(site, br_netfilter):
    for host in (site.here, site.there):
        host.set_sysctl("bridge/bridge-nf-call-iptables", br_netfilter)
    neighbor = site.here.start("neighbor", "br0", "172.17.0.3")
    stranger = site.here.start("stranger", "br1", "172.18.0.2")

    for caller in (site.here, neighbor, site.web):
        assert caller.call(WEB, 81) == "web", caller.name
        assert caller.send(WEB, 81) == "web", caller.name
    for caller in (stranger, site.there, site.remote):
        assert caller.call(WEB, 80) == "web", caller.name
        assert caller.send(WEB, 80) == "web", caller.name
        assert caller.call(WEB, 81) == REFUSED, caller.name
        assert caller.send(WEB, 81) == REFUSED, caller.name
    for caller in (site.here, neighbor, site.there, site.remote):
        assert caller.call("10.210.0.99") == REFUSED, caller.name
        assert caller.call("10.210.99.2") == REFUSED, caller.name


@pytest.mark.parametrize("caller", ["container", "host"])
def test_glibc_does_not_prefer_the_cluster_addresses_of_its_own_host(site, caller, tmp_path):
    remote = "10.210.1.2"
    site.there.apply(targets={remote: target()})
    source = site.here if caller == "host" else site.here.start("neighbor", "br0", "172.17.0.3")
    rotations = tmp_path / "hosts"
    rotations.write_text(f"{WEB} first\n{remote} first\n{remote} second\n{WEB} second\n")

    assert call_by_name(source.namespace, ["first", "second"] * 50, rotations) == {"web": 50, "remote": 50}


def test_neighbor_without_icc_reaches_only_the_open_ports(site):
    neighbor = site.here.start("neighbor", "br0", "172.17.0.3")
    site.here.apply(targets={WEB: target(attachments=(Attachment("br0", "172.17.0.2", is_open=False),))})

    assert neighbor.call(WEB, 80) == "web"
    assert neighbor.call(WEB, 81) == REFUSED


def test_engine_without_isolation_decides_about_its_other_bridges(site):
    stranger = site.here.start("stranger", "br1", "172.18.0.2")
    site.here.apply(targets={WEB: target(is_unisolated=True)})
    assert stranger.call(WEB, 81, SILENCE_S) == DROPPED

    site.here.shell("iptables -P FORWARD ACCEPT")

    assert stranger.call(WEB, 81) == "web"
    assert site.remote.call(WEB, 81) == REFUSED


def test_internal_network_calls_nothing(site):
    site.there.apply(closed_bridges=("br0",))

    assert site.remote.call(WEB, 80, SILENCE_S) == DROPPED
    assert site.there.call(WEB) == "web"


def test_large_packets_arrive_at_the_first_attempt(site):
    for size in (1422, 1423, 1472, 1473, 20_000):
        assert site.remote.send(WEB, size=size) == "web", size
    for caller in (site.remote, site.there):
        connection = caller.open_socket(socket.SOCK_STREAM)
        connection.connect((WEB, 80))
        assert connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG) <= 1410


def test_tunnel_leads_neither_to_the_host_nor_to_a_bridge_address(site):
    site.here.start("unregistered", "br1", "172.18.0.9")
    site.here.shell("iptables -P FORWARD ACCEPT")
    site.here.shell("iptables -t nat -A PREROUTING -p tcp --dport 8080 -j DNAT --to 172.18.0.9:80")
    own_address = gateway(site.here.member)
    site.there.shell(f"ip link delete br1; ip route add 172.18.0.0/24 via {own_address}")

    assert site.there.call(own_address, 80) == REFUSED
    assert site.there.call(own_address, 8080) == REFUSED
    assert site.there.call("172.18.0.1", 80, SILENCE_S) == DROPPED
    assert site.there.call("172.18.0.9", 80, SILENCE_S) == DROPPED


def test_only_members_can_call(site):
    outsider = site.outsider()
    outsider.shell(f"ip route add {WEB} via {site.here.member.address}")
    assert outsider.call(WEB, 80, SILENCE_S) == DROPPED

    outsider.shell(f"ip route delete {WEB}")
    outsider.set_peers(site.here)
    assert outsider.call(WEB, 80, SILENCE_S) == DROPPED
    assert site.here.tunnel_packets() == 0

    site.here.set_peers(outsider)
    assert outsider.call(WEB) == "web"
    assert site.there.call(WEB, 80, SILENCE_S) == DROPPED
    assert site.there.member.address not in site.here.output("bridge fdb show dev discovery0")
    assert site.there.member.block not in site.here.output("ip route")


def test_containers_cannot_send_to_the_port_of_the_tunnel(site):
    addresses = bytes.fromhex((mac(site.here.member) + mac(site.there.member)).replace(":", ""))
    frame = b"\x08\0\0\0" + VNI.to_bytes(3) + b"\0" + addresses + b"\x88\xb5" + bytes(50)

    def send(sender, source=""):
        sock = sender.open_socket(socket.SOCK_DGRAM)
        sock.bind((source, 0))
        exchange(sock, site.here.member.address, PORT, frame, SILENCE_S)

    send(site.remote)
    send(site.web)
    site.web.shell(f"ip address add {site.there.member.address}/32 dev br0")
    send(site.web, site.there.member.address)
    assert site.here.tunnel_packets() == 0

    send(site.there)
    eventually(lambda: site.here.tunnel_packets() == 1)


@pytest.mark.parametrize("br_netfilter", [0, 1])
def test_next_owner_of_a_bridge_address_gets_no_call(site, br_netfilter):
    site.here.set_sysctl("bridge/bridge-nf-call-iptables", br_netfilter)
    callers = (site.remote, site.here, site.here.start("neighbor", "br0", "172.17.0.3"))
    flows = [caller.open_socket(socket.SOCK_DGRAM) for caller in callers]
    assert {exchange(flow, WEB, 80, b"before") for flow in flows} == {"web"}

    site.web.shell("ip link delete br0")
    heir = site.here.start("heir", "br0", "172.17.0.2")
    assert site.here.call("172.17.0.2") == "heir"
    for caller, flow in zip(callers, flows, strict=True):
        assert caller.call(WEB, 80, SILENCE_S) == DROPPED
        assert exchange(flow, WEB, 80, b"while the overlay process is down", SILENCE_S) == DROPPED

    site.here.apply(targets={"10.210.0.3": target()})
    for caller, flow in zip(callers, flows, strict=True):
        assert caller.call(WEB) == REFUSED, caller.name
        assert exchange(flow, WEB, 80, b"after", SILENCE_S) in (REFUSED, DROPPED)
        assert caller.call("10.210.0.3") == "heir"
    assert heir.datagrams == []


def connect(site, caller):
    """Return both ends of a connection to port 82 of `web`."""
    listener = site.web.open_socket(socket.SOCK_STREAM)
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    listener.bind(("", 82))
    listener.listen()
    site.here.apply(targets={WEB: target(ports={(82, "tcp"): "172.17.0.2"})})
    client = caller.open_socket(socket.SOCK_STREAM)
    client.settimeout(TIMEOUT_S)
    client.connect((WEB, 82))
    server = site.stack.enter_context(listener.accept()[0])
    server.settimeout(TIMEOUT_S)
    listener.close()
    return client, server


def transfer(sender, receiver, size=200_000):
    with ThreadPoolExecutor() as pool:
        pool.submit(sender.sendall, bytes(size))
        assert len(receiver.makefile("rb").read(size)) == size


def test_open_connection_sends_nothing_after_its_mapping_has_ended(site):
    client, server = connect(site, site.remote)
    client.send(b"before")
    assert server.recv(100) == b"before"

    site.here.apply(targets={"10.210.0.3": target()})
    client.send(b"after")

    server.settimeout(SILENCE_S)
    with pytest.raises(TimeoutError):
        server.recv(100)


@pytest.mark.parametrize("br_netfilter", [0, 1])
def test_first_write_to_a_removed_container_is_reset(site, br_netfilter):
    site.here.set_sysctl("bridge/bridge-nf-call-iptables", br_netfilter)
    neighbor = site.here.start("neighbor", "br0", "172.17.0.3")
    stranger = site.here.start("stranger", "br1", "172.18.0.2")
    writers = [connect(site, caller)[0] for caller in (site.remote, site.there, site.here, neighbor, stranger)]

    site.web.shell("ip link delete br0")
    site.here.apply(targets={})

    for writer in writers:
        writer.send(b"a line of a log")
        with pytest.raises(ConnectionResetError):
            writer.recv(1)


def test_first_write_to_a_removed_host_is_reset(site):
    writer, _ = connect(site, site.remote)

    site.there.set_peers()

    writer.send(b"a line of a log")
    with pytest.raises(ConnectionResetError):
        writer.recv(1)


def test_connection_outlasts_a_change_of_other_mappings(site):
    client, server = connect(site, site.remote)
    for host in (site.here, site.there):
        host.set_sysctl("netfilter/nf_conntrack_tcp_loose", 0)  # a deleted flow is then not tracked again

    site.here.apply(targets={**site.here.plan.targets, "10.210.0.3": target("172.17.0.3")})
    site.there.apply(targets={"10.210.1.2": target()})

    transfer(client, server)


@pytest.mark.parametrize(
    "routes",
    [
        pytest.param("ip route add 10.0.0.0/8 dev vpn", id="main table"),
        pytest.param("ip route add 10.0.0.0/8 dev vpn table 52; ip rule add lookup 52 priority 5270", id="Tailscale"),
        pytest.param("ip route add 10.192.0.0/10 dev vpn table 220; ip rule add lookup 220 priority 220", id="IPsec"),
    ],
)
def test_calls_continue_beside_a_wider_route(site, routes):
    for host in (site.here, site.there):
        host.shell("ip link add vpn up type veth peer name vpn-peer; ip link set vpn-peer up")
        host.shell(routes)
        host.shell("ip rule add to 10.77.0.0/24 lookup main priority 1; ip rule add to 172.16.0.0/12 priority 2")
        host.apply()

    assert site.remote.call(WEB) == "web"
    assert site.there.call(WEB) == "web"


def test_routing_rule_exists_only_while_it_is_needed(site):
    before = site.here.output("ip rule")
    site.here.shell("ip route add default dev eth0 table 52")
    site.here.apply()
    needed = site.here.output("ip rule")
    assert RANGE in needed

    site.here.shell(f"ip rule delete to {RANGE}")
    site.here.apply()
    assert site.here.output("ip rule") == needed

    site.here.shell("ip route flush table 52")
    site.here.apply()
    assert site.here.output("ip rule") == before


def measure_the_path(site):
    for host, peer in ((site.here, site.there), (site.there, site.here)):
        with host.inside():
            mtu = asyncio.run(probes.measure(peer.member))
        host.apply(tunnel=replace(host.plan.tunnel, path_mtus={peer.member.block: mtu}))
    return mtu


@pytest.mark.parametrize("path_mtu", [1500, 1380, 1280])
def test_large_messages_cross_a_narrow_path_that_drops_fragments(site, path_mtu):
    earlier = connect(site, site.remote)
    site.network.narrow_udp_path(path_mtu)

    assert measure_the_path(site) == path_mtu - 50

    for client, server in (earlier, connect(site, site.remote), connect(site, site.there)):
        transfer(client, server)
        transfer(server, client)
    site.here.apply(targets={WEB: target()})
    assert site.remote.send(WEB, size=5000) == "web"


def test_path_that_widens_again_is_noticed(site):
    site.network.narrow_udp_path(1380)
    assert measure_the_path(site) == 1330

    site.network.heal()

    assert measure_the_path(site) == 1500


def test_peer_may_arrive_on_another_interface_than_that_of_the_own_address(site):
    site.here.set_peers(site.there, underlay="lo")

    assert site.remote.call(WEB) == "web"


def test_udp_flow_follows_a_container_to_its_new_bridge_address(site):
    flow = site.remote.open_socket(socket.SOCK_DGRAM)
    assert exchange(flow, WEB, 80, b"before") == "web"

    site.here.start("restarted", "br0", "172.17.0.7")
    site.here.apply(targets={WEB: target("172.17.0.7")})

    assert exchange(flow, WEB, 80, b"after") == "restarted"


def test_calls_continue_while_new_processes_replace_the_rules(site):
    def restart_often():
        for _ in range(3):
            for host in (site.here, site.there):
                host.kernel = control.Kernel()
                host.apply()

    answers = set()
    with ThreadPoolExecutor() as pool:
        restarts = pool.submit(restart_often)
        while not restarts.done():
            answers.add(site.remote.call(WEB))
        restarts.result()
    assert answers == {"web"}


def test_tunnel_follows_a_host_to_its_new_address(site):
    site.here.shell("ip address flush dev eth0; ip address add 10.77.0.9/24 dev eth0")
    site.here.member = replace(site.here.member, address="10.77.0.9")

    site.here.set_peers(site.there)
    site.there.set_peers(site.here)

    assert site.remote.call(WEB) == "web"


def test_what_another_program_removes_is_restored(site):
    for damage in (
        "iptables -F",
        "nft flush map ip discovery_overlay by_address",
        "nft flush ruleset",
        "ip link set discovery0 down; ip link set discovery0 up",
        "ip link delete discovery0",
    ):
        site.here.shell(damage)
        assert site.remote.call(WEB, 80, SILENCE_S) != "web", damage
        site.here.apply()
        assert site.remote.call(WEB) == "web", damage


def test_accept_rule_precedes_dockers_isolation_after_a_reload(site):
    stranger = site.here.start("stranger", "br1", "172.18.0.2")
    site.here.shell("iptables -N DOCKER-USER; iptables -A DOCKER-USER -j RETURN; iptables -I FORWARD -j DOCKER-USER")
    site.here.apply()

    site.here.shell("iptables -N DOCKER-ISOLATION-STAGE-1; iptables -A DOCKER-ISOLATION-STAGE-1 -i br1 -o br0 -j DROP")
    site.here.shell("iptables -I FORWARD -j DOCKER-ISOLATION-STAGE-1")
    site.here.apply()

    assert stranger.call(WEB) == "web"
    assert stranger.call("172.17.0.2", 80, SILENCE_S) == DROPPED


@pytest.mark.parametrize(
    ("change", "is_noticed"),
    [
        ("iptables-nft -F", True),
        ("nft flush map ip discovery_overlay by_address", True),
        ("nft flush ruleset", True),
        ("ip link delete discovery0", True),
        ("ip address add 172.19.0.1/24 dev br1", True),
        ("ip route add 10.210.9.0/24 dev eth0", True),
        ("ip rule add lookup 52", True),
        ("ip route add 192.168.9.0/24 dev eth0", False),
        ("nft add table inet fail2ban", False),
    ],
)
async def test_kernel_tells_of_the_changes_that_matter(site, change, is_noticed):
    changed = asyncio.Event()
    with site.here.inside():
        followers = [asyncio.create_task(each) for each in changes.followers(RANGE, changed.set)]
        await asyncio.sleep(0)  # they subscribe in this namespace
    changed.clear()

    site.here.shell(change)

    assert await wait_for_event(changed, TIMEOUT_S if is_noticed else SILENCE_S) == is_noticed
    for follower in followers:
        follower.cancel()
    await asyncio.wait(followers)


def test_links_and_routes_are_read_from_the_kernel(site):
    site.here.shell("ip route add 10.1.0.0/16 via 10.77.0.254 table 1000 mtu 1300; ip route add throw 10.2.0.0/16")
    site.here.shell("ip link set eth0 mtu 1400; ip address add 169.254.0.9/16 dev br1 scope link")

    with site.here.inside():
        state = control.observe()

    assert state.tunnel.kind == "vxlan"
    assert state.tunnel.mac == mac(site.here.member)
    assert state.link_with(site.here.member.address).mtu == 1400
    assert state.link_with("169.254.0.9").subnets["172.18.0.1"] == IPv4Network("172.18.0.0/24")
    [port] = [link for link in state.links if link.master == "br0"]
    assert port.group == PORT
    assert port.has_hairpin
    assert Route(IPv4Network("10.1.0.0/16"), "eth0", "10.77.0.254", 1000, 1300) in state.routes
    assert IPv4Network("10.2.0.0/16") not in [route.network for route in state.routes]


def test_error_names_the_rule_that_the_kernel_refuses(site, monkeypatch):
    refused = "fib saddr . iif oif missing masquerade"  # only a chain of the type nat may masquerade
    text = rules.transaction(None, rules.ruleset(site.here.plan))
    text += f"table ip discovery_overlay {{\n  chain input {{\n    {refused}\n  }}\n}}\n"
    monkeypatch.setattr(rules, "transaction", lambda before, after: text)
    site.here.kernel = control.Kernel()

    with pytest.raises(control.CommandFailed, match=f"`{refused}`.*not supported"):
        site.here.apply()


def test_failing_nft_leaves_the_last_rules_in_force(site, monkeypatch):
    find = control._find
    monkeypatch.setattr(control, "_find", lambda program: "/bin/false" if program == "nft" else find(program))
    site.here.apply()  # a check of the rules needs no program
    with pytest.raises(control.CommandFailed):
        site.here.apply(targets={WEB: target(), "10.210.0.3": target("172.17.0.3")})

    with site.here.inside():
        assert not control.close_unguarded_tunnel()
    assert site.remote.call(WEB) == "web"

    site.here.shell("nft flush chain ip discovery_overlay tunnel_packet")
    with site.here.inside():
        assert control.close_unguarded_tunnel()
    assert site.here.observe().tunnel is None


def test_call_takes_one_entry_of_the_connection_table(site):
    for _ in range(200):
        assert site.remote.send(WEB) == "web"

    with site.here.inside():  # the range and the hosts' addresses, without the multicast of new bridges
        flows = list(conntrack._flows(IPv4Network("10.0.0.0/8"), b""))
    ports = len(links.SOURCE_PORTS) + 1  # newer kernels also use the end of the range
    assert 200 < len(flows) <= 200 + 2 * ports


def test_tunnel_passes_a_firewall_that_admits_only_tracked_packets(site):
    site.here.shell("iptables -P INPUT DROP")
    site.here.shell("iptables -A INPUT -p udp --dport 4790 -m conntrack --ctstate NEW -j ACCEPT")

    assert site.remote.call(WEB) == "web"


def test_change_reads_only_the_flows_of_removed_containers(site, monkeypatch):
    site.here.start("other", "br0", "172.17.0.3")
    site.here.apply(targets={WEB: target(), "10.210.0.3": target("172.17.0.3")})
    assert site.remote.send(WEB) == "web"
    assert site.remote.send("10.210.0.3") == "other"
    read = []
    monkeypatch.setattr(conntrack, "staleness", lambda plan, moved: read.append)

    site.here.apply(targets={WEB: target()})

    assert [flow.called for flow in read] == ["10.210.0.3"]


def test_nearly_full_connection_table_is_reported(site, monkeypatch):
    assert site.remote.send(WEB) == "web"
    with site.here.inside():
        assert not list(control.table_conditions())
        monkeypatch.setattr(control, "TABLE_SHARE_MAX", 1e-9)  # the limit is that of the whole machine
        assert [each.name for each in control.table_conditions()] == ["connection_table"]


def test_blocked_tunnel_and_dropped_calls_are_noticed(site, monkeypatch):
    with site.there.inside():
        assert asyncio.run(probes.responds(site.here.member))
    for _ in range(3):
        assert site.remote.call(WEB) == "web"
    site.here.poll()
    assert site.here.kernel.dropped_calls == 0

    site.here.shell("nft 'table inet own { chain forward { type filter hook forward priority 0; policy drop; }; }'")
    for _ in range(2):
        assert site.remote.call(WEB, 80, SILENCE_S) == DROPPED
    site.here.poll()
    assert site.here.kernel.dropped_calls >= 2

    site.here.shell("nft 'insert rule inet own forward meta mark & 0x1000 != 0 accept'")
    assert site.remote.call(WEB) == "web"

    site.here.shell("iptables -P INPUT DROP")
    monkeypatch.setattr(probes, "TIMEOUT_S", SILENCE_S)
    with site.there.inside():
        assert not asyncio.run(probes.responds(site.here.member))


def test_removal_leaves_the_host_as_it_was(site):
    host = site.outsider()
    host.start("web", "br0", "172.17.0.2")
    host.shell("ip route add default dev eth0 table 52")
    commands = ["iptables -S", "iptables -t nat -S", "nft list tables"]
    commands += ["ip route", "ip rule", "ip link show group 4790"]
    before = [host.output(command) for command in commands]
    host.apply(targets={"10.210.2.2": target()})
    host.set_peers(site.here)
    assert "-P FORWARD DROP" in host.output("iptables -S")

    for _ in range(2):
        with host.inside():
            control.remove()

    assert [host.output(command) for command in commands] == before


def test_removal_needs_no_working_program(site, monkeypatch):
    monkeypatch.setattr(control, "_find", lambda program: "/bin/false")

    with site.here.inside():
        control.remove()

    assert "discovery0" not in site.here.output("ip link")
    assert "discovery" not in site.here.output("nft list tables")
    assert not site.here.output("ip link show group 4790")
