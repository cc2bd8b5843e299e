"""What a Service and its EndpointSlices become: rows, and properties over generated ones."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery import model
from discovery.kubernetes.convert import (
    ANSWER_MODES,
    AnswerMode,
    DesiredState,
    desired_state,
    instance_id,
    registered_body,
)
from discovery.kubernetes.objects import Endpoint, EndpointSlice, Service
from harness.fakes.kubernetes import pod

HTTP = {"name": "http", "port": 8080, "protocol": "TCP"}


def service(status: Any = None, **spec: Any) -> Service:
    return msgspec.convert({"metadata": {"name": "web"}, "spec": spec, "status": status}, Service)


def slice_of(*endpoints: dict[str, Any], **more: Any) -> EndpointSlice:
    base = {"metadata": {"name": "web-1"}, "addressType": "IPv4", "endpoints": endpoints, "ports": [HTTP]}
    return msgspec.convert({**base, **more}, EndpointSlice)


def want(one: Service, *slices: EndpointSlice, answer: AnswerMode = "endpoints") -> DesiredState:
    return desired_state("blue", answer, one, slices)


def test_a_pod_becomes_an_instance_with_the_host_name_that_kubernetes_gives_it() -> None:
    found = want(service(clusterIP="10.96.0.7"), slice_of(pod("web-0", "10.0.0.7")))
    assert found.settings is None
    assert found.instances == {
        "blue:web-0": {
            "addresses": ["10.0.0.7"],
            "ports": [{"name": "http", "port": 8080, "protocol": "tcp"}],
            "status": "ready",
            "meta": {"kubernetes-cluster": "blue", "kubernetes-pod": "web-0", "kubernetes-node": "k1"},
            "hostname": None,
        }
    }
    named = want(service(), slice_of({**pod("db-0", "10.0.0.8"), "hostname": "db-0"}))
    assert named.instances["blue:db-0"]["hostname"] == "db-0"


@pytest.mark.parametrize(
    ("conditions", "status"),
    [
        (None, "ready"),
        ({}, "ready"),
        ({"ready": True}, "ready"),
        ({"ready": None}, "ready"),
        ({"ready": False}, "not_ready"),
        ({"ready": False, "serving": True, "terminating": True}, "draining"),
        ({"ready": False, "terminating": True}, "draining"),
        ({"ready": False, "serving": False, "terminating": True}, "not_ready"),
        ({"ready": True, "serving": True, "terminating": True}, "ready"),  # publishNotReadyAddresses says so
    ],
)
def test_conditions_say_whether_it_is_ready(conditions: Any, status: str) -> None:
    endpoint = {"addresses": ["10.0.0.7"], "conditions": conditions}
    assert want(service(), slice_of(endpoint)).instances["blue:10.0.0.7"]["status"] == status


def test_a_pod_of_both_families_is_one_instance() -> None:
    four = slice_of(pod("web-0", "10.0.0.7"))
    six = slice_of(pod("web-0", "2001:DB8::7"), metadata={"name": "web-2"}, addressType="IPv6")
    assert want(service(), six, four).instances["blue:web-0"]["addresses"] == ["10.0.0.7", "2001:db8::7"]


BALANCED = {"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}}


@pytest.mark.parametrize(
    ("answer", "spec", "status", "settings", "count"),
    [
        ("cluster-ip", {"clusterIPs": ["10.96.0.7", "fd00::7"]}, None, ["10.96.0.7", "fd00::7"], 0),
        ("cluster-ip", {"clusterIP": "10.96.0.7"}, None, ["10.96.0.7"], 0),
        ("cluster-ip", {"clusterIP": "None"}, None, None, 1),
        ("endpoints", {"clusterIP": "10.96.0.7"}, None, None, 1),
        ("load-balancer", {"type": "LoadBalancer"}, BALANCED, ["192.0.2.1"], 0),
        ("load-balancer", {"type": "LoadBalancer"}, {"loadBalancer": {}}, None, 1),
        ("load-balancer", {}, None, None, 1),
    ],
)  # fmt: skip
def test_the_option_says_where_the_name_leads(
    answer: AnswerMode, spec: dict[str, Any], status: Any, settings: list[str] | None, count: int
) -> None:
    found = want(service(status, **spec), slice_of(pod("web-0", "10.0.0.7")), answer=answer)
    assert (found.settings or {}).get("virtual_ips") == settings
    assert len(found.instances) == count


def test_a_load_balancer_with_a_name_is_that_name() -> None:
    status = {"loadBalancer": {"ingress": [{"hostname": "LB.example.com."}]}}
    found = want(service(status, type="LoadBalancer"), answer="load-balancer")
    assert found.settings == {"type": "external", "external_name": "lb.example.com"}


def test_an_external_name_is_one_in_every_mode() -> None:
    for answer in ANSWER_MODES:
        found = want(service(type="ExternalName", externalName="db.example.com"), answer=answer)
        assert found == DesiredState({"type": "external", "external_name": "db.example.com"})


def test_addresses_that_are_not_ready_are_published_when_the_service_wants_it() -> None:
    assert want(service(publishNotReadyAddresses=True)).settings == {"type": "headless", "publish_not_ready": True}


def test_what_cannot_be_said_is_told_and_stops_nothing() -> None:
    long = {"name": "a-port-name-that-is-too-long", "port": 8080, "protocol": "TCP"}
    found = want(
        service(),
        slice_of(pod("web-0", "10.0.0.7"), ports=[long, {"name": "any"}]),
        slice_of({"addresses": ["web.example.com"]}, metadata={"name": "web-9"}, addressType="FQDN"),
    )
    assert found.instances["blue:web-0"]["ports"] == [{"port": 8080, "protocol": "tcp"}]
    assert [text.split()[0] for text in found.warnings] == ["port", "EndpointSlice"]


names = st.text("abcdefghijklmnopqrstuvwxyz0123456789-.", min_size=1, max_size=253)


@given(names, names)
def test_every_id_is_one_that_the_registry_takes_and_two_pods_have_two(one: str, other: str) -> None:
    def id_of(name: str) -> str:
        return instance_id("blue", msgspec.convert(pod(name, "10.0.0.7"), Endpoint))

    assert model.is_instance_id(id_of(one))
    assert (id_of(one) == id_of(other)) == (one == other)


@given(st.lists(st.tuples(st.sampled_from(["a", "b", "c"]), st.booleans(), st.integers(1, 9)), max_size=8))
def test_the_order_of_slices_does_not_matter(pods: list[tuple[str, bool, int]]) -> None:
    slices = [
        slice_of(pod(name, f"10.0.0.{number}", ready=ready), metadata={"name": f"web-{place}"})
        for place, (name, ready, number) in enumerate(pods)
    ]
    assert want(service(), *slices) == want(service(), *reversed(slices))


def test_what_the_api_shows_of_an_instance_is_what_was_wanted() -> None:
    [(id, body)] = want(service(), slice_of(pod("web-0", "10.0.0.7"))).instances.items()
    shown = {**body, "id": id, "namespace": "default", "service": "web", "tags": [], "weight": 1, "revision": 7}
    shown["ports"] = [{"name": "http", "port": 8080, "protocol": "tcp"}]
    assert registered_body(shown) == body
