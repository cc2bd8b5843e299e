"""What the neighbors of a copy get, with the real rules. As in Docker 26, a MAC address follows from the IP address."""

import socket
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from discovery.base.model import REPLICATED, Port
from discovery.base.traffic.roles import Project, Roles
from discovery.containers.model.container import Container, EngineNetwork, Inspected, Network
from discovery.containers.model.host_roles import HostRoles
from discovery.containers.model.overlay_files import Backend, BalancedService, Services
from discovery.containers.network.kernel import control, fence_table, nftables
from discovery.containers.network.model.access import plan_access
from discovery.containers.network.model.calls import Call
from discovery.containers.network.model.fence import Fence, Offer, plan_fence
from discovery.containers.network.model.forwarding import Balanced
from discovery.containers.network.model.services import Planner
from discovery.containers.network.model.targets import Caller
from harness.containers.bridges import DROPPED, REFUSED, SILENCE_S, TIMEOUT_S, exchange
from harness.containers.overlay_site import WEB, overlay_site, target

COPY, NEIGHBOR, NEWCOMER = "172.17.0.2", "172.17.0.3", "172.17.0.4"
SERVICE, REMOTE = "10.210.255.1", "10.210.1.2"
LOCAL_COPY, REMOTE_COPY = Backend(WEB, 1, "a", "host0"), Backend(REMOTE, 1, "b", "host1")
NETWORKS = {"back": EngineNetwork("bridge", subnets=("172.17.0.0/24",))}
PORTS = {(port, protocol): COPY for port in (80, 81, 90) for protocol in ("tcp", "udp")}
PATIENCE_S = 120  # under emulation, each `nft` takes seconds


def inspected(name, address):
    service, _, project = name.partition(".")
    compose = {"project": project or "shop", "service": service, "container-number": "1"}
    labels = {f"com.docker.compose.{key}": value for key, value in compose.items()}
    network = Network("back", address, mac="02:42:" + socket.inet_aton(address).hex(":"))
    fields = {"networks": (network,), "exposed": (Port(None, 80, "udp"),)}
    return Inspected(Container("docker", address, service, labels, "running", 7, "now", **fields), NETWORKS)


class Shop:
    """`web` has a copy at COPY beside a neighbor, and another one on the other host, which answers as `remote`."""

    def __init__(self, site):
        self.site, self.host, self.copy = site, site.here, site.web
        self.host.shell("iptables -A FORWARD -i br0 -o br0 -j ACCEPT")  # as Docker does
        self.neighbor = self.host.start("neighbor", "br0", NEIGHBOR)
        self.containers = {COPY: "web", NEIGHBOR: "app"}
        self.fence = Fence()
        site.there.apply(targets={REMOTE: target(ports=PORTS, instances=(("shop", "web", "b"),))})

    def settle(self, *backends, active_host=REPLICATED, has_address=True, **by_port):
        """Do a round of the container process. ``tcp81`` has the instances of that port."""
        host = self.host
        ports = {f"{number}/{protocol}": by_port.get(f"{protocol}{number}", backends) for number, protocol in PORTS}
        service = BalancedService("shop", "web", ports, "" if active_host == REPLICATED else active_host)
        wanted = Services(confirmed_s=time.time(), by_address={SERVICE: service} if has_address else {})
        planner = Planner()
        is_mapped = active_host != "host1" and self.containers.get(COPY) == "web"
        targets = {WEB: target(ports=PORTS, instances=(("shop", "web", "a"),))} if is_mapped else {}
        rules, balancing = planner.plan(wanted, host.plan.tunnel, host.observe(), targets, (), time.time())
        access = plan_access(host.member, (), (), {Caller("br0", address): None for address in self.containers}, ())
        host.apply(targets=targets, services=rules, balancing=balancing, access=access)

        active_hosts = {"shop/web": active_host, "shop/app": REPLICATED, "shop/other": REPLICATED}
        roles = HostRoles(Roles(is_enforced=True, projects={"shop": Project()}, active_hosts=active_hosts), "host0")
        services = {("shop", "web"): planner.balanced(("shop", "web"))} if has_address else {}
        offer = Offer(services | {("shop", "other"): Balanced("10.210.255.2", {(80, "tcp"): (COPY, REMOTE)})})
        containers = [inspected(service, address) for address, service in self.containers.items()]
        owners = self.fence.owners
        self.fence = plan_fence(containers, roles, host.observe(), offer, owners)
        with host.inside():
            control.set_fence(self.fence, self.fence.moved_since(owners))
            control.attend_fence()

    def stop_copy(self):
        self.copy.shell("ip link delete br0")
        del self.containers[COPY]

    def call_while_attended(self, timeout_s=PATIENCE_S):
        """Return what the neighbor gets at COPY while the container process approves what it may."""
        with ThreadPoolExecutor() as pool:
            answer = pool.submit(self.neighbor.call, COPY, timeout_s=timeout_s)
            while not answer.done():
                with self.host.inside():
                    control.approve_waiting_flows(self.fence)
                time.sleep(0.1)
        return answer.result()

    def connect(self, server):
        """Return both ends of a connection to port 90 of COPY that ``server`` accepts."""
        with server.open_socket(socket.SOCK_STREAM) as listener:
            listener.settimeout(TIMEOUT_S)
            listener.bind(("", 90))
            listener.listen()
            client = self.neighbor.open_socket(socket.SOCK_STREAM)
            client.settimeout(TIMEOUT_S)
            client.connect((COPY, 90))
            accepted = server.keep(listener.accept()[0])
        accepted.settimeout(TIMEOUT_S)
        return client, accepted


def echoes(client, accepted):
    client.sendall(b"ping")
    accepted.sendall(accepted.recv(4))
    return client.recv(4) == b"ping"


@pytest.fixture(params=[0, 1], ids=["0", "1"])
def shop(request, require_root, require_tool, monkeypatch):
    monkeypatch.setattr(fence_table, "ATTENDED_S", 3600)
    with overlay_site(require_tool) as site:
        site.here.set_sysctl("bridge/bridge-nf-call-iptables", request.param)
        yield Shop(site)


def test_only_the_neighbors_calls_to_an_inactive_copy_are_forwarded(shop):
    shop.settle(REMOTE_COPY, active_host="host1")
    shop.host.start("newcomer", "br0", NEWCOMER)

    assert shop.neighbor.call(COPY) == "remote"
    assert shop.neighbor.send(COPY) == "remote"
    assert shop.neighbor.send(COPY, size=4000) == "remote"
    assert shop.neighbor.call(COPY, 82) == REFUSED
    assert shop.neighbor.call(NEWCOMER, timeout_s=SILENCE_S) == DROPPED
    assert shop.host.call(COPY) == "web"
    assert shop.copy.call(NEIGHBOR) == "neighbor"
    assert shop.copy.send(NEIGHBOR) == "neighbor"
    with shop.host.inside():
        connections, refusals = shop.host.kernel.read_calls()
    assert connections[Call(NEIGHBOR, SERVICE, "80/tcp")] == 1
    assert refusals == {Call(NEIGHBOR, SERVICE, "82/tcp"): 1}

    with shop.host.inside():
        control.set_fence(Fence())
        assert not nftables.has_fence()
    assert "240." not in shop.host.output("ip route show table local")
    assert shop.neighbor.call(COPY) == "web"


def test_inactive_copy_without_a_service_address_refuses_and_counts(shop):
    shop.settle(active_host="host1", has_address=False)

    assert shop.neighbor.call(COPY) == REFUSED
    assert shop.neighbor.send(COPY) == REFUSED
    with shop.host.inside():
        assert shop.host.kernel.read_calls() == ({Call(NEIGHBOR, COPY, port): 1 for port in ("80/tcp", "80/udp")},) * 2


def test_replica_keeps_the_ports_that_it_serves_or_that_no_other_does(shop):
    shop.settle(LOCAL_COPY, REMOTE_COPY, tcp81=(REMOTE_COPY,), udp80=())

    assert {shop.neighbor.call(COPY) for _ in range(20)} == {"web"}
    assert shop.neighbor.call(COPY, 81) == "remote"
    assert shop.neighbor.send(COPY) == "web"


def test_open_connections_stay_where_they_are(shop):
    shop.settle(LOCAL_COPY, REMOTE_COPY)
    direct = shop.connect(shop.copy)
    shop.settle(REMOTE_COPY)
    forwarded = shop.connect(shop.site.remote)
    assert echoes(*direct)

    shop.settle(LOCAL_COPY, REMOTE_COPY)
    assert shop.neighbor.call(COPY) == "web"
    assert echoes(*forwarded)

    shop.stop_copy()
    shop.host.start("other", "br0", COPY)
    shop.containers[COPY] = "other"
    shop.settle(REMOTE_COPY)
    assert shop.neighbor.call(COPY) == "other"
    assert echoes(*forwarded)

    client, accepted = forwarded
    client.shutdown(socket.SHUT_WR)
    with ThreadPoolExecutor() as pool, client.makefile("rb") as response:
        pool.submit(accepted.sendall, bytes(3_000_000))
        assert len(response.read(3_000_000)) == 3_000_000


def test_promotion_resets_the_connections_to_the_old_copy(shop):
    shop.settle(LOCAL_COPY, active_host="host0")
    direct, _ = shop.connect(shop.copy)
    shop.settle(REMOTE_COPY, active_host="host1")
    forwarded, _ = shop.connect(shop.site.remote)
    direct.sendall(b"write")
    with pytest.raises(ConnectionResetError):
        direct.recv(1)

    shop.settle(LOCAL_COPY, active_host="host0")
    forwarded.sendall(b"write")
    with pytest.raises(ConnectionResetError):
        forwarded.recv(1)


@pytest.mark.parametrize("has_called", [True, False])
def test_cached_address_of_a_stopped_copy_reaches_another_instance(shop, has_called):
    shop.settle(LOCAL_COPY, REMOTE_COPY)
    if has_called:
        assert shop.neighbor.call(COPY) == "web"
    shop.stop_copy()
    shop.settle(REMOTE_COPY)

    assert shop.call_while_attended() == "remote"


@pytest.mark.parametrize("has_seen_the_stop", [True, False])
def test_call_to_the_next_owner_of_an_address_is_never_forwarded(shop, has_seen_the_stop):
    shop.settle(REMOTE_COPY)
    assert shop.neighbor.call(COPY) == "remote"
    shop.stop_copy()
    if has_seen_the_stop:
        shop.settle(REMOTE_COPY)
    shop.host.start("other", "br0", COPY)

    assert shop.call_while_attended(timeout_s=1.5) == DROPPED

    shop.host.shell(f"nft flush set bridge {fence_table.TABLE} attended")  # the container process has stopped
    assert shop.neighbor.call(COPY) == "other"


def test_inactive_copy_is_forwarded_without_the_container_process(shop):
    shop.settle(REMOTE_COPY, active_host="host1")
    shop.host.shell(f"nft flush set bridge {fence_table.TABLE} attended")

    assert shop.neighbor.call(COPY) == "remote"


def test_containers_of_one_service_call_each_other(shop):
    sibling = shop.host.start("sibling", "br0", NEWCOMER)
    shop.containers[NEWCOMER] = "web"
    shop.settle(REMOTE_COPY, active_host="host1")

    assert sibling.call(COPY) == "web"
    assert shop.neighbor.call(COPY) == "remote"
    assert shop.neighbor.call(NEWCOMER) == "remote"


def test_unready_replica_keeps_the_calls_of_strangers_and_the_replies_to_its_own(shop):
    stranger = shop.host.start("stranger", "br0", NEWCOMER)
    shop.containers[NEWCOMER] = "proxy.edge"
    shop.settle(REMOTE_COPY)
    query = shop.copy.open_socket(socket.SOCK_DGRAM)
    query.bind(("", 90))

    assert shop.neighbor.send(COPY) == "remote"
    assert stranger.call(COPY) == "web"
    assert exchange(query, NEIGHBOR, 80, b"?") == "neighbor"


def test_inactive_copy_refuses_after_the_overlay_is_removed(shop):
    shop.settle(REMOTE_COPY, active_host="host1")

    with shop.host.inside():
        control.remove()
        assert not nftables.can_forward()

    assert shop.neighbor.call(COPY) == REFUSED
