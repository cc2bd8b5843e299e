"""Conversion of a Service and its EndpointSlices to instances and settings."""

from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.base import model
from discovery.integrations.syncs.engine.model import DesiredState, is_registered, registered_body
from discovery.integrations.syncs.kubernetes.convert import (
    ANSWER_MODES,
    AnswerMode,
    desired_state,
    instance_id,
    located,
)
from discovery.integrations.syncs.kubernetes.objects import Endpoint, EndpointSlice, Service
from harness.fakes.kubernetes import pod

HTTP = {"name": "http", "port": 8080, "protocol": "TCP"}


def service(status: Any = None, **spec: Any) -> Service:
    return msgspec.convert({"metadata": {"name": "web"}, "spec": spec, "status": status}, Service)


def slice_of(*endpoints: dict[str, Any], **more: Any) -> EndpointSlice:
    base = {"metadata": {"name": "web-1"}, "addressType": "IPv4", "endpoints": endpoints, "ports": [HTTP]}
    return msgspec.convert({**base, **more}, EndpointSlice)


def convert(source: Service, *slices: EndpointSlice, mode: AnswerMode = "endpoints") -> DesiredState:
    return desired_state("blue", mode, source, slices)


def test_pod_becomes_instance_with_kubernetes_hostname() -> None:
    desired = convert(service(clusterIP="10.96.0.7"), slice_of(pod("web-0", "10.0.0.7")))
    assert desired.settings is None
    assert desired.instances == {
        "blue:web-0": {
            "addresses": ["10.0.0.7"],
            "ports": [{"name": "http", "port": 8080, "protocol": "tcp"}],
            "status": "ready",
            "meta": {"kubernetes-cluster": "blue", "kubernetes-pod": "web-0", "kubernetes-node": "k1"},
            "hostname": None,
        }
    }
    named = convert(service(), slice_of({**pod("db-0", "10.0.0.8"), "hostname": "db-0"}))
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
        ({"ready": True, "serving": True, "terminating": True}, "ready"),  # as reported with publishNotReadyAddresses
    ],
)
def test_conditions_determine_status(conditions: Any, status: str) -> None:
    endpoint = {"addresses": ["10.0.0.7"], "conditions": conditions}
    assert convert(service(), slice_of(endpoint)).instances["blue:10.0.0.7"]["status"] == status


def test_dual_stack_pod_is_one_instance() -> None:
    four = slice_of(pod("web-0", "10.0.0.7"))
    six = slice_of(pod("web-0", "2001:DB8::7"), metadata={"name": "web-2"}, addressType="IPv6")
    assert convert(service(), six, four).instances["blue:web-0"]["addresses"] == ["10.0.0.7", "2001:db8::7"]


BALANCED = {"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}}


@pytest.mark.parametrize(
    ("mode", "spec", "status", "settings", "count"),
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
def test_answer_mode_selects_addresses(
    mode: AnswerMode, spec: dict[str, Any], status: Any, settings: list[str] | None, count: int
) -> None:
    desired = convert(service(status, **spec), slice_of(pod("web-0", "10.0.0.7")), mode=mode)
    assert (desired.settings or {}).get("virtual_ips") == settings
    assert len(desired.instances) == count


def test_load_balancer_hostname_becomes_external_name() -> None:
    status = {"loadBalancer": {"ingress": [{"hostname": "LB.example.com."}]}}
    desired = convert(service(status, type="LoadBalancer"), mode="load-balancer")
    assert desired.settings == {"type": "external", "external_name": "lb.example.com"}


def test_external_name_is_same_in_every_mode() -> None:
    for mode in ANSWER_MODES:
        desired = convert(service(type="ExternalName", externalName="db.example.com"), mode=mode)
        assert desired == DesiredState({"type": "external", "external_name": "db.example.com"})


def test_publish_not_ready_addresses_sets_publish_not_ready() -> None:
    assert convert(service(publishNotReadyAddresses=True)).settings == {"type": "headless", "publish_not_ready": True}


def test_unsupported_data_is_skipped_with_warning() -> None:
    long = {"name": "x" * 64, "port": 8080, "protocol": "TCP"}
    desired = convert(
        service(),
        slice_of(pod("web-0", "10.0.0.7"), ports=[long, {"name": "any"}]),
        slice_of({"addresses": ["web.example.com"]}, metadata={"name": "web-9"}, addressType="FQDN"),
    )
    assert desired.instances["blue:web-0"]["ports"] == [{"port": 8080, "protocol": "tcp"}]
    assert [text.split()[:2] for text in desired.warnings] == [["port", "name"], ["skipping", "EndpointSlice"]]


names = st.text("abcdefghijklmnopqrstuvwxyz0123456789-.", min_size=1, max_size=253)


@given(names, names)
def test_instance_ids_are_valid_and_distinct(first: str, second: str) -> None:
    def id_of(name: str) -> str:
        return instance_id("blue", msgspec.convert(pod(name, "10.0.0.7"), Endpoint))

    assert model.is_instance_id(id_of(first))
    assert (id_of(first) == id_of(second)) == (first == second)


@given(st.lists(st.tuples(st.sampled_from(["a", "b", "c"]), st.booleans(), st.integers(1, 9)), max_size=8))
def test_slice_order_does_not_matter(pods: list[tuple[str, bool, int]]) -> None:
    slices = [
        slice_of(pod(name, f"10.0.0.{number}", ready=ready), metadata={"name": f"web-{position}"})
        for position, (name, ready, number) in enumerate(pods)
    ]
    assert convert(service(), *slices) == convert(service(), *reversed(slices))


def test_registered_body_equals_desired_body() -> None:
    [(id, body)] = convert(service(), slice_of(pod("web-0", "10.0.0.7"))).instances.items()
    view = {**body, "id": id, "namespace": "default", "service": "web", "tags": [], "weight": 1, "revision": 7}
    view["ports"] = [{"name": "http", "port": 8080, "protocol": "tcp"}]
    assert registered_body(view) == body | {"host": ""}
    assert is_registered(body, registered_body(view | {"host": "h1", "locality": "eu/a"}))


def test_pod_in_two_slices_keeps_one_number_per_port_name() -> None:
    """While a target port changes, the registry would reject the instance for its duplicate name."""
    old = slice_of(pod("web-0", "10.0.0.7"))
    new = slice_of(pod("web-0", "10.0.0.7"), metadata={"name": "web-2"}, ports=[{**HTTP, "port": 9090}])
    assert [port["port"] for port in convert(service(), old, new).instances["blue:web-0"]["ports"]] == [8080]


def listed(name: str, version: int, address: str, uid: str, ready: bool, **more: Any) -> EndpointSlice:
    """Return a slice that lists the pod web-0."""
    target = {"kind": "Pod", "name": "web-0", "uid": uid}
    endpoint = {"addresses": [address], "conditions": {"ready": ready}, "targetRef": target, "nodeName": uid}
    metadata = {"name": name, "resourceVersion": str(version)}
    return slice_of(endpoint, metadata=metadata, addressType="IPv6" if ":" in address else "IPv4", **more)


@pytest.mark.parametrize("names", ["ab", "ba"])
@pytest.mark.parametrize(
    ("old", "new", "addresses", "status"),
    [
        pytest.param(("10.0.0.7", "k1", False), ("10.0.0.8", "k2", True), ["10.0.0.8"], "ready", id="replaced"),
        pytest.param(("10.0.0.7", "k1", True), ("10.0.0.8", "k2", False), ["10.0.0.8"], "not_ready", id="starting"),
        pytest.param(("10.0.0.7", "k1", True), ("10.0.0.8", "k1", True), ["10.0.0.8"], "ready", id="new address"),
        pytest.param(("10.0.0.7", "k1", True), ("10.0.0.7", "k1", False), ["10.0.0.7"], "not_ready", id="failed"),
        pytest.param(("fd00::7", "k1", True), ("10.0.0.8", "k2", True), ["10.0.0.8"], "ready", id="other family"),
        pytest.param(("fd00::7", "k1", True), ("10.0.0.7", "k1", False), ["fd00::7"], "ready", id="one family ready"),
    ],
)
def test_pod_in_two_slices_is_as_the_newer_one_says(
    names: str, old: Any, new: Any, addresses: list[str], status: str
) -> None:
    body = convert(service(), listed(names[0], 9, *old), listed(names[1], 10, *new)).instances["blue:web-0"]
    assert (body["addresses"], body["status"], body["meta"]["kubernetes-node"]) == (addresses, status, new[1])


@pytest.mark.parametrize("names", ["ab", "ba"])
def test_pod_in_two_slices_has_the_newer_number_of_a_port(names: str) -> None:
    old = listed(names[0], 9, "10.0.0.7", "k1", True)
    new = listed(names[1], 10, "10.0.0.7", "k1", True, ports=[{**HTTP, "port": 9090}])
    assert [port["port"] for port in convert(service(), old, new).instances["blue:web-0"]["ports"]] == [9090]


def test_dual_stack_pod_does_not_change_when_a_slice_is_rewritten() -> None:
    six = listed("b", 10, "fd00::7", "k1", True)
    before, after = (convert(service(), listed("a", version, "10.0.0.7", "k1", True), six) for version in (9, 11))
    assert before == after


def test_ports_that_cannot_be_registered_are_reported() -> None:
    ports = [{"port": 1, "protocol": "QUIC"}, {"port": 0}, *({"port": number} for number in range(2, 200))]
    desired = convert(service(clusterIP="10.96.0.7", ports=ports), mode="cluster-ip")
    assert [warning.split()[0] for warning in desired.warnings] == ["skipping", "skipping", "only"]


def test_virtual_addresses_have_the_form_that_the_registry_returns() -> None:
    status = {"loadBalancer": {"ingress": [{"ip": "2001:DB8:0::1"}, {"ip": "2001:db8::1"}]}}
    settings = convert(service(status), mode="load-balancer").settings
    assert settings == {"type": "virtual", "virtual_ips": ["2001:db8::1"], "ports": []}


@pytest.mark.parametrize(
    ("fields", "region", "expected"),
    [
        ({"nodeName": None}, "eu", ("", None)),
        ({"nodeName": "Node-1.example", "zone": "a"}, "", ("node-1.example", None)),
        ({"nodeName": "node-1", "zone": "A"}, "eu", ("node-1", "eu/a")),
        ({"nodeName": "no name", "zone": "no.label"}, "eu", ("", "eu")),
    ],
)
def test_host_is_the_node_and_locality_needs_a_region(fields: Any, region: str, expected: Any) -> None:
    desired = located(convert(service(), slice_of(pod("web-0", "10.0.0.7") | fields)), region)
    [body] = desired.instances.values()
    assert (body["host"], body.get("locality")) == expected
    assert bool(desired.warnings) == (expected[1] == "eu")


@pytest.mark.parametrize("mode", ["endpoints", "cluster-ip", "load-balancer"])
def test_exported_objects_are_not_imported(mode: AnswerMode) -> None:
    exported = msgspec.convert(
        {"metadata": _marked("Service/default/web"), "spec": {"clusterIP": "10.96.0.7"}}, Service
    )
    metadata = _marked("EndpointSlice/default/web")
    assert convert(exported, slice_of(pod("web-0", "10.0.0.7")), mode=mode) == DesiredState()
    assert convert(service(), slice_of(pod("web-0", "10.0.0.7"), metadata=metadata), mode=mode) == DesiredState()


@pytest.mark.parametrize(("original", "selector"), [("web", {"app": "web"}), ("other", None)])
def test_service_that_was_taken_over_or_copied_is_imported(original: str, selector: Any) -> None:
    metadata = _marked(f"Service/default/{original}")
    theirs = msgspec.convert({"metadata": metadata, "spec": {"selector": selector}}, Service)
    pods = slice_of(pod("web-0", "10.0.0.7"), metadata={"name": "web-x7k2p", "labels": metadata["labels"]})
    assert len(convert(theirs, pods).instances) == 1


def _marked(path: str) -> dict[str, Any]:
    return {"name": "web", "labels": {"discovery/registry": "any"}, "annotations": {"discovery/object": path}}
