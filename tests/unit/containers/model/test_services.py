"""Containers with several services: how labels are split, and which label an error names."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.base.errors import FieldError
from discovery.base.model import Port
from discovery.containers.model.labels import InvalidLabels, ServiceSpec, parse_service
from discovery.containers.model.services import parse_services

HTTP = Port("http", 8080)


def label_errors(labels: dict[str, str]) -> dict[str, str]:
    with pytest.raises(InvalidLabels) as caught:
        parse_services(labels)
    return {error.field: error.rule for error in caught.value.errors}


def test_single_service_matches_parse_service() -> None:
    labels = {"discovery.service": "web", "discovery.port.http": "8080", "com.example": "x"}
    assert parse_services(labels) == (parse_service(labels),)


def test_comma_separated_services_share_settings() -> None:
    web, admin = parse_services({"discovery.service": "web, admin", "discovery.port.http": "8080"})
    assert (web.service, admin.service) == ("web", "admin")
    assert web.ports == admin.ports == (HTTP,)


def test_numbered_service_overrides_common_settings() -> None:
    web, admin = parse_services(
        {
            "discovery.service": "web",
            "discovery.port.http": "8080",
            "discovery.port": "9999",
            "discovery.namespace": "shop",
            "discovery.tags": "v2",
            "discovery.meta.a": "1",
            "discovery.service.2": "admin",
            "discovery.2.port.admin": "9000",
            "discovery.2.tags": "internal",
            "discovery.2.meta.b": "2",
        }
    )
    assert web == ServiceSpec(
        "web", "shop", has_labeled_ports=True, ports=(Port(None, 9999), HTTP), tags=("v2",), meta=(("a", "1"),)
    )
    assert admin.ports == (Port("admin", 9000),)
    assert (admin.namespace, admin.tags, admin.meta) == ("shop", ("internal",), (("a", "1"), ("b", "2")))


def test_numbered_services_are_sorted_and_need_no_unnumbered_one() -> None:
    assert [spec.service for spec in parse_services({"discovery.service.10": "b", "discovery.service.9": "a"})] == [
        "a",
        "b",
    ]


def test_agent_namespace_is_the_default() -> None:
    assert parse_services({"discovery.service": "web"}, "shop")[0].namespace == "shop"
    assert parse_services({"discovery.service": "web", "discovery.namespace": "x"}, "shop")[0].namespace == "x"


def test_container_without_discovery_labels_has_no_services() -> None:
    assert parse_services({"maintainer": "x", "discoveryservice": "y"}) == ()


@pytest.mark.parametrize(
    ("labels", "invalid_label"),
    [
        ({"discovery.port.http": "80"}, "discovery.service"),
        ({"discovery.service": "web,"}, "discovery.service"),
        ({"discovery.service": "web,web"}, "discovery.service"),
        ({"discovery.service": "web", "discovery.service.2": "web"}, "discovery.service"),
        ({"discovery.service": "web", "discovery.2.port.http": "80"}, "discovery.2.port.http"),
        (
            {"discovery.service": "web", "discovery.service.2": "b", "discovery.2.port.http": "x"},
            "discovery.2.port.http",
        ),
        ({"discovery.service": "web", "discovery.service.2": "B!"}, "discovery.service.2"),
        ({"discovery.service": "web", "discovery.prot.http": "80"}, "discovery.prot.http"),
        ({"discovery.service": "web", "discovery.service.x": "b"}, "discovery.service.x"),
        ({"discovery.service": "a,b", "discovery.weight": "70000"}, "discovery.weight"),
        ({"discovery.service": "web", "discovery.meta.container.id": "x"}, "discovery.meta.container.id"),
        ({"discovery.service": "web", "discovery.health": "maybe"}, "discovery.health"),
        ({"discovery.service": "web", "discovery.address": "published,10.0.0.7"}, "discovery.address"),
    ],
)
def test_error_is_reported_once_under_original_label(labels: dict[str, str], invalid_label: str) -> None:
    assert list(label_errors(labels)) == [invalid_label]


def test_all_errors_are_reported_together() -> None:
    errors = label_errors(
        {"discovery.service": "web", "discovery.ttl": "soon", "discovery.port.http": "x", "discovery.y": ""}
    )
    assert set(errors) == {"discovery.ttl", "discovery.port.http", "discovery.y"}


NAMES = st.sampled_from(
    ["service", "service.2", "2.port.http", "port.http", "port", "ttl", "2.ttl", "id", "meta.a", "x"]
)
TEXTS = st.one_of(st.sampled_from(["web", "a,b", "8080", "10s", "", "host", "ignore"]), st.text(max_size=8))


@given(st.dictionaries(NAMES.map("discovery.".__add__), TEXTS, max_size=6))
def test_arbitrary_labels_yield_services_or_errors_naming_a_label(labels: dict[str, str]) -> None:
    specs: tuple[ServiceSpec, ...] = ()
    errors: tuple[FieldError, ...] = ()
    try:
        specs = parse_services(labels)
    except InvalidLabels as invalid:
        errors = invalid.errors
    assert bool(errors) == (bool(labels) and not specs)
    assert all(error.field in labels or error.field == "discovery.service" for error in errors)
    assert len({(spec.namespace, spec.service) for spec in specs}) == len(specs)


def test_overlay_is_on_unless_a_label_turns_it_off():
    labels = {"discovery.service": "web", "discovery.service.2": "admin", "discovery.2.overlay": "false"}
    web, admin = parse_services(labels)
    assert web.overlay
    assert not admin.overlay
