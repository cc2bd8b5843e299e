"""The product's main job, on three nodes with TLS and tokens that ``discovery init`` and ``join`` have set up."""

import pytest

from discovery.client import Client
from harness.cluster.cli import run_cli
from harness.cluster.secured import SecuredCluster
from harness.waiting import eventually, throughout

pytestmark = [pytest.mark.quick, pytest.mark.serve(size=3)]
TTL_S = 3


def resolves(secured: SecuredCluster, service: str, *addresses: str) -> bool:
    """Return whether every running node answers with exactly these addresses."""
    return all(node.query(f"{service}.default").addresses == list(addresses) for node in secured.cluster.running)


def test_status_is_healthy_and_a_write_needs_a_token(secured: SecuredCluster) -> None:
    eventually(lambda: run_cli("status", code=None).stdout.startswith("healthy\n"), 60, "a healthy cluster")
    assert secured.node.url.startswith("https://")
    assert secured.node.request("PUT", "kv/anonymous", b"1", token="").status == 401


def test_registered_instance_resolves_at_every_node_until_it_is_deregistered(secured: SecuredCluster) -> None:
    run_cli("register", "db", "--id", "db-0", "--address", "10.0.0.1", "--ttl", "none")
    eventually(lambda: resolves(secured, "db", "10.0.0.1"))
    run_cli("deregister", "db", "db-0")
    eventually(lambda: resolves(secured, "db"))


def test_instance_without_heartbeats_expires(secured: SecuredCluster) -> None:
    run_cli("register", "silent", "--id", "silent-0", "--address", "10.0.0.2", "--ttl", f"{TTL_S}s")
    eventually(lambda: "expired" in run_cli("events", "silent").stdout, 60, "the expiry")
    eventually(lambda: resolves(secured, "silent"))


def test_cluster_keeps_its_instances_and_accepts_writes_after_the_leader_is_killed(secured: SecuredCluster) -> None:
    with Client() as client, client.register("web", address="10.0.0.3", ttl=TTL_S):
        run_cli("register", "cache", "--id", "cache-0", "--address", "10.0.0.4", "--ttl", "none")
        leader = secured.cluster.leader()
        leader.kill()
        assert secured.cluster.leader() is not leader

        run_cli("register", "queue", "--id", "queue-0", "--address", "10.0.0.5", "--ttl", "none")
        eventually(lambda: resolves(secured, "queue", "10.0.0.5"))
        assert resolves(secured, "cache", "10.0.0.4")
        throughout(lambda: resolves(secured, "web", "10.0.0.3"), TTL_S + 1)
        assert f"{leader.id} is down" in run_cli("status", code=None).stdout
    leader.restart()
    eventually(lambda: resolves(secured, "queue", "10.0.0.5"))
