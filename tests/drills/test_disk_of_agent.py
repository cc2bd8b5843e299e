"""An agent reports a full disk, and acknowledges nothing that only its memory holds (guarantee 12)."""

import signal
from collections.abc import Iterator

import pytest

from harness.cluster.cli import run_cli
from harness.cluster.disks import fill_disk, ram_disk
from harness.cluster.installations import Host
from harness.cluster.secured import SecuredCluster, secured_cluster
from harness.waiting import eventually

pytestmark = pytest.mark.system

REGISTER = "/v1/agent/service/register"


@pytest.fixture(scope="module")
def secured(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SecuredCluster]:
    folder = tmp_path_factory.mktemp("disks")
    with ram_disk(folder / "n1", 64), ram_disk(folder / "e1", 4), secured_cluster(folder) as cluster:
        yield cluster


def is_disk_full(host: Host) -> bool:
    return b"\ndiscovery_disk_full 1" in host.request("GET", "/metrics").body


def status() -> str:
    return run_cli("status", code=None).stdout


def saved(host: Host) -> str:
    return (host.data / "host.json").read_text()


def test_full_disk_is_reported_without_a_write_and_ends_by_itself(agent: Host) -> None:
    filler = fill_disk(agent.data)
    try:
        eventually(lambda: is_disk_full(agent), what="the metric")
        eventually(lambda: "No space left on device" in status(), what="the condition")
    finally:
        filler.unlink()
    eventually(lambda: not is_disk_full(agent), what="the end of the metric")
    eventually(lambda: "No space left on device" not in status(), what="the end of the condition")


def test_edge_saves_a_registration_once_it_has_space(secured: SecuredCluster) -> None:
    edge = secured.edge
    filler = fill_disk(edge.data)
    assert edge.request("PUT", REGISTER, {"Name": "late"}).status == 200
    assert is_disk_full(edge)
    filler.unlink()
    eventually(lambda: '"late"' in saved(edge), what="the record")
    eventually(lambda: not is_disk_full(edge), what="the end of the metric")


def test_edge_that_starts_on_a_full_disk_recovers(secured: SecuredCluster) -> None:
    edge = secured.edge
    filler = fill_disk(edge.data)
    edge.kill()
    edge.start().wait_ready()
    assert is_disk_full(edge)
    filler.unlink()
    eventually(lambda: not is_disk_full(edge), what="the end of the metric")


def test_edge_that_is_cut_off_acknowledges_only_what_it_has_saved(secured: SecuredCluster) -> None:
    node, edge = secured.node, secured.edge
    deregister, fail = "/v1/agent/service/deregister/old", "/v1/agent/check/fail/service:sick"
    assert edge.request("PUT", REGISTER, {"Name": "old"}).status == 200
    assert edge.request("PUT", REGISTER, {"Name": "sick", "Check": {"TTL": "1h", "Status": "passing"}}).status == 200
    filler = fill_disk(edge.data)
    node.signal_processes(signal.SIGSTOP)
    try:
        eventually(lambda: edge.request("GET", "/readyz").status == 503, what="the edge to notice the cut")
        for path in (deregister, fail) * 2:
            response = edge.request("PUT", path)
            assert response.status == 500
            assert b"No space left on device" in response.body
        filler.unlink()
        assert edge.request("PUT", deregister).status == 200
        assert edge.request("PUT", fail).status == 200
        edge.kill()
    finally:
        node.signal_processes(signal.SIGCONT)
    edge.start().wait_ready()
    eventually(lambda: not node.query("old.default").answers, what="the deregistration")
    eventually(lambda: not node.query("sick.default").answers, what="the report")
