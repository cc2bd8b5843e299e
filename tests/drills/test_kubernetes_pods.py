"""The pods of ``deploy/kubernetes`` in network namespaces, with a real kube-apiserver and CoreDNS.

The test stands in for the kubelet and the controllers. There is no kube-proxy, so cluster IPs are not used.
"""

import contextlib
import re
import secrets
import shlex
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from harness.cluster.dns_query import query_dns
from harness.cluster.hosts import NETWORK, hosts
from harness.cluster.nodes import request
from harness.cluster.requirements import require_root, require_tool
from harness.kubernetes.apiserver import ApiServer, pod, running_api_server
from harness.kubernetes.coredns import MANIFESTS, running_coredns
from harness.kubernetes.pods import Pod
from harness.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

NAMESPACE = "discovery"
CONTROL_PLANE = f"{NETWORK}.254"
WAIT_S = 120.0
MANUAL = MANIFESTS.parents[1] / "docs/deploy/kubernetes.md"


@dataclass
class Installation:
    """The applied manifests and their pods."""

    api: ApiServer
    nodes: list[Pod]
    syncs: list[Pod]

    def create_secret(self, name: str, key: str, value: str) -> None:
        self.api.put("secrets", {"metadata": {"name": name, "namespace": NAMESPACE}, "stringData": {key: value}})

    def start(self, *pods: Pod) -> None:
        """Start pods. Their names are published afterwards, as in Kubernetes."""
        for started in pods:
            started.start(CONTROL_PLANE)
        endpoints = [{**pod(node.name, node.address), "hostname": node.name} for node in self.nodes]
        self.api.slice("discovery-peers", *endpoints, namespace=NAMESPACE)

    def run_from_manual(self, command: str) -> str:
        """Run the manual's ``kubectl exec`` line that contains ``command``, and return its output."""
        manual = MANUAL.read_text().replace("\\\n", "").replace("https://", "http://")
        *_, line = re.findall(rf"exec discovery-0 -- (discovery {command}[^|>\n]*)", manual)  # the chart comes first
        result = self.nodes[0].execute(*shlex.split(line))
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout

    def change_and_resolve(self, address: str) -> None:
        """Replace the pod of a Service, and wait until every node and the cluster's DNS return it."""
        self.api.slice("web", pod("web-0", address))
        servers = [(CONTROL_PLANE, 53), *((node.address, node.port("dns")) for node in self.nodes)]
        name = "web.default.svc.discovery.internal."
        eventually(lambda: all(query_dns(server, name).addresses == [address] for server in servers), WAIT_S, address)


@pytest.fixture
def installation(tmp_path: Path) -> Iterator[Installation]:
    require_root()
    require_tool("ip", "iproute2")
    with contextlib.ExitStack() as stack:
        network = stack.enter_context(hosts(5))
        stack.enter_context(network.inside())
        api = stack.enter_context(running_api_server(tmp_path / "kubernetes", host=CONTROL_PLANE))
        result = api.kubectl("apply", "--kustomize", str(MANIFESTS))
        assert result.returncode == 0, result.stderr
        [stateful_set], [deployment] = api.items("statefulsets", NAMESPACE), api.items("deployments", NAMESPACE)
        nodes = [Pod(api, stateful_set, f"discovery-{n}", network, n, tmp_path) for n in range(3)]
        syncs = [Pod(api, deployment, f"discovery-sync-{n}", network, 3 + n, tmp_path) for n in range(2)]
        upstream = f"{nodes[1].address}:{nodes[1].port('dns')}"
        stack.enter_context(running_coredns(api, (CONTROL_PLANE, 53), upstream))
        for each in (*nodes, *syncs):
            stack.callback(each.kill)
        yield Installation(api, nodes, syncs)
    for log in sorted(tmp_path.glob("*.log")):
        print(f"{log.name}:\n{log.read_text()[-4000:]}")


def wait_for_probes(*pods: Pod, kinds: tuple[str, ...] = ("startup", "readiness", "liveness")) -> None:
    eventually(lambda: all(each.probe(kind).status == 200 for each in pods for kind in kinds), WAIT_S, f"{kinds}")


def install_nodes(installation: Installation) -> None:
    """Start the nodes and create the sync's token, as the manual describes."""
    first, *others = installation.nodes
    installation.create_secret("discovery-cluster", "secret", secrets.token_hex(32))
    installation.start(first)
    wait_for_probes(first, kinds=("liveness",))
    assert first.probe("startup").status == 503
    installation.start(*others)
    wait_for_probes(*installation.nodes)
    installation.create_secret("discovery-sync", "token", installation.run_from_manual("tokens create sync"))


def install(installation: Installation) -> str:
    """Start all pods, and return the operator's token."""
    install_nodes(installation)
    installation.start(*installation.syncs)
    wait_for_probes(*installation.syncs, kinds=("readiness", "liveness"))
    installation.api.service("web", clusterIP="None", publishNotReadyAddresses=True)
    installation.change_and_resolve("10.1.0.1")
    return installation.run_from_manual("tokens bootstrap").strip()


def test_cluster_forms_and_survives_new_pod_addresses(installation: Installation) -> None:
    token, nodes = install(installation), installation.nodes
    url, path = f"http://{nodes[0].address}:8500", "/api/v1/namespaces/default/services/db/instances/db-0"
    for host in ("discovery", "discovery.discovery.svc", "discovery.discovery.svc.cluster.local"):
        body, headers = {"address": "10.9.0.1", "ttl": None}, {"Host": f"{host}:8500"}
        assert request(url, "PUT", path, body, headers).status == 401
        assert request(url, "PUT", path, body, {**headers, "Authorization": f"Bearer {token}"}).status < 300
    lookup = "import socket; print(socket.gethostbyname('db.default.svc.discovery.internal'))"
    assert installation.syncs[0].execute("python", "-c", lookup).stdout == "10.9.0.1\n"

    # Lower ids dial higher ones, so the last pod waits for DNS caches and the first does not.
    for number in (2, 0):
        node = nodes[number]
        assert node.terminate() == 0
        node.move(f"{NETWORK}.{100 + number}")
        started = time.monotonic()
        installation.start(node)
        wait_for_probes(node)
        print(f"{node.name} was ready at its new address after {time.monotonic() - started:.1f} s")
        installation.change_and_resolve(f"10.1.1.{number + 1}")
    own_name, expected = "discovery.system.svc.discovery.internal.", sorted(node.address for node in nodes)
    eventually(lambda: sorted(query_dns((CONTROL_PLANE, 53), own_name).addresses) == expected, WAIT_S, own_name)
    installation.run_from_manual("status")  # exits with 0 only if the cluster is healthy

    # Without a quorum, the last pod stays in its Services and answers.
    nodes[0].kill()
    nodes[2].kill()
    eventually(lambda: nodes[1].probe("startup").status == 503, WAIT_S, "the loss of the quorum")
    assert (nodes[1].probe("readiness").status, nodes[1].probe("liveness").status) == (200, 200)
    assert query_dns((CONTROL_PLANE, 53), "db.default.svc.discovery.internal.").addresses == ["10.9.0.1"]

    # After a restart it still answers, although it is not ready. The manual's command sends it traffic.
    nodes[1].kill()
    installation.start(nodes[1])
    wait_for_probes(nodes[1], kinds=("readiness", "liveness"))
    assert nodes[1].probe("startup").status == 503
    last = nodes[1].address, nodes[1].port("dns")
    assert query_dns(last, "db.default.svc.discovery.internal.").addresses == ["10.9.0.1"]
    [patch] = re.findall(r"^kubectl (.* patch service .*)", MANUAL.read_text(), re.MULTILINE)
    assert installation.api.kubectl(*shlex.split(patch)).returncode == 0
    services = {service["metadata"]["name"]: service for service in installation.api.items("services", NAMESPACE)}
    assert services["discovery-dns"]["spec"]["publishNotReadyAddresses"]

    # The two pods return with each other's addresses.
    addresses = nodes[0].address, nodes[2].address
    nodes[2].move(addresses[0])
    nodes[0].move(addresses[1])
    installation.start(nodes[0], nodes[2])
    wait_for_probes(*nodes)
    installation.change_and_resolve("10.1.2.1")


def test_pod_with_a_lost_volume_is_replaced(installation: Installation) -> None:
    install(installation)
    lost = installation.nodes[2]
    lost.kill()
    lost.erase_volumes()
    installation.start(lost)
    wait_for_probes(lost, kinds=("liveness",))
    assert lost.probe("startup").status == 503
    installation.run_from_manual("members remove discovery-2")
    installation.run_from_manual("members add discovery-2")
    wait_for_probes(lost)
    installation.change_and_resolve("10.1.3.1")


def test_sync_works_when_a_stale_name_leads_to_another_node(installation: Installation) -> None:
    """A pod can get the previous address of another. A client that connects meanwhile keeps that connection."""
    install_nodes(installation)
    first, second, third = installation.nodes
    addresses = {first.name: third.address, second.name: second.address, third.name: third.address}
    endpoints = [{**pod(name, address), "hostname": name} for name, address in addresses.items()]
    installation.api.slice("discovery-peers", *endpoints, namespace=NAMESPACE)
    name = f"{first.name}.discovery-peers.{NAMESPACE}.svc.cluster.local."
    eventually(lambda: query_dns((CONTROL_PLANE, 53), name).addresses == [third.address], WAIT_S, "the stale name")
    installation.syncs[0].start(CONTROL_PLANE)
    installation.api.service("web", clusterIP="None")
    installation.change_and_resolve("10.1.4.1")
