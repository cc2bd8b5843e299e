"""Clients on hosts in two zones get the instances of their own zone, and fail over to the other zone and back."""

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from discovery.client import Client
from harness.cluster.edges import running_edge
from harness.cluster.hosts import cluster_on, hosts
from harness.cluster.nodes import Node
from harness.cluster.requirements import require_root
from harness.waiting import eventually

WEB = "namespaces/default/services/web"
ZONE_A, ZONE_B = {"10.9.1.1"}, {"10.9.2.1", "10.9.2.2"}
TTL_S = 5
SAMPLES = 30


@contextlib.contextmanager
def running_instances(agent: Node, addresses: set[str]) -> Iterator[None]:
    """Register instances with ``discovery run`` on an agent's host. Kill it at the end, so that their leases expire."""
    run = [*agent.prefix, sys.executable, "-P", "-m", "discovery", "run", "web", "--server", agent.url]
    options = ["--port", "80", "--ttl", str(TTL_S), "--", "sleep", "600"]
    processes = [
        subprocess.Popen([*run, "--id", address, "--address", address, *options], start_new_session=True)
        for address in addresses
    ]
    try:
        yield
    finally:
        for process in processes:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()


def answers(agent: Node) -> list[set[str]]:
    """Return the addresses that the agent's clients get from DNS, from /selection and from the client library."""
    groups = agent.request("GET", f"{WEB}/selection").json()["groups"]
    with Client(agent.url) as client:
        picked = {client.pick("web").address for _ in range(SAMPLES)} if groups else set()
    return [
        {address for _ in range(SAMPLES) for address in agent.query("web.default").answers},
        {instance["addresses"][0] for group in groups for instance in group["instances"]},
        picked,
    ]


def wait_for_answers(agent: Node, expected: set[str]) -> None:
    eventually(lambda: answers(agent) == [expected] * 3, 90, f"{sorted(expected)} at {agent.id}")


@pytest.mark.long
def test_clients_stay_in_their_zone_fail_over_and_return(tmp_path: Path) -> None:
    require_root()
    with hosts(2) as network, network.inside(), contextlib.ExitStack() as stack:
        cluster = stack.enter_context(contextlib.closing(cluster_on(network, tmp_path / "nodes", 1)))
        node = cluster["n1"]
        node.options = [*node.options, "--locality", "eu/a"]
        place = {"prefix": network.prefix(1), "host": network.address(1)}
        options = ["--http-insecure", "--locality", "eu/b"]
        edge = stack.enter_context(running_edge(tmp_path / "edges", cluster.start().urls, options=options, **place))
        assert node.request("PUT", WEB, {"prefer": ["zone"]}).status == 201

        stack.enter_context(running_instances(node, ZONE_A))
        with running_instances(edge, ZONE_B):
            wait_for_answers(edge, ZONE_B)
            wait_for_answers(node, ZONE_A)
        wait_for_answers(edge, ZONE_A)
        events = node.request("GET", "events?service=web").json()["events"]
        assert {event["id"] for event in events if event["kind"] == "expired"} >= ZONE_B

        stack.enter_context(running_instances(edge, ZONE_B))
        wait_for_answers(edge, ZONE_B)
        wait_for_answers(node, ZONE_A)

        # The instances follow their host into the other zone. This one has no client that could register it again.
        body = {"address": "10.9.2.3", "host": edge.id, "ttl": None}
        assert node.request("PUT", f"{WEB}/instances/permanent", body).json()["locality"] == "eu/b"
        edge.terminate()
        edge.options = ["--http-insecure", "--locality", "eu/a"]
        edge.start().wait_ready()
        wait_for_answers(node, ZONE_A | ZONE_B | {"10.9.2.3"})
