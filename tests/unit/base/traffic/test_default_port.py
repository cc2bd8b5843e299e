"""The port for a client that asks for none."""

import pytest

from discovery.base import limits
from discovery.base.model import Instance, Mirror, Port
from discovery.base.traffic.default_port import consul_port, default_tcp_port, from_consul, pin_first

HTTP = Port("http", 80)
ADMIN = Port("admin", 81)
GRPC = Port("grpc", 82)
DNS = Port("dns", 53, "udp")
QUIC = Port("http", 443, "udp")


def instance(ports, **fields):
    return Instance("default", "web", "a", ("10.0.0.1",), ports, **fields)


@pytest.mark.parametrize(
    ("ports", "tcp", "consul"),
    [
        ((), None, None),
        ((DNS,), None, DNS),
        ((DNS, QUIC), None, DNS),
        ((ADMIN, HTTP), HTTP, HTTP),
        ((QUIC, ADMIN, GRPC), ADMIN, ADMIN),
        ((Port(None, 81), HTTP), HTTP, HTTP),
        ((Port(None, 80, "udp"), HTTP), HTTP, HTTP),
    ],
)
def test_http_comes_before_other_tcp_ports_and_those_before_udp(ports, tcp, consul):
    assert default_tcp_port(ports) == tcp
    assert consul_port(instance(ports)) == consul


def test_service_of_a_consul_node_keeps_its_first_port():
    assert consul_port(instance((ADMIN, HTTP), node="n1")) == ADMIN
    assert consul_port(instance((ADMIN, HTTP), mirror=Mirror("consul/old", node="n1"))) == ADMIN
    assert consul_port(instance((ADMIN, HTTP), mirror=Mirror("kubernetes/old"))) == HTTP


def test_first_port_is_pinned_only_if_another_would_win():
    pinned = pin_first((ADMIN, HTTP))
    assert consul_port(instance(pinned)).port == ADMIN.port
    assert pinned[1:] == (ADMIN, HTTP)
    assert pin_first((HTTP, ADMIN)) == (HTTP, ADMIN)
    assert pin_first(()) == ()


def test_default_port_of_a_consul_service_comes_first():
    named = [("HTTP", 80), ("admin", 81), ("no label", 82), ("unset", 0)]
    assert from_consul(81, named) == (ADMIN, HTTP)
    assert from_consul(82, named) == (Port(None, 82), HTTP, ADMIN)
    assert from_consul(0, named) == ()


def test_ports_of_a_consul_service_are_bounded():
    named = [(f"p{number}", 1000 + number) for number in range(limits.PORTS_PER_INSTANCE_MAX)]
    assert len(from_consul(80, named)) == limits.PORTS_PER_INSTANCE_MAX
