"""A joined cluster with two-minute certificates outlives three renewals and its first host, and evicts nothing."""

import json
import time
from collections.abc import Sequence
from pathlib import Path

import pytest

from discovery.security import ca
from harness.cluster.dns_query import query_dns
from harness.cluster.hosts import DNS_PORT, in_namespace
from harness.cluster.setup_hosts import Machine, join_commands, machines
from harness.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]
SERVICES = ("first", "local", "worker", "reconnecting")
ADDRESS = "10.9.0.1"


def serial(node: Machine) -> str:
    return ca.describe((node.folder / "lib/discovery/tls/node.pem").read_bytes())[0].serial


def start_clients(nodes: Sequence[Machine], worker: Machine) -> None:
    """Start clients of the first host, of a local node and of the edge, and one that connects anew each time."""
    token = nodes[1].output("discovery tokens create apps --allow register:default").strip()
    servers = ",".join(f"https://{node.address}:8500" for node in nodes)
    instance = f"--id a --address {ADDRESS} --ttl 20"
    for host, service, variables in (
        (nodes[2], "first", f"DISCOVERY_SERVER={servers}"),
        (nodes[1], "local", ""),
        (worker, "worker", f"DISCOVERY_TOKEN={token}"),
    ):
        host.output(f"{variables} discovery run {service} {instance} -- sleep 900 >{service}.log 2>&1 &")
    worker.output(
        f"export DISCOVERY_SERVER={servers} DISCOVERY_TOKEN={token}; discovery register reconnecting {instance}; "
        "(while sleep 3; do discovery heartbeat reconnecting a; done) >reconnecting.log 2>&1 &"
    )


def resolves(host: Machine) -> list[str]:
    with in_namespace(host.network.names[host.number]):
        answers = {name: query_dns(("127.0.0.1", DNS_PORT), f"{name}.default.svc.cluster.local") for name in SERVICES}
    return [name for name, answer in answers.items() if answer.addresses == [ADDRESS]]


def watch_renewals(nodes: Sequence[Machine], worker: Machine, count: int) -> None:
    """Wait until each node has renewed ``count`` times, while every name must resolve on every host."""
    serials = {node.name: {serial(node)} for node in nodes}
    deadline = time.monotonic() + 120 * count
    while min(map(len, serials.values())) <= count:
        assert time.monotonic() < deadline, f"too few renewals: {serials}"
        for host in (*nodes, worker):
            assert resolves(host) == list(SERVICES), host.name
        for node in nodes:
            serials[node.name].add(serial(node))
        time.sleep(0.2)


def registrations(node: Machine) -> list[object]:
    """Return the instances' leases, which change if an instance is evicted and registers again."""
    listings = [json.loads(node.output(f"discovery instances {name} --json")) for name in SERVICES]
    return [instance["lease"]["id"] for listing in listings for instance in listing["instances"]]


def test_renewals_and_loss_of_the_first_host_evict_nothing(tmp_path: Path) -> None:
    with machines(tmp_path, ["n1", "n2", "n3", "worker", "n4"]) as (n1, n2, n3, worker, n4):
        node_command, edge_command = join_commands(n1.output("discovery init --cert-lifetime 2m"))
        n2.output(node_command)
        n3.output(node_command)
        worker.output(edge_command)
        start_clients([n1, n2, n3], worker)
        eventually(lambda: all(len(resolves(host)) == len(SERVICES) for host in (n1, n2, n3, worker)), 60, "the names")
        before = registrations(n2)
        assert len(before) == len(SERVICES)
        watch_renewals([n1, n2, n3], worker, 3)
        assert "healthy" in n3.output("discovery status")

        n2.output("discovery leader --to n1")
        n1.network.unplug(n1.number)
        n1.power_off()
        watch_renewals([n2, n3], worker, 2)

        n4.output(n2.output("discovery tokens join"))
        n4.output("discovery members remove n1")
        eventually(lambda: "healthy" in n4.output("discovery status"), 60, "a healthy cluster")
        assert resolves(n4) == list(SERVICES)
        assert registrations(n4) == before
