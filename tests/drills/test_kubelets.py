"""``deploy/kubernetes`` under real kubelets, installed with the commands of docs/deploy/kubernetes.md."""

import re
import textwrap
from collections.abc import Iterator

import pytest

from harness.cluster.debian_hosts import OUTSIDE_ADDRESS, OUTSIDE_NAME, Host, code_blocks
from harness.dev.tree import ROOT
from harness.kubernetes.kubelets import IMAGE, running_kubernetes
from harness.kubernetes.manual import (
    IN_NODE,
    PAGE,
    ZONE,
    dig,
    edit_corefile,
    no_failed_request,
    start_client,
    wait_for_name,
    wait_until_healthy,
)
from harness.waiting import eventually, throughout

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

LOGIN_GUIDE = "guides/login.md"
LIFETIME_S = 10
TIMEOUT_S = 300
# The hosts have only the image, so the operator's command runs in a node's pod, with a copy of the keys.
OPERATOR_COMMAND = """discovery() {
    kubectl -n discovery exec -i discovery-0 -- sh -c 'cd /dev/shm; cat > jwks.json; discovery "$@"' sh "$@" \\
        --token-file /var/lib/discovery/operator-token < jwks.json
}"""
API_SERVICE, API_ADDRESS = "kubernetes.default.svc.cluster.local", "10.96.0.1"


@pytest.fixture(scope="module")
def k1(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Host]:
    """Install the manifests, start the pod ``client``, and return the host of the control plane."""
    with running_kubernetes(tmp_path_factory.mktemp("kubelets")) as (k1, _, _):
        start_client(k1)
        install(k1)
        edit_corefile(k1)
        k1.output("kubectl -n discovery rollout status deployment/discovery-sync")
        wait_for_name(k1, f"kubernetes.default.{ZONE}", k1.address)
        yield k1


def install(k1: Host) -> None:
    """Run the commands in the numbered steps of the section "Plain manifests"."""
    section = (ROOT / "docs" / PAGE).read_text().partition("\n## Plain manifests\n")[2].partition("\n## ")[0]
    for block in re.findall(r"```sh\n(.*?) *```", section, re.S):
        k1.output(f"set -o pipefail; cd {k1.checkout()}\n{textwrap.dedent(block)}", timeout_s=2 * TIMEOUT_S)


def coredns_queries(k1: Host) -> int:
    """Return the number of queries that the block ``.:53`` of CoreDNS has received."""
    address = k1.output("kubectl -n kube-system get pods -l k8s-app=kube-dns -o jsonpath='{.items[0].status.podIP}'")
    metrics = k1.output(f"curl --silent --fail http://{address}:9153/metrics")
    return sum(map(int, re.findall(r"^coredns_dns_requests_total\S+ (\d+)$", metrics, re.M)))


def test_cluster_is_healthy(k1: Host) -> None:
    wait_until_healthy(k1)


@pytest.mark.parametrize(
    ("name", "target", "address"), [("outside", OUTSIDE_NAME, OUTSIDE_ADDRESS), ("inside", API_SERVICE, API_ADDRESS)]
)
def test_pod_resolves_external_name_service(k1: Host, name: str, target: str, address: str) -> None:
    k1.output(f"kubectl create service externalname {name} --external-name {target}")
    wait_for_name(k1, f"{name}.default.{ZONE}", address, 60)


def test_pod_resolves_instance_whose_address_is_a_host_name(k1: Host) -> None:
    k1.output(f"{IN_NODE} register db --address {OUTSIDE_NAME} --ttl none --token-file operator-token")
    wait_for_name(k1, f"db.default.{ZONE}", OUTSIDE_ADDRESS, 60)


@pytest.mark.parametrize("name", [OUTSIDE_NAME, API_SERVICE])
def test_dns_service_is_no_resolver_even_for_a_private_address(k1: Host, name: str) -> None:
    """Behind a NodePort or a load balancer, a client on the internet has the address of a host."""
    assert "ANSWER: 0," in dig(k1, name)


def test_cname_loop_through_coredns_ends(k1: Host) -> None:
    k1.output(f"kubectl create service externalname there --external-name back.default.{ZONE}")
    k1.output("kubectl create service externalname back --external-name there.default.svc.cluster.local")
    eventually(lambda: "CNAME" in dig(k1, f"back.default.{ZONE} CNAME").partition("ANSWER SECTION")[2], TIMEOUT_S)
    before = coredns_queries(k1)
    assert "status: SERVFAIL" in dig(k1, f"back.default.{ZONE}")
    wait_for_name(k1, f"kubernetes.default.{ZONE}", k1.address)
    assert coredns_queries(k1) - before < 200


def test_pod_registers_only_its_own_service_with_its_projected_token(k1: Host) -> None:
    trust = code_blocks(LOGIN_GUIDE, "Trust an issuer")[0].replace("--audience", f"--ttl {LIFETIME_S} --audience")
    k1.output(f"{OPERATOR_COMMAND}\n{trust}")
    manifest = code_blocks(LOGIN_GUIDE, "Kubernetes", "yaml")[0].replace("image: discovery", f"image: {IMAGE}")
    manifest = re.sub(r".*ca\.pem.*\n", "", manifest).replace("https://", "http://")
    k1.output("kubectl create namespace shop; kubectl apply --filename -", manifest)
    k1.output(f"kubectl -n shop wait --for condition=Ready pod/web --timeout {TIMEOUT_S}s", timeout_s=TIMEOUT_S)
    pod_address = k1.output("kubectl -n shop get pod web -o jsonpath='{.status.podIP}'")
    wait_for_name(k1, f"web.shop.{ZONE}", pod_address)

    in_pod = "kubectl -n shop exec web -- discovery"
    for service in ("shop/payments", "default/web"):
        refused = k1.shell(f"{in_pod} register {service} --address {pod_address}")
        assert refused.returncode == 1
        assert "(403 from" in refused.stderr
    default_token = "/var/run/secrets/kubernetes.io/serviceaccount/token"
    assert "audience" in k1.shell(f"{in_pod} whoami --jwt-file {default_token}").stderr.lower()

    throughout(lambda: pod_address in dig(k1, f"web.shop.{ZONE}"), 3 * LIFETIME_S, "the registration")
    assert k1.output("kubectl -n shop logs web").count("discovery run:") == 1  # "registered as"
    k1.output("kubectl -n shop delete pod web")
    assert pod_address not in dig(k1, f"web.shop.{ZONE}")
    assert "jwt-" not in k1.output(f"{IN_NODE} tokens list --token-file operator-token")


def test_rolling_update_fails_no_request(k1: Host) -> None:
    token = k1.output(f"cat {k1.checkout()}/operator.token").strip()
    with no_failed_request(k1, token):
        k1.output("kubectl -n discovery rollout restart statefulset/discovery")
        k1.output("kubectl -n discovery rollout status statefulset/discovery", timeout_s=2 * TIMEOUT_S)
    wait_until_healthy(k1)


def test_cluster_survives_the_loss_of_all_pods(k1: Host) -> None:
    k1.output("kubectl -n discovery delete pods -l app.kubernetes.io/component=node")
    wait_until_healthy(k1)
    wait_for_name(k1, f"kubernetes.default.{ZONE}", k1.address)
