"""The conversion and the plan of the export, against a model of the API server."""

import copy
import itertools
import math
import random
import re
from collections.abc import Iterator
from typing import Any

import pytest

from discovery.base import limits
from discovery.base.model import Policy
from discovery.base.traffic import selection
from discovery.integrations.syncs.kubernetes.export import convert
from discovery.integrations.syncs.kubernetes.export.convert import derived_name
from discovery.integrations.syncs.kubernetes.export.copies import Objects, Stored
from discovery.integrations.syncs.kubernetes.export.instances import ExportedSettings, read_instance, read_settings
from discovery.integrations.syncs.kubernetes.export.plan import ExportPlan, Ref, Target, Write, owner, plan
from harness.kubernetes.consumer import Consumer, Endpoint, readiness

Json = dict[str, Any]
SPLIT = ExportedSettings(split=(("v1", 9000), ("v2", 1000)))
PLAIN = ExportedSettings()
STANDBYS = read_settings({"type": "headless", "use_priority": True})
GRACE_S = 600
CLUSTER_IPS = {"IPv4": "10.96.0.1", "IPv6": "fd00:96::1"}


def view(*addresses: str, ports: str = "http=8080", **fields: Any) -> Json:
    """Return an instance as the API shows it. ``ports`` is like ``http=80 dns=53/udp =9000``."""
    parsed = re.findall(r"(\S*)=(\d+)/?(\w*)", ports)
    listed = [{"name": name or None, "port": int(port), "protocol": kind or "tcp"} for name, port, kind in parsed]
    defaults = {"status": "ready", "tags": [], "meta": {}, "priority": 0, "weight": 1}
    return {"addresses": addresses, "ports": listed, **defaults, **fields}


class Kubernetes:
    """A namespace that checks preconditions, names and references."""

    def __init__(self) -> None:
        self.stored: dict[Ref, Json] = {}
        self.cache = Objects(lambda names: None)
        self.target = Target("shop", "ours", "httproutes", (), GRACE_S, 1000)
        self.writes: list[Write] = []
        self._numbers = map(str, itertools.count())

    def put(self, ref: Ref, body: Json) -> None:
        body = copy.deepcopy(body)
        body["metadata"] = {"uid": next(self._numbers), "namespace": "shop", **body.get("metadata", {})}
        body["metadata"] |= {"name": ref[1], "resourceVersion": next(self._numbers)}
        self.stored[ref] = body
        self.cache.put(Stored.of(ref[0], copy.deepcopy(body)))

    def delete(self, ref: Ref) -> None:
        self.cache.delete(Stored(ref, self.stored.pop(ref)))

    def apply(self, write: Write) -> None:
        ref, registry = (write.resource, write.name), self.target.registry
        assert (ref in self.stored) == (write.verb != "create")
        if write.verb != "create":
            stated, actual = write.body.get("preconditions") or write.body["metadata"], self.stored[ref]["metadata"]
            assert (stated["uid"], stated["resourceVersion"]) == (actual["uid"], actual["resourceVersion"])
            assert owner(self.stored[ref])[0] == registry
        self.writes.append(write)
        if write.verb == "delete":
            return self.delete(ref)
        if write.resource == "services":
            ports = write.body["spec"]["ports"]
            assert re.fullmatch("[a-z]([a-z0-9-]{0,61}[a-z0-9])?", write.name)
            assert all(re.fullmatch("[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?", port["name"]) for port in ports)
            assert all(is_valid_target(port["targetPort"]) for port in ports)
            assert len({p["name"] for p in ports}) == len({(p["port"], p["protocol"]) for p in ports}) == len(ports) > 0
            write = write._replace(body={**write.body, "spec": self._with_cluster_ips(ref, write.body["spec"])})
        elif write.resource == "endpointslices":
            parent = self.stored["services", write.body["metadata"]["labels"]["kubernetes.io/service-name"]]
            assert owner(parent)[0] == registry
            assert 0 < len(write.body["endpoints"]) <= limits.KUBERNETES_SLICE_ENDPOINTS_MAX
        else:
            assert all(owner(self.stored["services", name])[0] == registry for name in backends(write.body))
        return self.put(ref, write.body)

    def _with_cluster_ips(self, ref: Ref, spec: Json) -> Json:
        """Allocate like a dual-stack cluster, in which the first family of a Service is immutable."""
        families = spec.get("ipFamilies", ["IPv4"])
        assert ref not in self.stored or self.stored[ref]["spec"]["ipFamilies"][0] == families[0]
        if spec.get("ipFamilyPolicy") == "PreferDualStack":
            families = list(dict.fromkeys([*families, *CLUSTER_IPS]))
        return {**spec, "ipFamilies": families, "clusterIPs": [CLUSTER_IPS[family] for family in families]}

    def plan(self, name: str, views: list[Json], settings: ExportedSettings = PLAIN) -> ExportPlan:
        instances = list(map(read_instance, views))
        owned = self.cache.owned(self.target.registry, name)
        return plan(name, settings, instances, owned, self.cache.find, self.target)

    def export(self, name: str, views: list[Json], settings: ExportedSettings = PLAIN) -> ExportPlan:
        """Apply plans until one has no writes, and return that."""
        self.writes = []
        for _ in range(4):
            if not (result := self.plan(name, views, settings)).writes:
                return result
            for write in result.writes:
                self.apply(write)
        raise AssertionError(f"no steady state: {self.writes}")

    def of(self, resource: str) -> dict[str, Json]:
        return {name: body for (kind, name), body in self.stored.items() if kind == resource}

    def ports(self, name: str = "web") -> dict[str, int]:
        return {port["name"]: port["port"] for port in self.stored["services", name]["spec"]["ports"]}

    def endpoints(self, name: str = "web") -> list[tuple[str, bool]]:
        slices = self.of("endpointslices").values()
        own = [s for s in slices if s["metadata"].get("labels", {}).get("kubernetes.io/service-name") == name]
        return sorted((e["addresses"][0], e["conditions"]["ready"]) for s in own for e in s["endpoints"])


def is_valid_target(target):
    if isinstance(target, int):
        return True
    is_label = re.fullmatch("[a-z0-9]([a-z0-9-]{0,13}[a-z0-9])?", target)
    return is_label and "--" not in target and re.search("[a-z]", target)


def backends(route: Json) -> dict[str, int]:
    if route["kind"] == "TrafficSplit":
        return {backend["service"]: backend["weight"] for backend in route["spec"]["backends"]}
    return {backend["name"]: backend["weight"] for backend in route["spec"]["rules"][0]["backendRefs"]}


@pytest.fixture
def k8s() -> Kubernetes:
    return Kubernetes()


def test_suspect_is_unready_while_another_instance_can_take_its_calls(k8s):
    k8s.export("web", [view("10.0.0.1", suspect="host"), view("10.0.0.2", ports="http=9090")])
    assert k8s.endpoints() == [("10.0.0.1", False), ("10.0.0.2", True)]


@pytest.mark.parametrize(
    "other",
    [
        view("10.0.0.2", suspect="port"),
        view("10.0.0.2", status="draining"),
        view("10.0.0.2", ports="admin=9090"),
        view("fd00::2"),
    ],
)
def test_suspect_stays_ready_if_no_instance_can_take_its_calls(k8s, other):
    k8s.export("web", [view("10.0.0.1", suspect="host"), other])
    assert ("10.0.0.1", True) in k8s.endpoints()


def test_suspect_stays_ready_if_min_healthy_needs_it(k8s):
    settings = read_settings({"type": "headless", "min_healthy": 0.75})
    k8s.export("web", [view("10.0.0.1", suspect="host"), view("10.0.0.2")], settings)
    assert k8s.endpoints() == [("10.0.0.1", True), ("10.0.0.2", True)]


def test_suspect_does_not_hide_its_replacement_on_the_same_address(k8s):
    k8s.export("web", [view("10.0.0.1", suspect="port"), view("10.0.0.1", ports="http=9090")])
    [found] = k8s.of("endpointslices").values()
    assert found["ports"][0]["port"] == 9090
    assert k8s.endpoints() == [("10.0.0.1", True)]


@pytest.mark.parametrize(
    ("primary", "is_ready"),
    [
        (view("10.0.0.1"), False),
        (view("10.0.0.1", ports="http=9090"), False),
        (view("10.0.0.1", suspect="port"), False),
        (view("fd00::1"), False),
        (view("db.example.com"), False),
        (view("10.0.0.1", ports=""), False),
        (view("10.0.0.1", meta={"kubernetes-cluster": "green"}), False),
        (view("10.0.0.1", status="not_ready"), True),
        (view("10.0.0.1", status="draining"), True),
    ],
)
def test_standby_is_ready_only_if_dns_returns_it(k8s, primary, is_ready):
    k8s.export("web", [primary, view("10.0.0.2", priority=1)], STANDBYS)

    assert ("10.0.0.2", is_ready) in k8s.endpoints()


def test_priorities_count_only_with_their_policy(k8s):
    k8s.export("web", [view("10.0.0.1"), view("10.0.0.2", priority=1)])

    assert k8s.endpoints() == [("10.0.0.1", True), ("10.0.0.2", True)]


@pytest.mark.parametrize(
    ("primary", "settings"),
    [
        (view("10.0.0.1", meta={"kubernetes-cluster": "green"}), STANDBYS),
        (view("10.0.0.1", status="not_ready"), STANDBYS._replace(publish_not_ready=True)),
    ],
)
def test_primary_that_pods_cannot_reach_has_a_warning(k8s, primary, settings):
    [warning] = k8s.export("web", [primary, view("10.0.0.2", priority=1)], settings).warnings

    assert "pods reach no instance" in warning
    assert ("10.0.0.2", False) in k8s.endpoints()


def test_standby_is_not_ready_in_the_service_of_its_tag(k8s):
    views = [view("10.0.0.1", tags=["v1"]), view("10.0.0.2", tags=["v2"], priority=1)]

    k8s.export("web", views, SPLIT._replace(use_priority=True))

    [route] = k8s.of("httproutes").values()
    assert backends(route) == {derived_name("web", "v1"): 9000}
    assert k8s.endpoints(derived_name("web", "v2")) == [("10.0.0.2", False)]


def test_instance_without_a_share_is_ready_only_in_the_service_of_its_tag(k8s):
    views = [view("10.0.0.1", tags=["v1"]), view("10.0.0.2", tags=["v2"]), view("10.0.0.3")]

    k8s.export("web", views, ExportedSettings(split=(("v1", 10000), ("v2", 0))))

    assert k8s.endpoints() == [("10.0.0.1", True), ("10.0.0.2", False), ("10.0.0.3", False)]
    assert k8s.endpoints(derived_name("web", "v2")) == [("10.0.0.2", True)]


@pytest.mark.parametrize("ports", [("http=80", "http=81"), ("http=81", "http=80")])
def test_returning_primary_leaves_no_moment_without_an_endpoint(k8s, ports):
    primary = view("10.0.0.1", ports=ports[0], tags=["v1"])
    standby = view("10.0.0.2", ports=ports[1], tags=["v2"], priority=1)
    settings = SPLIT._replace(use_priority=True)
    k8s.export("web", [primary | {"status": "not_ready"}, standby], settings)

    for write in k8s.plan("web", [primary, standby], settings).writes:
        k8s.apply(write)
        [route] = k8s.of("httproutes").values()
        for service in ("web", *backends(route)):
            assert any(is_ready for _, is_ready in k8s.endpoints(service))


@pytest.mark.parametrize("seed", range(40))
def test_ready_endpoints_are_those_that_the_selection_rule_gives_hosts(k8s, seed):
    rng = random.Random(seed)
    views = [
        view(
            f"10.0.0.{number}",
            tags=rng.sample(["v1", "v2"], rng.randrange(3)),
            status=rng.choice(["ready", "ready", "ready", "draining"]),
            priority=rng.randrange(2),
            weight=rng.randrange(2),
            suspect=rng.choice(["", "", "", "port", "host"]),
        )
        for number in range(1, rng.randrange(2, 8))
    ]
    settings = rng.choice([PLAIN, SPLIT])._replace(use_priority=rng.random() < 0.5)
    candidates = [read_instance(each) for each in views if each["status"] == "ready"]
    policy = Policy(use_priority=settings.use_priority, split=settings.split)
    groups = selection.select(candidates, policy, selection.Position()).members

    k8s.export("web", views, settings)

    ready = {address for address, is_ready in k8s.endpoints() if is_ready}
    assert ready == {instance.addresses[0] for group in groups for instance in group}


@pytest.mark.parametrize("name", ["http", "80-80", "a__b", "a-name-of-more-than-15-characters"])
def test_target_port_is_a_name(k8s, name):
    k8s.export("web", [view("10.0.0.1", ports=f"{name}=80")])

    [port] = k8s.of("services")["web"]["spec"]["ports"]
    assert isinstance(port["targetPort"], str)
    assert (port["targetPort"] == port["name"]) == (name == "http")


def test_stored_numeric_targets_are_repaired_by_changing_only_the_service(k8s):
    views = [view("10.0.0.1", ports="http=80 grpc=90"), view("10.0.0.2", ports="http=81 grpc=91")]
    k8s.export("web", views)
    service = copy.deepcopy(k8s.of("services")["web"])
    for port in service["spec"]["ports"]:
        port["targetPort"] = port["port"]
    k8s.put(("services", "web"), service)

    k8s.export("web", views)

    assert [write[:3] for write in k8s.writes] == [("update", "services", "web")]


def test_meta_protocol_tcp_marks_the_ports_and_renames_none(k8s):
    k8s.export("web", [view("10.0.0.1", ports="=1 db=2 http=3 dns=4/udp", meta={"protocol": "TCP"})])

    protocols = {port["name"]: port.get("appProtocol") for port in k8s.of("services")["web"]["spec"]["ports"]}
    assert protocols == {"default": "tcp", "db": "tcp", "http": "http", "dns-udp": None}


@pytest.mark.parametrize(
    ("other", "warnings"),
    [
        (view("10.0.0.2", weight=9), ["different weights"]),
        (view("10.0.0.2", weight=9, status="draining"), []),
        (view("10.0.0.2", weight=9, priority=1), []),
        (view("10.0.0.1", ports="http=81"), ["Istio uses only one"]),
        (view("10.0.0.1", ports="http=81", priority=1), []),
        (view("10.0.0.1", ports="admin=81"), []),
    ],
)
def test_only_instances_that_get_calls_cause_a_warning(k8s, other, warnings):
    found = k8s.export("web", [view("10.0.0.1"), other], STANDBYS).warnings

    assert len(found) == len(warnings)
    assert all(part in text for part, text in zip(warnings, found, strict=True))


def test_statuses_become_conditions(k8s: Kubernetes) -> None:
    statuses = ("ready", "draining", "not_ready", "maintenance")
    k8s.export("web", [view(f"10.0.0.{n}", status=status) for n, status in enumerate(statuses, 1)])
    [found] = k8s.of("endpointslices").values()
    states = [{name for name, holds in e["conditions"].items() if holds} for e in found["endpoints"]]
    assert states == [{"ready", "serving"}, {"terminating"}, set(), set()]


@pytest.mark.parametrize(
    "address", ["127.0.0.1", "::1", "169.254.1.1", "fe80::1", "224.0.0.1", "::", "::ffff:10.0.0.1", "db.example.com"]
)
def test_unusable_address_is_skipped_with_a_warning(k8s: Kubernetes, address: str) -> None:
    [warning] = k8s.export("web", [view(address), view("10.0.0.1")]).warnings
    assert (address in warning, k8s.endpoints()) == (True, [("10.0.0.1", True)])


def test_instance_has_one_endpoint_per_family_preferably_without_a_network(k8s: Kubernetes) -> None:
    k8s.export("web", [view("172.17.0.2", "10.0.0.1", "10.0.0.2", "fd00::1", networks=["docker", None, None, None])])
    assert k8s.endpoints() == [("10.0.0.1", True), ("fd00::1", True)]
    assert sorted(found["addressType"] for found in k8s.of("endpointslices").values()) == ["IPv4", "IPv6"]


@pytest.mark.parametrize(
    ("name", "views", "settings", "warning"),
    [
        ("my_db", [view("10.0.0.1")], PLAIN, "must start with a letter"),
        ("1st", [view("10.0.0.1")], PLAIN, "must start with a letter"),
        ("web", [view("10.0.0.1", ports="mesh-http=1 envoy-metrics=2")], PLAIN, "no port"),
        ("web", [], ExportedSettings("external"), "external services"),
        ("web", [], ExportedSettings("virtual"), "virtual services"),
        ("web", [view("10.0.0.1", meta={"kubernetes-cluster": "blue"})], PLAIN, ""),
    ],
)
def test_service_is_not_exported(
    k8s: Kubernetes, name: str, views: list[Json], settings: ExportedSettings, warning: str
) -> None:
    result = k8s.export(name, views, settings)
    assert (k8s.stored, result.problems) == ({}, [])
    assert [warning in text for text in result.warnings] == [True] * bool(warning)


@pytest.mark.parametrize(
    "origin",
    [{"consul": {"name": "my_db"}}, {"mirror": {"name": "my_db"}}, {"meta": {"container.service": "my_db"}}],
)
def test_consul_name_that_the_registry_has_changed_has_a_notice(k8s: Kubernetes, origin: Json) -> None:
    [notice] = k8s.export("my-db-e0a37f2f", [view("10.0.0.1", **origin)]).notices
    assert ("my_db" in notice, list(k8s.of("services"))) == (True, ["my-db-e0a37f2f"])
    assert k8s.export("web", [view("10.0.0.1", consul={"name": "Web"})]).notices == []


@pytest.mark.parametrize(
    ("ports", "protocol", "expected"),
    [
        ("=80", "http", {"http": 80}),
        ("=80 =81", "GRPC", {"grpc": 80, "default": 81}),
        ("=80 http=81", "http", {"default": 80, "http": 81}),
        ("=80", "postgres", {"default": 80}),
        ("=80/udp", "http", {"default-udp": 80}),
    ],
)
def test_meta_protocol_names_an_unnamed_port(k8s: Kubernetes, ports: str, protocol: str, expected: Json) -> None:
    k8s.export("web", [view("10.0.0.1", ports=ports, tags=["v1"], meta={"protocol": protocol})], SPLIT)
    assert (k8s.ports(), len(k8s.of("httproutes"))) == (expected, len(expected.keys() & {"http", "grpc"}))


@pytest.mark.parametrize(
    ("port", "expected"),
    [
        ("http-admin=1", "http"),
        ("https=1", "https"),
        ("grpc=1", "kubernetes.io/h2c"),
        ("http2=1", "kubernetes.io/h2c"),
        ("=1", None),
        ("sql=1", None),
        ("https=1/udp", None),
    ],
)
def test_app_protocol_is_one_that_gateways_know(k8s: Kubernetes, port: str, expected: str | None) -> None:
    k8s.export("web", [view("10.0.0.1", ports=port)])
    assert k8s.of("services")["web"]["spec"]["ports"][0].get("appProtocol") == expected


def test_service_has_the_families_of_its_instances(k8s: Kubernetes) -> None:
    k8s.target = k8s.target._replace(grace_s=0)
    for addresses, cluster_ips in [
        (["10.0.0.1"], ["10.96.0.1"]),
        (["10.0.0.1", "fd00::1"], ["10.96.0.1", "fd00:96::1"]),
        (["fd00::1"], ["fd00:96::1"]),
        (["10.0.0.1"], ["10.96.0.1"]),
    ]:
        result = k8s.export("web", list(map(view, addresses)))
        assert k8s.of("services")["web"]["spec"]["clusterIPs"] == cluster_ips
        assert result.problems == []


def test_empty_service_keeps_its_family(k8s: Kubernetes) -> None:
    k8s.export("web", [view("fd00::1")])
    k8s.export("web", [])
    assert k8s.of("services")["web"]["spec"]["clusterIPs"] == ["fd00:96::1"]


@pytest.mark.parametrize(("address", "cluster_ip"), [("10.0.0.1", "10.96.0.1"), ("fd00::1", "fd00:96::1")])
def test_family_outlives_its_last_instance_by_the_grace(k8s: Kubernetes, address: str, cluster_ip: str) -> None:
    def export_at(now: float, *addresses: str) -> list[str]:
        k8s.target = k8s.target._replace(now=now)
        k8s.export("web", list(map(view, addresses)))
        return k8s.of("services")["web"]["spec"]["clusterIPs"]

    both = export_at(1000, "10.0.0.1", "fd00::1")
    assert export_at(1100, address) == both
    assert k8s.plan("web", [view(address)]).expires_at == 1100 + GRACE_S
    assert export_at(1200, "10.0.0.1", "fd00::1") == both
    assert export_at(2000, address) == both
    assert export_at(2000 + GRACE_S - 1, address) == both
    assert export_at(2000 + GRACE_S, address) == [cluster_ip]


def test_ports_get_unique_names_and_numbers(k8s: Kubernetes) -> None:
    k8s.export("web", [view("10.0.0.1", ports="=80 =81 dns=53 dns=53/udp my_admin_=90 stats=90 mesh-http=9")])
    assert k8s.ports() == {"port-80": 80, "port-81": 81, "dns": 53, "dns-udp": 53, "my-admin": 90, "stats": 91}


def test_instances_on_one_address_get_a_slice_each_and_a_warning(k8s: Kubernetes) -> None:
    views = [view("10.0.0.1", ports="=3001"), view("10.0.0.1", ports="=3002", status="draining")]
    [warning] = k8s.export("web", [*views, view("10.0.0.1", ports="=3002")]).warnings
    assert ("Istio" in warning, k8s.ports()) == (True, {"default": 3002})
    assert k8s.endpoints() == [("10.0.0.1", True)] * 2


def test_large_service_is_divided_without_a_gap_and_one_change_is_one_write(k8s: Kubernetes) -> None:
    views = [view(f"10.0.{n // 250}.{n % 250 + 1}") for n in range(2500)]
    k8s.export("web", views[:1000])
    before = set(k8s.endpoints())
    for write in k8s.plan("web", views).writes:
        k8s.apply(write)
        assert before <= set(k8s.endpoints())
    assert len(k8s.endpoints()) == 2500
    k8s.export("web", views[1:])
    assert [write[:2] for write in k8s.writes] == [("update", "endpointslices")]


def test_service_keeps_its_identity_and_ports_until_the_grace_ends(k8s: Kubernetes) -> None:
    k8s.export("web", [view("10.0.0.1")])
    uid = k8s.of("services")["web"]["metadata"]["uid"]
    for views in ([], [view("10.0.0.2", ports="http=9999")], []):
        k8s.target = k8s.target._replace(now=k8s.target.now + GRACE_S - 1)
        result = k8s.export("web", views)
        assert (k8s.ports(), k8s.of("services")["web"]["metadata"]["uid"]) == ({"http": 8080}, uid)
        assert len(k8s.endpoints()) == len(views)
    k8s.target = k8s.target._replace(now=result.expires_at - 1)
    assert k8s.plan("web", []).writes == []
    k8s.target = k8s.target._replace(now=result.expires_at)
    k8s.export("web", [])
    assert k8s.stored == {}


@pytest.mark.parametrize("is_rolling", [True, False])
@pytest.mark.parametrize(
    ("old", "new"),
    [("=80", "http=80"), ("web=80", "http=80"), ("=80", "=81 =80"), ("=81 =80", "=80"), ("=80", "=80 grpc=80 http=81")],
)
def test_port_that_is_renamed_keeps_its_number(k8s: Kubernetes, old: str, new: str, is_rolling: bool) -> None:
    before, after = view("10.0.0.1", ports=old), view("10.0.0.2", ports=new)
    for views in ([before], [before, after], [after]) if is_rolling else ([before], [after]):
        k8s.export("web", views)
        reached = {
            (k8s.ports()[port["name"]], endpoint["addresses"][0], port["port"])
            for body in k8s.of("endpointslices").values()
            for port in body["ports"]
            for endpoint in body["endpoints"]
        }
        assert reached == {(port["port"], v["addresses"][0], port["port"]) for v in views for port in v["ports"]}


def test_port_that_returns_has_its_old_number(k8s: Kubernetes) -> None:
    for ports, expected in [("a=1 b=2", {"a": 1, "b": 2}), ("a=5", {"a": 1}), ("a=5 b=6", {"a": 1, "b": 2})]:
        k8s.export("web", [view("10.0.0.1", ports=ports)])
        assert k8s.ports() == expected


def test_edit_is_repaired_and_additions_of_others_stay(k8s: Kubernetes) -> None:
    k8s.export("web", views := [view("10.0.0.1")])
    expected = k8s.stored["services", "web"]
    expected["metadata"]["annotations"]["team"], expected["spec"]["clusterIP"] = "a", "10.96.0.9"
    edits = {"type": "NodePort", "ports": [{"name": "http", "port": 1, "protocol": "TCP"}]}
    k8s.put(("services", "web"), {**expected, "spec": expected["spec"] | edits})
    k8s.export("web", views)
    repaired = k8s.stored["services", "web"]
    assert (repaired["spec"], repaired["metadata"]["annotations"]["team"]) == (expected["spec"], "a")
    assert [write.is_revert for write in k8s.writes] == [True]
    k8s.export("web", [view("10.0.0.2", ports="http=8080 admin=81")])
    assert {write.is_revert for write in k8s.writes} == {False}


@pytest.mark.parametrize("routes", ["httproutes", "trafficsplits"])
@pytest.mark.parametrize("origin", ["name", "namespace"])
def test_copies_of_exported_objects_stay(k8s: Kubernetes, routes: Any, origin: str) -> None:
    k8s.target = k8s.target._replace(routes=routes, grace_s=0)
    k8s.export("web", [view("10.0.0.1", tags=["v1"])], SPLIT)
    for (resource, name), body in list(k8s.stored.items()):
        if origin == "name":
            k8s.put((resource, f"my-{name}"), body)
        else:
            k8s.put((resource, name), {**body, "metadata": body["metadata"] | {"namespace": "staging"}})
    copies = {ref: body for ref, body in k8s.stored.items() if origin != "name" or ref[1].startswith("my-")}
    k8s.export("web", [])
    assert (k8s.stored, len(copies)) == (copies, 6)


@pytest.mark.parametrize("how", ["selector", "label"])
def test_service_is_handed_over_to_the_user(k8s: Kubernetes, how: str) -> None:
    k8s.export("web", views := [view("10.0.0.1", tags=["v1"])], SPLIT)
    service = k8s.stored["services", "web"]
    labels = dict(service["metadata"]["labels"])
    if how == "selector":
        service["spec"]["selector"] = {"app": "web"}
    else:
        del service["metadata"]["labels"]["discovery/registry"]
    k8s.put(("services", "web"), service)
    k8s.put(("endpointslices", "web-x7k2p"), {"metadata": {"labels": labels}})  # Kubernetes copies the labels
    theirs = {ref: k8s.stored[ref] for ref in [("services", "web"), ("endpointslices", "web-x7k2p")]}
    result = k8s.export("web", views, SPLIT)
    assert (k8s.stored, result.problems, [how in text for text in result.notices]) == (theirs, [], [True])
    k8s.target = k8s.target._replace(grace_s=0)
    k8s.export("web", [])
    assert k8s.stored == theirs


@pytest.mark.parametrize("routes", ["httproutes", "trafficsplits"])
def test_route_has_only_the_tags_with_a_ready_instance(k8s: Kubernetes, routes: Any) -> None:
    k8s.target = k8s.target._replace(routes=routes)
    v1, v2 = derived_name("web", "v1"), derived_name("web", "v2")
    for statuses, expected in [
        (("ready", "ready"), [{v1: 9000, v2: 1000}]),
        (("ready", "draining"), [{v1: 9000}]),
        (("not_ready", "draining"), []),
    ]:
        k8s.export("web", [view(f"10.0.0.{n}", tags=[f"v{n}"], status=s) for n, s in enumerate(statuses, 1)], SPLIT)
        assert list(map(backends, k8s.of(routes).values())) == expected
        assert (set(k8s.of("services")), k8s.endpoints(v2)[0][0]) == ({"web", v1, v2}, "10.0.0.2")


@pytest.mark.parametrize(("mark", "tags"), [("port", ["v1"]), ("queue", ["v1", "v2"])])
def test_canary_with_a_closed_port_leaves_the_route(k8s, mark, tags):
    k8s.export("web", [view("10.0.0.1", tags=["v1"]), view("10.0.0.2", tags=["v2"], suspect=mark)], SPLIT)

    [route] = k8s.of("httproutes").values()
    backends = [backend["name"] for backend in route["spec"]["rules"][0]["backendRefs"]]
    assert backends == [derived_name("web", tag) for tag in tags]


def test_split_that_cannot_be_routed_has_a_warning(k8s: Kubernetes) -> None:
    views = [view("10.0.0.1", ports="sql=5432", tags=["v1"])]
    assert "does not apply to the port sql" in k8s.export("db", views, SPLIT).warnings[0]
    k8s.target = k8s.target._replace(routes=None)
    assert "install the CRD" in k8s.export("db", views, SPLIT).warnings[0]


def test_derived_names_do_not_collide() -> None:
    pairs = [("web", "v2"), ("web", "V2"), ("a-b", "c"), ("a", "b-c"), ("x" * 63, "1"), ("x" * 63, "2"), ("web", "é=")]
    names = {derived_name(*pair) for pair in pairs} - {"web-v2"}
    assert (len(names), all(map(convert.is_valid_name, names))) == (len(pairs), True)


@pytest.mark.parametrize("labels", [{}, {"discovery/registry": "theirs", "discovery/service": "web"}])
def test_slices_leave_a_service_that_somebody_else_takes_over(k8s: Kubernetes, labels: Json) -> None:
    k8s.export("web", views := [view("10.0.0.1", tags=["v1"])], SPLIT)
    k8s.put(("services", "web"), {"metadata": {"labels": labels}})
    [problem] = k8s.export("web", views, SPLIT).problems
    assert ("Service web belongs to" in problem, list(k8s.stored)) == (True, [("services", "web")])


def test_conflict_with_another_registry_names_the_adoption(k8s: Kubernetes) -> None:
    k8s.export("web", views := [view("10.0.0.1")])
    k8s.target = k8s.target._replace(registry="rebuilt")
    [problem] = k8s.export("web", views).problems
    assert ("discovery kv put sync/kubernetes-export/id ours`" in problem, k8s.writes) == (True, [])


def _random_service(rng: random.Random) -> tuple[list[Json], ExportedSettings]:
    ports = ["http=80", "http=81 grpc=80", "=5", "http=80 dns=53 dns=53/udp", "mesh-http=1", "a_b=1 a-b=2"]
    views = [
        view(
            rng.choice(["10.0.0.1", "10.0.0.2", "10.0.0.3", "fd00::1", "127.0.0.1"]),
            ports=rng.choice(ports),
            tags=rng.sample(["v1", "v2", "V 3"], rng.randrange(3)),
            status=rng.choice(["ready", "ready", "draining"]),
        )
        for _ in range(rng.randrange(5))
    ]
    return views, rng.choice([PLAIN, SPLIT, ExportedSettings(split=(("V 3", 10000), ("v2", 0)))])


def _disturb(k8s: Kubernetes, rng: random.Random) -> None:
    ref = rng.choice(sorted(k8s.stored))
    body, action = copy.deepcopy(k8s.stored[ref]), rng.randrange(4)
    if action == 0:
        return k8s.delete(ref)
    if action == 1:
        body["metadata"] = {}
    elif action == 2:
        body["metadata"].setdefault("annotations", {}).update(
            {"discovery/ports": '[["", "TCP", 0]]', "discovery/empty-since": "soon"}
        )
    elif ref[0] == "endpointslices":
        body["endpoints"] = [{"addresses": ["10.9.9.9"], "conditions": {"ready": True}}]
    return k8s.put(ref, body)


@pytest.mark.parametrize("seed", range(25))
def test_two_registries_converge_and_touch_only_their_own_objects(k8s: Kubernetes, seed: int) -> None:
    rng = random.Random(seed)
    names = ["web", "web-v2", derived_name("web", "v2"), "x" * 63]
    for _ in range(60):
        if k8s.stored and rng.random() < 0.3:
            _disturb(k8s, rng)
        registry, routes = rng.choice(["ours", "ours", "theirs"]), rng.choice(["httproutes", "trafficsplits", None])
        k8s.target = k8s.target._replace(registry=registry, routes=routes, now=k8s.target.now + rng.randrange(300))
        name, (views, settings) = rng.choice(names), _random_service(rng)
        others = {ref: body for ref, body in k8s.stored.items() if owner(body) != (registry, name)}
        result = k8s.export(name, views, settings)
        assert others.items() <= k8s.stored.items()
        assert k8s.plan(name, rng.sample(views, len(views)), settings) == result  # replicas differ in their order
        if not result.problems:
            usable = [v for v in views if v["addresses"] != ("127.0.0.1",) and v["ports"][0]["name"] != "mesh-http"]
            owned = [body for ref, body in k8s.cache.owned(registry, name).items() if ref[0] == "endpointslices"]
            found = {e["addresses"][0] for body in owned for e in body["endpoints"] if e["conditions"]["ready"]}
            ready = {v["addresses"][0] for v in usable if v["status"] == "ready"}
            assert found <= ready if settings.split else found == ready
    for registry, name, _ in itertools.product(["ours", "theirs"], names, range(2)):
        k8s.target = k8s.target._replace(registry=registry, now=k8s.target.now + GRACE_S)
        k8s.export(name, [])
    assert [ref for ref, body in k8s.stored.items() if owner(body)[0]] == []


def _random_instance(rng: random.Random) -> Json:
    return view(
        f"10.0.0.{rng.randrange(1, 9)}",
        ports=rng.choice(["http=80", "http=80", "http=81", "http=80 metrics=90", "http=80 metrics=91", ""]),
        tags=rng.sample(["v1", "v2"], 1),
        status=rng.choice(["ready", "ready", "ready", "draining", "not_ready"]),
    )


def _ready(views: list[Json]) -> set[Endpoint]:
    return {
        (service, instance["addresses"][0], port["name"], port["port"])
        for instance in views
        if instance["status"] == "ready"
        for service in ["web", *(derived_name("web", tag) for tag in instance["tags"])]
        for port in instance["ports"]
    }


def _unreliable_export(k8s: Kubernetes, consumer: Consumer, views: list[Json], rng: random.Random) -> Iterator[None]:
    """Export with failing writes and restarts. Yield after each write of a slice."""
    for _ in range(100):
        if not (writes := k8s.plan("web", views, SPLIT).writes):
            return
        for write in writes:
            if write.resource != "endpointslices":
                k8s.apply(write)
            elif rng.random() < 0.1:
                break
            elif rng.random() < 0.8:
                k8s.apply(write)
                consumer.observe(write.name, k8s.stored.get((write.resource, write.name)))
                yield
    raise AssertionError("no steady state")


@pytest.mark.parametrize("seed", range(20))
def test_endpoint_never_moves_between_slices(k8s: Kubernetes, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    monkeypatch.setattr(limits, "KUBERNETES_SLICE_ENDPOINTS_MAX", 2)
    rng, consumer = random.Random(seed), Consumer()
    views: list[Json] = []
    for _ in range(20):
        homes = {endpoint: name for name, found in consumer.slices.items() for endpoint in found}
        views = [instance for instance in views if rng.random() < 0.8]
        views += [_random_instance(rng) for _ in range(rng.randrange(5))]
        staying = consumer.merged & _ready(views)
        for _ in _unreliable_export(k8s, consumer, views, rng):
            assert staying <= consumer.merged
        assert consumer.merged == _ready(views)
        for name, found in consumer.slices.items():
            assert {homes.get(endpoint, name) for endpoint in found} == {name}


def _copy_slice(k8s: Kubernetes, original: Json, name: str, **content: Any) -> None:
    metadata = {**original["metadata"], "annotations": {"discovery/object": f"EndpointSlice/shop/{name}"}}
    k8s.put(("endpointslices", name), {**original, "metadata": metadata, **content})


@pytest.mark.parametrize("seed", range(20))
def test_slices_with_several_ports_are_replaced_without_a_gap(k8s: Kubernetes, seed: int) -> None:
    views = [view("10.0.0.1", ports="http=80")]
    k8s.export("web", views, SPLIT)
    [single] = k8s.of("endpointslices").values()
    for number in (2, 3):
        address = f"10.0.0.{number}"
        views.append(view(address, ports=f"http=80 metrics={number}"))
        ports = [*single["ports"], {"name": "metrics", "protocol": "TCP", "port": number}]
        endpoints = [{"addresses": [address], "conditions": {"ready": True}}]
        _copy_slice(k8s, single, f"web-{number:016}", ports=ports, endpoints=endpoints)
    consumer = Consumer()
    for name, body in k8s.of("endpointslices").items():
        consumer.observe(name, body)

    for _ in _unreliable_export(k8s, consumer, views, random.Random(seed)):
        assert consumer.union == _ready(views)

    assert consumer.merged == _ready(views)
    assert [len(body["ports"]) for body in k8s.of("endpointslices").values()] == [1, 1, 1]


def _store_shared_slices(k8s: Kubernetes, consumer: Consumer, views: list[Json]) -> None:
    """Replace the slices with those of an old export, which have all ports of their instances."""
    stored = k8s.of("endpointslices")
    examples = {body["metadata"]["labels"]["kubernetes.io/service-name"]: body for body in stored.values()}
    for name in stored:
        k8s.delete(("endpointslices", name))
    for number, instance in enumerate(each for each in views if each["ports"]):
        ports = [{"name": port["name"], "protocol": "TCP", "port": port["port"]} for port in instance["ports"]]
        endpoints = [{"addresses": instance["addresses"], "conditions": {"ready": instance["status"] == "ready"}}]
        for service in ["web", *(derived_name("web", tag) for tag in instance["tags"])]:
            name = f"{service}-shared{number}"
            _copy_slice(k8s, examples[service], name, ports=ports, endpoints=endpoints)
            consumer.observe(name, k8s.stored["endpointslices", name])


def _export_within_quota(k8s: Kubernetes, consumer: Consumer, views: list[Json], slices_max: float) -> None:
    for _ in range(100):  # each deleted slice makes room for another
        k8s.writes = []
        for write in k8s.plan("web", views, SPLIT).writes:
            if write.resource != "endpointslices":
                k8s.apply(write)
            elif write.verb != "create" or len(consumer.slices) < slices_max:
                k8s.apply(write)
                consumer.observe(write.name, k8s.stored.get((write.resource, write.name)))
        if not k8s.writes:
            return
    raise AssertionError("no steady state")


@pytest.mark.parametrize("seed", range(20))
def test_migration_that_a_quota_stops_leaves_no_dead_endpoint(
    k8s: Kubernetes, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    rng, consumer = random.Random(seed), Consumer()
    monkeypatch.setattr(limits, "KUBERNETES_SLICE_ENDPOINTS_MAX", rng.choice([2, 1000]))
    views = [{**_random_instance(rng), "addresses": [f"10.0.0.{number}"]} for number in range(1, 9)]
    _export_within_quota(k8s, Consumer(), views, math.inf)
    _store_shared_slices(k8s, consumer, views)
    slices_max = len(consumer.slices) + rng.randrange(3)

    for _ in range(4):
        _export_within_quota(k8s, consumer, views, slices_max)
        assert consumer.union == _ready(views)
        assert consumer.merged == _ready(views)
        views.pop()
        rng.choice(views)["status"] = "not_ready"

    _export_within_quota(k8s, consumer, views, math.inf)
    assert consumer.merged == _ready(views)
    assert all(len(body["ports"]) == 1 for body in k8s.of("endpointslices").values())


def test_dead_addresses_leave_while_a_quota_refuses_the_service_of_a_new_tag(k8s: Kubernetes) -> None:
    staying = [view("10.0.0.1", tags=["v1"]), view("10.0.0.2", tags=["v3"])]
    dying = [view("10.0.0.3", tags=["v1"]), view("10.0.0.4", ports="http=81", tags=["v1"])]
    k8s.export("web", [*staying, *dying, view("10.0.0.5", tags=["v1"])], SPLIT)
    staying.append(view("10.0.0.5", tags=["v1"], status="not_ready"))

    for write in k8s.plan("web", staying, ExportedSettings(split=(("v3", 10000),))).writes:
        if write.verb != "create":
            k8s.apply(write)

    assert k8s.endpoints() == [("10.0.0.1", False), ("10.0.0.2", True), ("10.0.0.5", False)]
    assert k8s.endpoints(derived_name("web", "v1")) == [("10.0.0.1", True), ("10.0.0.5", False)]


def test_endpoint_that_racing_replicas_put_in_two_slices_stays_in_both(k8s: Kubernetes) -> None:
    k8s.export("web", [view("10.0.0.1")])
    [(name, body)] = k8s.of("endpointslices").items()
    _copy_slice(k8s, body, f"{name}-1")
    k8s.export("web", [view("10.0.0.1", status="draining")])
    assert k8s.endpoints() == [("10.0.0.1", False)] * 2


@pytest.mark.parametrize("edit", [{"endpoints": None}, {"ports": None}, {"ports": [{}]}])
def test_emptied_slices_are_repaired_or_deleted(k8s: Kubernetes, edit: Json) -> None:
    k8s.export("web", views := [view("10.0.0.1")])
    [(name, body)] = k8s.of("endpointslices").items()
    _copy_slice(k8s, body, name, **edit)
    _copy_slice(k8s, body, "web-obsolete", **edit)
    k8s.export("web", views)
    assert k8s.endpoints() == [("10.0.0.1", True)]
    assert k8s.of("endpointslices")[name]["ports"] == body["ports"]


@pytest.mark.parametrize("status", ["draining", "not_ready", "maintenance"])
@pytest.mark.parametrize("number", [80, 81])
def test_unready_instance_does_not_hide_a_ready_one(k8s: Kubernetes, status: str, number: int) -> None:
    unready = view("10.0.0.1", ports=f"http={number} admin=90", status=status)
    k8s.export("web", [unready, view("10.0.0.1", ports="http=80")])
    found = [item for body in k8s.of("endpointslices").values() for item in readiness(body).items()]
    assert sorted(found) == [(("web", "10.0.0.1", "admin", 90), False), (("web", "10.0.0.1", "http", 80), True)]


def test_ports_that_do_not_fit_the_service_get_no_slice(k8s: Kubernetes) -> None:
    k8s.export("web", [view(f"10.0.0.{n}", ports=f"p{n}={n}") for n in range(1, 120)])
    assert len(k8s.of("endpointslices")) == limits.KUBERNETES_EXPORT_PORTS_MAX
