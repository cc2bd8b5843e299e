"""``discovery sync kubernetes`` as a process between a real kube-apiserver and a real node, observed through DNS."""

import itertools
import signal
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from harness.cluster.nodes import HOST, Node, free_port, request
from harness.cluster.processes import freeze
from harness.kubernetes.apiserver import ApiServer, account_user, pod, running_api_server
from harness.kubernetes.churn import Churn
from harness.kubernetes.relay import watch_relay
from harness.kubernetes.sync import WAIT_S, SyncProcess, wait_for_dns
from harness.waiting import eventually

pytestmark = pytest.mark.system

Start = Callable[..., SyncProcess]
PORTS = [{"name": "http", "port": 80, "protocol": "TCP"}]


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ApiServer]:
    with running_api_server(tmp_path_factory.mktemp("kubernetes")) as server:
        yield server


@pytest.fixture
def api(server: ApiServer) -> ApiServer:
    if server.process is None:  # an earlier test failed during an outage
        server.start()
    return server


@pytest.fixture
def ns(api: ApiServer) -> str:
    """Return the test's own namespace."""
    return api.namespace()


@pytest.fixture
def start(node: Node, api: ApiServer, ns: str, tmp_path: Path) -> Iterator[Start]:
    """Return a function that starts a sync of the test's namespace, by default as the cluster administrator."""
    started: list[SyncProcess] = []

    def run(*options: str, cluster: str = "") -> SyncProcess:
        if not {"--api", "--kubeconfig"} & set(options):
            options += ("--kubeconfig", str(api.kubeconfig()))
        options += ("--server", node.url, "--cluster", cluster or ns, "--namespace", ns)
        started.append(SyncProcess(tmp_path / f"{len(started)}.log", *options))
        return started[-1]

    yield run
    for process in started:
        process.kill()
        print(process.log.read_text())


def headless(api: ApiServer, ns: str, name: str, address: str, **spec: Any) -> None:
    """Create a headless Service with one pod, or replace its pod."""
    api.service(name, ns, clusterIP="None", **spec)
    api.slice(name, pod(f"{name}-{address.replace('.', '-')}", address), namespace=ns)


def instances(node: Node, ns: str, service: str) -> list[dict[str, Any]]:
    return node.request("GET", f"namespaces/{ns}/services/{service}/instances").json()["instances"]


def wait_for_cname(node: Node, name: str, target: str) -> None:
    eventually(lambda: node.query(name, "CNAME").answers == (target,), WAIT_S, f"{name} as {target}")


def start_listening(start: Start, *options: str, cluster: str = "") -> tuple[SyncProcess, str]:
    """Start a sync with health endpoints, and return it with their URL."""
    address = f"{HOST}:{free_port()}"
    return start("--listen", address, *options, cluster=cluster), f"http://{address}"


def wait_for_readiness(url: str, status: int) -> None:
    eventually(lambda: request(url, "GET", "/readyz").status == status, WAIT_S, f"/readyz to return {status}")


def start_pair(start: Start, clusters: tuple[str, str] = ("", "")) -> dict[SyncProcess, str]:
    """Start two syncs and wait until both have read Kubernetes and the registry. Return their health URLs."""
    pair = [start_listening(start, cluster=cluster) for cluster in clusters]
    for _, url in pair:
        wait_for_readiness(url, 200)
    return dict(pair)


# Mapping


def test_pod_changes_reach_dns(node: Node, api: ApiServer, ns: str, start: Start) -> None:
    api.service("web", ns, ports=PORTS)
    api.slice("web", pod("web-0", "10.1.0.7"), pod("web-1", "10.1.0.8"), namespace=ns)
    headless(api, ns, "db", "10.1.1.1")
    start()
    wait_for_dns(node, f"web.{ns}", "10.1.0.7", "10.1.0.8")
    wait_for_dns(node, f"db.{ns}", "10.1.1.1")
    assert f"0 1 8080 10-1-1-1.db.{ns}.svc.cluster.local." in node.query(f"_http._tcp.db.{ns}", "SRV").answers
    api.slice("web", pod("web-0", "10.1.0.7", ready=False), pod("web-2", "10.1.0.9"), namespace=ns)
    wait_for_dns(node, f"web.{ns}", "10.1.0.9")
    api.delete("endpointslices", "web-abc12", ns)
    api.delete("services", "db", ns)
    wait_for_dns(node, f"web.{ns}")
    wait_for_dns(node, f"db.{ns}")
    assert instances(node, ns, "db") == []


@pytest.mark.long
def test_lists_of_several_pages_are_complete(node: Node, api: ApiServer, ns: str, start: Start) -> None:
    addresses = {f"s{number}": f"10.3.{number // 250}.{number % 250 + 1}" for number in range(520)}
    for name, address in addresses.items():
        headless(api, ns, name, address)
    start()
    for name, address in addresses.items():
        wait_for_dns(node, f"{name}.{ns}", address)


def test_service_type_changes_reach_dns(node: Node, api: ApiServer, ns: str, start: Start) -> None:
    cluster_ip = api.service("k", ns, ports=PORTS)["spec"]["clusterIP"]
    api.slice("k", pod("k-0", "10.1.2.7"), namespace=ns)
    api.service("db", ns, type="ExternalName", externalName="db.example.com")
    start("--answer", "cluster-ip")
    wait_for_dns(node, f"k.{ns}", cluster_ip)
    wait_for_cname(node, f"db.{ns}", "db.example.com.")
    api.delete("services", "k", ns)  # a cluster IP cannot be changed
    api.service("k", ns, clusterIP="None")
    wait_for_dns(node, f"k.{ns}", "10.1.2.7")
    api.service("k", ns, type="ExternalName", externalName="k.example.com")
    wait_for_cname(node, f"k.{ns}", "k.example.com.")
    api.slice("k", pod("k-0", "10.1.2.7", ready=False), namespace=ns)
    api.service("k", ns, clusterIP="None", publishNotReadyAddresses=True)
    wait_for_dns(node, f"k.{ns}", "10.1.2.7")
    api.delete("services", "db", ns)
    eventually(lambda: node.request("GET", f"namespaces/{ns}/services/db").status == 404, WAIT_S)


# Leases


@pytest.mark.long
def test_restart_keeps_leases_and_removes_deleted_pods(node: Node, api: ApiServer, ns: str, start: Start) -> None:
    headless(api, ns, "old", "10.1.4.7")
    headless(api, ns, "kept", "10.1.4.8")
    sync = start("--ttl", "60")
    wait_for_dns(node, f"old.{ns}", "10.1.4.7")
    wait_for_dns(node, f"kept.{ns}", "10.1.4.8")
    [before] = instances(node, ns, "kept")
    sync.kill()

    def expiry() -> float:
        return time.monotonic() + node.request("GET", f"leases/{before['lease']['id']}").json()["remaining"]

    first_expiry = expiry()
    api.delete("endpointslices", "old-abc12", ns)
    eventually(lambda: first_expiry - time.monotonic() < 58, WAIT_S, "the lease to age, so that a renewal is visible")
    sync.start()
    wait_for_dns(node, f"old.{ns}")
    eventually(lambda: expiry() > first_expiry + 1.5, WAIT_S, "the lease renewal")
    [after] = instances(node, ns, "kept")
    assert (after["revision"], after["lease"]["id"]) == (before["revision"], before["lease"]["id"])


@pytest.mark.long
def test_instances_and_virtual_services_expire_when_sync_dies(
    node: Node, api: ApiServer, ns: str, start: Start
) -> None:
    headless(api, ns, "brief", "10.1.5.7")
    cluster_ip = api.service("virtual", ns, ports=PORTS)["spec"]["clusterIP"]
    sync = start("--ttl", "1", "--answer", "cluster-ip")
    wait_for_dns(node, f"brief.{ns}", "10.1.5.7")
    wait_for_dns(node, f"virtual.{ns}", cluster_ip)
    sync.kill()
    wait_for_dns(node, f"brief.{ns}")
    wait_for_dns(node, f"virtual.{ns}")
    sync.start()
    wait_for_dns(node, f"brief.{ns}", "10.1.5.7")
    wait_for_dns(node, f"virtual.{ns}", cluster_ip)


# Several writers


@pytest.mark.long
def test_clusters_are_separate_and_foreign_settings_are_kept(node: Node, api: ApiServer, ns: str, start: Start) -> None:
    node.register("both", "own", "10.1.6.1", ns, ttl=600)
    node.request("PUT", f"namespaces/{ns}/services/theirs", {"type": "external", "external_name": "a.example.com"})
    headless(api, ns, "both", "10.1.6.2")
    api.service("theirs", ns, type="ExternalName", externalName="b.example.com")
    sync = start(cluster=f"{ns}-one")
    start(cluster=f"{ns}-two")
    sync.wait_for_log(f"{ns}/theirs: has settings that the sync did not create")
    eventually(lambda: len(instances(node, ns, "both")) == 3, WAIT_S, "an instance from each writer")
    api.delete("services", "both", ns)
    wait_for_dns(node, f"both.{ns}", "10.1.6.1")
    assert node.query(f"theirs.{ns}", "CNAME").answers == ("a.example.com.",)


@pytest.mark.long
def test_replica_takes_over_settings_that_the_other_wrote(node: Node, api: ApiServer, ns: str, start: Start) -> None:
    first, second = start_pair(start)
    freeze(second.process.pid)
    headless(api, ns, "db", "10.1.8.1", publishNotReadyAddresses=True)
    wait_for_dns(node, f"db.{ns}", "10.1.8.1")
    first.kill()
    second.process.send_signal(signal.SIGCONT)
    api.slice("db", pod("db-1", "10.1.8.2", ready=False), namespace=ns)
    wait_for_dns(node, f"db.{ns}", "10.1.8.2")
    api.delete("services", "db", ns)
    eventually(lambda: node.request("GET", f"namespaces/{ns}/services/db").status == 404, WAIT_S)
    assert "did not create" not in second.log.read_text()


@pytest.mark.long
def test_clusters_share_a_service_with_equal_settings(node: Node, api: ApiServer, ns: str, start: Start) -> None:
    blue, green = start_pair(start, (f"{ns}-blue", f"{ns}-green"))
    freeze(green.process.pid)
    headless(api, ns, "db", "10.1.9.1", publishNotReadyAddresses=True)
    wait_for_dns(node, f"db.{ns}", "10.1.9.1")
    green.process.send_signal(signal.SIGCONT)
    eventually(lambda: len(instances(node, ns, "db")) == 2, WAIT_S, "an instance from each cluster")
    assert "did not create" not in blue.log.read_text() + green.log.read_text()


@pytest.mark.long
def test_settings_conflict_does_not_hold_back_pods(node: Node, api: ApiServer, ns: str, start: Start) -> None:
    settings = {"type": "virtual", "virtual_ips": ["10.9.0.1"]}
    assert node.request("PUT", f"namespaces/{ns}/services/db", settings).status < 300
    headless(api, ns, "db", "10.1.15.1", publishNotReadyAddresses=True)
    start()
    wait_for_dns(node, f"10-1-15-1.db.{ns}", "10.1.15.1")
    headless(api, ns, "db", "10.1.15.2", publishNotReadyAddresses=True)
    wait_for_dns(node, f"10-1-15-2.db.{ns}", "10.1.15.2")
    wait_for_dns(node, f"10-1-15-1.db.{ns}")
    assert node.query(f"db.{ns}").addresses == ["10.9.0.1"]


@pytest.mark.long
def test_operator_settings_survive_those_of_the_sync(node: Node, api: ApiServer, ns: str, start: Start) -> None:
    assert node.request("PUT", f"namespaces/{ns}/services/db", {"min_healthy": 0.5}).status < 300
    headless(api, ns, "db", "10.1.10.1", publishNotReadyAddresses=True)
    start()
    wait_for_dns(node, f"db.{ns}", "10.1.10.1")
    headless(api, ns, "db", "10.1.10.2", publishNotReadyAddresses=True)
    wait_for_dns(node, f"db.{ns}", "10.1.10.2")
    assert node.request("GET", f"namespaces/{ns}/services/db").json()["min_healthy"] == 0.5


# Credentials


def test_rejected_token_is_logged_and_rotated_token_is_used(
    node: Node, api: ApiServer, ns: str, start: Start, tmp_path: Path
) -> None:
    headless(api, ns, "safe", "10.1.7.7")
    file = tmp_path / "token"
    file.write_text("not-a-valid-token\n")
    sync = start("--api", api.url, "--api-ca", str(api.ca.cert), "--api-token-file", str(file))
    sync.wait_for_log("the API server returned 401: Unauthorized")
    api.grant(account_user("sync", ns), ns)
    token = api.account_token("sync", ns)
    file.write_text(token)  # as when the kubelet rotates a service account token
    wait_for_dns(node, f"safe.{ns}", "10.1.7.7")
    assert token not in sync.log.read_text()
    assert "not-a-valid-token" not in sync.log.read_text()


@pytest.mark.long
def test_forbidden_namespace_does_not_block_the_others(node: Node, api: ApiServer, ns: str, start: Start) -> None:
    other, user = api.namespace(), account_user("sync", ns)
    for namespace in (ns, other):
        api.grant(user, namespace)
        headless(api, namespace, "web", "10.1.11.1")
    kubeconfig = api.kubeconfig({"token": api.account_token("sync", ns)})
    sync, url = start_listening(start, "--kubeconfig", str(kubeconfig), "--namespace", other)
    wait_for_dns(node, f"web.{ns}", "10.1.11.1")
    wait_for_dns(node, f"web.{other}", "10.1.11.1")
    sync.kill()
    api.revoke(user, other)
    for namespace in (ns, other):
        headless(api, namespace, "web", "10.1.11.2")
    sync.start()
    wait_for_dns(node, f"web.{ns}", "10.1.11.2")
    sync.wait_for_log(f'in the namespace "{other}"')
    readiness = request(url, "GET", "/readyz")
    assert (readiness.status, other in readiness.body.decode()) == (503, True)
    assert request(url, "GET", "/healthz").status == 200
    api.grant(user, other)
    wait_for_dns(node, f"web.{other}", "10.1.11.2")
    wait_for_readiness(url, 200)


# Watches and outages


@pytest.mark.long
def test_watch_resumes_from_a_bookmark(node: Node, api: ApiServer, ns: str, start: Start) -> None:
    """The API server sends a bookmark about once a minute."""
    headless(api, ns, "web", "10.1.12.1")
    with watch_relay(api) as (url, watches):
        sync = start("--api", url)
        wait_for_dns(node, f"web.{ns}", "10.1.12.1")
        # A change in another namespace advances the version, which the sync can learn only from a bookmark.
        headless(api, api.namespace(), "other", "10.1.12.9")

        def resumed() -> bool:
            pairs = itertools.pairwise(watch for watch in watches if watch.resource == "endpointslices")
            return any(old.version != new.version and old.bookmarks[-1:] == [new.version] for old, new in pairs)

        eventually(resumed, 150, "a watch that starts at the previous one's bookmark")
        headless(api, ns, "web", "10.1.12.2")
        wait_for_dns(node, f"web.{ns}", "10.1.12.2")
        assert "WARNING" not in sync.log.read_text()


@pytest.mark.long
def test_api_server_outage_removes_nothing(node: Node, api: ApiServer, ns: str, start: Start) -> None:
    ttl_s = 5
    headless(api, ns, "stay", "10.1.3.7")
    sync, url = start_listening(start, "--ttl", str(ttl_s))
    wait_for_dns(node, f"stay.{ns}", "10.1.3.7")
    api.stop()
    deadline = time.monotonic() + ttl_s + 1  # a lease that is not renewed has expired by then
    sync.wait_for_log("keeping the last known state")
    wait_for_readiness(url, 503)
    assert request(url, "GET", "/healthz").status == 200
    api.start()
    eventually(lambda: time.monotonic() > deadline)
    assert node.query(f"stay.{ns}").addresses == ["10.1.3.7"]
    headless(api, ns, "stay", "10.1.3.8")
    wait_for_dns(node, f"stay.{ns}", "10.1.3.8")
    wait_for_readiness(url, 200)


@pytest.mark.long
def test_dns_converges_after_changes_and_faults(node: Node, api: ApiServer, ns: str, start: Start) -> None:
    """Two replicas follow random changes, a replica kill, an API server restart and an etcd restore.

    A delay counts from before the write, or from when the restarted API server is ready.
    """
    replicas, churn, changes = start_pair(start), Churn(api, ns, seed=19), 200
    delays: dict[str, list[float]] = {}

    def converge(event: str, since: float) -> None:
        churn.wait_for_match(node, WAIT_S)
        delays.setdefault(event, []).append(time.monotonic() - since)

    for number in range(changes):
        converge("change", churn.change())
        if number == changes // 4:
            snapshot, restored = api.backup(), churn.expected()
            # Leave the snapshot so far behind that the restored server's own writes do not catch up.
            for filler in range(200):
                api.slice("filler", pod(f"filler-{filler}", "10.1.14.1"))
    for replica, url in replicas.items():
        replica.kill()
        converge("replica kill", churn.change())
        replica.start()
        converge("change", churn.change())
        wait_for_readiness(url, 200)
    api.restart()
    since = time.monotonic()
    churn.change()
    converge("API server restart", since)
    assert churn.expected() != restored
    api.restore(snapshot)
    since = time.monotonic()
    assert churn.expected() == restored
    converge("etcd restore", since)
    for _ in range(changes // 10):  # these reuse resource versions that the replicas have seen
        converge("change after the restore", churn.change())
    worst = {event: round(max(times), 2) for event, times in delays.items()}
    print(f"worst delays in seconds: {worst}")
    assert all(delay <= (30 if event == "etcd restore" else 5) for event, delay in worst.items()), worst


@pytest.mark.long
def test_restore_is_noticed_by_a_sync_that_missed_the_outage(node: Node, api: ApiServer, ns: str, start: Start) -> None:
    """The sync sees no refused connection, and the version it resumes from is valid again, in another history."""
    headless(api, ns, "web", "10.1.13.1")
    snapshot = api.backup()
    sync = start()
    headless(api, ns, "web", "10.1.13.2")
    wait_for_dns(node, f"web.{ns}", "10.1.13.2")
    freeze(sync.process.pid)
    api.restore(snapshot)
    for number in range(30):
        headless(api, ns, "filler", f"10.1.14.{number + 1}")
    sync.process.send_signal(signal.SIGCONT)
    wait_for_dns(node, f"web.{ns}", "10.1.13.1")
