"""The host's links and routes."""

from ipaddress import IPv4Network

from discovery.containers.network.model import host
from discovery.containers.network.model.host import HostState, Link

DOCKER = Link("docker0", "bridge", subnets={"172.17.0.1": IPv4Network("172.17.0.0/16")})


def test_bridge_with_the_hosts_own_address_is_not_for_containers():
    state = HostState((Link("wg0", "wireguard"), DOCKER))
    assert state.container_bridges("10.0.0.1") == [DOCKER]
    assert state.container_bridges("172.17.0.1") == []


def test_address_needs_exactly_one_bridge():
    twin = Link("br1", "bridge", subnets=DOCKER.subnets)
    assert host.bridge_to([DOCKER], "172.17.0.2") == "docker0"
    assert host.bridge_to([DOCKER, twin], "172.17.0.2") == ""
    assert host.bridge_to([DOCKER], "fd00::2") == ""
