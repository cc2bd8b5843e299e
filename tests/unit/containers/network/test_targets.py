"""Which containers and ports the overlay maps."""

from ipaddress import IPv4Network

import pytest
from msgspec.structs import replace

from discovery.base.model import Port
from discovery.containers.model import address
from discovery.containers.model.container import Binding, Container, Network, parse_network, with_shared_network
from discovery.containers.model.desired import Options, desired_state
from discovery.containers.network.model.host import Link
from discovery.containers.network.model.targets import Attachment, Inspected, target_of

OPTIONS = Options("n1", address.Options("10.0.0.1", host="n1"))
BRIDGES = [Link(f"br{n}", "bridge", subnets={f"172.{n}.0.1": IPv4Network(f"172.{n}.0.0/16")}) for n in (17, 18)]
NETWORKS = {
    "bridge": parse_network({"Driver": "bridge"}),
    "closed": parse_network({"Driver": "bridge", "Internal": True}),
    "quiet": parse_network({"Driver": "bridge", "Options": {"com.docker.network.bridge.enable_icc": "false"}}),
    "lan": parse_network({"Driver": "macvlan"}),
}
PUBLISHED = {"80/tcp": (Binding("", 8080),), "81/tcp": (Binding("127.0.0.1", 8081), Binding("::1", 8081))}


def container(networks=("bridge",), published=PUBLISHED, **labels):
    return Container(
        engine="/run/docker.sock",
        id="a" * 64,
        name="web",
        labels={f"discovery.{name}": value for name, value in {"service": "web", **labels}.items()},
        status="running",
        pid=7,
        started_at="2026-01-01T00:00:00Z",
        networks=tuple(Network(name, f"172.{17 + n}.0.2", prefix_length=16) for n, name in enumerate(networks)),
        exposed=(Port(None, 53, "udp"), Port(None, 80, "tcp"), Port(None, 81, "tcp")),
        published=published,
    )


def target(found, is_podman=False, bridges=BRIDGES):
    return target_of(Inspected(found, NETWORKS, is_podman), OPTIONS, bridges)


def test_exposed_ports_are_open_unless_they_are_published_only_on_loopback():
    assert set(target(container()).ports) == {(53, "udp"), (80, "tcp")}


def test_port_that_a_pod_publishes_only_on_loopback_stays_closed():
    guest = with_shared_network([container((), published={}), container()])
    assert set(target(guest).ports) == {(53, "udp"), (80, "tcp")}


def test_replica_follows_the_name_and_the_service():
    replica = target(container()).replica

    assert target(replace(container(), id="b" * 64)).replica == replica
    assert target(replace(container(), name="other")).replica != replica
    assert target(container(service="db")).replica != replica
    assert target(container(namespace="shop")).replica != replica


def test_replica_of_compose_follows_the_number_through_a_temporary_name():
    def replica(name, number):
        member = {"project": "shop", "service": "web", "container-number": number}
        labels = container().labels | {f"com.docker.compose.{key}": value for key, value in member.items()}
        return target(replace(container(), name=name, labels=labels)).replica

    assert replica("0123456789ab_shop-web-1", "1") == replica("shop-web-1", "1")
    assert replica("shop-web-1", "2") != replica("shop-web-1", "1")


def test_jobs_of_one_service_share_their_addresses():
    job = replace(container(published={}), exposed=())

    assert target(replace(job, name="brave_turing")).replica == target(job).replica


def test_labeled_ports_replace_the_exposed_ones():
    assert set(target(container(port="81")).ports) == {(81, "tcp")}


@pytest.mark.parametrize("labels", [{}, {"id": "one", "namespace": "shop"}])
def test_instances_are_those_that_the_tracker_registers(labels):
    found = container(**labels)
    assert list(target(found).instances) == [claim.key for claim in desired_state(found, OPTIONS).claims]


@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        ({"overlay": "false"}, "label_overlay"),
        ({"overlay": "flase"}, None),
        ({"address": "172.17.0.2"}, "label_address"),
        ({"address": "host"}, "label_address"),
        ({"address": "published", "port": "80"}, "label_address"),
        ({"networks": ()}, "no_ipv4"),
        ({"networks": ("closed",)}, "internal"),
        ({"networks": ("unlisted",)}, "no_rules"),
        ({"networks": ("bridge", "lan")}, "spanning_network"),
        ({"networks": ("bridge", "closed"), "network": "closed"}, "internal"),
    ],
    ids=str,
)
def test_container_stays_out_for_a_reason(settings, reason):
    assert target(container(**settings)) == reason


def test_container_with_host_networking_is_told_apart():
    assert target(replace(container(()), network_mode="host")) == "host_network"


def test_address_outside_the_container_bridges_is_not_mapped():
    assert target(container(), bridges=BRIDGES[1:]) == "spanning_network"


def test_internal_network_is_skipped_and_icc_is_kept():
    assert target(container(("closed", "quiet"))).attachments == (Attachment("br18", "172.18.0.2", is_open=False),)


def test_default_network_of_podman_is_listed_as_bridge():
    assert target(container(("podman",)), is_podman=True).attachments == (Attachment("br17", "172.17.0.2"),)


def test_only_podman_has_another_name_for_its_default_network():
    assert target(container(("podman",))) == "no_rules"
    assert target(container(("unlisted",)), is_podman=True) == "no_rules"
    listed = NETWORKS | {"podman": NETWORKS["closed"]}
    assert target_of(Inspected(container(("podman",)), listed, is_podman=True), OPTIONS, BRIDGES) == "internal"


def test_only_podman_leaves_its_bridges_unisolated():
    assert target(container(), is_podman=True).is_unisolated
    assert not target(container()).is_unisolated


def test_ports_of_a_container_on_two_networks_lead_to_the_first():
    found = target(container(("bridge", "quiet"), port="80"))
    assert found.ports == {(80, "tcp"): "172.17.0.2"}
    assert [each.bridge for each in found.attachments] == ["br17", "br18"]


def test_port_that_is_also_published_beyond_loopback_is_open():
    published = {"81/tcp": (Binding("127.0.0.1", 8081), Binding("10.0.0.1", 8081))}
    assert (81, "tcp") in target(container(published=published)).ports


def test_services_of_one_container_share_its_target_and_each_can_keep_it_out():
    labels = {"port": "80", "network": "bridge", "service.2": "admin", "2.port": "81", "2.network": "quiet"}
    found = target(container(("bridge", "quiet"), **labels))
    assert found.ports == {(80, "tcp"): "172.17.0.2", (81, "tcp"): "172.18.0.2"}
    assert {each.bridge for each in found.attachments} == {"br17", "br18"}
    assert {service for _, service, _ in found.instances} == {"web", "admin"}

    labels["2.overlay"] = "false"
    assert target(container(("bridge", "quiet"), **labels)) == "label_overlay"
