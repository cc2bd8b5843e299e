"""Where a container is reached, and what is registered for it."""

from __future__ import annotations

from typing import Any

import pytest

from discovery.containers.model import address
from discovery.containers.model.desired import Claim, Options, desired_state
from harness.containers.samples import ID, container

OPTIONS = Options("h1", address.Options(host_address="10.9.9.9"))
TWO = {
    "Networks": {"back": {"IPAddress": "10.2.0.2"}, "front": {"IPAddress": "10.1.0.2", "GlobalIPv6Address": "FD00::2"}}
}


def claim(labels: dict[str, str] | None = None, options: Options = OPTIONS, **changes: Any) -> Claim:
    """The one claim of a container without faults."""
    verdict = desired_state(container(labels, **changes), options)
    assert verdict.errors == ()
    [found] = verdict.claims
    return found


def addresses(labels: dict[str, str] | None = None, options: Options = OPTIONS, **changes: Any) -> Any:
    return claim(labels, options, **changes).body["addresses"]


def fault(labels: dict[str, str] | None = None, options: Options = OPTIONS, **changes: Any) -> tuple[str, str]:
    """Label and rule of the one fault of a container that claims nothing."""
    verdict = desired_state(container(labels, **changes), options)
    assert verdict.claims == ()
    [found] = verdict.errors
    return found.field, found.rule


def test_what_is_registered_names_the_container_its_host_and_its_engine() -> None:
    found = claim({"discovery.port.http": "8080", "discovery.ttl": "5", "discovery.meta.v": "2"})
    assert found.key == ("default", "web", ID[:12])
    assert found.status == "ready"
    assert found.body == {
        "addresses": ["172.17.0.2"],
        "ports": [{"name": "http", "port": 8080, "protocol": "tcp"}],
        "hostname": "web-1",
        "ttl": 5.0,
        "meta": {
            "container.engine": "/run/d.sock",
            "container.host": "h1",
            "container.id": ID[:12],
            "container.name": "web-1",
            "v": "2",
        },
    }


def test_the_agents_ttl_counts_for_who_names_none() -> None:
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
def test_of_several_networks_one_counts(mode: str, labels: dict[str, str], preferred: str, expected: list[str]) -> None:
    options = Options("h1", address.Options("10.9.9.9", preferred))
    assert addresses(labels, options, HostConfig={"NetworkMode": mode}, NetworkSettings=TWO) == expected


def test_a_network_of_a_compose_project_may_be_named_without_the_project() -> None:
    labels = {"discovery.network": "front", "com.docker.compose.project": "shop"}
    networks = {"Networks": {"shop_front": {"IPAddress": "10.1.0.3"}, "a": {"IPAddress": "10.2.0.3"}}}
    assert addresses(labels, NetworkSettings=networks) == ["10.1.0.3"]


def test_a_network_it_is_not_on_is_a_fault_that_names_those_it_is_on() -> None:
    label, rule = fault({"discovery.network": "blue"}, NetworkSettings=TWO)
    assert (label, rule) == ("discovery.network", "must be one of the container's networks (back, front)")


def test_on_the_hosts_network_the_hosts_address_counts() -> None:
    host: dict[str, Any] = {
        "HostConfig": {"NetworkMode": "host"},
        "NetworkSettings": {"Networks": {"host": {"IPAddress": ""}}},
    }
    assert addresses({}, **host) == ["10.9.9.9"]
    assert fault({}, Options("h1"), **host)[0] == "discovery.address"


def test_a_container_without_a_network_has_no_address() -> None:
    label, rule = fault({}, HostConfig={"NetworkMode": "none"}, NetworkSettings={})
    assert label == "discovery.address"
    assert "network mode none" in rule


PUBLISHED = {"discovery.address": "published", "discovery.port.http": "80"}


@pytest.mark.parametrize(("host_ip", "expected"), [("0.0.0.0", "10.9.9.9"), ("", "10.9.9.9"), ("10.5.5.5", "10.5.5.5")])
def test_published_ports_are_reached_at_the_host(host_ip: str, expected: str) -> None:
    ports = {"80/tcp": [{"HostIp": host_ip, "HostPort": "32768"}, {"HostIp": "::", "HostPort": "32768"}]}
    found = claim(PUBLISHED, NetworkSettings={"Ports": ports})
    assert found.body["addresses"] == [expected]
    assert found.body["ports"] == [{"name": "http", "port": 32768, "protocol": "tcp"}]


def test_a_port_that_is_not_published_is_a_fault() -> None:
    assert fault(PUBLISHED, NetworkSettings={"Ports": {"80/tcp": None}}) == ("discovery.port", "must be published")


def test_ports_published_on_different_addresses_cannot_be_one_instance() -> None:
    ports = {"80/tcp": [{"HostIp": "10.5.5.5", "HostPort": "1"}], "81/tcp": [{"HostIp": "10.6.6.6", "HostPort": "1"}]}
    assert fault(PUBLISHED | {"discovery.port.x": "81"}, NetworkSettings={"Ports": ports})[0] == "discovery.address"


# Names


def hostname(labels: dict[str, str], name: str, own: str, mode: str = "bridge") -> Any:
    config = {"Labels": {"discovery.service": "web", **labels}, "Hostname": own}
    return claim(None, Config=config, Name=name, HostConfig={"NetworkMode": mode}).body.get("hostname")


def test_its_host_name_is_what_somebody_chose() -> None:
    assert hostname({"discovery.hostname": "db-0"}, "/web-1", "own") == "db-0"
    assert hostname({}, "/web-1", "Own") == "own"
    assert hostname({}, "/web-1", ID[:12]) == "web-1"
    assert hostname({}, "/shop_web.1", ID[:12]) is None
    assert hostname({}, "/web-1", "the-host", mode="host") == "web-1"


def test_a_label_may_give_the_id() -> None:
    assert claim({"discovery.id": "web-0"}).key == ("default", "web", "web-0")


def test_the_infra_container_of_a_pod_claims_nothing() -> None:
    assert desired_state(container(Name="/x-infra"), OPTIONS).claims == ()


def test_a_fault_in_labels_claims_nothing() -> None:
    assert fault({"discovery.weight": "heavy"}) == ("discovery.weight", "must be a whole number")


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
def test_how_it_is_decides_its_status(state: dict[str, Any], labels: dict[str, str], status: str) -> None:
    assert claim(labels, State={"Pid": 5, "StartedAt": "t", **state}).status == status


def test_who_was_told_to_stop_is_draining() -> None:
    assert desired_state(container(), OPTIONS, stopping=True).claims[0].status == "draining"
