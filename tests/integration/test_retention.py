"""Failing checks and operator drains outlast a lease, on a real node."""

import asyncio
import contextlib
import signal
import socket
import subprocess
import sys

import pytest

from discovery.client.async_http import AsyncClient
from discovery.containers.model.desired import Claim
from discovery.containers.tracker.reconciler import Reconciler
from discovery.containers.tracker.tasks import TrackerTasks
from discovery.containers.tracker.telemetry import Telemetry
from harness.cluster.nodes import Node, free_port
from harness.waiting import eventually


def path(service: str) -> str:
    return f"namespaces/default/services/{service}/instances/a"


def status(node: Node, service: str) -> str | None:
    response = node.request("GET", path(service))
    return None if response.status == 404 else response.json()["status"]


def in_dns(node: Node, service: str) -> bool:
    return bool(node.query(f"{service}.default").addresses)


def test_checked_instance_without_ttl_returns_after_an_outage(node: Node) -> None:
    assert node.request("PUT", "namespaces/default/services/db", {"default_ttl": 1}).status == 201
    port = free_port()
    body = {"address": "127.0.0.1", "checks": [{"type": "tcp", "port": port, "interval": 1, "failure_threshold": 1}]}
    assert node.request("PUT", path("db"), body).status == 201
    eventually(lambda: status(node, "db") == "not_ready" and not in_dns(node, "db"), what="the failure of the check")
    assert node.request("PUT", path("with-ttl"), {**body, "ttl": 2}).status == 201
    eventually(lambda: status(node, "with-ttl") is None, what="the expiry of an explicit TTL")
    assert status(node, "db") == "not_ready"
    assert node.request("GET", path("db")).json()["lease"] is None
    assert not in_dns(node, "db")
    with socket.create_server(("127.0.0.1", port)):
        eventually(lambda: in_dns(node, "db"))


@pytest.mark.parametrize(("drain", "checked"), [("maintenance", False), ("draining", True)])
def test_drain_set_while_run_is_paused_survives_the_lost_lease(node: Node, drain: str, checked: bool) -> None:
    service = f"web-{drain}"
    line = [sys.executable, "-P", "-m", "discovery", "run", service, "--id", "a", "--address", "127.0.0.1"]
    line += ["--ttl", "3", "--server", node.url, *(["--check-http", f"{node.url}/healthz"] if checked else [])]
    with subprocess.Popen([*line, "--", "sleep", "600"], stdin=subprocess.DEVNULL) as run:
        try:
            eventually(lambda: in_dns(node, service))
            run.send_signal(signal.SIGSTOP)
            assert node.request("PUT", f"{path(service)}/status", {"status": drain}).status == 200
            eventually(lambda: status(node, service) is None, what="the expiry of the lease")
            run.send_signal(signal.SIGCONT)
            assert eventually(lambda: status(node, service)) == drain
            assert not in_dns(node, service)
            assert node.request("PUT", f"{path(service)}/status", {"status": "ready"}).status == 200
            eventually(lambda: in_dns(node, service))
        finally:
            run.kill()


async def test_container_agent_keeps_a_drain_across_a_lost_lease(node: Node) -> None:
    claim = Claim(("default", "container", "a"), "c1", "c1", "1", {"address": "127.0.0.1", "ttl": 3}, "ready")
    async with AsyncClient([node.url], node.token, tls_context=lambda: node.tls) as registrar:
        with contextlib.closing(TrackerTasks()) as tasks:
            desk = Reconciler(registrar, "host", Telemetry(), tasks)
            tasks.spawn("test_retention", desk.run_heartbeats())
            desk.set_claims("c1", [claim])
            await asyncio.to_thread(eventually, lambda: in_dns(node, "container"))
            lease = node.request("PUT", f"{path('container')}/status", {"status": "draining"}).json()["lease"]["id"]
            assert node.request("DELETE", f"leases/{lease}").status == 204
            assert await asyncio.to_thread(eventually, lambda: status(node, "container")) == "draining"
