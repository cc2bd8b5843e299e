"""Copied, renamed and moved hosts, on machines that ``init`` and ``join`` set up."""

import json
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from discovery.base.reserved_keys.agents import HEARTBEAT_S
from harness.cluster.dns_query import query_dns
from harness.cluster.hosts import DNS_PORT, NETWORK, in_namespace, run
from harness.cluster.releases import PREVIOUS, source_of
from harness.cluster.setup_hosts import Machine, join_commands, machines
from harness.cluster.walkthrough import operating
from harness.guides import Page
from harness.waiting import eventually

pytestmark = pytest.mark.long
STOP = (
    "pid=$(cut -d' ' -f2 /var/lib/discovery/lock); pid=$(cut -d' ' -f4 /proc/$pid/stat); "
    "kill $pid; while grep -qs '^State:.[^Z]' /proc/$pid/task/*/status; do sleep 0.1; done"
)
EDGE = "edge --ca-file /etc/discovery/ca.pem"
WEB = {"Name": "web", "Port": 8080, "Check": {"TCP": "localhost:8080", "Interval": "1s"}}
LONGER_THAN_A_LEASE_S = 15


def set_up(nodes: list[Machine], edge: Machine, *others: Machine, flags: str = "") -> None:
    """Create a cluster. The applications on all machines get a token in the file ``app.token``."""
    node_command, edge_command = join_commands(nodes[0].output("discovery init"))
    for node in nodes[1:]:
        node.output(node_command)
    edge.output(f"{edge_command} {flags}")
    token = nodes[0].output("discovery tokens create app --allow 'register:default/*'")
    for host in (*nodes, edge, *others):
        (host.folder / "home/app.token").write_text(token)


def start(host: Machine, role: str = EDGE) -> None:
    log = "/var/lib/discovery/discovery.log"
    host.output(f"setsid discovery {role} --config /etc/discovery/discovery.toml >>{log} 2>&1 &")


def copy_disk(original: Machine, clone: Machine) -> None:
    for directory in ("etc", "lib"):
        run("cp", "-a", str(original.folder / directory / "discovery"), str(clone.folder / directory))


def log(host: Machine) -> str:
    return (host.folder / "lib/discovery/discovery.log").read_text()


def put(host: Machine, path: str, body: Any = None, url: str = "http://localhost:8500") -> int:
    """Send a request as an application on a host, and return the status."""
    options = '-s -o /dev/null -w "%{http_code}" --cacert /etc/discovery/ca.pem'
    headers = '-H "Authorization: Bearer $(cat app.token)" -H "Content-Type: application/json"'
    return int(host.shell(f"curl {options} {headers} -X PUT -d '{json.dumps(body or {})}' {url}{path}").stdout)


def lookup(host: Machine, service: str) -> str:
    with in_namespace(host.network.names[host.number]):
        answer = query_dns(("127.0.0.1", DNS_PORT), f"{service}.default.svc.cluster.local")
    return ",".join(answer.addresses)


def status(host: Machine) -> str:
    return host.shell("discovery status").stdout


def conditions(node: Machine, name: str) -> list[str]:
    agents = json.loads(node.output("discovery members --json"))["agents"]
    return [each["name"] for agent in agents if agent["name"] == name for each in agent["conditions"]]


def serve_web(host: Machine) -> None:
    host.start("python -m http.server --bind 127.0.0.1 8080", "web.log")
    assert put(host, "/v1/agent/service/register", WEB) == 200
    assert put(host, "/v1/agent/service/register", {"Name": "plain", "Port": 80}) == 200
    eventually(lambda: lookup(host, "web") == host.address, 60, "web in DNS")


def polls(seconds: float) -> Iterator[None]:
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        yield
        time.sleep(0.1)


def assert_keeps_its_services(original: Machine, *resolvers: Machine) -> None:
    for _ in polls(LONGER_THAN_A_LEASE_S):
        for host in resolvers:
            assert lookup(host, "web") == original.address
            assert lookup(host, "plain") == original.address


# Copies


def test_clone_of_an_edge_is_refused_and_reported(tmp_path: Path) -> None:
    with machines(tmp_path, ["n1", "n2", "n3", "w1", "clone"]) as (n1, n2, n3, w1, clone):
        set_up([n1, n2, n3], w1, clone)
        serve_web(w1)
        copy_disk(w1, clone)
        clone.network.cut([(w1.number, n3.number), (clone.number, n1.number), (clone.number, n2.number)])
        start(clone)
        assert_keeps_its_services(w1, n1, n3)

        eventually(lambda: conditions(n1, "w1") == ["duplicate_id"], 60, "the condition")
        for host in (n1, n2, n3, w1, clone):
            assert "docs/deploy/hosts.md#vm-images" in status(host), host.name
        assert "set-address" not in status(clone)
        assert f"another agent named w1 is alive at {w1.address}" in log(clone)
        assert put(clone, "/v1/agent/service/deregister/plain") == 409
        assert put(clone, "/v1/agent/service/register", {"Name": "job"}) == 409
        probes = count_probes(clone)

        n1.output("discovery leader --to n2")
        assert_keeps_its_services(w1, n1, n3, clone)
        assert count_probes(clone) == probes

        clone.network.heal()
        w1.network.unplug(w1.number)
        eventually(lambda: lookup(n1, "plain") == "", 60, "the failure of the original")
        for _ in polls(2 * HEARTBEAT_S):  # the copy asks for the name meanwhile
            assert lookup(n1, "plain") == ""
        w1.network.plug(w1.number)
        eventually(lambda: lookup(n1, "plain") == w1.address, 60, "the return of the original")
        assert "registered as agent" not in log(clone).rpartition("cannot register")[2]

        clone.output(STOP)
        eventually(lambda: conditions(n1, "w1") == [], 60, "the end of the condition")


def count_probes(edge: Machine) -> float:
    token = '-H "Authorization: Bearer $(cat /etc/discovery/edge.token)"'
    lines = edge.output(f"curl -s {token} localhost:8500/metrics | grep ^discovery_checks_tried_total").splitlines()
    return sum(float(line.split()[-1]) for line in lines)


def test_clone_that_advertises_the_same_address_is_refused(tmp_path: Path) -> None:
    with machines(tmp_path, ["n1", "w1", "clone"]) as (n1, w1, clone):
        set_up([n1], w1, clone, flags=f"--address {w1.address}")
        serve_web(w1)
        w1.output(STOP)
        copy_disk(w1, clone)
        start(w1)
        eventually(lambda: log(w1).count("registered as agent") == 2, 60, "the restart")
        eventually(lambda: lookup(n1, "web") == w1.address, 60, "web in DNS")
        start(clone)
        assert_keeps_its_services(w1, n1)
        eventually(lambda: conditions(n1, "w1") == ["duplicate_id"], 60, "the condition")


def test_clone_of_the_previous_release_is_refused(tmp_path: Path) -> None:
    with machines(tmp_path, ["n1", "w1", "clone"]) as (n1, w1, clone):
        for host in (w1, clone):
            host.install(source_of(PREVIOUS))
        set_up([n1], w1, clone)
        eventually(lambda: PREVIOUS in n1.output("discovery members"), 60, "the previous release")
        eventually(lambda: put(w1, "/v1/agent/service/register", WEB) == 200, 60, "the API")
        serve_web(w1)
        copy_disk(w1, clone)
        start(clone)
        assert_keeps_its_services(w1, n1)
        eventually(lambda: conditions(n1, "w1") == ["duplicate_id"], 60, "the condition")
        assert "another agent named w1" in log(clone)


def test_edge_that_moves_or_reboots_is_no_clone(tmp_path: Path) -> None:
    with machines(tmp_path, ["n1", "w1", "w2"]) as (n1, w1, w2):
        set_up([n1], w1, w2)
        assert put(w1, "/v1/agent/service/register", {"Name": "plain", "Port": 80}) == 200
        w1.output(STOP)
        copy_disk(w1, w2)
        w2.environment["DISCOVERY_TESTING_BOOT_ID"] = "another boot"
        start(w2)
        eventually(lambda: lookup(n1, "plain") == w2.address, 60, "the new address in DNS")
        assert "another agent" not in log(w2)
        assert conditions(n1, "w1") == []


def test_clone_of_a_node_cannot_take_its_place(tmp_path: Path) -> None:
    with machines(tmp_path, ["n1", "n2", "n3", "w1", "clone"]) as (n1, n2, n3, w1, clone):
        set_up([n1, n2, n3], w1)
        copy_disk(n2, clone)
        assert n2.address in clone.shell("discovery serve --config /etc/discovery/discovery.toml").stderr
        refusal = clone.shell(f"discovery set-address {clone.address} --wait 20").stderr
        assert f"n2 is still running at {n2.address}" in refusal
        assert clone.address not in n1.output("discovery members")
        assert "healthy" in status(n1)


def test_machines_of_an_image_join_as_the_manual_says(tmp_path: Path) -> None:
    page = Page("deploy/hosts.md")
    with operating(tmp_path, "n1", others=["vm1", "vm2"]) as operator:
        n1, vm1, vm2 = operator.machines.values()
        operator.follow(page, "VM images")
        copy_disk(vm1, vm2)
        start(vm2)
        eventually(lambda: conditions(n1, "vm1") == ["duplicate_id"], 60, "the condition")
        operator.follow(page, "A host was copied after it had joined")
        eventually(lambda: conditions(n1, "vm1") == [], 60, "the end of the condition")
        agents = json.loads(n1.output("discovery members --json"))["agents"]
        alive = {agent["name"]: agent["address"] for agent in agents if agent["status"] == "alive"}
        assert alive == {host.name: host.address for host in (n1, vm1, vm2)}


# Names


def test_renamed_edge_keeps_its_services(tmp_path: Path) -> None:
    with machines(tmp_path, ["n1", "w1"]) as (n1, w1):
        set_up([n1], w1)
        w1.output(f"{STOP}; sed -i '/^id = /d' /etc/discovery/discovery.toml")
        start(w1)
        eventually(lambda: w1.output("discovery health"), 60, "the restart")
        serve_web(w1)
        w1.output(f"{STOP}; hostname renamed")
        start(w1)
        eventually(lambda: lookup(n1, "web") == w1.address, 60, "web in DNS")
        assert_keeps_its_services(w1, n1)
        assert "renamed" not in n1.output("discovery members")


# Addresses


def change_address(host: Machine, last: int) -> str:
    host.output(f"ip -4 address flush dev eth0; ip address add {NETWORK}.{last}/24 dev eth0")
    return f"{NETWORK}.{last}"


def instance(service: str) -> str:
    return f"/api/v1/namespaces/default/services/{service}/instances/a"


def test_native_instances_follow_an_edge_or_are_reported(tmp_path: Path) -> None:
    with machines(tmp_path, ["n1", "w1"]) as (n1, w1):
        set_up([n1], w1)
        assert put(w1, instance("leased"), {"ttl": 600}) == 201
        assert put(w1, instance("fixed"), {"address": w1.address, "ttl": None}) == 201
        n1.output("discovery snapshot save before.snapshot")
        assert put(w1, instance("later"), {"ttl": 600}) == 201
        new = change_address(w1, 14)
        eventually(lambda: lookup(n1, "leased") == new, 60, "the new address in DNS")
        eventually(lambda: conditions(n1, "w1") == ["address"], 60, "the condition")
        assert "set-address" in status(n1)

        listed = w1.shell(f"discovery set-address {new}").stderr
        assert f"default/fixed/a ({w1.address})" in listed
        assert "leased" not in listed
        assert put(w1, instance("fixed"), {"ttl": None}) == 200
        eventually(lambda: conditions(n1, "w1") == [], 60, "the end of the condition")

        n1.output("discovery snapshot restore before.snapshot --force")
        eventually(lambda: put(w1, instance("later") + "/heartbeat") == 200, 60, "a heartbeat")
        for service in ("leased", "later"):
            eventually(lambda service=service: lookup(n1, service) == new, 60, f"{service} at the new address")


def test_node_reports_its_lost_address_until_set_address(tmp_path: Path) -> None:
    with machines(tmp_path, ["n1", "w1"]) as (n1, w1):
        set_up([n1], w1)
        assert put(n1, instance("web"), {"ttl": None}, "https://localhost:8500") == 201
        new = change_address(n1, 11)
        eventually(lambda: "discovery set-address" in status(n1), 60, "the condition")
        assert "discovery set-address" in log(n1)
        assert "web" not in n1.shell(f"discovery set-address {new}").stderr
        assert lookup(n1, "web") == new
        assert "no longer has the address" not in status(n1)


def test_copy_of_a_node_with_its_address_is_refused_and_reported(tmp_path: Path) -> None:
    with machines(tmp_path, ["n1", "n2", "n3", "w1", "clone"]) as (n1, n2, n3, w1, clone):
        set_up([n1, n2, n3], w1)
        n1.output("discovery leader --to n3")
        copy_disk(n1, clone)
        clone.output("cd /proc/sys/net/ipv4/conf/all; echo 1 > arp_ignore; echo 2 > arp_announce")
        clone.output(f"ip address add {n1.address}/32 dev lo")  # as behind NAT
        connections = log(n3).count("peer n1 connected")
        start(clone, "serve")

        eventually(lambda: conditions(n3, "n1") == ["duplicate_id"], 60, "the condition")
        assert f"has a duplicate at {clone.address}" in status(n2)
        assert log(n3).count("peer n1 connected") == connections
        n1.output("discovery kv put key value")

        clone.output(STOP)
        eventually(lambda: conditions(n3, "n1") == [], 60, "the end of the condition")
