"""``discovery sync kubernetes --export`` between real nodes and a real kube-apiserver, with the shipped role."""

import contextlib
import json
import shutil
import signal
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from discovery.base.kubernetes import kubeconfig
from discovery.base.kubernetes.transport import ApiServerError
from discovery.integrations.syncs.kubernetes import client
from discovery.integrations.syncs.kubernetes.export.convert import derived_name
from harness.cluster.installations import Deployment
from harness.cluster.link import Link
from harness.cluster.nodes import HOST, Node, free_port, request, running_node
from harness.cluster.releases import PREVIOUS, source_of
from harness.cluster.requirements import PROGRAM
from harness.cluster.secured import SecuredCluster
from harness.dev.tree import ROOT
from harness.guides import Page
from harness.kubernetes.apiserver import ApiServer, Json, pod, resource_path, running_api_server
from harness.kubernetes.consumer import Consumer
from harness.kubernetes.export import account_kubeconfig, allow_export, install_crd
from harness.kubernetes.sync import WAIT_S, SyncProcess, isolated_environment, wait_for_dns
from harness.waiting import eventually, throughout

pytestmark = [pytest.mark.system, pytest.mark.long]

HTTP = [{"name": "http", "port": 8080}]
TWO_PORTS = [*HTTP, {"name": "metrics", "port": 9100}]
KEYS = "register:key:sync/kubernetes-export/*"
QUIET_S = 2.0


class Export:
    """One namespace on both sides, and the syncs that a test starts for it."""

    def __init__(self, api: ApiServer, node: Node, folder: Path, namespace: str = "") -> None:
        self.api, self.node, self.folder = api, node, folder
        self.ns = api.namespace(namespace)
        self.syncs: list[SyncProcess] = []
        self._kubeconfig = account_kubeconfig(api)
        allow_export(api, self.ns)

    def _options(self, options: tuple[str, ...]) -> list[str]:
        defaults = {"--kubeconfig": str(self._kubeconfig), "--server": self.node.url, "--export": self.ns}
        missing = [f"{flag}={value}" for flag, value in defaults.items() if flag not in options]
        return [*missing, *options, "--cluster", self.ns, *([] if "--namespace" in options else ["--no-import"])]

    def start(self, *options: str, env: dict[str, str] | None = None) -> SyncProcess:
        self.syncs.append(SyncProcess(self.folder / f"{len(self.syncs)}.log", *self._options(options), env=env))
        return self.syncs[-1]

    def once(self, *options: str) -> subprocess.CompletedProcess[str]:
        command = [str(PROGRAM), "sync", "kubernetes", "--once", *self._options(options)]
        env = isolated_environment(self.folder)
        return subprocess.run(command, capture_output=True, text=True, timeout=120, env=env, check=False)

    def register(self, service: str, address: str, node: Node | None = None, **fields: Any) -> None:
        fields = {"ports": HTTP, "ttl": None, **fields}
        response = (node or self.node).register(service, address, address, self.ns, **fields)
        assert response.status < 300, response.body

    def call(self, method: str, path: str, body: object = None) -> None:
        response = self.node.request(method, f"namespaces/{self.ns}/services/{path}", body)
        assert response.status < 300, response.body

    def objects(self, resource: str) -> dict[str, Json]:
        return {item["metadata"]["name"]: item for item in self.api.items(resource, self.ns)}

    def versions(self, *resources: str) -> dict[str, str]:
        found = [item for kind in ("services", "endpointslices", *resources) for item in self.api.items(kind, self.ns)]
        return {item["metadata"]["uid"]: item["metadata"]["resourceVersion"] for item in found}

    def ready(self, service: str) -> list[str]:
        slices = self.objects("endpointslices").values()
        own = [item for item in slices if item["metadata"]["labels"]["kubernetes.io/service-name"] == service]
        return sorted(e["addresses"][0] for item in own for e in item["endpoints"] or () if e["conditions"]["ready"])

    def wait_for(self, service: str, *addresses: str) -> None:
        eventually(lambda: self.ready(service) == sorted(addresses), WAIT_S, f"{service} at {addresses}")

    def wait_for_families(self, service: str, *families: str) -> Json:
        """Return the Service once it has cluster IPs of exactly these families."""

        def found() -> Json | None:
            stored = self.objects("services").get(service)
            return stored if stored and sorted(stored["spec"]["ipFamilies"]) == sorted(families) else None

        return eventually(found, WAIT_S, f"{service} with {families}")

    def assert_quiet(self, *resources: str) -> None:
        before = self.versions(*resources)
        throughout(lambda: self.versions(*resources) == before, QUIET_S, "the steady state")

    def wait_for_status(self, condition: Callable[[Json], object]) -> None:
        def holds() -> bool:
            views = self.node.request("GET", "syncs").json()["syncs"]
            return any(view["sync"] == f"kubernetes-export/{self.ns}" and condition(view) for view in views)

        eventually(holds, WAIT_S, "the status of the export")


@pytest.fixture(scope="module")
def api(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ApiServer]:
    with running_api_server(tmp_path_factory.mktemp("kubernetes")) as server:
        yield server


@pytest.fixture
def export(api: ApiServer, node: Node, tmp_path: Path) -> Iterator[Export]:
    export = Export(api, node, tmp_path)
    yield export
    for sync in export.syncs:
        sync.kill()
        print(log := sync.log.read_text())
        assert "Traceback" not in log


def family(address: str) -> str:
    return "IPv6" if ":" in address else "IPv4"


def metrics(address: str, name: str) -> float:
    lines = request(f"http://{address}", "GET", "/metrics").body.decode().splitlines()
    return sum(float(line.split()[-1]) for line in lines if line.startswith(f"discovery_sync_{name}"))


def test_api_server_accepts_awkward_services_and_a_second_run_writes_nothing(export: Export) -> None:
    ports = [{"port": 80}, {"name": "dns", "port": 53}, {"name": "dns", "port": 53, "protocol": "udp"}]
    export.register("x" * 63, "10.1.0.1", ports=[*ports, {"name": "a_" * 20, "port": 80}])
    export.register("six", "fd00::1")
    for service, address in [("my_db", "10.1.0.1"), ("1st", "10.1.0.1"), ("lo", "127.0.0.1"), ("host", "db.test")]:
        export.register(service, address)
    export.call("PUT", "outside", {"type": "external", "external_name": "db.test"})
    export.call("PUT", "vip", {"type": "virtual", "virtual_ips": ["10.9.0.1"]})
    for number in range(1001):
        export.register("big", f"10.2.{number // 250}.{number % 250 + 1}")
    planned = export.once("--dry-run")
    assert (planned.returncode, export.versions()) == (0, {}), planned.stderr
    result = export.once()
    assert (result.returncode, result.stderr.count("incomplete export")) == (0, 6), result.stderr
    created = [
        f"create-{kind[:-1]} {export.ns}/{n}" for kind in ("services", "endpointslices") for n in export.objects(kind)
    ]
    assert sorted(planned.stdout.splitlines()) == sorted(created)
    assert (set(export.objects("services")), len(export.ready("big"))) == ({"x" * 63, "six", "big"}, 1001)
    assert "Planned writes: 0." in export.once("--dry-run").stderr


def test_edits_are_repaired_and_a_restart_removes_what_is_gone(export: Export) -> None:
    api, ns, address = export.api, export.ns, f"{HOST}:{free_port()}"
    export.register("web", "10.1.0.1")
    export.register("old", "10.1.0.2")
    sync = export.start("--listen", address)
    export.wait_for("web", "10.1.0.1")
    export.wait_for("old", "10.1.0.2")
    export.wait_for_status(lambda view: view["connected"] == 1)
    throughout(lambda: metrics(address, "writes_total") == 4, QUIET_S, "the steady state")
    assert [metrics(address, f"export_{name}") for name in ("up", "services", "instances", "failing")] == [1, 2, 2, 0]
    assert request(f"http://{address}", "GET", "/readyz").status == 200
    spec = export.objects("services")["web"]["spec"]
    for edit in ({"type": "LoadBalancer"}, {"ports": [{"name": "http", "port": 1}]}):
        service = export.objects("services")["web"]
        assert api.request("PUT", resource_path("services", ns, "web"), {**service, "spec": spec | edit}).status == 200
        eventually(lambda: export.objects("services")["web"]["spec"] == spec, WAIT_S, f"the repair of {edit}")
    sync.wait_for_log(f"reverted an edit of the Service {ns}/web")
    for resource in ("endpointslices", "services"):
        api.delete(resource, max(export.objects(resource)), ns)
        eventually(lambda resource=resource: len(export.objects(resource)) == 2, WAIT_S, f"the {resource}")
    sync.kill()
    export.call("DELETE", "old/instances/10.1.0.2")
    export.start("--export-grace", "2s")
    eventually(lambda: list(export.objects("services")) == ["web"], WAIT_S, "the end of the grace period")
    assert (export.ready("old"), export.ready("web")) == ([], ["10.1.0.1"])


def test_copied_and_taken_over_services_stay(export: Export) -> None:
    api, ns = export.api, export.ns
    export.register("web", "10.1.0.1")
    sync = export.start("--export-grace", "0s")
    export.wait_for("web", "10.1.0.1")
    web = export.objects("services")["web"]
    metadata = {"name": "copy", **{key: web["metadata"][key] for key in ("labels", "annotations")}}
    copy = {"metadata": metadata, "spec": {"ports": [{"port": 80}]}}
    assert api.request("POST", resource_path("services", ns), copy).status == 201
    web["spec"]["selector"] = {"app": "web"}
    assert api.request("PUT", resource_path("services", ns, "web"), web).status == 200
    theirs = export.objects("services")
    sync.wait_for_log("its Service has a selector")
    sync.wait_for_log(f"deleted the EndpointSlice {ns}/web-")
    assert export.once().returncode == 0
    export.call("DELETE", "web/instances/10.1.0.1")
    export.assert_quiet()
    assert (export.objects("services"), export.objects("endpointslices")) == (theirs, {})


@pytest.mark.parametrize("addresses", [["10.1.0.1"], ["fd00::1"], ["10.1.0.1", "fd00::1"]], ids="+".join)
@pytest.mark.parametrize("port", ["http", None])
def test_guide_replaces_an_exported_service(export: Export, addresses: list[str], port: str | None) -> None:
    manifest, command = Page("integrations/kubernetes/guide.md").blocks("Move a service into Kubernetes")
    file = export.folder / manifest.file
    file.write_text(manifest.text.replace("shop", export.ns))
    _, *arguments = command.text.replace("shop", export.ns).replace(manifest.file, str(file)).split()
    for address in addresses:
        export.register("web", address, ports=[{"name": port, "port": 8080}])
    sync = export.start()
    export.wait_for("web", *addresses)
    exported = export.objects("services")["web"]

    result = export.api.kubectl(*arguments)

    assert result.returncode == 0, result.stderr
    sync.wait_for_log("so it is now the user's")
    export.wait_for("web")
    own = export.objects("services")["web"]
    assert own["spec"]["clusterIPs"] == exported["spec"]["clusterIPs"]
    assert own["spec"]["ports"] == [{"name": "http", "port": 8080, "targetPort": 8080, "protocol": "TCP"}]
    assert "labels" not in own["metadata"]
    assert "cannot export" not in sync.log.read_text()


@pytest.mark.parametrize(("old", "new"), [("10.1.0.1", "fd00::1"), ("fd00::1", "10.1.0.1")])
@pytest.mark.parametrize("is_rolling", [True, False])
def test_service_follows_the_families_of_its_instances(export: Export, old: str, new: str, is_rolling: bool) -> None:
    export.register("web", old)
    sync = export.start("--export-grace", "10")
    first = export.wait_for_families("web", family(old))
    assert export.api.kubectl("annotate", "service", "web", "team=a", "--namespace", export.ns).returncode == 0

    if is_rolling:
        export.register("web", new)
        both = export.wait_for_families("web", "IPv4", "IPv6")
        assert both["spec"]["clusterIP"] == first["spec"]["clusterIP"]
    export.call("DELETE", f"web/instances/{old}")
    export.register("web", new)
    last = export.wait_for_families("web", family(new))

    assert not is_rolling or last["spec"]["clusterIPs"] == both["spec"]["clusterIPs"][1:]
    assert last["metadata"]["annotations"]["team"] == "a"
    export.wait_for("web", new)
    assert export.once().returncode == 0
    [found] = export.objects("endpointslices").values()
    assert found["metadata"]["ownerReferences"][0]["uid"] == last["metadata"]["uid"]
    assert "cannot export" not in sync.log.read_text()
    assert "reverted" not in sync.log.read_text()


@pytest.mark.parametrize(
    ("cidr", "usable", "foreign"), [("10.96.0.0/16", "10.1.0.1", "fd00::1"), ("fd00:96::/112", "fd00::1", "10.1.0.1")]
)
def test_family_that_the_cluster_lacks_is_reported(
    node: Node, tmp_path: Path, cidr: str, usable: str, foreign: str
) -> None:
    options = [f"--service-cluster-ip-range={cidr}", f"--advertise-address={'::1' if ':' in cidr else HOST}"]
    with running_api_server(tmp_path / "kubernetes", options) as api, contextlib.ExitStack() as stack:
        export = Export(api, node, tmp_path, f"only-{family(usable).lower()}")
        export.register("web", foreign)
        sync = export.start()
        stack.callback(sync.kill)
        sync.wait_for_log(f"the cluster has no {family(foreign)}, which instances need; register an address of")
        export.wait_for_status(lambda view: "make the Kubernetes cluster dual-stack" in view["reason"])

        export.call("PUT", f"web/instances/{foreign}", {"addresses": [foreign, usable], "ports": HTTP, "ttl": None})
        before = export.wait_for_families("web", family(usable))
        export.wait_for_status(lambda view: view["connected"] and not view["reason"])

        export.register("web", foreign)
        export.wait_for_status(lambda view: f"the cluster gave it no {family(foreign)} address" in view["reason"])
        export.wait_for("web", foreign)
        export.assert_quiet()

        export.register("web", usable)
        export.call("DELETE", f"web/instances/{foreign}")
        export.wait_for_status(lambda view: view["connected"] and not view["reason"])
        assert export.objects("services")["web"]["spec"]["clusterIPs"] == before["spec"]["clusterIPs"]


def replay_once(export: Export) -> Iterator[Consumer]:
    """Run the export once, and yield a consumer after each event that the API server reports for the slices."""
    path, consumer = resource_path("endpointslices", export.ns), Consumer()
    listing = export.api.request("GET", path).json()
    for body in listing["items"]:
        consumer.observe(body["metadata"]["name"], body)
    result = export.once()
    assert result.returncode == 0, result.stderr
    query = f"watch=1&timeoutSeconds=2&resourceVersion={listing['metadata']['resourceVersion']}"
    for event in map(json.loads, export.api.request("GET", f"{path}?{query}").body.splitlines()):
        body = event["object"]
        consumer.observe(body["metadata"]["name"], None if event["type"] == "DELETED" else body)
        yield consumer
    assert consumer.slices.keys() == export.objects("endpointslices").keys()


def test_endpoints_survive_an_upgrade_and_changes_of_other_ports(export: Export) -> None:
    export.register("plain", "10.1.0.2")
    export.register("web", "10.1.0.1", ports=TWO_PORTS)
    old = export.start("--once", env={"PYTHONPATH": str(source_of(PREVIOUS))})
    assert old.process.wait(WAIT_S) == 0
    name, plain = min(export.objects("endpointslices").items())
    http = {("plain", "10.1.0.2", "http", 8080), ("web", "10.1.0.1", "http", 8080)}
    everything = {*http, ("web", "10.1.0.1", "metrics", 9100)}

    merged = everything
    for consumer in replay_once(export):
        assert consumer.union == everything
        merged = consumer.merged
    assert merged == everything
    assert export.objects("endpointslices")[name] == plain

    for others in ([{"name": "metrics", "port": 9200}], [], [{"name": "admin", "port": 9300}]):
        export.register("web", "10.1.0.1", ports=[*HTTP, *others])
        for consumer in replay_once(export):
            assert http <= consumer.merged


def test_replicas_of_two_releases_write_the_same_objects(export, request) -> None:
    crd = install_crd(export.api, "httproutes")
    request.addfinalizer(lambda: export.api.kubectl("delete", "crd", crd))  # other tests share the API server
    export.call("PUT", "web", {"use_priority": True, "split": {"v1": 100, "v2": 0}})
    export.register("web", "10.1.0.1", tags=["v1"], ports=TWO_PORTS, meta={"protocol": "tcp"})
    export.register("web", "10.1.0.2", tags=["v1"], priority=1)
    export.register("web", "10.1.0.3", tags=["v2"])
    old = export.start("--ttl=5s", env={"PYTHONPATH": str(source_of(PREVIOUS))})
    eventually(lambda: export.objects("httproutes"), WAIT_S, "the route")
    export.wait_for_status(lambda view: view["connected"] == 1)
    before = export.versions("httproutes")

    export.start()
    export.wait_for_status(lambda view: view["connected"] == 2)
    export.assert_quiet("httproutes")
    assert export.versions("httproutes") == before

    old.kill()
    export.wait_for("web", "10.1.0.1", "10.1.0.1")
    ports = export.objects("services")["web"]["spec"]["ports"]
    assert [(port["targetPort"], port["appProtocol"]) for port in ports] == [("http", "http"), ("metrics", "tcp")]


def test_kubernetes_accepts_every_target_port(export: Export) -> None:
    names = ["80-80", "a__b", "a-name-of-more-than-15-characters"]
    export.register("web", "10.1.0.1", ports=[{"name": name, "port": n} for n, name in enumerate(names, 1)])

    result = export.once()

    assert result.returncode == 0, result.stderr
    assert len(export.objects("services")["web"]["spec"]["ports"]) == len(names)


def test_status_names_a_service_that_cannot_be_exported(export: Export) -> None:
    def status() -> str:
        command = [str(PROGRAM), "sync", "status", "--server", export.node.url]
        return subprocess.check_output(command, text=True, env=isolated_environment(export.folder), timeout=WAIT_S)

    for name in ("a", "b"):
        export.api.service(name, export.ns, ports=[{"port": 80}])
        export.register(name, "10.1.0.1")
    export.start()
    for name in ("a", "b"):
        export.wait_for_status(lambda view, name=name: f"the Service {name} belongs to" in view["reason"])
        assert " incomplete " in status()
        export.api.delete("services", name, export.ns)
    export.wait_for_status(lambda view: view["connected"] and not view["reason"])
    assert " current " in status()


def test_namespace_without_services_is_reported(export: Export) -> None:
    result = export.once("--export", f"{export.ns},shpo", "--kubeconfig", str(export.api.kubeconfig()))
    assert (result.returncode, "has the namespace shpo; check" in result.stderr) == (1, True), result.stderr
    assert f"exporting the namespaces {export.ns}, shpo" in result.stderr
    result = export.once()
    assert (result.returncode, f"{export.ns} of the registry has no services" in result.stderr) == (0, True)


def test_change_overtakes_the_first_export_of_many_services(export: Export) -> None:
    for number in range(300):
        export.register(f"s{number}", "10.1.0.1")
    export.start()
    export.wait_for("s0", "10.1.0.1")
    export.register("urgent", "10.1.0.2")
    export.wait_for("urgent", "10.1.0.2")
    assert len(export.objects("services")) < 150


def test_writes_with_outdated_preconditions_are_refused(export: Export) -> None:
    config = kubeconfig.find(None, account_kubeconfig(export.api), None, None)
    old = export.api.service("web", export.ns, ports=[{"port": 80}])
    export.api.service("web", export.ns, ports=[{"port": 81}])
    preconditions = {key: old["metadata"][key] for key in ("uid", "resourceVersion")}
    for method, body in (("PUT", old), ("DELETE", {"preconditions": preconditions})):
        with pytest.raises(ApiServerError, match="409"):
            client.write(config, method, "services", export.ns, "web", body)


def test_split_uses_the_best_route_that_the_cluster_has(export: Export) -> None:
    export.register("web", "10.1.0.1", tags=["v1"])
    export.register("web", "10.1.0.2", tags=["v2"])
    export.register("web-v2", "10.1.0.3")
    export.call("PUT", "web", {"split": {"v1": 99.5, "v2": 0.5}})
    v1, v2 = derived_name("web", "v1"), derived_name("web", "v2")
    export.start().wait_for_log("install the CRD")
    export.wait_for(v2, "10.1.0.2")
    export.wait_for("web-v2", "10.1.0.3")
    install_crd(export.api, "trafficsplits")
    [split] = eventually(lambda: export.objects("trafficsplits"), WAIT_S, "the TrafficSplit").values()
    assert split["spec"]["backends"] == [{"service": v1, "weight": 9950}, {"service": v2, "weight": 50}]
    assert "Planned writes: 0." in export.once("--dry-run").stderr
    install_crd(export.api, "httproutes")

    def weights() -> dict[str, int]:
        rules = [rule for route in export.objects("httproutes").values() for rule in route["spec"]["rules"]]
        return {backend["name"]: backend["weight"] for rule in rules for backend in rule["backendRefs"]}

    eventually(lambda: weights() == {v1: 9950, v2: 50} and not export.objects("trafficsplits"), WAIT_S, "the HTTPRoute")
    assert "Planned writes: 0." in export.once("--dry-run").stderr
    export.register("web", "10.1.0.2", tags=["v2"], status="draining")
    eventually(lambda: weights() == {v1: 9950}, WAIT_S, "the route without v2")
    export.call("PUT", "web", {"split": {}})
    eventually(lambda: not weights() and set(export.objects("services")) == {"web", "web-v2"}, WAIT_S, "the removal")


def test_objects_of_users_and_other_registries_stay(export: Export, tmp_path: Path) -> None:
    export.api.service("taken", export.ns, ports=[{"port": 80}])
    export.api.slice("taken", pod("a", "10.3.0.1"), namespace=export.ns)
    export.register("web", "10.1.0.1")
    export.register("taken", "10.1.0.2")
    before = export.versions()
    export.start("--export-grace", "0s").wait_for_log("the Service taken belongs to somebody else")
    export.wait_for("web", "10.1.0.1")
    with running_node(tmp_path / "other") as other:
        export.register("web", "10.2.0.1", other)
        export.register("db", "10.2.0.2", other)
        export.start("--server", other.url, "--export-grace", "0s").wait_for_log("belongs to the service web of the")
        export.wait_for("db", "10.2.0.2")
        export.assert_quiet()
        assert (before.items() <= export.versions().items(), export.ready("taken")) == (True, ["10.3.0.1"])
        assert (export.ready("web"), export.once().returncode) == (["10.1.0.1"], 1)
        export.call("DELETE", "web/instances/10.1.0.1")
        export.wait_for("web", "10.2.0.1")


def test_export_and_import_do_not_loop(export: Export) -> None:
    api, ns, node = export.api, export.ns, export.node
    export.register("web", "10.1.0.1")
    export.start("--export-grace", "0s", "--namespace", ns)
    export.wait_for("web", "10.1.0.1")
    api.service("pods", ns, clusterIP="None")
    api.slice("pods", pod("a", "10.3.0.1"), namespace=ns)
    wait_for_dns(node, f"pods.{ns}", "10.3.0.1")
    export.assert_quiet()
    assert node.request("GET", f"namespaces/{ns}/services/web").json()["instances"] == 1
    export.call("DELETE", "web/instances/10.1.0.1")
    api.delete("services", "pods", ns)
    wait_for_dns(node, f"web.{ns}")
    eventually(lambda: not export.objects("services"), WAIT_S, "the Services to go")
    export.assert_quiet()


def test_missing_namespace_and_permissions_are_named(export: Export) -> None:
    assert export.node.register("web", "a", "10.1.0.1", "absent", ports=HTTP).status == 201
    result = export.once("--export", "absent", "--kubeconfig", str(export.api.kubeconfig()))
    assert (result.returncode, "run `kubectl create namespace absent`" in result.stderr) == (1, True), result.stderr
    result = export.once("--export", "absent")
    assert (result.returncode, "to list and watch " in result.stderr) == (1, True), result.stderr
    role = export.objects("roles")["discovery-export"]
    role["rules"][1]["verbs"].remove("create")
    assert export.api.request("PUT", resource_path("roles", export.ns, "discovery-export"), role).status == 200
    export.register("web", "10.1.0.1")
    export.start().wait_for_log("does not allow the sync to create endpointslices")
    export.wait_for_status(lambda view: view["stale"] and "create endpointslices" in view["reason"])
    export.api.delete("roles", "discovery-export", export.ns)
    allow_export(export.api, export.ns)
    export.wait_for("web", "10.1.0.1")
    export.wait_for_status(lambda view: view["connected"] and not view["stale"])


def test_cut_links_delete_nothing_and_a_cut_off_replica_undoes_nothing(export: Export, secured: SecuredCluster) -> None:
    api, edge = export.api, secured.edge  # the link must read the requests, so it needs plain HTTP
    with contextlib.closing(Link(edge.http_port)) as to_node, contextlib.closing(Link(api.port)) as to_api:
        export.register("web", "10.1.0.1")
        config = account_kubeconfig(api, to_api.url.replace("http:", "https:"))
        server = "--server", to_node.url, "--token-file", str(secured.token_file)
        sync = export.start(*server, "--kubeconfig", str(config), "--export-grace", "0s")
        export.wait_for("web", "10.1.0.1")
        to_api.cut()
        export.register("web", "10.1.0.2")
        sync.wait_for_log("cannot export")
        to_api.heal()
        to_api.disconnect()
        export.wait_for("web", "10.1.0.1", "10.1.0.2")

        replica = export.start()
        export.wait_for_status(lambda view: view["connected"] == 2)
        to_node.silence_watches()  # its copy is outdated, although the node answers
        export.register("web", "10.1.0.3")
        export.register("new", "10.1.0.4")
        export.wait_for("web", "10.1.0.1", "10.1.0.2", "10.1.0.3")
        export.wait_for("new", "10.1.0.4")
        export.assert_quiet()
        assert {item["metadata"]["generation"] for item in export.objects("endpointslices").values()} == {1, 3}
        assert "belongs to" not in sync.log.read_text() + replica.log.read_text()
        replica.kill()
        to_node.cut()
        sync.wait_for_log("cannot read the registry")
        export.call("DELETE", "web/instances/10.1.0.1")
        export.assert_quiet()
        to_node.heal()
        export.wait_for("web", "10.1.0.2", "10.1.0.3")
        sync.wait_for_log("has resumed")


def test_empty_registry_at_the_same_address_deletes_nothing(export: Export, tmp_path: Path) -> None:
    with running_node(tmp_path / "other") as export.node:
        export.register("web", "10.1.0.1")
        export.start("--export-grace", "0s")
        export.wait_for("web", "10.1.0.1")
        export.node.kill()
        shutil.rmtree(export.node.data)
        export.node.start().wait_ready()
        export.register("new", "10.1.0.2")
        export.wait_for("new", "10.1.0.2")
        export.assert_quiet()
        assert export.ready("web") == ["10.1.0.1"]


def test_restore_of_a_backup_from_before_the_first_export_keeps_the_objects(export: Export) -> None:
    def snapshot(*arguments: str) -> None:
        command = [str(PROGRAM), "snapshot", *arguments, str(export.folder / "backup"), "--server", export.node.url]
        subprocess.run(command, env=isolated_environment(export.folder), timeout=WAIT_S, check=True)

    with running_node(export.folder / "other") as export.node:
        snapshot("save")
        export.register("web", "10.1.0.1")
        export.start()
        export.wait_for("web", "10.1.0.1")
        snapshot("restore", "--force")
        export.register("web", "10.1.0.2")
        export.wait_for("web", "10.1.0.2")
        assert export.once().returncode == 0


def test_export_at_an_edge_follows_consul_services_and_survives_its_token(export: Export, tmp_path: Path) -> None:
    with contextlib.ExitStack() as stack:
        site = Deployment(tmp_path / "site", ROOT, stack)
        site.start_with_init()
        export.node, export.ns, file = site.edge, "default", tmp_path / "token"
        allow_export(export.api, "default")

        def use_token(name: str, *rules: str) -> None:
            response = site.nodes[0].request("POST", "tokens", {"name": name, "allow": rules})
            file.write_text(response.json()["token"])

        def register(name: str, address: str) -> None:
            body = {"Name": name, "ID": address, "Address": address, "Port": 80, "Meta": {"protocol": "http"}}
            assert site.edge.request("PUT", "/v1/agent/service/register", body).status == 200

        options = ("--token-file", str(file), "--ca-file", str(site.nodes[0].home / "ca.pem"), "--export-grace", "0s")
        use_token("reader", "read:default")
        assert f"allow {KEYS}" in export.once(*options).stderr
        use_token("export", "read:default", KEYS)
        register("Billing", "10.1.0.1")
        register("web", "10.1.0.2")
        sync = export.start(*options)
        export.wait_for("billing", "10.1.0.1")
        export.wait_for("web", "10.1.0.2")
        register("my_db", "10.1.0.4")
        sync.wait_for_log("default/my-db-e0a37f2f: the Consul service my_db")
        export.wait_for("my-db-e0a37f2f", "10.1.0.4")
        assert export.objects("services")["web"]["spec"]["ports"][0]["appProtocol"] == "http"
        export.wait_for_status(lambda view: view["connected"])
        use_token("narrow", "read:default/web", KEYS)
        assert site.nodes[0].request("DELETE", "tokens/export").status < 300
        sync.wait_for_log("cannot read the registry")
        assert export.once(*options).returncode == 1
        export.assert_quiet()
        assert export.ready("billing") == ["10.1.0.1"]
        use_token("again", "read:default", KEYS)
        site.cluster.leader().kill()
        site.cluster.leader()
        eventually(lambda: site.edge.request("GET", "namespaces?consistency=strong").status == 200, WAIT_S, "the edge")
        register("web", "10.1.0.3")
        export.wait_for("web", "10.1.0.2", "10.1.0.3")
        sync.process.send_signal(signal.SIGTERM)
        assert sync.process.wait(WAIT_S) == 0
