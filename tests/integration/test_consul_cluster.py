"""The Consul API of real nodes: locks, writes at a node that lags behind, and unmodified clients."""

import os
import signal
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from harness.cluster.nodes import Cluster, Node
from harness.cluster.requirements import require_client
from harness.cluster.secured import SecuredCluster
from harness.waiting import eventually

pytestmark = pytest.mark.serve(size=3)

WAIT_S = 60.0
PY_CONSUL = """
import base64, consul, sys, threading
c = consul.Consul(host="127.0.0.1", port=int(sys.argv[1]), token=sys.argv[2])
c.http.session.headers["X-Consul-Token"] = sys.argv[2]  # some of its methods send no token
index, missing = c.kv.get("a/b")
assert missing is None and int(index) > 0
other = consul.Consul(host="127.0.0.1", port=int(sys.argv[1]), token=sys.argv[2])
threading.Timer(0.2, lambda: other.kv.put("a/b", "one")).start()
index, entry = c.kv.get("a/b", index=index, wait="60s")
assert entry["Value"] == b"one", entry
assert c.kv.put("a/b", "two", cas=0) is False
assert c.kv.put("a/b", "two", cas=entry["ModifyIndex"], flags=7) is True
assert c.kv.get("a/b")[1]["Flags"] == 7
c.kv.put("a/c/d", "x")
assert [entry["Key"] for entry in c.kv.get("a/", recurse=True)[1]] == ["a/b", "a/c/d"]
assert c.kv.get("a/", keys=True, separator="/")[1] == ["a/b", "a/c/"]
s = c.session.create(name="mine", ttl=20, lock_delay=1, behavior="delete")
t = c.session.create(lock_delay=0)
assert c.session.info(s)[1]["Behavior"] == "delete"
assert {session["ID"] for session in c.session.list()[1]} == {s, t}
assert c.session.renew(s)["TTL"] == "20s"
assert c.kv.put("lead", "me", acquire=s) is True
assert c.kv.put("lead", "you", acquire=t) is False
assert c.kv.get("lead")[1]["Session"] == s
assert c.session.destroy(s) is True
assert c.kv.get("lead")[1] is None
assert c.kv.put("lead", "you", acquire=t) is False
try:
    c.kv.put("lead", "you", acquire="none")
    raise SystemExit("an unknown session held a lock")
except consul.ConsulException as error:
    assert "invalid session" in str(error), error
try:
    c.session.renew(s)
    raise SystemExit("a dead session was renewed")
except consul.NotFound:
    pass
write = {"Verb": "set", "Key": "t/1", "Value": base64.b64encode(b"v").decode()}
ops = [{"KV": write}, {"KV": {"Verb": "get", "Key": "t/1"}}]
assert [result["KV"]["Key"] for result in c.txn.put(ops)["Results"]] == ["t/1", "t/1"]
fired = c.event.fire("deploy", "42")
assert [event["ID"] for event in c.event.list("deploy")[1]] == [fired["ID"]]
assert c.kv.delete("a/b", cas=1) is False
assert c.kv.delete("a/", recurse=True) is True
assert c.kv.get("a/", recurse=True)[1] is None
assert c.kv.delete("t/1") is True
print("done")
"""
CONSULATE = """
import collections, collections.abc, sys
collections.Iterable = collections.abc.Iterable  # it was written for Python 3.9 and older
import consulate
c = consulate.Consul(host="127.0.0.1", port=int(sys.argv[1]), token=sys.argv[2])
c.kv["b/one"] = "1"
c.kv.set("b/two", "2")
assert c.kv["b/one"] == "1" and "b/two" in c.kv and "b/none" not in c.kv
assert c.kv.find("b/") == {"b/one": "1", "b/two": "2"}, c.kv.find("b/")
assert [record[0] for record in c.kv.records()] == ["b/one", "b/two"], c.kv.records()
id = c.session.create("mine", ttl="20s", behavior="release", delay="0s")
assert c.kv.acquire_lock("b/lock", id) is True
assert c.session.info(id)["Name"] == "mine"
assert c.session.renew(id)
assert c.kv.release_lock("b/lock", id) is True
assert c.session.destroy(id)
del c.kv["b/one"]
c.kv.delete("b/", recurse=True)
assert len(c.kv) == 0
print("done")
"""


@pytest.fixture(scope="module")
def nodes(secured: SecuredCluster) -> Cluster:
    return secured.cluster


@pytest.mark.system
@pytest.mark.parametrize("script", [PY_CONSUL, CONSULATE], ids=["py-consul", "consulate"])
def test_third_party_client(secured: SecuredCluster, tmp_path: Path, script: str) -> None:
    (tmp_path / "client.py").write_text(script)
    command = [require_client(), str(tmp_path / "client.py"), str(secured.edge.http_port), secured.edge.token]
    env = {name: value for name, value in os.environ.items() if not name.startswith(("CONSUL_", "PYTHONPATH"))}
    result = subprocess.run(command, capture_output=True, text=True, timeout=120, env=env, cwd=tmp_path, check=False)
    assert result.stdout == "done\n", result.stderr


def session(node: Node, **fields: object) -> str:
    return str(node.request("PUT", "/v1/session/create", fields).json()["ID"])


def locked(node: Node, key: str, id: str) -> bool:
    response = node.request("PUT", f"/v1/kv/{key}?acquire={id}", b"")
    return response.status == 200 and response.json() is True


def held_by(node: Node, key: str) -> str | None:
    response = node.request("GET", f"/v1/kv/{key}?stale")
    return response.json()[0].get("Session") if response.status == 200 else None


@pytest.mark.long
def test_follower_grants_a_lock_at_the_first_attempt_after_a_short_delay(nodes: Cluster) -> None:
    """Patroni requests a 1 ms lock delay, and waits a whole cycle if its first attempt fails."""
    first, second = nodes.start().followers()
    holder, successor = session(first, TTL="60s", LockDelay="1ms", Behavior="delete"), session(second)
    assert locked(first, "leader", holder)
    assert first.request("PUT", f"/v1/session/destroy/{holder}").json() is True
    time.sleep(0.002)
    assert locked(second, "leader", successor)


def test_exactly_one_concurrent_acquire_succeeds_across_nodes(nodes: Cluster) -> None:
    members = list(nodes.start())
    ids = [session(members[number % 3], LockDelay="0s") for number in range(12)]
    for _ in range(3):
        winners: list[str] = []

        def attempt(number: int, winners: list[str] = winners) -> None:
            if locked(members[number % 3], "contended", ids[number]):
                winners.append(ids[number])

        threads = [threading.Thread(target=attempt, args=(number,)) for number in range(12)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(WAIT_S)
        assert len(winners) == 1
        assert members[0].request("GET", "/v1/kv/contended").json()[0]["Session"] == winners[0]
        assert members[1].request("PUT", f"/v1/kv/contended?release={winners[0]}", b"").json() is True


EXTERNAL = {"Node": "host", "Address": "10.0.0.9", "Service": {"Service": "ext", "ID": "e1"}}
REMOVALS = {
    "ext": ("catalog/deregister", {"Node": "host", "ServiceID": "e1"}),
    "api": ("agent/check/fail/service:api", None),
    "late": ("agent/service/deregister/late", None),
}


def put(node: Node, path: str, body: object = None) -> int:
    return node.request("PUT", f"/v1/{path}", body).status


def put_until_accepted(node: Node, path: str, body: object = None) -> None:
    """Repeat after a 500. That attempt may have been applied, so a deregistration may then find nothing."""
    if (status := put(node, path, body)) != 200:
        assert status == 500
        eventually(lambda: put(node, path, body) in (200, 404), what=path)


def test_stale_node_fails_writes_until_it_has_a_quorum(nodes: Cluster) -> None:
    """Stale state never loses a write or gives an unknown-ID error."""
    leader, (follower, stale) = nodes.start().leader(), nodes.followers()
    api = {"Name": "api", "Address": "10.0.0.7", "Check": {"TTL": "1h"}}
    put_until_accepted(stale, "agent/service/register", api)
    stale.terminate()
    put_until_accepted(leader, "agent/check/pass/service:api")
    put_until_accepted(leader, "agent/service/register", {"Name": "late", "Address": "10.0.0.8"})
    put_until_accepted(leader, "catalog/register", EXTERNAL)

    for node in (leader, follower):
        node.signal_processes(signal.SIGSTOP)
    stale.start()
    eventually(lambda: "api" in stale.request("GET", "/v1/agent/services").json(), 60)
    with ThreadPoolExecutor() as pool:
        statuses = list(pool.map(lambda request: put(stale, *request), REMOVALS.values()))
    for node in (leader, follower):
        node.signal_processes(signal.SIGCONT)
    assert statuses == [500, 200, 500], "the agent accepts only the report for its own check"
    eventually(lambda: "critical" in leader.request("GET", "/v1/health/checks/api").body.decode(), 60, "that report")
    eventually(lambda: not stale.query("api.default").addresses)

    for service in ("ext", "late"):
        request, name = REMOVALS[service], f"{service}.default"
        eventually(lambda name=name: stale.query(name).addresses)
        put_until_accepted(stale, *request)
        eventually(lambda name=name: not stale.query(name).addresses)


def test_lock_survives_leader_loss_and_is_freed_when_session_expires(nodes: Cluster) -> None:
    leader, others = nodes.start().leader(), nodes.followers()
    holder, successor = session(others[0]), session(others[1])
    expiring = session(leader, TTL="3s", LockDelay="1s")
    assert locked(others[0], "lead", holder)
    assert locked(leader, "job", expiring)
    index = int(others[1].request("GET", "/v1/kv/lead").headers["x-consul-index"])
    leader.kill()
    eventually(lambda: locked(others[1], "other", successor), WAIT_S, "a lock through a surviving node")
    assert not locked(others[1], "lead", successor)
    assert [held_by(node, "lead") for node in others] == [holder, holder]
    assert int(others[0].request("GET", "/v1/kv/lead").headers["x-consul-index"]) == index
    eventually(lambda: locked(others[0], "job", successor), WAIT_S, "release of the expired session's lock")
    assert not others[0].request("GET", f"/v1/session/info/{expiring}").json()
    assert others[0].request("PUT", f"/v1/session/destroy/{holder}").json() is True
    eventually(lambda: held_by(others[1], "lead") is None, WAIT_S, "the release on the other node")
