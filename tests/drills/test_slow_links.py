"""Hosts that lag behind a slow link, on a cluster from ``init`` and ``join`` (guarantees 13, 14 and 15)."""

import contextlib
import itertools
import os
import signal
import threading
import time

import pytest

from harness.cluster.hosts import DNS_PORT
from harness.cluster.requirements import require_client, require_tool
from harness.fleet.clients import attempt
from harness.fleet.plan import NODES
from harness.fleet.site import empty_site
from harness.waiting import eventually

WAIT_S = 120
SLOW = "2mbit"
BULK_BYTES = 300_000  # large, so that even a loaded machine writes faster than the link carries
BULK_INTERVAL_S = 0.4
LOCK_RUNS = int(os.environ.get("LOCK_RUNS", "10"))
WORK = "while :; do echo working $(date +%s.%N); sleep 0.1; done"
INSTANCES = "/api/v1/namespaces/default/services/web/instances"
_names = (f"name-{number}" for number in itertools.count())


@pytest.fixture(scope="module")
def shared_site(tmp_path_factory):
    with empty_site(tmp_path_factory.mktemp("site")) as site:
        site.start()
        yield site


@pytest.fixture
def site(shared_site):
    eventually(lambda: shared_site["n1"].status()["healthy"], WAIT_S, "a healthy cluster")
    return shared_site


def as_operator(host, method, path, body=None):
    return host.request(method, path, body, token=host.operator_token)


def leader_of(site):
    return site[eventually(lambda: as_operator(site["n1"], "GET", "/api/v1/cluster").json()["leader"], WAIT_S)]


def followed_by(site, edge):
    lines = as_operator(edge, "GET", "/metrics").body.decode().splitlines()
    current = [line for line in lines if line.startswith("discovery_edge_following") and float(line.split()[1])]
    return next((site[name] for name in NODES for line in current if f"//{site[name].address}:" in line), None)


def follower_with_an_edge(site):
    """Return the node that n4 follows, after moving the leadership away from it."""
    node = eventually(lambda: followed_by(site, site["n4"]), WAIT_S, "a followed node")
    if node is leader_of(site):
        other = next(name for name in NODES if name != node.name)
        assert as_operator(node, "POST", "/api/v1/cluster/leader", {"to": other}).status == 200
    return node


@contextlib.contextmanager
def lagging(site, *hosts):
    """Slow down the traffic to some hosts, and write faster than their links carry, during the block."""
    leader, stop = leader_of(site), threading.Event()

    def write():
        for number in itertools.count():
            started = time.monotonic()
            as_operator(leader, "PUT", f"/api/v1/kv/bulk/{number % 20}", os.urandom(BULK_BYTES))
            if stop.wait(started + BULK_INTERVAL_S - time.monotonic()):
                return

    writer = threading.Thread(target=write)
    for host in hosts:
        site.network.limit_bandwidth(host.number, SLOW)
    writer.start()
    try:
        yield leader
    finally:
        stop.set()
        writer.join()
        for host in hosts:
            site.network.limit_bandwidth(host.number, "")


def readiness(host, area=""):
    return host.request("GET", f"/readyz?for={area}" if area else "/readyz").status


def has_stale_dns(host):
    dig = require_tool("dig", "bind9-dnsutils"), "@127.0.0.1", "-p", str(DNS_PORT)
    return "EDE: 3" in host.run(*dig, "web.default.svc.cluster.local").stdout


def reports_lag(site, host):
    return any(
        finding["node"] == host.name and "s behind the leader" in finding["what"]
        for finding in leader_of(site).status()["findings"]
    )


@pytest.mark.parametrize("role", ["follower", "edge"])
@pytest.mark.long
def test_lagging_host_acts_like_one_without_a_leader(site, role):
    host = follower_with_an_edge(site) if role == "follower" else site["n5"]
    name = next(_names)
    token = site.create_token(name, ["operate"])
    eventually(lambda: host.request("GET", INSTANCES, token=token).status in (200, 404), WAIT_S, "the new token")

    with lagging(site, host) as leader:
        eventually(lambda: readiness(host) == 503, WAIT_S, "a failing /readyz")
        assert readiness(host, "dns") == 200
        eventually(lambda: has_stale_dns(host), WAIT_S, "stale marks in DNS")
        eventually(lambda: reports_lag(site, host), WAIT_S, "the lag in `discovery status`")
        read = host.request("GET", "/v1/catalog/services?stale")
        assert read.status == 200
        assert read.headers["x-consul-knownleader"] == "false"
        assert int(read.headers["x-consul-lastcontact"]) >= 2000
        assert host.request("GET", "/v1/catalog/services?consistent&index=99999999").status == 500

        assert as_operator(leader, "DELETE", f"/api/v1/tokens/{name}").status == 204
        assert host.request("PUT", f"/api/v1/kv/{name}", b"", token=token).status in (401, 503)
        assert host.request("PUT", f"/v1/kv/{name}", b"", token=token).status in (403, 500, 503)
        transfer = {"to": next(node for node in NODES if node not in (leader.name, host.name))}
        assert host.request("POST", "/api/v1/cluster/leader", transfer, token=token).status in (401, 503)
        assert as_operator(leader, "GET", f"/api/v1/kv/{name}").status == 404
        assert as_operator(leader, "GET", f"/v1/kv/{name}").status == 404

        if role == "follower":
            eventually(lambda: followed_by(site, site["n4"]) not in (None, host), WAIT_S, "the edge to switch")
            eventually(lambda: readiness(site["n4"]) == 200, WAIT_S, "a current edge")
            assert site["n4"].request("GET", INSTANCES, token=token).status == 401

    eventually(lambda: readiness(host) == 200, WAIT_S, "the host to catch up")
    eventually(lambda: host.request("GET", INSTANCES, token=token).status == 401, WAIT_S, "the revocation")
    eventually(lambda: not has_stale_dns(host), WAIT_S, "the end of the stale marks")


@pytest.mark.long
def test_lagging_edge_keeps_its_live_services_in_the_cluster(site):
    edge, live, dead = site["n5"], next(_names), next(_names)
    for name in (live, dead):
        edge.call("PUT", "/v1/agent/service/register", {"Name": name, "Check": {"TTL": "15s", "Status": "passing"}})

    with lagging(site, edge) as leader:
        eventually(lambda: reports_lag(site, edge), WAIT_S, "the lag")
        edge.call("PUT", f"/v1/agent/check/fail/service:{dead}")
        assert leader.call("GET", f"/v1/health/service/{dead}?passing&consistent") == []
        deadline = time.monotonic() + 30  # longer than the TTL, and than the lease of the edge
        while time.monotonic() < deadline:
            edge.call("PUT", f"/v1/agent/check/pass/service:{live}")
            assert leader.query(f"{live}.service.consul").addresses == [edge.address]


@pytest.mark.long
def test_edge_restores_a_service_that_was_registered_while_it_lagged(site):
    edge, name = site["n5"], next(_names)
    token = site.create_token(name, [f"register:default/{name}"])
    eventually(lambda: edge.request("GET", INSTANCES, token=token).status not in (401, 503), WAIT_S, "the new token")
    batch = {"instances": [{"namespace": "default", "service": name, "id": "of-batch", "body": {"ttl": 600}}]}
    backup = as_operator(leader_of(site), "GET", "/api/v1/snapshot").body

    with lagging(site, edge) as leader:
        eventually(lambda: reports_lag(site, edge), WAIT_S, "the lag")
        assert edge.request("PUT", "/v1/agent/service/register", {"Name": name}, token=token).status == 200
        assert edge.request("POST", "/api/v1/registrations", batch, token=token).json()["failed"] == 0
    eventually(lambda: readiness(edge) == 200, WAIT_S, "the edge to catch up")
    eventually(lambda: edge.query(f"{name}.service.consul").addresses, WAIT_S, "the service at the edge")

    assert as_operator(leader, "PUT", "/api/v1/snapshot?force=true", backup).status == 200

    def has_both():
        return len(leader.call("GET", f"/v1/health/service/{name}?consistent")) == 2

    eventually(has_both, WAIT_S, "the agent's corrections")


@pytest.mark.long
def test_lagging_edge_resolves_its_live_service_while_it_loads_a_restored_state(site):
    edge, name, leader = site["n5"], next(_names), leader_of(site)
    for number in range(25):  # the link needs 40 s for them
        assert as_operator(leader, "PUT", f"/api/v1/kv/large/{number}", os.urandom(400_000)).status == 200
    backup = as_operator(leader, "GET", "/api/v1/snapshot").body
    edge.call("PUT", "/v1/agent/service/register", {"Name": name, "Check": {"TTL": "8s", "Status": "passing"}})

    site.network.limit_bandwidth(edge.number, SLOW)
    try:
        assert as_operator(leader, "PUT", "/api/v1/snapshot?force=true", backup).status == 200
        deadline = time.monotonic() + 20
        while time.monotonic() < deadline:
            attempt(edge, "PUT", f"/v1/agent/check/pass/service:{name}", timeout_s=1)
            assert edge.query(f"{name}.service.consul").addresses == [edge.address]
    finally:
        site.network.limit_bandwidth(edge.number, "")

    eventually(lambda: leader.query(f"{name}.service.consul").addresses, WAIT_S, "the agent's correction")
    assert as_operator(leader, "DELETE", "/v1/kv/large/?recurse").status == 200


@pytest.mark.long
@pytest.mark.parametrize("missed", ["changes", "a restore"])
def test_edge_catches_up_although_the_transfer_fills_the_queue_of_its_link(tmp_path, missed):
    """One TLS record needs 5 s on this link, and the handshakes of a second connection would wait in its queue."""
    with empty_site(tmp_path) as site:
        node, edge = site["n1"], site["n4"]
        site.start(nodes=1, edges=1)
        # Linux's default fills queues. This machine may use BBR, which does not.
        assert node.run("ip", "route", "add", edge.address, "dev", "eth0", "congctl", "cubic").returncode == 0
        site.network.isolate(edge.number)
        eventually(lambda: followed_by(site, edge) is None, WAIT_S, "the edge to notice the cut")
        assert as_operator(node, "PUT", "/api/v1/kv/large", os.urandom(100_000)).status == 200  # 35 s on the link
        assert as_operator(node, "PUT", f"{INSTANCES}/new", {"address": "10.0.0.7", "ttl": 600}).status == 201
        if missed == "a restore":
            backup = as_operator(node, "GET", "/api/v1/snapshot").body
            assert as_operator(node, "PUT", "/api/v1/snapshot?force=true", backup).status == 200

        site.network.limit_bandwidth(edge.number, "24kbit")
        site.network.heal()

        eventually(lambda: edge.query("web.default.svc.cluster.local").addresses, WAIT_S, "the new instance")
        eventually(lambda: readiness(edge) == 200, WAIT_S, "a current edge")


def has_unsent_data(host):
    connections = host.run(require_tool("ss", "iproute2"), "--tcp", "--numeric", "--no-header").stdout.splitlines()
    return any(int(connection.split()[2]) for connection in connections)


@pytest.mark.long
def test_write_that_an_edge_gave_up_does_not_arrive_after_the_cut(site):
    edge, leader, path = site["n4"], leader_of(site), f"/api/v1/kv/{next(_names)}"
    assert as_operator(edge, "PUT", path, b"first").status == 200  # it leaves a connection open
    site.network.isolate(edge.number)
    assert as_operator(edge, "PUT", path, b"abandoned").status == 504
    assert as_operator(leader, "PUT", path, b"latest").status == 200

    site.network.heal()
    eventually(lambda: readiness(edge) == 200, WAIT_S, "the edge to catch up")
    eventually(lambda: not has_unsent_data(edge), WAIT_S, "the retransmissions")

    assert as_operator(leader, "GET", f"{path}?consistency=strong").body == b"latest"


def has_no_leader(host):
    return as_operator(host, "GET", "/api/v1/cluster").json()["leader"] is None


@pytest.mark.parametrize("has_noticed_the_cut", [has_no_leader, has_stale_dns])
def test_write_that_waits_for_the_end_of_a_cut_is_refused_if_its_token_was_revoked(site, has_noticed_the_cut):
    host, name = follower_with_an_edge(site), next(_names)
    leader, token = leader_of(site), site.create_token(name, ["operate"])
    eventually(lambda: host.request("GET", "/v1/catalog/services", token=token).status == 200, WAIT_S)
    site.network.isolate(host.number)
    assert as_operator(leader, "DELETE", f"/api/v1/tokens/{name}").status == 204
    eventually(lambda: has_noticed_the_cut(host), WAIT_S, "the node to notice the cut")

    threading.Timer(0.5, site.network.heal).start()
    assert host.request("PUT", f"/v1/kv/{name}", b"", token=token).status in (403, 500, 503)
    eventually(lambda: readiness(host) == 200, WAIT_S, "the node to catch up")
    assert as_operator(leader, "GET", f"/v1/kv/{name}").status == 404


@pytest.mark.long
def test_follower_with_a_reverted_disk_repairs_itself(site, tmp_path):
    host, name = follower_with_an_edge(site), next(_names)
    leader, token = leader_of(site), site.create_token(name, ["read"])
    eventually(lambda: host.request("GET", "/v1/catalog/services", token=token).status == 200, WAIT_S)
    host.copy_disk(tmp_path / "copy")
    assert as_operator(host, "DELETE", f"/api/v1/tokens/{name}").status == 204
    assert as_operator(host, "PUT", f"/api/v1/kv/{name}", b"").status == 200  # the revocation is now on its disk

    host.agent.signal_processes(signal.SIGKILL)
    host.agent.close()
    host.erase_disk()
    host.run("cp", "-aT", tmp_path / "copy", host.agent.data)
    host.agent.start().wait_ready()

    assert leader_of(site) is leader
    assert host.request("GET", "/v1/catalog/services", token=token).status == 403
    eventually(lambda: "older copy" in host.agent.log(), WAIT_S, "a warning in the log")


@pytest.mark.long
def test_burst_of_writes_leaves_healthy_hosts_ready(site):
    leader, statuses = leader_of(site), []

    def write(client):
        for number in range(200):
            statuses.append(as_operator(leader, "PUT", f"/api/v1/kv/burst/{client}/{number}", bytes(2000)).status)

    writers = [threading.Thread(target=write, args=(client,)) for client in range(8)]
    for writer in writers:
        writer.start()
    while any(writer.is_alive() for writer in writers):
        assert [host for host in site if readiness(host) != 200] == []
    assert set(statuses) <= {200, 201}


def work_times(program):
    lines = program.output().splitlines(keepends=True)
    return [float(line.split()[1]) for line in lines if line.startswith("working") and line.endswith("\n")]


@contextlib.contextmanager
def consul_lock(host, name):
    """Run ``consul lock``. It gets SIGTERM first, so that it also stops its command."""
    options = [f"-token={host.agent.token}"]
    if host.name in NODES:
        options += ["-http-addr=https://127.0.0.1:8500", f"-ca-file={host.agent.home / 'ca.pem'}"]
    with host.running(require_client("consul"), "lock", *options, name, WORK) as program:
        try:
            yield program
        finally:
            program.stop()


@pytest.mark.long
@pytest.mark.parametrize("run", range(LOCK_RUNS))
def test_lock_holders_behind_slow_links_overlap_no_successor(site, run, print_result):
    hosts = {"follower": follower_with_an_edge(site), "its edge": site["n4"], "slow edge": site["n5"]}
    locks = {role: next(_names) for role in hosts}
    with contextlib.ExitStack() as stack:
        first = {role: stack.enter_context(consul_lock(hosts[role], lock)) for role, lock in locks.items()}
        eventually(lambda: all(map(work_times, first.values())), WAIT_S, "the first holders")
        second = {role: stack.enter_context(consul_lock(leader_of(site), lock)) for role, lock in locks.items()}

        with lagging(site, hosts["follower"], hosts["slow edge"]):
            eventually(lambda: len(work_times(second["follower"])) > 5, WAIT_S, "the follower's successor")
            kept = [role for role in hosts if first[role].process.poll() is None and not work_times(second[role])]
            for role in kept:  # an edge that switches to a current node in time keeps its lock
                first[role].stop()
            eventually(lambda: all(len(work_times(each)) > 5 for each in second.values()), WAIT_S, "all successors")

        gaps_s = {role: round(work_times(second[role])[0] - work_times(first[role])[-1], 1) for role in hosts}
        print_result(f"run {run}: seconds between the holders: {gaps_s}; stopped by the test: {kept}")
        for role in hosts:
            assert work_times(first[role])[-1] < work_times(second[role])[0], role
