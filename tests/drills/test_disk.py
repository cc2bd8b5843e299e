"""Full, slow, failing and corrupted disks on real processes: what is refused, what keeps working, and recovery."""

import contextlib
import os
import re
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from harness.cluster.disks import fill_disk, ram_disk
from harness.cluster.measuring import also_measured
from harness.cluster.nodes import Cluster, Node, running_cluster, running_node
from harness.cluster.requirements import PROGRAM
from harness.cluster.syscalls import injected
from harness.waiting import eventually

PrintResult = Callable[[str], None]
Require = Callable[..., None]
VALUE = os.urandom(6 * 1024)  # larger than a page, so it never fits in the space left on a full disk


@pytest.fixture(scope="module")
def small_nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Run three nodes, each with a disk of 4 MiB as its data directory."""
    folder = tmp_path_factory.mktemp("small")
    with contextlib.ExitStack() as stack:
        for number in (1, 2, 3):
            stack.enter_context(ram_disk(folder / f"n{number}", 4))
        yield stack.enter_context(running_cluster(folder))


@pytest.fixture
def small_cluster(small_nodes: Cluster) -> Iterator[Cluster]:
    """Yield the nodes when all can write and ``web`` has one instance. Free their disks afterwards."""
    eventually(lambda: all(write_succeeds(node, "start") for node in small_nodes), what="writes at every node")
    eventually(lambda: not any(map(problems, small_nodes)), what="no disk problem")
    leader = small_nodes.leader()
    leader.request("DELETE", "namespaces/default/services/web/instances/two")
    assert leader.register("web", "one", "10.0.0.1", ttl=600).status in (200, 201)
    eventually(lambda: all(node.query("web.default").addresses == ["10.0.0.1"] for node in small_nodes))
    yield small_nodes
    for node in small_nodes:
        (node.data / "filler").unlink(missing_ok=True)


def put(node: Node, key: str, timeout_s: float = 12) -> int:
    return node.request("PUT", f"kv/{key}", VALUE, timeout_s=timeout_s).status


def disk_full_problem(node: Node) -> dict[str, object] | None:
    """Attempt a write, and return the problem document if it is refused because the disk is full."""
    response = node.request("PUT", "kv/refused", VALUE)
    document = response.json() if response.status == 503 else {}
    return document if document.get("type") == "/problems/disk-full" else None


def write_succeeds(node: Node, key: str) -> bool:
    return put(node, key) in (200, 201)


def metric(node: Node, name: str) -> float:
    text = node.request("GET", "/metrics").body.decode()
    return float(re.findall(rf"^{name} (\S+)$", text, re.M)[0])


def keys(node: Node) -> set[str]:
    response = node.request("GET", "kv/?prefix=true&consistency=strong&limit=1000")
    return {entry["key"] for entry in response.json()["items"]}


def ready(node: Node, purpose: str) -> int:
    return node.request("GET", f"/readyz?for={purpose}").status


def test_leader_with_a_full_disk_transfers_leadership_and_writes_continue(
    small_cluster: Cluster, print_result: PrintResult
) -> None:
    leader = small_cluster.leader()
    process = leader.node_process()
    other = small_cluster.followers()[0]
    filler = fill_disk(leader.data)
    started = time.monotonic()
    assert put(leader, "first") in (200, 503), "the write that hit the full disk must have a known outcome"
    assert write_succeeds(other, "elsewhere")
    gap = time.monotonic() - started
    problem = eventually(lambda: disk_full_problem(leader), what="a refusal that names the full disk")
    assert str(leader.data / "raft") in str(problem["detail"])
    assert "Free space on its file system" in str(problem["detail"])
    assert problem["status"] == 503

    assert small_cluster.leader() is not leader
    readiness = leader.request("GET", "/readyz?for=writes")
    assert readiness.status == 503
    assert "the disk is full" in readiness.body.decode()
    for purpose in ("dns", "reads"):
        eventually(
            lambda purpose=purpose: ready(leader, purpose) == 200, 30, f"readiness for {purpose} despite the full disk"
        )
    assert metric(leader, "discovery_disk_full") == 1
    assert metric(leader, "discovery_disk_full_batches_total") > 0
    assert leader.query("web.default").addresses == ["10.0.0.1"]
    assert other.register("web", "two", "10.0.0.2").status == 201
    eventually(
        lambda: sorted(leader.query("web.default").addresses) == ["10.0.0.1", "10.0.0.2"],
        what="the new instance in DNS",
    )
    assert leader.request("GET", "kv/elsewhere?consistency=strong").status == 200
    heartbeat = "namespaces/default/services/web/instances/one/heartbeat"
    assert leader.request("PUT", heartbeat).status == 200, "heartbeats need no disk space"

    filler.unlink()
    freed = time.monotonic()
    eventually(lambda: write_succeeds(leader, "again"), what="a write after freeing space")
    recovery_s = time.monotonic() - freed
    assert ready(leader, "writes") == 200
    # The metric also covers the node's other files, such as its host record, which it tries to save every few seconds.
    eventually(lambda: metric(leader, "discovery_disk_full") == 0, what="the end of the full disk in the metrics")
    assert leader.node_process() == process, "recovery must not need a restart"
    print_result(
        f"leader's disk full: another node wrote after {gap:.2f} s; space freed: it wrote after {recovery_s:.2f} s"
    )

    before = keys(other)
    leader.kill()
    leader.restart()
    assert keys(leader) == before


def test_all_disks_full_refuses_writes_serves_reads_and_recovers(
    small_cluster: Cluster, print_result: PrintResult
) -> None:
    first = small_cluster.nodes[0]
    processes = [node.node_process() for node in small_cluster]
    acknowledged = [f"k{number}" for number in range(20) if write_succeeds(first, f"k{number}")]
    fillers = [fill_disk(node.data) for node in small_cluster]
    started = time.monotonic()
    for node in small_cluster:
        eventually(lambda node=node: disk_full_problem(node), 40, "a refusal by every node")
    refusal_s = time.monotonic() - started
    for node in small_cluster:
        assert ready(node, "writes") == 503
        assert node.query("web.default").addresses == ["10.0.0.1"]
        assert node.request("GET", "kv/k0").status == 200
    for filler in fillers:
        filler.unlink()
    freed = time.monotonic()
    for node in small_cluster:
        eventually(lambda node=node: write_succeeds(node, f"after-{node.id}"), what="writes after freeing space")
    print_result(
        f"all disks full: refusals after {refusal_s:.1f} s; freed: writes after {time.monotonic() - freed:.2f} s"
    )
    assert set(acknowledged) <= keys(first)
    assert [node.node_process() for node in small_cluster] == processes, "recovery must not need a restart"


def test_single_node_refuses_writes_immediately_and_starts_on_a_full_disk(tmp_path: Path) -> None:
    with ram_disk(tmp_path / "n1", 4), running_node(tmp_path) as node:
        assert write_succeeds(node, "before")
        filler = fill_disk(node.data)
        started = time.monotonic()
        problem = disk_full_problem(node)
        assert problem is not None, "the first write on the full disk must be refused"
        assert time.monotonic() - started < 10
        node.kill()
        node.start()
        eventually(lambda: node.request("GET", "kv/before").status == 200, what="reads after a start on a full disk")
        eventually(lambda: disk_full_problem(node), what="a refusal that names the full disk")
        filler.unlink()
        node.wait_ready()
        eventually(lambda: write_succeeds(node, "after"), 30, "a write after freeing space")
        assert keys(node) == {"before", "after"}


def test_file_size_limit_is_reported_as_a_full_disk(tmp_path: Path, require_tool: Require) -> None:
    prlimit = require_tool("prlimit", "util-linux")
    with running_node(tmp_path, prefix=[str(prlimit), f"--fsize={256 * 1024}:"]) as node:
        count = 0
        while write_succeeds(node, f"k{count}"):
            count += 1
        assert 5 < count < 60
        problem = disk_full_problem(node)
        assert problem is not None
        assert "ulimit -f" in str(problem["detail"])
        subprocess.run([str(prlimit), "--pid", str(node.node_process()), "--fsize=unlimited"], check=True)
        eventually(lambda: write_succeeds(node, "after"), what="a write once the limit is lifted")
        assert len(keys(node)) == count + 1


# Failing and slow syncs


def test_failed_sync_stops_the_node_and_keeps_acknowledged_writes(
    tmp_path: Path, require_root: Require, require_tool: Require
) -> None:
    require_root()
    strace = str(require_tool("strace", "strace"))
    with running_node(tmp_path) as node:
        acknowledged = {f"k{number}" for number in range(20) if write_succeeds(node, f"k{number}")}
        with injected(strace, node.node_process(), "fdatasync", "error=EIO"):
            with contextlib.suppress(OSError):
                assert put(node, "never", timeout_s=5) >= 500
            assert node.wait_exit() == 1
        log = node.log()
        assert "cannot write the Raft log" in log
        assert "fsync failed" in log
        assert re.search(r"raft/wal-[0-9a-f]{16}\.(log|wal)", log)
        assert log.count("restarting it in") == 0, "the supervisor must not loop"
        node.restart()
        assert acknowledged <= keys(node) <= acknowledged | {"never"}


@also_measured
def test_slow_syncs_only_delay_writes(
    small_cluster: Cluster, require_root: Require, require_tool: Require, print_result: PrintResult, measured: bool
) -> None:
    require_root()
    strace = str(require_tool("strace", "strace"))
    leader = small_cluster.leader()
    term = leader.request("GET", "cluster").json()["term"]
    with injected(strace, leader.node_process(), "fdatasync", "delay_exit=300000"):
        times = []
        for number in range(8):
            started = time.monotonic()
            assert write_succeeds(small_cluster.nodes[number % 3], f"k{number}")
            times.append(time.monotonic() - started)
            assert leader.query("web.default").addresses == ["10.0.0.1"]
    print_result(f"leader with 0.3 s syncs: the slowest write took {max(times):.2f} s")
    if measured:
        assert max(times) < 5
    assert leader.request("GET", "cluster").json()["term"] <= term + 1, "leadership must not flap"


def test_hanging_disk_is_reported_by_readiness_status_and_metrics(
    small_cluster: Cluster, require_root: Require, require_tool: Require, print_result: PrintResult
) -> None:
    """A node whose fsync never returns must not report itself ready or as leader, or it keeps getting writes."""
    require_root()
    strace = str(require_tool("strace", "strace"))
    leader = small_cluster.leader()
    other = small_cluster.followers()[0]
    process = leader.node_process()
    with injected(strace, process, "fdatasync", "delay_enter=600000000"):
        started = time.monotonic()
        with contextlib.suppress(TimeoutError):
            assert put(leader, "hangs", timeout_s=1) in (503, 504)
        eventually(lambda: write_succeeds(other, "during-hang"), 30, "a write elsewhere")
        eventually(lambda: b"disk" in leader.request("GET", "/readyz").body, what="the node to report its disk")
        assert ready(leader, "writes") == 503
        _assert_reports_hanging_disk(leader)
        problem = eventually(lambda: problems(other).get(leader.id), 30, "another node to report the problem")
        assert "the disk is not responding" in problem
        eventually(lambda: ready(other, "writes") == 200, 30, "another node to accept writes")
        hung_s = time.monotonic() - started
    freed = time.monotonic()
    eventually(lambda: ready(leader, "writes") == 200, 30, "the node to become ready again")
    eventually(lambda: not problems(other), 30, "the problem to clear")
    print_result(f"disk hung for {hung_s:.1f} s: ready again after {time.monotonic() - freed:.2f} s")
    assert leader.node_process() == process
    assert "during-hang" in keys(leader)


def _assert_reports_hanging_disk(node: Node) -> None:
    """Check what a node reports, and what it still serves, while its disk hangs."""
    readiness = node.request("GET", "/readyz").body.decode()
    assert "the disk is not responding" in readiness
    assert str(node.data / "raft") in readiness
    assert (ready(node, "reads"), ready(node, "dns")) == (503, 200)
    assert metric(node, "discovery_disk_write_waiting_seconds") >= 2
    assert node.request("GET", "cluster").json()["leader"] is None, "a node with a hanging disk cannot know the leader"
    assert node.query("web.default").addresses == ["10.0.0.1"]


def problems(node: Node) -> dict[str, str]:
    """Return the disk problems that a node knows of, by member ID."""
    members = node.request("GET", "cluster").json()["members"]
    return {member["id"]: member["problem"] for member in members if member["problem"]}


def test_every_node_reports_two_full_disks_of_three(small_cluster: Cluster) -> None:
    full, also_full = small_cluster.followers()
    leader = small_cluster.leader()
    fillers = [fill_disk(full.data), fill_disk(also_full.data)]
    with contextlib.suppress(TimeoutError):  # a write makes them notice
        put(leader, "unknown", timeout_s=0.5)
    detail = eventually(lambda: refusal_naming(full, also_full), 60, "a refusal that names both nodes")
    assert {str(node.data / "raft") in detail for node in (full, also_full)} == {True}
    for node in small_cluster:
        eventually(
            lambda node=node: {full.id, also_full.id} == set(problems(node)), 30, "both problems in the member list"
        )
    argv = [str(PROGRAM), "status", "--server", leader.url]
    result = subprocess.run(argv, capture_output=True, text=True, check=False)
    assert re.findall(r"^problem +(n\d) cannot write: the disk is full", result.stdout, re.M) == sorted(
        [full.id, also_full.id]
    )
    for filler in fillers:
        filler.unlink()
    eventually(lambda: write_succeeds(leader, "after"), 30, "writes after freeing space")
    for node in small_cluster:
        eventually(lambda node=node: not problems(node), 30, "the problems to clear")


def refusal_naming(node: Node, other: Node) -> str | None:
    """Return the detail of a full node's refusal if it also names the other node's disk."""
    detail = str((disk_full_problem(node) or {}).get("detail"))
    return detail if f"{other.id}: the disk is full" in detail else None


# Corruption


@pytest.fixture(scope="module")
def intact_data(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the data directory of a killed node."""
    with running_node(tmp_path_factory.mktemp("intact")) as node:
        for number in range(4):
            assert write_succeeds(node, f"k{number}")
    return node.data


@pytest.mark.parametrize("kind", ["log", "snapshot", "identity"])
def test_corruption_stops_the_daemon_with_file_offset_and_remedy(intact_data: Path, tmp_path: Path, kind: str) -> None:
    with contextlib.closing(Node("n1", tmp_path)) as node:
        victim = _damage(shutil.copytree(intact_data, node.data), kind)
        assert node.start().wait_exit() == 1
    log = node.log()
    assert f"{victim}: damaged at offset " in log
    assert "Do not delete the data directory" in log
    assert "restarting it in" not in log


def _damage(data: Path, kind: str) -> str:
    if kind == "identity":
        (data / "identity.json").write_text('{"format": 1, "node": 7}')
        return str(data / "identity.json")
    if kind == "snapshot":
        name = f"snapshot-{2:016x}-{1:016x}"
        (data / "raft" / name).write_bytes(b"DSS1 and so on")
        return name
    log = min((data / "raft").glob("wal-*"))
    content = bytearray(log.read_bytes())
    content[40] ^= 1
    log.write_bytes(content)
    return log.name
