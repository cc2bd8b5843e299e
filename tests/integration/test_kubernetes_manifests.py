"""``deploy/kubernetes`` against a real kube-apiserver and CoreDNS. ``tests/drills`` also runs its pods."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

import pytest

from discovery.supervisor.main import DRAIN_TIMEOUT_S, STOP_TIMEOUT_S
from harness.cluster.dns_query import query_dns
from harness.cluster.nodes import HOST, Node, free_port
from harness.kubernetes.apiserver import ApiServer, Json, account_user, pod, resource_path, running_api_server
from harness.kubernetes.coredns import MANIFESTS, running_coredns
from harness.kubernetes.sync import WAIT_S, SyncProcess
from harness.waiting import eventually

pytestmark = pytest.mark.system

NAMESPACE = "discovery"


@pytest.fixture(scope="module")
def api(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ApiServer]:
    """Return an API server that has accepted the manifests without a warning."""
    with running_api_server(tmp_path_factory.mktemp("kubernetes")) as api:
        result = api.kubectl("apply", "--validate=strict", "--warnings-as-errors", "--kustomize", str(MANIFESTS))
        assert (result.returncode, result.stderr) == (0, "")
        yield api


def template(api: ApiServer, resource: str) -> Json:
    [workload] = api.items(resource, NAMESPACE)
    return workload["spec"]["template"]


@pytest.mark.parametrize("resource", ["statefulsets", "deployments"])
def test_pods_meet_the_restricted_security_level(api: ApiServer, resource: str) -> None:
    spec = template(api, resource)["spec"]
    [workload] = api.items(resource, NAMESPACE)
    for claim in workload["spec"].get("volumeClaimTemplates", ()):  # as the StatefulSet controller does
        spec["volumes"].append({"name": claim["metadata"]["name"], "persistentVolumeClaim": {"claimName": "c"}})
    path, body = f"{resource_path('pods', NAMESPACE)}?dryRun=All", {"metadata": {"name": "p"}, "spec": spec}
    response = api.request("POST", path, body)
    assert (response.status, response.headers.get("warning")) == (201, None), response.body
    del spec["securityContext"]["seccompProfile"]  # only the restricted level demands it
    response = api.request("POST", path, body)
    assert (response.status, b"restricted" in response.body) == (403, True)


def test_services_and_budgets_select_the_right_pods(api: ApiServer) -> None:
    node, sync = template(api, "statefulsets"), template(api, "deployments")
    ports = {(port["name"], port["protocol"]) for port in node["spec"]["containers"][0]["ports"]}
    services = api.items("services", NAMESPACE)
    assert len(services) == 3
    for service in services:
        assert service["spec"]["selector"] == node["metadata"]["labels"] != sync["metadata"]["labels"]
        assert {(port["targetPort"], port["protocol"]) for port in service["spec"]["ports"]} <= ports
    selectors = [budget["spec"]["selector"]["matchLabels"] for budget in api.items("poddisruptionbudgets", NAMESPACE)]
    assert selectors == [node["metadata"]["labels"], sync["metadata"]["labels"]]


def test_nodes_can_find_each_other_before_they_are_ready(api: ApiServer) -> None:
    [nodes] = api.items("statefulsets", NAMESPACE)
    [peers] = [s for s in api.items("services", NAMESPACE) if s["metadata"]["name"] == nodes["spec"]["serviceName"]]
    assert nodes["spec"]["podManagementPolicy"] == "Parallel"
    assert (peers["spec"]["clusterIP"], peers["spec"]["publishNotReadyAddresses"]) == ("None", True)


def test_node_outlives_its_endpoint_and_then_has_time_to_shut_down(api: ApiServer) -> None:
    spec = template(api, "statefulsets")["spec"]
    delay_s = spec["containers"][0]["lifecycle"]["preStop"]["sleep"]["seconds"]
    assert delay_s >= 5
    assert spec["terminationGracePeriodSeconds"] > delay_s + DRAIN_TIMEOUT_S + STOP_TIMEOUT_S


def test_dns_outlives_the_readiness_of_a_terminating_pod(api: ApiServer) -> None:
    [container] = template(api, "statefulsets")["spec"]["containers"]
    [linger] = [entry["value"] for entry in container["env"] if entry["name"] == "DISCOVERY_DNS_LINGER"]
    probe = container["readinessProbe"]
    assert int(linger.removesuffix("s")) >= probe["periodSeconds"] * probe["failureThreshold"] + 5


def test_sync_with_the_shipped_role_reaches_clients_of_coredns(api: ApiServer, tmp_path: Path) -> None:
    account = template(api, "deployments")["spec"]["serviceAccountName"]
    user = account_user(account, NAMESPACE)
    eventually(lambda: api.allows(user, "list", "services"), what="the binding to apply")
    assert not api.allows(user, "list", "secrets")
    assert not api.allows(user, "update", "services")
    kubeconfig = api.kubeconfig({"token": api.account_token(account, NAMESPACE)})
    env = {entry["name"]: entry.get("value") for entry in template(api, "statefulsets")["spec"]["containers"][0]["env"]}
    zone, resolver = env["DISCOVERY_ZONE"], (HOST, free_port())
    cluster_ip = api.service("web", ports=[{"port": 80}])["spec"]["clusterIP"]
    node = Node("n1", tmp_path, options=("--zone", zone))

    def wait_for(name: str, address: str) -> None:
        eventually(lambda: query_dns(resolver, name).addresses == [address], WAIT_S, f"{name} as {address}")

    with contextlib.closing(node.start()), running_coredns(api, resolver, f"{HOST}:{node.dns_port}"):
        sync = SyncProcess(tmp_path / "sync.log", "--kubeconfig", str(kubeconfig), "--server", node.wait_ready().url)
        try:
            for address in ("10.1.0.1", "10.1.0.2"):
                api.slice("web", pod("web-0", address))
                wait_for(f"web.default.svc.{zone}.", address)
        finally:
            sync.kill()
        assert query_dns(resolver, f"web.default.svc.{zone}.", tcp=True).addresses == ["10.1.0.2"]
        wait_for("web.default.svc.cluster.local.", cluster_ip)
    assert "forbidden" not in sync.log.read_text()


def test_manual_quotes_the_shipped_corefile() -> None:
    block = "".join(line for line in (MANIFESTS / "Corefile").read_text().splitlines(True) if line[0] != "#")
    assert f"```text\n{block}```" in (MANIFESTS.parents[1] / "docs/deploy/kubernetes.md").read_text()
