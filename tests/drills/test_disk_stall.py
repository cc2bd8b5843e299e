"""Clients that know only the leader's URL keep their leases while that node's disk hangs (guarantee 5)."""

import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness.cluster.syscalls import injected
from harness.waiting import eventually

pytestmark = pytest.mark.serve(size=3)

TTL_S = 6
WEB = "namespaces/default/services/web/instances/a"


def register(node):
    """Register a client of each API. Return the method and the path of their heartbeats."""
    node.register("web", "a", "10.0.0.1", ttl=TTL_S)

    service = {"Name": "shop", "Address": "10.0.0.2", "Check": {"TTL": f"{TTL_S}s", "Status": "passing"}}
    assert node.request("PUT", "/v1/agent/service/register", service).status == 200

    lease = {"durationInSecs": TTL_S, "renewalIntervalInSecs": 1}
    instance = {"instanceId": "a", "app": "ORDERS", "hostName": "10.0.0.3", "ipAddr": "10.0.0.3", "leaseInfo": lease}
    instance |= {"status": "UP", "dataCenterInfo": {"name": "MyOwn"}}
    assert node.request("POST", "/eureka/apps/ORDERS", {"instance": instance}).status == 204

    session = node.request("PUT", "/v1/session/create", {"TTL": "10s"}).json()["ID"]
    return {
        "native": ("PUT", f"{WEB}/heartbeat"),
        "consul": ("PUT", "/v1/agent/check/pass/service:shop"),
        "eureka": ("PUT", "/eureka/apps/ORDERS/a"),
        "session": ("PUT", f"/v1/session/renew/{session}"),
    }


def keep_sending(node, heartbeat, statuses, stop):
    """Send a heartbeat one second after each response, as a shell loop does."""
    while not stop.wait(1):
        statuses.append(node.request(*heartbeat).status)


def addresses(node):
    return [node.query(f"{service}.default").addresses for service in ("web", "shop", "orders")]


def test_clients_of_a_leader_with_a_hanging_disk_keep_their_leases(secured, require_root, require_tool):
    require_root()
    strace = str(require_tool("strace", "strace"))
    leader = secured.cluster.leader()
    other = secured.cluster.followers()[0]
    heartbeats = register(leader)
    statuses = {api: [] for api in heartbeats}
    expected = [["10.0.0.1"], ["10.0.0.2"], ["10.0.0.3"]]
    stop = threading.Event()

    with ThreadPoolExecutor(len(heartbeats)) as pool, contextlib.ExitStack() as stack:
        stack.callback(stop.set)
        clients = [pool.submit(keep_sending, leader, heartbeats[api], statuses[api], stop) for api in heartbeats]
        eventually(lambda: addresses(other) == expected, what="the services in DNS")

        with injected(strace, leader.node_process(), "fdatasync", "delay_enter=600000000"):
            with contextlib.suppress(TimeoutError):
                leader.request("PUT", "kv/hangs", b"", timeout_s=1)
            eventually(lambda: other.request("GET", "cluster").json()["leader"] not in (None, leader.id))

            # Each heartbeat takes over a second, so these outlast the TTL that the new leader has granted.
            awaited = len(statuses["native"]) + TTL_S + 3
            while len(statuses["native"]) < awaited and not any(client.done() for client in clients):
                assert addresses(other) == expected, statuses
                stop.wait(0.1)
            stop.set()
            for client in clients:
                client.result()

            assert {api: set(codes) for api, codes in statuses.items()} == {api: {200} for api in heartbeats}
            assert addresses(leader) == expected
