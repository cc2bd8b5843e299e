"""Locks, strong reads and writes on a host whose links are cut. All settings are the defaults."""

import contextlib
import itertools
import signal
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from discovery.base.reserved_keys.agents import HEARTBEAT_S, liveness_key
from harness.cluster.requirements import require_client
from harness.cluster.setup_hosts import join_commands, machines
from harness.consul.deployment import deployment
from harness.waiting import eventually

WAIT_S = 90
AGENT_TTL_S = 12
WORK = "while :; do echo working $(date +%s.%N); sleep 0.1; done"
PYTHON_HOLDER = """
import sys, time
from discovery.client import Client
with Client("http://127.0.0.1:8500") as client, client.lock(sys.argv[1]) as lock:
    while lock.held:
        print("working", time.time(), flush=True)
        time.sleep(0.1)
"""
_names = (f"job-{number}" for number in itertools.count())


@pytest.fixture(scope="module")
def shared_site(tmp_path_factory):
    with deployment(tmp_path_factory.mktemp("site"), "discovery") as site:
        yield site


@pytest.fixture
def site(shared_site):
    yield shared_site
    shared_site.network.heal()
    shared_site.wait_healthy()
    # An agent can be alive with its lease almost used up, which the next test's fault would then end.
    eventually(lambda: all(has_renewed(shared_site, host) for host in shared_site), WAIT_S, "renewed leases")


def has_renewed(site, host):
    leader = site.leader()
    key = leader.request("GET", f"/api/v1/kv/{liveness_key(host.name)}")
    if key.status != 200:
        return False
    lease = leader.request("GET", f"/api/v1/leases/{key.headers['x-key-lease']}").json()
    return (lease.get("remaining") or 0) > AGENT_TTL_S - HEARTBEAT_S


def holder_command(client, name):
    if client == "consul":
        return require_client("consul"), "lock", name, WORK
    return sys.executable, "-c", PYTHON_HOLDER, name


def work_times(program):
    lines = program.output().splitlines(keepends=True)
    return [float(line.split()[1]) for line in lines if line.startswith("working") and line.endswith("\n")]


@contextlib.contextmanager
def holding(host, command):
    """Run a contender. It gets SIGTERM first, so that it also stops its command."""
    with host.running(*command) as program:
        try:
            yield program
        finally:
            program.stop()


def isolate(site, *cut_off):
    pairs = [(host.number, other.number) for host in cut_off for other in site if other is not host]
    site.network.cut([*pairs, *((target, source) for source, target in pairs)])


def follower_of(site):
    leader = site.leader()
    return next(host for host in site.servers if host is not leader)


def followed_by(site, edge):
    def find():
        lines = edge.request("GET", "/metrics").body.decode().splitlines()
        current = [line for line in lines if line.startswith("discovery_edge_following") and float(line.split()[1])]
        return [host for host in site.servers for line in current if f"//{host.address}:" in line]

    return eventually(find, WAIT_S, "a followed node")[0]


def seconds_until_back(site, host, since):
    """Wait until the host's copy is current and the cluster has its agent as alive. Return the time that each took."""
    eventually(lambda: host.request("GET", "/readyz?for=reads").status == 200, WAIT_S, f"{host} to follow")
    current_s = time.time() - since
    path = f"/v1/health/node/{host.name}"
    eventually(lambda: site["n5"].call("GET", path)[0]["Status"] == "passing", WAIT_S, f"{host} to be alive")
    return current_s, time.time() - since


def cut_holders(site, node):
    """Cut off an edge and a node while each holds a lock of each client, and check that no two holders overlap."""
    cut_off = {"edge": site["n4"], "node": node}
    commands = {(role, client): holder_command(client, next(_names)) for role in cut_off for client in ("consul", "py")}
    with contextlib.ExitStack() as stack:
        first = {case: stack.enter_context(holding(cut_off[case[0]], argv)) for case, argv in commands.items()}
        eventually(lambda: all(map(work_times, first.values())), WAIT_S, "the first holders")
        assert [program.process.poll() for program in first.values()] == [None] * len(first)
        isolate(site, *cut_off.values())
        cut_at = time.time()
        # n5 may have followed the node, and `consul lock` exits if it cannot create its session.
        eventually(
            lambda: site["n5"].request("PUT", "/v1/kv/a", b"", timeout_s=WAIT_S).status == 200, WAIT_S, "a write"
        )
        second = {case: stack.enter_context(holding(site["n5"], argv)) for case, argv in commands.items()}
        # After several lines of the second holder, a first holder that still runs has written another one.
        eventually(lambda: all(len(work_times(program)) > 5 for program in second.values()), WAIT_S, "the successors")
        site.network.heal()
        with ThreadPoolExecutor() as pool:
            healed_at = time.time()
            back = list(pool.map(lambda host: seconds_until_back(site, host, healed_at), cut_off.values()))
        for role, (current_s, alive_s) in zip(cut_off, back, strict=True):
            print(f"{role}: current {current_s:.1f} s and alive {alive_s:.1f} s after the link's return")
        for case in commands:
            stopped_s, started_s = work_times(first[case])[-1] - cut_at, work_times(second[case])[0] - cut_at
            print(f"{' '.join(case)}: stopped {stopped_s:.1f} s and succeeded {started_s:.1f} s after the cut")
            assert stopped_s < started_s, case
    site.wait_healthy()


def test_lock_holder_that_is_cut_off_stops_before_the_next_starts(site) -> None:
    cut_holders(site, site.leader())


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_lock_holders_never_overlap_in_ten_cuts(site) -> None:
    for number in range(10):
        cut_holders(site, site.leader() if number % 2 else follower_of(site))


@pytest.mark.parametrize("fault", ["killed", pytest.param("vanished", marks=pytest.mark.long)])
def test_consistent_queries_outlast_an_election(site, fault) -> None:
    leader, key = site.leader(), f"/v1/kv/{next(_names)}"
    others = [host for host in site if host is not leader]
    others[0].call("PUT", key, b"old")
    index = others[0].call("GET", key)[0]["ModifyIndex"]
    with ThreadPoolExecutor(len(others)) as pool:
        path = f"{key}?consistent&index={index}&wait=8s"
        queries = [pool.submit(host.request, "GET", path, timeout_s=WAIT_S) for host in others]
        leader.agent.kill() if fault == "killed" else isolate(site, leader)
        responses = [query.result() for query in queries]
    if fault == "killed":
        leader.agent.restart()
    assert [(response.status, response.body) for response in responses if response.status != 200] == []


@pytest.mark.long
def test_follower_keeps_its_sessions_without_a_link_to_the_leader(site) -> None:
    leader, follower = site.leader(), follower_of(site)
    session = follower.call("PUT", "/v1/session/create", {"TTL": "5s"})["ID"]
    site.network.cut([(leader.number, follower.number), (follower.number, leader.number)])
    end = time.monotonic() + 2 * AGENT_TTL_S
    while time.monotonic() < end:
        follower.request("PUT", f"/v1/session/renew/{session}", timeout_s=WAIT_S)
        time.sleep(0.2)
    assert [found["ID"] for found in leader.call("GET", f"/v1/session/info/{session}")] == [session]
    assert leader.call("GET", f"/v1/health/node/{follower.name}")[0]["Status"] == "passing"


@contextlib.contextmanager
def failing(site, node, fault):
    if fault == "stopped":
        node.agent.signal_processes(signal.SIGSTOP)
    else:
        others = site.servers if fault == "leaderless" else site.hosts
        pairs = [(node.number, other.number) for other in others if other is not node]
        site.network.cut([*pairs, *((target, source) for source, target in pairs)])
    try:
        yield
    finally:
        if fault == "stopped":
            node.agent.signal_processes(signal.SIGCONT)


@pytest.mark.parametrize(
    "fault", ["stopped", *(pytest.param(f, marks=pytest.mark.long) for f in ("cut", "leaderless"))]
)
def test_edge_reads_and_writes_while_its_node_fails(site, fault) -> None:
    edge, key = site["n4"], f"/v1/kv/{next(_names)}"
    node = followed_by(site, edge)
    other = next(host for host in site.servers if host is not node)
    edge.call("PUT", key, b"old")
    with ThreadPoolExecutor() as pool, failing(site, node, fault):
        started = time.monotonic()
        write = pool.submit(edge.request, "PUT", f"{key}-2", b"1", timeout_s=WAIT_S)
        write.add_done_callback(lambda _: print(f"the write ended after {time.monotonic() - started:.1f} s"))
        assert edge.call("GET", key)[0]["Value"] == "b2xk"
        print(f"the read ended after {time.monotonic() - started:.1f} s")
        eventually(lambda: other.request("PUT", key, b"new", timeout_s=WAIT_S).status == 200, WAIT_S, "a write")
        assert edge.request("GET", f"{key}?raw").body == b"new"
        assert write.result().status == 200 or b"silent or without a leader" in write.result().body
        assert edge.call("PUT", key, b"newer") is True


@pytest.mark.long
def test_status_at_an_edge_reports_a_cut_that_has_just_begun(tmp_path):
    with machines(tmp_path, ["n1", "w1"]) as (node, edge):
        _, join_edge = join_commands(node.output("discovery init"))
        edge.output(join_edge)
        eventually(lambda: edge.output("discovery status"), WAIT_S, "a healthy cluster")

        edge.network.cut([(node.number, edge.number), (edge.number, node.number)])
        status = edge.shell("discovery status")

        assert "w1 has had no contact" in status.stdout, status.stdout + status.stderr
        assert status.returncode == 1
