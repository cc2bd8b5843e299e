"""The desired registrations of a container: addresses, names and status."""

from typing import Any

import pytest

from discovery.containers.model import address
from discovery.containers.model.desired import Claim, Options, desired_state
from harness.containers.samples import ID, container

OPTIONS = Options("h1", address.Options(host_address="10.9.9.9"))
TWO_NETWORKS = {
    "Networks": {"back": {"IPAddress": "10.2.0.2"}, "front": {"IPAddress": "10.1.0.2", "GlobalIPv6Address": "FD00::2"}}
}


def claim(labels: dict[str, str] | None = None, options: Options = OPTIONS, **changes: Any) -> Claim:
    """Return the only claim of a container that has no errors."""
    state = desired_state(container(labels, **changes), options)
    assert state.errors == ()
    [result] = state.claims
    return result


def addresses(labels: dict[str, str] | None = None, options: Options = OPTIONS, **changes: Any) -> Any:
    return claim(labels, options, **changes).body["addresses"]


def only_error(labels: dict[str, str] | None = None, options: Options = OPTIONS, **changes: Any) -> tuple[str, str]:
    """Return the label and rule of the only error of a container that has no claims."""
    state = desired_state(container(labels, **changes), options)
    assert state.claims == ()
    [error] = state.errors
    return error.field, error.rule


def test_claim_records_container_host_and_engine() -> None:
    result = claim({"discovery.port.http": "8080", "discovery.ttl": "5", "discovery.meta.v": "2"})
    assert result.key == ("default", "web", ID[:12])
    assert result.status == "ready"
    assert result.body == {
        "addresses": ["172.17.0.2"],
        "ports": [{"name": "http", "port": 8080, "protocol": "tcp"}],
        "hostname": "web-1",
        "ttl": 5.0,
        "meta": {
            "container.engine": "/run/d.sock",
            "container.host": "h1",
            "container.host_address": "10.9.9.9",
            "container.id": ID[:12],
            "container.name": "web-1",
            "v": "2",
        },
    }


def test_agent_ttl_is_the_default() -> None:
    assert claim({}, Options("h1", ttl_ms=7000)).body["ttl"] == 7.0
    assert "ttl" not in claim({}).body


# Addresses


@pytest.mark.parametrize(
    ("mode", "labels", "preferred", "expected"),
    [
        ("front", {}, "", ["10.1.0.2", "fd00::2"]),
        ("back", {}, "", ["10.2.0.2"]),
        ("gone", {}, "", ["10.2.0.2"]),
        ("back", {}, "front", ["10.1.0.2", "fd00::2"]),
        ("front", {"discovery.network": "back"}, "front", ["10.2.0.2"]),
        ("front", {"discovery.address": "10.7.7.7,fd00::7"}, "", ["10.7.7.7", "fd00::7"]),
        ("front", {"discovery.address": "host"}, "", ["10.9.9.9"]),
    ],
)
def test_network_selection(mode: str, labels: dict[str, str], preferred: str, expected: list[str]) -> None:
    options = Options("h1", address.Options("10.9.9.9", preferred))
    assert addresses(labels, options, HostConfig={"NetworkMode": mode}, NetworkSettings=TWO_NETWORKS) == expected


SUBNETS = {
    "back": {"IPAddress": "10.2.0.2", "IPPrefixLen": 24},
    "front": {"IPAddress": "10.1.0.2", "IPPrefixLen": 16, "GlobalIPv6Address": "fd00::2", "GlobalIPv6PrefixLen": 64},
    "ingress": {"IPAddress": "10.3.0.2", "IPPrefixLen": 24},
    "invalid": {"IPAddress": "10.4.0.2", "IPPrefixLen": 99},
    "six": {"GlobalIPv6Address": "fd06::2", "GlobalIPv6PrefixLen": 64},
}


def test_container_on_several_networks_has_each_address_with_its_subnet() -> None:
    labels = {"com.docker.swarm.service.name": "web"}
    body = claim(labels, HostConfig={"NetworkMode": "front"}, NetworkSettings={"Networks": SUBNETS}).body
    assert body["addresses"] == ["10.1.0.2", "fd00::2", "10.2.0.2", "fd06::2"]
    ranges = [name.split("-", 2)[2] for name in body["networks"]]
    assert ranges == ["10-1-0-0-16", "10-1-0-0-16", "10-2-0-0-24", "fd06---64"]


@pytest.mark.parametrize(
    ("networks", "labels", "preferred"),
    [(["back"], {}, ""), (list(SUBNETS), {"discovery.network": "back"}, ""), (list(SUBNETS), {}, "back")],
)
def test_only_or_named_network_is_registered_without_a_subnet(
    networks: list[str], labels: dict[str, str], preferred: str
) -> None:
    settings = {"Networks": {name: SUBNETS[name] for name in networks}}
    body = claim(labels, Options("h1", address.Options(network=preferred)), NetworkSettings=settings).body
    assert body["addresses"] == ["10.2.0.2"]
    assert "networks" not in body


def test_compose_network_may_omit_project_prefix() -> None:
    labels = {"discovery.network": "front", "com.docker.compose.project": "shop"}
    networks = {"Networks": {"shop_front": {"IPAddress": "10.1.0.3"}, "a": {"IPAddress": "10.2.0.3"}}}
    assert addresses(labels, NetworkSettings=networks) == ["10.1.0.3"]


def test_unknown_network_error_lists_available_networks() -> None:
    label, rule = only_error({"discovery.network": "blue"}, NetworkSettings=TWO_NETWORKS)
    assert (label, rule) == ("discovery.network", "must be one of the container's networks (back, front)")


def test_host_network_uses_host_address() -> None:
    host: dict[str, Any] = {
        "HostConfig": {"NetworkMode": "host"},
        "NetworkSettings": {"Networks": {"host": {"IPAddress": ""}}},
    }
    assert addresses({}, **host) == ["10.9.9.9"]
    assert only_error({}, Options("h1"), **host)[0] == "discovery.address"


def test_container_without_network_is_an_error() -> None:
    label, rule = only_error({}, HostConfig={"NetworkMode": "none"}, NetworkSettings={})
    assert label == "discovery.address"
    assert "network mode none" in rule


PUBLISHED = {"discovery.address": "published", "discovery.port.http": "80"}


@pytest.mark.parametrize(("host_ip", "expected"), [("0.0.0.0", "10.9.9.9"), ("", "10.9.9.9"), ("10.5.5.5", "10.5.5.5")])
def test_published_ports_use_host_address(host_ip: str, expected: str) -> None:
    ports = {"80/tcp": [{"HostIp": host_ip, "HostPort": "32768"}, {"HostIp": "::", "HostPort": "32768"}]}
    result = claim(PUBLISHED, NetworkSettings={"Ports": ports})
    assert result.body["addresses"] == [expected]
    assert result.body["ports"] == [{"name": "http", "port": 32768, "protocol": "tcp"}]


def test_unpublished_port_is_an_error() -> None:
    assert only_error(PUBLISHED, NetworkSettings={"Ports": {"80/tcp": None}}) == (
        "discovery.port",
        "must name a port that the container publishes",
    )


def test_ports_published_on_different_addresses_are_an_error() -> None:
    ports = {"80/tcp": [{"HostIp": "10.5.5.5", "HostPort": "1"}], "81/tcp": [{"HostIp": "10.6.6.6", "HostPort": "1"}]}
    assert (
        only_error(PUBLISHED | {"discovery.port.x": "81"}, NetworkSettings={"Ports": ports})[0] == "discovery.address"
    )


# Names


def hostname(labels: dict[str, str], name: str, own: str, mode: str = "bridge") -> Any:
    config = {"Labels": {"discovery.service": "web", **labels}, "Hostname": own}
    return claim(None, Config=config, Name=name, HostConfig={"NetworkMode": mode}).body.get("hostname")


def test_hostname_precedence() -> None:
    assert hostname({"discovery.hostname": "db-0"}, "/web-1", "own") == "db-0"
    assert hostname({}, "/web-1", "Own") == "own"
    assert hostname({}, "/web-1", ID[:12]) == "web-1"
    assert hostname({}, "/shop_web.1", ID[:12]) is None
    assert hostname({}, "/web-1", "the-host", mode="host") == "web-1"


def test_id_label_sets_instance_id() -> None:
    assert claim({"discovery.id": "web-0"}).key == ("default", "web", "web-0")


def test_pod_infra_container_has_no_claims() -> None:
    assert desired_state(container(Name="/0123456789ab-infra"), OPTIONS).claims == ()


def test_invalid_label_prevents_claims() -> None:
    assert only_error({"discovery.weight": "heavy"}) == ("discovery.weight", "must be an integer")


# Status


@pytest.mark.parametrize(
    ("state", "labels", "status"),
    [
        ({"Status": "running"}, {}, "ready"),
        ({"Status": "running", "Health": {"Status": "healthy"}}, {}, "ready"),
        ({"Status": "running", "Health": {"Status": "none"}}, {}, "ready"),
        ({"Status": "running", "Health": {"Status": "starting"}}, {}, "not_ready"),
        ({"Status": "running", "Health": {"Status": "unhealthy"}}, {}, "not_ready"),
        ({"Status": "running", "Health": {"Status": "unhealthy"}}, {"discovery.health": "ignore"}, "ready"),
        ({"Status": "running", "Paused": True}, {}, "maintenance"),
        ({"Status": "paused"}, {}, "maintenance"),
        ({"Status": "stopping"}, {}, "draining"),
    ],
)
def test_container_state_determines_status(state: dict[str, Any], labels: dict[str, str], status: str) -> None:
    assert claim(labels, State={"Pid": 5, "StartedAt": "t", **state}).status == status


def test_stopping_container_is_draining() -> None:
    assert desired_state(container(), OPTIONS, stopping=True).claims[0].status == "draining"


# Other hosts


def publishing(*bindings):
    """Return the network settings of a container with bindings in the form ``IP:HOST_PORT:PORT``."""
    parts = [binding.split(":") for binding in bindings]
    ports = {f"{port}/tcp": [{"HostIp": ip, "HostPort": number}] for ip, number, port in parts}
    return {"Networks": {"bridge": {"IPAddress": "172.17.0.2"}}, "Ports": ports}


@pytest.mark.parametrize(
    ("bindings", "expected"),
    [
        (["0.0.0.0:80:80"], "10.9.9.9"),
        (["10.1.1.1:80:80"], "10.1.1.1"),
        (["0.0.0.0:80:80", "0.0.0.0:443:443"], "10.9.9.9"),
        (["0.0.0.0:80:80", "0.0.0.0:8443:443"], None),
        (["0.0.0.0:8080:80"], None),
        (["127.0.0.1:80:80"], None),
        ([], None),
    ],
)
def test_host_address_is_offered_only_if_all_ports_keep_their_numbers(bindings, expected):
    meta = claim({}, NetworkSettings=publishing(*bindings)).body["meta"]
    assert meta.get("container.published") == expected


def test_published_address_is_refused_without_a_published_port():
    label, rule = only_error({"discovery.address": "published"}, NetworkSettings=publishing())
    assert label == "discovery.address"
    assert "publishes no port" in rule


def test_several_ports_on_loopback_are_not_registered_at_the_hosts_address():
    settings = publishing("127.0.0.1:80:80", "127.0.0.1:443:443")
    assert addresses({"discovery.address": "published"}, NetworkSettings=settings) == ["127.0.0.1"]
