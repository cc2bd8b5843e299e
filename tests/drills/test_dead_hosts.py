"""Calls by name while hosts of a cluster from ``init`` and ``join`` die and return.

The instances are permanent, so only a mark can take one out of DNS.
"""

import json
import sys

import pytest

from harness.cluster.setup_hosts import join_commands, machines
from harness.waiting import eventually, throughout

pytestmark = pytest.mark.long
NAMES = ("n1", "n2", "n3", "worker", "caller")
EVERYONE = set(NAMES)
CALL_ALL = """
for address in $(dig +short -p 8600 @127.0.0.1 web.default.svc.cluster.local); do
    curl -fs -m 2 "http://$address:8001/identity" || echo failed
done
"""
FIREWALL = "table inet probes { chain input { type filter hook input priority 0; iif eth0 tcp dport 8500 drop; }; }"


@pytest.fixture
def hosts(tmp_path, require_tool):
    require_tool("dig", "dnsutils")
    require_tool("curl", "curl")
    with machines(tmp_path, NAMES) as running:
        first = running[0]
        as_node, as_edge = join_commands(first.output("discovery init"))
        for host, command in zip(running[1:], (as_node, as_node, as_edge, as_edge), strict=True):
            host.output(command)
        for host in running:
            host.output("mkdir site; hostname > site/identity")
            host.start(f"exec {sys.executable} -m http.server -d site 8001", "provider.log")
            place = f"--id {host.name} --host {host.name} --address {host.address}"
            first.output(f"discovery register web {place} --port 8001 --ttl none")
        by_name = dict(zip(NAMES, running, strict=True))
        wait_for_calls(by_name, EVERYONE)
        yield by_name


def calls(hosts):
    return set(hosts["caller"].output(CALL_ALL).split())


def wait_for_calls(hosts, expected):
    eventually(lambda: calls(hosts) == expected, 60, f"calls that reach exactly {sorted(expected)}")


def status(host):
    return host.shell("discovery status --json").stdout


def test_calls_avoid_dead_hosts_until_they_return(hosts):
    network = hosts["n1"].network
    leader = json.loads(status(hosts["n1"]))["leader"]
    follower = min({"n1", "n2", "n3"} - {leader})
    for dead in ({"worker"}, {follower}, {leader, "worker"}):
        for name in dead:
            network.unplug(hosts[name].number)
        wait_for_calls(hosts, EVERYONE - dead)
        for name in dead:
            network.plug(hosts[name].number)
        wait_for_calls(hosts, EVERYONE)


def test_live_hosts_are_never_marked(hosts):
    worker = hosts["worker"]
    nodes = [hosts[name] for name in NAMES[:3]]
    for node in nodes:  # the edge follows one of them
        worker.network.cut([(worker.number, node.number), (node.number, worker.number)])
        throughout(lambda: calls(hosts) == EVERYONE, 4, f"calls during a cut from {node.name}")
    worker.network.heal()

    for host in (worker, hosts["n1"]):
        daemon = host.output("pgrep -f 'm [d]iscovery.(edge|node)'").strip()  # the machine has its own PID namespace
        host.output(f"kill -STOP {daemon}")
        throughout(lambda: calls(hosts) == EVERYONE, 4, f"calls while {host.name} stalls")
        host.output(f"kill -KILL {daemon}")
        throughout(lambda: calls(hosts) == EVERYONE, 4, f"calls while {host.name} restarts")

    worker.output(f"nft '{FIREWALL}'")
    eventually(lambda: "cannot probe worker" in status(hosts["n2"]), 90, "advice about the firewall")
    for node in nodes:
        assert "is now suspect" not in (node.folder / "lib/discovery/discovery.log").read_text()
