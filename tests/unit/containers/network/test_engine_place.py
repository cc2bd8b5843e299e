"""Whether an engine's containers are on this host's bridges."""

from ipaddress import IPv4Interface

import pytest

from discovery.containers.model.container import EngineNetwork
from discovery.containers.network.model.engine_place import ELSEWHERE, LOCAL, judge
from discovery.containers.network.model.host import HostState, Link

DEFAULT, ABSENT = "172.17.0.0/16", "172.18.0.0/16"
PROXY = "tcp://127.0.0.1:2375"


def link(name, kind, address):
    interface = IPv4Interface(address)
    return Link(name, kind, subnets={str(interface.ip): interface.network})


STATE = HostState((link("eth0", "", "10.0.0.1/24"), link("docker0", "bridge", "172.17.0.1/16")))


def place(url, *subnets, owner=None, is_podman=False):
    networks = [EngineNetwork("host"), *(EngineNetwork("bridge", subnets=(subnet,)) for subnet in subnets)]
    return judge(url, owner, networks, STATE, is_podman=is_podman)


def test_socket_of_root_needs_no_other_proof():
    assert place("unix:///run/docker.sock", owner=0) == LOCAL


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost", "[::1]", "10.0.0.1", "172.17.0.2"])
def test_proxy_on_this_host_leads_to_a_local_engine_if_its_bridges_are_here(host):
    assert place(f"tcp://{host}:2375", DEFAULT) == LOCAL


def test_subnet_may_be_written_with_its_gateway_and_beside_others():
    assert place(PROXY, "172.17.0.1/16", "fd00::/64", "") == LOCAL


def test_other_machine_with_the_same_default_subnet_is_not_local():
    assert place("tcp://10.0.0.2:2375", DEFAULT) == ELSEWHERE


@pytest.mark.parametrize(("url", "owner"), [(PROXY, None), ("tcp://proxy:2375", None), ("unix:///a", 1000)])
def test_engine_without_a_bridge_here_is_not_local(url, owner):
    assert place(url, ABSENT, owner=owner) == ELSEWHERE


@pytest.mark.parametrize(("url", "owner"), [("tcp://proxy:2375", None), ("unix:///a", 1000)])
def test_default_subnet_gives_no_rules_to_an_engine_that_may_be_rootless_or_remote(url, owner):
    found = place(url, DEFAULT, owner=owner)
    assert not found.is_local
    assert found.doubt


@pytest.mark.parametrize(("subnets", "is_podman"), [((), False), ((DEFAULT, ABSENT), False), ((ABSENT,), True)])
def test_new_or_idle_network_raises_a_doubt_but_takes_no_rules_away(subnets, is_podman):
    found = place(PROXY, *subnets, is_podman=is_podman)
    assert found.is_local
    assert found.doubt
