"""Containers of several services: how their labels are parted, and under which label a fault is told."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.containers.model.labels import InvalidLabels, ServiceSpec, parse_service
from discovery.containers.model.services import parse_services
from discovery.errors import FieldError
from discovery.model import Port

HTTP = Port("http", 8080)


def faults(labels: dict[str, str]) -> dict[str, str]:
    with pytest.raises(InvalidLabels) as caught:
        parse_services(labels)
    return {fault.field: fault.rule for fault in caught.value.errors}


def test_one_service_is_read_as_the_one_grammar_says() -> None:
    labels = {"discovery.service": "web", "discovery.port.http": "8080", "com.example": "x"}
    assert parse_services(labels) == (parse_service(labels),)


def test_services_by_comma_differ_in_nothing_else() -> None:
    web, admin = parse_services({"discovery.service": "web, admin", "discovery.port.http": "8080"})
    assert (web.service, admin.service) == ("web", "admin")
    assert web.ports == admin.ports == (HTTP,)


def test_a_further_service_has_settings_of_its_own_over_the_common_ones() -> None:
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
    assert web == ServiceSpec("web", "shop", ports=(Port(None, 9999), HTTP), tags=("v2",), meta=(("a", "1"),))
    assert admin.ports == (Port("admin", 9000),)
    assert (admin.namespace, admin.tags, admin.meta) == ("shop", ("internal",), (("a", "1"), ("b", "2")))


def test_numbered_services_need_no_first_one_and_come_in_the_order_of_their_numbers() -> None:
    assert [one.service for one in parse_services({"discovery.service.10": "b", "discovery.service.9": "a"})] == [
        "a",
        "b",
    ]


def test_the_agents_namespace_counts_for_who_names_none() -> None:
    assert parse_services({"discovery.service": "web"}, "shop")[0].namespace == "shop"
    assert parse_services({"discovery.service": "web", "discovery.namespace": "x"}, "shop")[0].namespace == "x"


def test_without_a_label_of_ours_nothing_is_offered() -> None:
    assert parse_services({"maintainer": "x", "discoveryservice": "y"}) == ()


@pytest.mark.parametrize(
    ("labels", "at_fault"),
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
        ({"discovery.service": "web", "discovery.service.2": "B_"}, "discovery.service.2"),
        ({"discovery.service": "web", "discovery.prot.http": "80"}, "discovery.prot.http"),
        ({"discovery.service": "web", "discovery.service.x": "b"}, "discovery.service.x"),
        ({"discovery.service": "a,b", "discovery.weight": "70000"}, "discovery.weight"),
        ({"discovery.service": "web", "discovery.meta.container.id": "x"}, "discovery.meta.container.id"),
        ({"discovery.service": "web", "discovery.health": "maybe"}, "discovery.health"),
        ({"discovery.service": "web", "discovery.address": "published,10.0.0.7"}, "discovery.address"),
    ],
)
def test_a_fault_is_told_once_under_the_label_that_was_given(labels: dict[str, str], at_fault: str) -> None:
    assert list(faults(labels)) == [at_fault]


def test_all_faults_are_told_at_once() -> None:
    found = faults({"discovery.service": "web", "discovery.ttl": "soon", "discovery.port.http": "x", "discovery.y": ""})
    assert set(found) == {"discovery.ttl", "discovery.port.http", "discovery.y"}


NAMES = st.sampled_from(
    ["service", "service.2", "2.port.http", "port.http", "port", "ttl", "2.ttl", "id", "meta.a", "x"]
)
TEXTS = st.one_of(st.sampled_from(["web", "a,b", "8080", "10s", "", "host", "ignore"]), st.text(max_size=8))


@given(st.dictionaries(NAMES.map("discovery.".__add__), TEXTS, max_size=6))
def test_whatever_labels_say_it_is_an_offer_or_a_fault_with_a_label_of_theirs(labels: dict[str, str]) -> None:
    found: tuple[ServiceSpec, ...] = ()
    bad: tuple[FieldError, ...] = ()
    try:
        found = parse_services(labels)
    except InvalidLabels as refused:
        bad = refused.errors
    assert bool(bad) == (bool(labels) and not found)
    assert all(fault.field in labels or fault.field == "discovery.service" for fault in bad)
    assert len({(one.namespace, one.service) for one in found}) == len(found)
