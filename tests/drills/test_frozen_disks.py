"""A frozen file system or a log that nobody reads stops no event loop, and costs no lease (guarantee 5)."""

import contextlib
import os
import signal
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

import pytest

from harness.cluster.disks import ext4_disk, frozen_disk
from harness.cluster.installations import Host
from harness.cluster.pressure import LogPipe
from harness.cluster.secured import SecuredCluster
from harness.waiting import eventually, throughout

pytestmark = pytest.mark.system

TTL_S = 3
SESSION_TTL_S = 10  # the least that Consul allows


class Site(NamedTuple):
    """A node and an edge, each on its own disk. The node logs to a pipe, and the edge to its disk."""

    node: Host
    edge: Host
    node_disk: Path
    edge_disk: Path
    log: LogPipe


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    folder = tmp_path_factory.mktemp("frozen")
    with (
        ext4_disk(folder / "node") as node_disk,
        ext4_disk(folder / "edge") as edge_disk,
        contextlib.closing(LogPipe(folder / "log")) as log,
        contextlib.closing(SecuredCluster(node_disk)) as cluster,
    ):
        cluster.prefixes["n1"] = log.prefix
        cluster.start()
        yield Site(cluster.node, cluster.join(folder=edge_disk), node_disk, edge_disk, log)


@contextlib.contextmanager
def heartbeats(host: Host, *paths: str) -> Iterator[None]:
    """Send each heartbeat a second after the last response, whatever that was."""
    stop = threading.Event()

    def keep_sending(path: str) -> None:
        while not stop.wait(1):
            with contextlib.suppress(OSError):
                host.request("PUT", path)

    with ThreadPoolExecutor(len(paths)) as pool:
        for path in paths:
            pool.submit(keep_sending, path)
        try:
            yield
        finally:
            stop.set()


def register(host: Host, service: str) -> str:
    """Register an instance, and return the path of its heartbeat."""
    assert host.register(service, "a", "10.0.0.1", ttl=TTL_S).status == 201
    return f"namespaces/default/services/{service}/instances/a/heartbeat"


def resolves(host: Host, service: str) -> bool:
    return bool(host.query(f"{service}.default").addresses)


def metrics(host: Host) -> dict[str, float]:
    lines = (line.rpartition(" ") for line in host.request("GET", "/metrics").body.decode().splitlines())
    return {name: float(value) for name, _, value in lines if not name.startswith("#")}


def reports_blocked_log(host: Host) -> bool:
    return any(each["name"] == "log" for each in host.request("GET", "cluster").json()["conditions"])


def replace_worker(host: Host) -> None:
    """Kill the DNS worker, which makes the supervisor, the main process and the next worker log."""
    (worker,) = host.worker_processes()
    os.kill(worker, signal.SIGKILL)
    eventually(lambda: set(host.worker_processes()) - {worker}, what="a new worker")


@pytest.mark.long
def test_edge_on_a_frozen_disk_keeps_its_instances_and_registers_new_ones(site: Site) -> None:
    with heartbeats(site.edge, register(site.edge, "web")), frozen_disk(site.edge_disk):
        replace_worker(site.edge)
        throughout(lambda: resolves(site.node, "web"), 5 + TTL_S, "the instance")  # an edge saves every 5 s
        assert site.edge.register("new", "a", "10.0.0.2", ttl=60).status == 201
        eventually(lambda: resolves(site.edge, "new"), what="the new instance at the edge")


def test_log_that_nobody_reads_stops_no_process_and_gets_its_lines_later(site: Site) -> None:
    with heartbeats(site.node, register(site.node, "api")), site.log.unread():
        register(site.node, "silent")
        replace_worker(site.node)
        eventually(lambda: not resolves(site.edge, "silent"), what="an expiry, which the node logs")
        eventually(lambda: resolves(site.node, "api"), what="an answer of the new worker")
        eventually(lambda: reports_blocked_log(site.node), what="the condition")
        assert "dns-0 exited" not in site.log.text()
    eventually(lambda: "dns-0 exited" in site.log.text(), what="the supervisor's line")
    eventually(lambda: not reports_blocked_log(site.node), what="the end of the condition")


def test_frozen_disk_of_the_only_node_costs_the_clients_of_an_edge_no_lease(site: Site) -> None:
    assert_freeze_costs_no_lease(site.node, site.edge, site.node_disk)


@pytest.mark.long
def test_frozen_disk_that_three_nodes_share_costs_the_clients_of_an_edge_no_lease(tmp_path: Path) -> None:
    with ext4_disk(tmp_path / "nodes") as disk, contextlib.closing(SecuredCluster(disk, size=3)) as cluster:
        cluster.start()
        assert_freeze_costs_no_lease(cluster.node, cluster.join(folder=tmp_path), disk)


def assert_freeze_costs_no_lease(node: Host, edge: Host, node_disk: Path) -> None:
    service = {"Name": "shop", "Address": "10.0.0.3", "Check": {"TTL": f"{TTL_S}s", "Status": "passing"}}
    session = edge.request("PUT", "/v1/session/create", {"TTL": f"{SESSION_TTL_S}s"}).json()["ID"]
    assert edge.request("PUT", f"/v1/kv/lock?acquire={session}", b"").json()
    assert edge.request("PUT", "/v1/agent/service/register", service).status == 200
    lease = edge.request("POST", "leases", {"ttl": TTL_S}).json()["id"]
    assert edge.request("PUT", f"kv/leased?lease={lease}", b"").status in (200, 201)
    paths = [f"/v1/session/renew/{session}", "/v1/agent/check/pass/service:shop", f"leases/{lease}"]

    with heartbeats(edge, register(edge, "cart"), *paths):
        register(edge, "dead")
        with frozen_disk(node_disk):
            with contextlib.suppress(TimeoutError):
                node.request("PUT", "kv/hangs", b"", timeout_s=1)
            throughout(lambda: resolves(node, "cart"), 14, "the instance")  # longer than the edge's own TTL
        eventually(lambda: not resolves(node, "dead"), what="the expiry of an instance without heartbeats")

        assert node.request("GET", "kv/leased").status == 200
        assert node.request("GET", "/v1/kv/lock").json()[0].get("Session") == session
        assert resolves(node, "cart")
        assert resolves(node, "shop")


def test_each_loop_reports_its_lag_and_its_dropped_lines(site: Site) -> None:
    site.edge.signal_processes(signal.SIGSTOP)
    throughout(lambda: True, 2.5)
    site.edge.signal_processes(signal.SIGCONT)
    for name in (
        'discovery_loop_lag_seconds{process="edge"}',
        'discovery_loop_lag_seconds{process="supervisor"}',
        'discovery_dns_loop_lag_seconds{worker="0"}',
    ):
        eventually(lambda: metrics(site.edge).get(name, 0) >= 0.4, 10, name)  # noqa: B023
    assert metrics(site.edge)['discovery_log_dropped_lines_total{process="edge"}'] == 0
