"""All nodes are replaced: which edges follow, what the operator is told, and how the others are repaired."""

import json
import time

import pytest

from harness.cluster.setup_hosts import join_commands, machines
from harness.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]
IS_CONNECTED = "curl -fs localhost:8500/readyz"


def commands(output):
    """Return the commands that stop and start a daemon, from the output of ``init`` or ``join``."""
    return dict(line.split(None, 1) for line in output.splitlines() if line.startswith(("stop ", "start ")))


def problems(node):
    findings = json.loads(node.shell("discovery status --json").stdout)["findings"]
    return {finding["node"]: finding["what"] for finding in findings if finding["kind"] == "problem"}


def stop(host, daemon):
    host.output(daemon["stop"])
    eventually(lambda: not host.shell("pgrep -f 'discovery[.](edge|node)'").stdout)


def test_replacement_of_all_nodes(tmp_path):
    with machines(tmp_path, ["n1", "n2", "running", "absent"]) as (n1, n2, running, absent):
        join_node, join_edge = join_commands(n1.output("discovery init"))
        daemons = {host: commands(host.output(join_edge)) for host in (running, absent)}
        token = n1.output("discovery tokens create web --allow register:default/web").strip()
        running.output(
            f"DISCOVERY_TOKEN={token} discovery run web --server https://{n1.address}:8500 --address 10.9.0.1 --ttl 12 "
            "-- sleep 900 >web.log 2>&1 &"
        )
        stop(absent, daemons[absent])
        eventually(lambda: "has stopped contacting" in problems(n1).get("absent", ""), 90)

        n2.output(join_node)
        eventually(lambda: n2.address in (running.folder / "lib/discovery/members.json").read_text())
        learned = time.monotonic() + 12  # the application learns of n2 with a heartbeat, and sends one within its TTL
        eventually(lambda: time.monotonic() > learned)
        removal = n2.shell("discovery members remove n1")
        assert removal.returncode == 0, removal.stderr
        n1.power_off()
        eventually(lambda: problems(n2).keys() == {"absent"}, 90)
        assert "gone (all were replaced" in problems(n2)["absent"]

        stop(running, daemons[running])
        running.output(daemons[running]["start"])
        eventually(lambda: running.shell(IS_CONNECTED).returncode == 0)

        join_edge = n2.output("discovery tokens join --edge").strip()
        for host in (running, absent):
            host.output(join_commands(join_edge)[0])
        assert problems(n2) == {}
        assert n1.address in (running.folder / "etc/discovery/discovery.toml").read_text(), "it needed no repair"
        events = json.loads(n2.output("discovery events web --json"))["events"]
        assert [event["kind"] for event in events] == ["registered"]

        n2.output("discovery tokens revoke joined-edge-running")
        eventually(lambda: running.shell(IS_CONNECTED).returncode)
        running.output(join_commands(join_edge)[0])
        assert problems(n2) == {}
