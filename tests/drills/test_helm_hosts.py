"""Real kubelets and a systemd host in one registry, with the commands of docs/integrations/kubernetes/hosts.md.

Each class has its own host and its own release, which its tests share.
"""

import json
import re
from dataclasses import dataclass

import pytest

from harness.cluster.debian_hosts import OUTSIDE_ADDRESS, OUTSIDE_NAME, TIMEOUT_S, Host, code_blocks
from harness.cluster.releases import PREVIOUS
from harness.kubernetes.kubelets import CLUSTER_DNS, REPOSITORY, add_volume, running_kubernetes
from harness.kubernetes.manual import (
    IN_NODE,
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

pytestmark = [pytest.mark.long, pytest.mark.timeout(2400)]

HOSTS_PAGE = "integrations/kubernetes/hosts.md"
RECOVERY_PAGE = "deploy/kubernetes-recovery.md"
CHART_ZONE = "discovery.internal"
SPARE_VOLUMES_PER_WORKER = 15


@dataclass
class Site:
    """Kubernetes with the service ``web``, and a host outside it with the service ``billing``."""

    k1: Host
    vm: Host
    zone: str

    def blocks(self, title):
        return [block.replace("cluster.local", self.zone) for block in code_blocks(HOSTS_PAGE, title)]

    def join(self):
        """Add the host to the chart's cluster, and start its service."""
        self.vm.output(self.k1.output(self.blocks("Nodes in Kubernetes")[2]))
        create_token = self.blocks("Call a host from a pod")[0]
        self.connect(self.k1.output(create_token.replace("discovery", IN_NODE, 1)))

    def connect(self, token):
        """Set up the host's resolver, start its service, and wait until calls arrive."""
        self.vm.output("".join(self.blocks("Resolve names on the hosts")))
        self.vm.write("/root/billing.token", token, 0o600)
        self.start_billing()
        self.check_calls()

    def start_billing(self):
        self.vm.output(self.blocks("Call a host from a pod")[1])

    def call_web(self):
        return self.vm.output(self.blocks("Call a pod from a host")[1]).strip()

    def call_billing(self):
        return self.k1.output(self.blocks("Call a host from a pod")[2]).strip()

    def web_pod(self):
        [pod] = read(self.k1, "pods", "-l app=web", "default")["items"]
        return pod["metadata"]["name"]

    def answers(self, service):
        return self.vm.resolve(f"{service}.default.svc.{self.zone}")

    def exported_addresses(self):
        slices = "kubectl get endpointslices -l kubernetes.io/service-name=billing"
        return self.k1.output(f"{slices} -o jsonpath='{{.items[*].endpoints[*].addresses[*]}}'").split()

    def check_calls(self):
        assert eventually(self.call_web, TIMEOUT_S, "a call from the host") == self.web_pod()
        assert eventually(self.call_billing, TIMEOUT_S, "a call from the pod") == self.vm.name

    def check_kills(self):
        """Kill each provider and call its replacement. This shows that changes pass in both directions."""
        self.check_calls()
        assert self.exported_addresses() == [self.vm.address]
        assert self.answers("billing") == [self.vm.address]
        [pod_address] = self.answers("web")

        self.vm.output("systemctl kill --signal KILL billing")
        self.k1.output("kubectl delete pod -l app=web --now")
        eventually(lambda: not self.exported_addresses(), TIMEOUT_S, "the endpoint's removal")
        eventually(lambda: not self.answers("billing"), TIMEOUT_S, "the host's removal from DNS")
        eventually(lambda: pod_address not in self.answers("web"), TIMEOUT_S, "the pod's removal from DNS")

        self.start_billing()
        self.check_calls()

    def wait_for_status(self):
        print(eventually(lambda: self.vm.output("discovery status"), TIMEOUT_S, "a healthy status on the host"))

    def daemon_run(self):
        """Return an ID that changes when the host's daemon restarts."""
        return self.vm.output("systemctl show --property InvocationID discovery")

    def remove(self):
        self.vm.crash()
        self.k1.output("helm uninstall discovery --namespace discovery --ignore-not-found")
        self.k1.output("kubectl delete --ignore-not-found namespace/discovery service/billing")


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    names = ["node", "edge", "late-edge"]
    with running_kubernetes(tmp_path_factory.mktemp("helm-hosts"), names, PREVIOUS) as (k1, k2, k3, *vms):
        for worker in (k1, k2, k3):
            for number in range(SPARE_VOLUMES_PER_WORKER):
                add_volume(worker, f"{worker.name}-spare-{number}")
        for vm in vms:
            vm.output(code_blocks(HOSTS_PAGE, "Route to the pods")[0])
        start_client(k1)
        follow(k1, "Call a pod from a host", HOSTS_PAGE)
        yield {"k1": k1, **dict(zip(names, vms, strict=True))}


@pytest.fixture(scope="module")
def k1(hosts):
    return hosts["k1"]


def voters(k1):
    members = json.loads(k1.output(f"{IN_NODE} members list --json"))["members"]
    return [member["id"] for member in members if member["alive"] and member["role"] != "learner"]


def check_cluster(k1, nodes, ca):
    eventually(lambda: len(voters(k1)) == nodes, TIMEOUT_S, f"{nodes} voters")
    wait_until_healthy(k1)
    assert k1.output(f"{IN_NODE} kv get kept").strip() == "yes"
    assert published_ca(k1) == ca


def steady_requests(k1):
    """Return a context in which no request and no lookup of a pod may fail."""
    edit_corefile(k1)
    wait_for_name(k1, f"kubernetes.default.svc.{CHART_ZONE}", k1.address)
    return no_failed_request(k1, secret(k1, "discovery-operator"), published_ca(k1))


def lose_all_volumes(k1):
    """Delete the volumes of all nodes, and return the remedy once `status` in a pod reports the loss."""
    k1.output("kubectl -n discovery delete pvc,pod -l app.kubernetes.io/component=node")

    def remedy():
        status = k1.shell(f"{IN_NODE} status").stdout
        return status.startswith("BROKEN: all data is lost") and printed_command(status)

    return eventually(remedy, TIMEOUT_S, "the wait for a backup")


def printed_command(status):
    """Return the `kubectl` command in the output of `status`, or None."""
    match = re.search(r"`(kubectl [^`]+)`", status)
    return match and match[1]


class TestNodesOnHosts:
    @pytest.fixture(scope="class")
    @staticmethod
    def site(hosts, k1, request):
        site = Site(k1, hosts["node"], "cluster.local")
        request.addfinalizer(site.remove)  # noqa: PT021 -- it must also run after a failed setup
        site.vm.output("discovery init --systemd")
        install = run(site.vm, site.blocks("Nodes on hosts")[0])
        run(k1, install)
        site.connect(site.vm.output(site.blocks("Call a host from a pod")[0]))
        return site

    def test_calls_arrive_and_killed_providers_leave(self, site, k1):
        site.check_kills()
        site.wait_for_status()
        assert site.vm.resolve(OUTSIDE_NAME) == [OUTSIDE_ADDRESS]
        assert read(k1, "statefulsets", "")["items"] == []

    def test_running_and_new_sync_pods_follow_a_new_ca(self, site, k1):
        old_ca = site.vm.output("cat /etc/discovery/ca.pem")
        site.vm.output("discovery certs rotate")
        site.vm.output("systemctl restart discovery")  # ends the connections that the old CA has verified
        assert old_ca not in site.vm.output("cat /etc/discovery/ca.pem")
        site.check_kills()

        k1.output("kubectl -n discovery delete pods --all")
        k1.output("kubectl -n discovery rollout status deployment/discovery-sync")
        site.check_kills()


class TestNodesInKubernetes:
    @pytest.fixture(scope="class")
    @staticmethod
    def site(hosts, k1, request):
        site = Site(k1, hosts["edge"], CHART_ZONE)
        request.addfinalizer(site.remove)  # noqa: PT021
        follow(k1, "Nodes in Kubernetes", HOSTS_PAGE)
        k1.output(f"{IN_NODE} kv put kept yes")
        site.join()
        return site

    def test_calls_arrive_and_killed_providers_leave(self, site, k1):
        site.check_kills()
        site.wait_for_status()
        wait_until_healthy(k1)

    def test_lost_volume_fails_no_request(self, site, k1):
        ca = published_ca(k1)
        old_volume = read(k1, "pvc", "data-discovery-2")["spec"]["volumeName"]
        with steady_requests(k1):
            follow(k1, "Replace a lost volume")
            check_cluster(k1, 3, ca)
        assert read(k1, "pvc", "data-discovery-2")["spec"]["volumeName"] != old_volume
        site.check_calls()

    def test_edge_reconnects_after_a_lost_majority(self, site, k1):
        ca = published_ca(k1)
        edge = site.daemon_run()
        k1.output("kubectl -n discovery delete pvc/data-discovery-{0,2} pod/discovery-{0,2}")
        status = "kubectl -n discovery exec discovery-1 -- discovery status"
        eventually(lambda: RECOVERY_PAGE in k1.shell(status).stdout, TIMEOUT_S, "the remedy")
        assert site.call_web() == site.web_pod()
        assert site.call_billing() == site.vm.name

        for block in code_blocks(RECOVERY_PAGE, "Recover from a lost majority"):
            run(k1, block)
        check_cluster(k1, 3, ca)
        site.check_kills()
        site.wait_for_status()
        assert site.daemon_run() == edge

    def test_edge_reconnects_after_a_deleted_namespace(self, site, k1):
        ca = published_ca(k1)
        edge = site.daemon_run()
        exported = read(k1, "service", "billing", "default")["metadata"]["uid"]
        follow(k1, "Back up", RECOVERY_PAGE)
        k1.output("kubectl delete namespace discovery")
        assert site.call_web() == site.web_pod()
        assert site.call_billing() == site.vm.name

        follow(k1, "Restore a backup", RECOVERY_PAGE)
        check_cluster(k1, 3, ca)
        site.check_kills()
        site.wait_for_status()
        assert site.daemon_run() == edge
        assert read(k1, "service", "billing", "default")["metadata"]["uid"] == exported

    def test_nodes_without_volumes_wait_and_the_printed_remedy_needs_no_join(self, site, k1):
        ca = published_ca(k1)
        edge = site.daemon_run()
        billing = f"billing.default.svc.{CHART_ZONE}"
        edit_corefile(k1)
        wait_for_name(k1, billing, site.vm.address)
        follow(k1, "Back up", RECOVERY_PAGE)

        remedy = lose_all_volumes(k1)
        assert printed_command(site.vm.shell("discovery status").stdout) == remedy
        assert "status: SERVFAIL" in k1.output(f"dig @{CLUSTER_DNS} +timeout=10 {billing}")
        assert "status: " not in k1.shell(f"dig @{dns_address(k1)} +tries=1 {billing}").stdout
        for pod in read(k1, "pods", "-l app.kubernetes.io/component=node")["items"]:
            assert "status: SERVFAIL" in k1.output(f"dig @{pod['status']['podIP']} -p 8600 {billing}")
        assert k1.shell(f"{IN_NODE} sync status").returncode == 1
        assert site.call_web() == site.web_pod()
        assert site.call_billing() == site.vm.name

        run(k1, remedy)
        check_cluster(k1, 3, ca)
        wait_for_name(k1, billing, site.vm.address)
        site.check_kills()
        site.wait_for_status()
        assert site.daemon_run() == edge

    def test_order_to_start_empty_works_once_and_the_edge_names_the_restore(self, site, k1):
        ca = published_ca(k1)
        edge = site.daemon_run()
        follow(k1, "Back up", RECOVERY_PAGE)
        start_empty = lose_all_volumes(k1).replace("<last.snapshot", "--start-empty")
        run(k1, start_empty)
        wait_until_healthy(k1)
        assert "kept" not in k1.output(f"{IN_NODE} kv list")
        assert "its cluster has data" in k1.shell(start_empty).stderr

        assert lose_all_volumes(k1)
        run(k1, start_empty)
        wait_until_healthy(k1)
        eventually(lambda: "new cluster" in site.vm.shell("discovery status").stdout, TIMEOUT_S, "the edge's refusal")
        join = site.vm.shell(k1.output(site.blocks("Nodes in Kubernetes")[2]))
        assert "snapshot restore" in join.stderr
        status = site.vm.shell("discovery status")
        assert status.returncode == 1

        run(k1, printed_command(status.stdout))
        check_cluster(k1, 3, ca)
        site.check_kills()
        site.wait_for_status()
        assert site.daemon_run() == edge


class TestReleaseOfThePreviousChart:
    @pytest.fixture(scope="class")
    @staticmethod
    def site(hosts, k1, request):
        site = Site(k1, hosts["late-edge"], CHART_ZONE)
        request.addfinalizer(site.remove)  # noqa: PT021
        chart = f"{k1.checkout(PREVIOUS)}/deploy/helm/discovery"
        values = f"image.repository={REPOSITORY},antiAffinity=preferred"  # five nodes must fit on three workers
        run(k1, f"helm install discovery {chart} --namespace discovery --create-namespace --wait --set {values}")
        k1.output(f"{IN_NODE} kv put kept yes")
        return site

    def test_upgrade_keeps_the_data_and_the_ca(self, site, k1):
        ca = published_ca(k1)
        assert PREVIOUS in k1.output(f"{IN_NODE} --version")
        with steady_requests(k1):
            follow(k1, "Upgrade")
        assert PREVIOUS not in k1.output(f"{IN_NODE} --version")
        check_cluster(k1, 3, ca)

    def test_hook_refuses_the_previous_image_in_an_upgrade(self, site, k1):
        eventually(lambda: "level" in read(k1, "secret", "discovery-ca")["data"], TIMEOUT_S, "the recorded level")
        before = read(k1, "statefulset", "discovery")["spec"]
        with pytest.raises(OSError, match="the data has feature level"):
            run(k1, code_blocks("deploy/kubernetes.md", "Upgrade")[0].replace("tag=v2", f"tag={PREVIOUS}"))
        assert read(k1, "statefulset", "discovery")["spec"] == before

    def test_rollback_to_the_previous_chart_stops_one_pod_until_the_upgrade_is_repeated(self, site, k1):
        ca = published_ca(k1)
        run(k1, "helm rollback discovery 1 --namespace discovery")

        def log():
            command = printed_command(k1.shell(f"{IN_NODE} status").stdout) or ""
            return " logs " in command and "feature level" in k1.shell(command).stdout

        eventually(log, TIMEOUT_S, "the cause in the log that status names")
        k1.output(f"{IN_NODE} kv put during yes")
        follow(k1, "Upgrade")
        check_cluster(k1, 3, ca)

    def test_scheduled_backup_is_restored_by_the_printed_command(self, site, k1):
        ca = published_ca(k1)
        values = code_blocks(RECOVERY_PAGE, "Schedule backups", "yaml")[0]
        shared = "hostPath: { path: /share/backups }"  # all workers have this directory
        k1.write("/root/backups.yaml", re.sub(r"persistentVolumeClaim: \{.*?\}", shared, values))
        k1.output("mkdir --mode 777 /share/backups")
        run(k1, code_blocks("deploy/kubernetes.md", "Upgrade")[0].replace("--set", "--values /root/backups.yaml --set"))
        eventually(lambda: k1.output("ls /share/backups"), TIMEOUT_S, "a scheduled backup")

        remedy = lose_all_volumes(k1)
        assert "--force" in k1.shell(re.sub(r"/backups/\S+", "--start-empty", remedy)).stderr
        run(k1, remedy)
        check_cluster(k1, 3, ca)

    def test_host_joins_by_an_external_url_that_is_added_later(self, site, k1):
        run(k1, site.blocks("Nodes in Kubernetes")[1])
        site.join()
        site.check_calls()

    def test_growth_to_five_nodes_fails_no_request(self, site, k1):
        ca = published_ca(k1)
        with steady_requests(k1):
            follow(k1, "Change the number of nodes")
            check_cluster(k1, 5, ca)
        site.check_kills()
