"""What a container's labels say, and what is said about labels that make no sense."""

from __future__ import annotations

from ipaddress import ip_address

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.containers.model.labels import InvalidLabels, ServiceSpec, parse_service
from discovery.core import validation
from discovery.errors import FieldError
from discovery.model import Port

WEB = {"discovery.service": "web"}


def faults(**labels: str) -> dict[str, str]:
    """The labels at fault with their rules; ``port_http`` is ``discovery.port.http``."""
    given = {"discovery." + name.replace("_", ".", 1): text for name, text in labels.items()}
    with pytest.raises(InvalidLabels) as caught:
        parse_service(WEB | given)
    return {fault.field: fault.rule for fault in caught.value.errors}


@pytest.mark.parametrize("labels", [{}, {"com.example": "1"}, {"discovery.port.http": "80"}, {"discovery": "web"}])
def test_without_a_service_it_is_none_of_ours(labels: dict[str, str]) -> None:
    assert parse_service(labels) is None


def test_the_service_alone_is_enough() -> None:
    made = parse_service(WEB | {"maintainer": "x"})
    assert made == ServiceSpec("web")
    assert made.body(("10.0.0.7",)) == {"addresses": ["10.0.0.7"], "ports": []}


def test_everything_that_can_be_said() -> None:
    made = parse_service(
        {
            "discovery.service": "Web",
            "discovery.namespace": "shop",
            "discovery.id": "web-0",
            "discovery.port.http": "8080",
            "discovery.port.dns": "53/udp",
            "discovery.port": "9000, 9001/sctp",
            "discovery.ttl": "1500ms",
            "discovery.hostname": "w0",
            "discovery.weight": "10",
            "discovery.priority": "1",
            "discovery.dns_ttl": "3",
            "discovery.tags": "v2,canary",
            "discovery.meta.version": "2.1",
            "discovery.meta.a.b": "",
            "discovery.network": "front",
            "discovery.address": "10.0.0.7,FD00::1",
        }
    )
    assert made is not None
    assert made.body(("10.9.9.9",)) == {
        "addresses": ["10.0.0.7", "fd00::1"],
        "ports": [
            {"port": 9000, "protocol": "tcp"},
            {"port": 9001, "protocol": "sctp"},
            {"name": "dns", "port": 53, "protocol": "udp"},
            {"name": "http", "port": 8080, "protocol": "tcp"},
        ],
        "ttl": 1.5,
        "hostname": "w0",
        "weight": 10,
        "priority": 1,
        "dns_ttl": 3,
        "tags": ["v2", "canary"],
        "meta": {"a.b": "", "version": "2.1"},
    }
    assert (made.namespace, made.service, made.id, made.network) == ("shop", "web", "web-0", "front")


@pytest.mark.parametrize(
    ("labels", "label"),
    [
        ({"service": "not a name"}, "discovery.service"),
        ({"service": ""}, "discovery.service"),
        ({"namespace": "a.b"}, "discovery.namespace"),
        ({"id": "a b"}, "discovery.id"),
        ({"port_http": "http"}, "discovery.port.http"),
        ({"port_http": "0"}, "discovery.port.http"),
        ({"port_http": "70000"}, "discovery.port.http"),
        ({"port_http": "80/quic"}, "discovery.port.http"),
        ({"port_a_name_that_is_far_too_long": "80"}, "discovery.port.a_name_that_is_far_too_long"),
        ({"port": ""}, "discovery.port"),
        ({"port": "80,x"}, "discovery.port"),
        ({"ttl": "soon"}, "discovery.ttl"),
        ({"ttl": "none"}, "discovery.ttl"),
        ({"ttl": "10ms"}, "discovery.ttl"),
        ({"weight": "-1"}, "discovery.weight"),
        ({"weight": "70000"}, "discovery.weight"),
        ({"weight": "9" * 5000}, "discovery.weight"),
        ({"hostname": "a_b"}, "discovery.hostname"),
        ({"address": "localhost"}, "discovery.address"),
        ({"address": "0.0.0.0"}, "discovery.address"),
        ({"tags": "x" * 5000}, "discovery.tags[0]"),
        ({"meta_k": "v" * 70_000}, "discovery.meta.k"),
        ({"prot.http": "80"}, "discovery.prot.http"),
        ({"service_x": "80"}, "discovery.service.x"),
        ({"meta": "v"}, "discovery.meta"),
    ],
)
def test_a_label_that_makes_no_sense_is_named(labels: dict[str, str], label: str) -> None:
    assert list(faults(**labels)) == [label]


def test_all_labels_at_fault_are_named_at_once() -> None:
    assert set(faults(weight="x", ttl="y", port_http="z")) == {
        "discovery.weight",
        "discovery.ttl",
        "discovery.port.http",
    }


names = st.sampled_from(
    ["service", "namespace", "id", "port", "port.http", "port.", "ttl", "weight", "tags", "meta.a", "meta.", "address"]
)
texts = st.one_of(st.text(max_size=40), st.integers().map(str), st.ip_addresses().map(str))


@given(st.dictionaries(names.map("discovery.".__add__), texts))
def test_whatever_the_labels_are_the_answer_is_faults_or_what_the_registry_takes(labels: dict[str, str]) -> None:
    made: ServiceSpec | None = None
    faults: tuple[FieldError, ...] = ()
    try:
        made = parse_service(labels)
    except InvalidLabels as problem:
        faults = problem.errors or (FieldError("none", "was named"),)
    assert all(fault.field.startswith("discovery.") for fault in faults)
    if made is not None:
        assert validation.instance(made.instance("c0ffee", ("10.0.0.7",))) == []
        assert all(ip_address(address) for address in made.body(("10.0.0.7",))["addresses"])
        assert all(isinstance(port, Port) for port in made.ports)
