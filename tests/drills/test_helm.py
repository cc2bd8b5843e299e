"""The Helm chart under real kubelets, with the commands of docs/deploy/kubernetes.md. The tests share one release."""

import json
from collections.abc import Iterator

import pytest
import yaml

from harness.cluster.debian_hosts import TIMEOUT_S, Host, code_blocks
from harness.kubernetes.kubelets import IMAGE, NEXT_IMAGE, add_volume, change_signing_key, running_kubernetes
from harness.kubernetes.manual import (
    IN_NODE,
    PAGE,
    ZONE,
    dns_address,
    edit_corefile,
    follow,
    no_failed_request,
    published_ca,
    read,
    run,
    secret,
    start_client,
    wait_for_name,
    wait_until_healthy,
)
from harness.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

RELEASE = "discovery deploy/helm/discovery --namespace discovery"
UPGRADE = f"helm upgrade {RELEASE} --reset-then-reuse-values --wait"
NODES = "-n discovery -l app.kubernetes.io/component=node"
IN_WEB = "kubectl -n shop exec web -- discovery"


@pytest.fixture(scope="module")
def hosts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Host]]:
    with running_kubernetes(tmp_path_factory.mktemp("helm")) as hosts:
        yield hosts


@pytest.fixture(scope="module")
def k1(hosts: list[Host]) -> Host:
    """Install the chart, store a key, start the pods ``client`` and ``web``, and return the control plane's host."""
    k1 = hosts[0]
    start_client(k1)
    k1.output("kubectl create namespace discovery")
    k1.output("kubectl label namespace discovery pod-security.kubernetes.io/enforce=restricted")
    follow(k1, "Install")
    edit_corefile(k1)
    follow(k1, "Register from pods")
    k1.output(f"{IN_NODE} kv put kept yes")
    manifest = code_blocks("guides/login.md", "Kubernetes", "yaml")[0].replace("image: discovery", f"image: {IMAGE}")
    k1.output("kubectl apply --filename -", manifest)
    k1.output(f"kubectl -n shop wait --for condition=Ready pod/web --timeout {TIMEOUT_S}s")
    return k1


def node_ca(k1: Host, number: int = 0) -> str:
    return k1.output(f"kubectl -n discovery exec discovery-{number} -- cat tls/ca.pem")


def pod_ids(k1: Host) -> set[str]:
    return set(k1.output("kubectl -n discovery get pods -o jsonpath='{.items[*].metadata.uid}'").split())


def curl(k1: Host, address: str, path: str, token: str) -> str:
    """Request a path from an address with the name of the API's Service and the published CA."""
    name = "discovery.discovery.svc"
    k1.write("/root/ca.pem", published_ca(k1))
    options = f"--cacert /root/ca.pem --resolve {name}:8500:{address} --header 'Host: {address}:8500'"
    options += f" --header 'Authorization: Bearer {token}'" if token else ""
    return k1.output(f"curl --silent --show-error {options} https://{name}:8500{path}")


def api(k1: Host, path: str, token: str) -> dict:
    return json.loads(curl(k1, read(k1, "service", "discovery")["spec"]["clusterIP"], f"/api/v1/{path}", token))


def check_service(k1: Host) -> None:
    """Check the cluster, its data, the registration of the pod ``web``, and the sync."""
    wait_until_healthy(k1)
    assert k1.output(f"{IN_NODE} kv get kept").strip() == "yes"
    wait_for_name(k1, f"web.shop.{ZONE}", read(k1, "pod", "web", "shop")["status"]["podIP"])
    wait_for_name(k1, f"kubernetes.default.{ZONE}", k1.address)


def test_pod_registers_only_its_own_service_and_another_pod_resolves_it(k1: Host) -> None:
    check_service(k1)
    for service in ("shop/payments", "default/web"):
        refused = k1.shell(f"{IN_WEB} register {service} --address 192.0.2.1")
        assert refused.returncode == 1
        assert "(403 from https://" in refused.stderr


def test_api_needs_https_and_a_token(k1: Host) -> None:
    follow(k1, "Connect as the operator")
    assert run(k1, "cat ca.pem") == node_ca(k1)
    assert api(k1, "whoami", run(k1, "cat operator.token"))["allow"] == ["operate"]
    assert api(k1, "namespaces", "")["status"] == 401
    assert "expects HTTPS" in k1.shell(f"{IN_NODE} leader --server http://localhost:8500").stderr


def test_operator_sees_all_nodes_healthy(k1: Host) -> None:
    token = secret(k1, "discovery-operator")
    status = IN_NODE.replace(" -- ", f" -- env -u DISCOVERY_TOKEN_FILE DISCOVERY_TOKEN={token} ") + " status"
    print(eventually(lambda: k1.output(status), TIMEOUT_S, "a healthy cluster"))


def test_status_has_no_finding_with_a_pods_own_token_or_through_the_service(k1: Host) -> None:
    check_service(k1)
    assert "denied access" not in k1.output(f"{IN_NODE} status")
    for _ in range(5):  # kube-proxy chooses the pods at random
        assert "advertises" not in k1.output(f"{IN_WEB} status")


def test_pods_have_only_the_permissions_that_they_need(k1: Host) -> None:
    def may(action: str) -> bool:
        return (
            k1.shell(f"kubectl auth can-i --as system:serviceaccount:discovery:discovery-setup {action}").stdout
            == "yes\n"
        )

    assert may("-n discovery update secret/discovery-ca")
    assert not may("-n discovery get secret/other")
    assert not may("-n discovery list secrets")
    assert not may("-n discovery create secrets")
    assert not may("-n shop get secret/discovery-ca")
    assert not may("-n shop update configmap/other")
    assert k1.shell("kubectl -n discovery exec discovery-0 -- ls /var/run/secrets/kubernetes.io").returncode == 1


def test_new_values_apply_without_a_restart(k1: Host) -> None:
    pods = pod_ids(k1)
    run(k1, f"{UPGRADE} --set login.enabled=false")
    eventually(lambda: "kubernetes" not in k1.output(f"{IN_NODE} issuers list"), TIMEOUT_S, "the issuer's removal")
    run(k1, f"{UPGRADE} --set login.enabled=true --set login.ttl=2h")
    eventually(lambda: "7200s" in k1.output(f"{IN_NODE} issuers list"), TIMEOUT_S, "the new issuer")
    assert pod_ids(k1) == pods
    check_service(k1)


def test_status_reports_a_rule_that_the_nodes_refuse(k1: Host) -> None:
    run(k1, f"{UPGRADE} --set 'login.allow={{register:a/b/c}}'")
    eventually(lambda: "chart-setup" in k1.shell(f"{IN_NODE} status").stdout, TIMEOUT_S, "the report")
    explanation = k1.shell(f"{IN_NODE} explain system/chart-setup --skip-resolver").stdout
    assert "cannot update the issuer" in explanation
    assert "register:a/b/c" in explanation
    run(k1, "helm rollback discovery --namespace discovery --wait")
    eventually(lambda: "chart-setup" not in k1.output(f"{IN_NODE} status"), TIMEOUT_S, "the end of the report")


def test_service_monitor_has_what_a_scrape_needs(k1: Host) -> None:
    definition = {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": "servicemonitors.monitoring.coreos.com"},
        "spec": yaml.safe_load("""
            group: monitoring.coreos.com
            scope: Namespaced
            names: {plural: servicemonitors, kind: ServiceMonitor}
            versions:
              - name: v1
                served: true
                storage: true
                schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
        """),
    }
    k1.output("kubectl apply --filename -; kubectl wait --for condition=Established crd --all", json.dumps(definition))
    run(k1, f"{UPGRADE} --set serviceMonitor.enabled=true")
    monitor = read(k1, "servicemonitor", "discovery")["spec"]
    node, sync = monitor["endpoints"]
    assert node["tlsConfig"]["serverName"] == "discovery.discovery.svc"
    assert node["tlsConfig"]["ca"] == {"configMap": {"name": "discovery-ca", "key": "ca.pem"}}
    credentials = node["authorization"]["credentials"]
    eventually(lambda: "data" in read(k1, "secret", credentials["name"]), TIMEOUT_S, "the token")
    token = secret(k1, **credentials)
    assert api(k1, "whoami", token)["allow"] == ["read:*"]

    selector = ",".join(map("=".join, monitor["selector"]["matchLabels"].items()))
    slices = read(k1, "endpointslices", f"-l {selector}")["items"]
    targets = {each["ports"][0]["name"]: [pod["addresses"][0] for pod in each["endpoints"]] for each in slices}
    assert len(targets[node["port"]]) == 3
    for address in targets[node["port"]]:
        assert "discovery_raft_leader_known 1" in curl(k1, address, "/metrics", token)
    assert len(targets[sync["port"]]) == 2
    for address in targets[sync["port"]]:
        assert "discovery_sync_" in k1.output(f"curl --silent --fail http://{address}:8502/metrics")

    run(k1, f"{UPGRADE} --set serviceMonitor.enabled=false")
    eventually(lambda: api(k1, "whoami", token).get("status") == 401, TIMEOUT_S, "the revocation")


def test_upgrade_and_rollback_fail_no_request_and_keep_the_ca_and_the_data(k1: Host) -> None:
    ca, token = published_ca(k1), secret(k1, "discovery-operator")
    for command, image in (
        (code_blocks(PAGE, "Upgrade")[0], NEXT_IMAGE),
        ("helm rollback discovery --namespace discovery --wait --timeout 10m", IMAGE),
    ):
        pods = set(k1.output(f"kubectl get pods {NODES} -o jsonpath='{{.items[*].metadata.uid}}'").split())
        with no_failed_request(k1, token, ca):
            run(k1, command)
        assert not pods & pod_ids(k1)
        assert (
            k1.output(f"kubectl get pods {NODES} -o jsonpath='{{.items[*].spec.containers[0].image}}'").split()
            == [image] * 3
        )
        assert node_ca(k1) == ca
        assert published_ca(k1, "shop") == ca
        assert secret(k1, "discovery-operator") == token
        check_service(k1)


def test_cluster_domain_cannot_change(k1: Host) -> None:
    with pytest.raises(OSError, match="these values cannot change"):
        run(k1, f"{UPGRADE} --set clusterDomain=other.local")


def test_growth_from_helm_template_needs_the_initial_number_of_nodes(k1: Host) -> None:
    apply = "kubectl apply --server-side --force-conflicts --dry-run=server --filename -"
    rendered = f"helm template {RELEASE} --set image.repository=discovery --set nodes=5"
    with pytest.raises(OSError, match="updates to statefulset spec"):
        run(k1, f"{rendered} | {apply}")
    run(k1, f"{rendered} --set initialNodes=3 | {apply}")


def test_login_follows_a_new_signing_key(k1: Host) -> None:
    def jwt() -> str:
        return k1.output("kubectl -n shop create token web --audience discovery")

    def log_in(text: str) -> str:
        return k1.output(
            "kubectl -n shop exec -i web -- sh -c 'cat >/tmp/jwt; discovery whoami --jwt-file /tmp/jwt'", text
        )

    old = jwt()
    change_signing_key(k1)
    new = jwt()
    assert new.partition(".")[0] != old.partition(".")[0]  # the header names the key
    assert "register:shop/web" in eventually(lambda: log_in(new), TIMEOUT_S, "a login with the new key")
    assert "register:shop/web" in log_in(old)


def test_lost_volume_is_replaced_after_a_rotation(hosts: list[Host], k1: Host) -> None:
    old_ca, old_token = published_ca(k1), secret(k1, "discovery-operator")
    follow(k1, "Credentials")
    ca = node_ca(k1)
    assert ca != old_ca
    eventually(lambda: published_ca(k1, "shop") == ca, TIMEOUT_S, "the new CA certificate")
    eventually(lambda: ca in secret(k1, "discovery-ca", "cluster-ca.pem"), TIMEOUT_S, "the new CA")
    eventually(lambda: secret(k1, "discovery-operator") != old_token, TIMEOUT_S, "a new token")
    assert api(k1, "whoami", secret(k1, "discovery-operator"))["name"] == "chart-operator"
    assert api(k1, "whoami", old_token)["status"] == 401

    [host] = [host for host in hosts if host.name == read(k1, "pod", "discovery-2")["spec"]["nodeName"]]
    add_volume(host, "replacement")  # first: a pod that has found no volume may wait five minutes for the scheduler
    follow(k1, "Replace a lost volume")
    assert node_ca(k1, 2) == ca
    check_service(k1)


def test_new_installation_continues_on_the_kept_volumes(k1: Host) -> None:
    ca = published_ca(k1)
    follow(k1, "Uninstall", "deploy/kubernetes-recovery.md")
    install, _, _ = code_blocks(PAGE, "Install")[0].partition("\nkubectl")  # status may fail until DNS is current
    install = install.replace("--wait", "--wait --set 'clientNamespaces={shop}'")
    with pytest.raises(OSError, match="these values cannot change"):
        run(k1, install.replace("--wait", "--set clusterDomain=other.local"))
    run(k1, install)
    assert published_ca(k1) == ca
    assert api(k1, "whoami", secret(k1, "discovery-operator"))["name"] == "chart-operator"
    remedy = f"forward . {dns_address(k1)}"  # the DNS Service has a new address
    eventually(lambda: remedy in k1.shell(f"{IN_NODE} explain shop/web").stdout, TIMEOUT_S, "the block for CoreDNS")
    edit_corefile(k1)
    check_service(k1)


def test_backup_moves_to_five_nodes_from_helm_template(hosts: list[Host], k1: Host) -> None:
    """The new release also has another name and another namespace."""
    history = json.loads(k1.output(f"{IN_NODE} snapshot save /dev/shm/backup --json"))["history"]
    k1.output("kubectl -n discovery exec discovery-0 -- cat /dev/shm/backup >/root/backup")
    k1.output("helm uninstall discovery --namespace discovery")
    for number in range(5):
        add_volume(hosts[number % len(hosts)], f"blue-{number}")
    values = f"image.repository={IMAGE.replace(':', ',image.tag=')},nodes=5,antiAffinity=preferred,sync.export={{shop}}"
    apply = f"helm template blue deploy/helm/discovery --namespace infra --set '{values}' | kubectl apply --filename -"
    run(k1, f"kubectl create namespace infra; {apply}")
    k1.output("kubectl -n infra rollout status deployment/blue-discovery-sync")
    ca = read(k1, "secret", "blue-discovery-ca", "infra")["data"]
    run(k1, apply)
    assert read(k1, "secret", "blue-discovery-ca", "infra")["data"] == ca

    in_pod = "kubectl -n infra exec -i blue-discovery-0 --"
    k1.output(f"{in_pod} discovery snapshot restore - --force --from-cluster {history} </root/backup")
    assert k1.output(f"{in_pod} discovery kv get kept").strip() == "yes"
    k1.output(f"{in_pod} discovery register shop/db --address 192.0.2.1 --port sql=5432 --ttl none")
    eventually(lambda: read(k1, "service", "db", "shop"), TIMEOUT_S, "the export")
    status = eventually(lambda: k1.output(f"{in_pod} discovery status"), TIMEOUT_S, "a healthy cluster")
    assert status.count("follower") == 4
