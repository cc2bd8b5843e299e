"""How the overlay describes the containers and callers of private projects."""

from ipaddress import IPv4Network

from msgspec.structs import replace

from discovery.base.model import Port
from discovery.base.reserved_keys.overlay_blocks import OverlayHost, OverlayHosts
from discovery.base.traffic import projects
from discovery.base.traffic.projects import CallerGroup, GroupAddress
from discovery.containers.model import address
from discovery.containers.model.container import Binding, Container, Network, parse_network
from discovery.containers.model.desired import Options
from discovery.containers.model.overlay_files import Membership
from discovery.containers.model.selection import Sources
from discovery.containers.network.model import access, ledger
from discovery.containers.network.model.host import HostState, Link
from discovery.containers.network.model.plan import plan_tunnel
from discovery.containers.network.model.targets import Caller, Inspected, callers_of, target_of

OPTIONS = Options("n1", address.Options(host="n1"), sources=Sources(compose=True, private_projects=True))
BRIDGES = [Link(f"br{n}", "bridge", subnets={f"172.{n}.0.1": IPv4Network(f"172.{n}.0.0/16")}) for n in (17, 18)]
NETWORKS = {
    "back": parse_network({"Driver": "bridge"}),
    "front": parse_network({"Driver": "bridge"}),
    "a,b": parse_network({"Driver": "bridge"}),
    "closed": parse_network({"Driver": "bridge", "Internal": True}),
    "quiet": parse_network({"Driver": "bridge", "Options": {"com.docker.network.bridge.enable_icc": "false"}}),
}
MEMBER = {f"com.docker.compose.{key}": value for key, value in (("project", "shop"), ("service", "db"), ("oneoff", ""))}
OWN = OverlayHost("n1", "10.0.0.1", "10.210.1.0/24", has_private_projects=True)
PEER = OverlayHost("n2", "10.0.0.2", "10.210.2.0/24", has_private_projects=True)
BACK = CallerGroup("shop", ("back",))


def inspected(networks=("back",), default_gateway="", **labels):
    container = Container(
        engine="/run/docker.sock",
        id="a" * 64,
        name="db",
        labels=MEMBER | {f"discovery.{name}": value for name, value in labels.items()},
        status="running",
        pid=7,
        started_at="2026-01-01T00:00:00Z",
        networks=tuple(Network(name, f"172.{17 + n}.0.2", prefix_length=16) for n, name in enumerate(networks)),
        exposed=(Port(None, 80, "tcp"), Port(None, 81, "tcp"), Port(None, 82, "tcp")),
        published={"80/tcp": (Binding("", 8080),), "81/tcp": (Binding("127.0.0.1", 8081),)},
    )
    return Inspected(container, NETWORKS, default_gateway=default_gateway)


def test_only_published_and_labeled_ports_are_shared():
    plain = target_of(inspected(), OPTIONS, BRIDGES)
    labeled = target_of(inspected(port="9100"), OPTIONS, BRIDGES)

    assert plain.private.open_ports == ("80/tcp",)
    assert labeled.private.open_ports == ("80/tcp", "9100/tcp")
    assert set(labeled.ports) == {(80, "tcp"), (9100, "tcp")}


def test_project_is_not_private_until_the_host_adopts_that():
    assert target_of(inspected(), replace(OPTIONS, sources=Sources(compose=True)), BRIDGES).private is None


def test_metadata_describes_the_container():
    private = target_of(inspected(("back", "a,b"), open_to="Proxy, *"), OPTIONS, BRIDGES).private

    assert private.open_to == ("*", "proxy")
    assert projects.from_meta(private.to_meta()) == private


def test_calls_arrive_on_the_network_of_the_default_route():
    target = target_of(inspected(("back", "front"), default_gateway="172.18.0.1"), OPTIONS, BRIDGES)

    assert target.attachments[0].address == "172.18.0.2"
    assert set(target.ports.values()) == {"172.18.0.2"}


def test_network_without_calls_between_containers_gives_no_access():
    assert dict(callers_of(inspected(("back", "quiet")), BRIDGES)) == {
        Caller("br17", "172.17.0.2"): BACK,
        Caller("br18", "172.18.0.2"): BACK,
    }


def test_container_calls_from_no_internal_network():
    group = CallerGroup("shop", ("back", "closed"))

    assert dict(callers_of(inspected(("back", "closed")), BRIDGES)) == {Caller("br17", "172.17.0.2"): group}
    assert dict(callers_of(inspected(("closed",)), BRIDGES)) == {}


def test_peer_speaks_only_for_group_addresses_in_its_own_block():
    claimed = ["10.210.2.7", "10.210.3.7", "10.210.2.1", "10.210.2.0", "10.210.2.255", "::1"]
    peer = replace(PEER, group_addresses=tuple(GroupAddress(each, BACK) for each in claimed))

    planned = access.plan_access(OWN, [peer], [target_of(inspected(), OPTIONS, BRIDGES)], {}, ())

    assert planned.remote == {"10.210.2.7": {"172.17.0.2"}, "10.210.2.1": set(), "10.210.2.255": set()}


def test_host_without_private_containers_lists_no_remote_group():
    peer = replace(PEER, group_addresses=(GroupAddress("10.210.2.7", BACK),))

    assert access.plan_access(OWN, [peer], [], {}, ()).remote == {}


def test_group_keeps_its_address_while_its_containers_restart():
    running, _ = ledger.assign(ledger.Ledger(), {}, {access.ledger_id(BACK): "", "a" * 64: "db"}, 0)
    stopped, _ = ledger.assign(running, {}, {}, 1)

    assert list(access.group_addresses(stopped, OWN.block)) == [GroupAddress("10.210.1.2", BACK)]


def test_hosts_of_different_environments_have_no_tunnel():
    staging = OverlayHost("n3", "10.0.0.3", "10.210.3.0/24", environment="staging")
    membership = Membership(OWN, OverlayHosts("10.210.0.0/16", (OWN, PEER, staging)))

    for environment, peers in (("", (PEER,)), ("staging", (staging,)), ("production", ())):
        tunnel, _ = plan_tunnel(membership, HostState(), "10.210.0.0/16", False, environment=environment)
        assert tunnel.peers == peers
