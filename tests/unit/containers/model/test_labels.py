"""Parsing and validation of a single service's labels."""

from ipaddress import ip_address

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.base.errors import FieldError
from discovery.base.model import Port
from discovery.base.validation import instance_rules
from discovery.containers.model.labels import InvalidLabels, ServiceSpec, parse_service

WEB = {"discovery.service": "web"}


def label_errors(**labels: str) -> dict[str, str]:
    """Return the violated rule by label. The keyword ``port_http`` stands for ``discovery.port.http``."""
    prefixed = {"discovery." + name.replace("_", ".", 1): text for name, text in labels.items()}
    with pytest.raises(InvalidLabels) as caught:
        parse_service(WEB | prefixed)
    return {error.field: error.rule for error in caught.value.errors}


@pytest.mark.parametrize("labels", [{}, {"com.example": "1"}, {"discovery.port.http": "80"}, {"discovery": "web"}])
def test_container_without_service_label_is_ignored(labels: dict[str, str]) -> None:
    assert parse_service(labels) is None


def test_service_label_alone_is_sufficient() -> None:
    spec = parse_service(WEB | {"maintainer": "x"})
    assert spec == ServiceSpec("web")
    assert spec.body(("10.0.0.7",)) == {"addresses": ["10.0.0.7"], "ports": []}


def test_all_labels_are_parsed() -> None:
    spec = parse_service(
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
    assert spec is not None
    assert spec.body(("10.9.9.9",)) == {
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
    assert (spec.namespace, spec.service, spec.id, spec.network) == ("shop", "web", "web-0", "front")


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
        ({"port__http": "80"}, "discovery.port._http"),
        ({"port": ""}, "discovery.port"),
        ({"port": "80,x"}, "discovery.port"),
        ({"ttl": "soon"}, "discovery.ttl"),
        ({"ttl": "none"}, "discovery.ttl"),
        ({"ttl": "10ms"}, "discovery.ttl"),
        ({"weight": "-1"}, "discovery.weight"),
        ({"weight": "70000"}, "discovery.weight"),
        ({"weight": "9" * 5000}, "discovery.weight"),
        ({"hostname": "a.b"}, "discovery.hostname"),
        ({"address": "localhost"}, "discovery.address"),
        ({"address": "0.0.0.0"}, "discovery.address"),
        ({"tags": "x" * 20_000}, "discovery.tags[0]"),
        ({"meta_k": "v" * 70_000}, "discovery.meta.k"),
        ({"prot.http": "80"}, "discovery.prot.http"),
        ({"service_x": "80"}, "discovery.service.x"),
        ({"meta": "v"}, "discovery.meta"),
    ],
)
def test_invalid_label_is_named(labels: dict[str, str], label: str) -> None:
    assert list(label_errors(**labels)) == [label]


def test_all_invalid_labels_are_reported_together() -> None:
    assert set(label_errors(weight="x", ttl="y", port_http="z")) == {
        "discovery.weight",
        "discovery.ttl",
        "discovery.port.http",
    }


names = st.sampled_from(
    ["service", "namespace", "id", "port", "port.http", "port.", "ttl", "weight", "tags", "meta.a", "meta.", "address"]
)
texts = st.one_of(st.text(max_size=40), st.integers().map(str), st.ip_addresses().map(str))


@given(st.dictionaries(names.map("discovery.".__add__), texts))
def test_arbitrary_labels_yield_errors_or_a_valid_instance(labels: dict[str, str]) -> None:
    spec: ServiceSpec | None = None
    errors: tuple[FieldError, ...] = ()
    try:
        spec = parse_service(labels)
    except InvalidLabels as error:
        errors = error.errors or (FieldError("none", "was named"),)
    assert all(item.field.startswith("discovery.") for item in errors)
    if spec is not None:
        assert instance_rules.instance(spec.instance("c0ffee", ("10.0.0.7",))) == []
        assert all(ip_address(address) for address in spec.body(("10.0.0.7",))["addresses"])
        assert all(isinstance(port, Port) for port in spec.ports)


def test_host_and_locality_are_sent_only_if_set() -> None:
    spec = parse_service(WEB | {"discovery.locality": "EU/a", "discovery.host": ""})
    assert spec is not None
    assert spec.body(("10.0.0.7",)) == {"addresses": ["10.0.0.7"], "ports": [], "locality": "eu/a"}
    assert label_errors(locality="eu/a/1", host="a b").keys() == {"discovery.locality", "discovery.host"}
