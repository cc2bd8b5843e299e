"""Hosts made by ``init`` and ``join`` get new credentials: a removed node by joining again, and any host's token."""

import json

import pytest

from harness.cluster.setup_hosts import join_commands, machines
from harness.waiting import eventually

pytestmark = pytest.mark.long


def credentials(host):
    files = (host.folder / "lib/discovery/tls").iterdir()
    return {file.name: file.read_bytes() for file in files if file.name in ("ca-key.pem", "cluster-secret")}


def test_removed_node_joins_again_after_rotations_with_a_new_token_only(tmp_path):
    with machines(tmp_path, ["n1", "n2", "n3", "other"]) as (n1, n2, n3, other):
        first = join_commands(n1.output("discovery init"))[0]
        for host in (n2, n3):
            host.output(first)
        n3.network.unplug(n3.number)  # it never learns of its removal
        n1.output("discovery members remove n3")
        for _ in range(4):
            n1.output("discovery certs rotate")
        n3.network.plug(n3.number)
        before, revoked = credentials(n3), json.loads(n1.output("discovery tokens join --json"))
        n1.output(f"discovery tokens revoke {revoked['name']}")
        assert n3.shell(f"{first} --wait 2").returncode == 1
        assert "another cluster" in n3.shell(join_commands(other.output("discovery init"))[0]).stderr
        refusal = n3.shell(revoked["command"]).stderr
        assert credentials(n3) == before
        assert "ready as a voting node" in n3.output(n1.output("discovery tokens join"))
        assert "was revoked" in refusal

        n1.output("discovery members remove n3 && discovery secret rotate")
        assert "ready as a voting node" in n3.output(n1.output("discovery tokens join"))
        assert credentials(n3) == credentials(n1)
        n3.output("discovery certs rotate")
        eventually(lambda: n3.shell("discovery status").returncode == 0, 60, "a healthy cluster")


def test_rotations_lock_out_no_running_host(tmp_path):
    with machines(tmp_path, ["n1", "w1"]) as (n1, w1):
        command = join_commands(n1.output("discovery init"))[1]
        n1.output("discovery settings --edge-keys")  # a new key shows that the edge follows
        w1.output(command)
        rotate = "discovery tokens rotate joined-edge-w1 --overlap 0"
        assert "on that host" in n1.shell(rotate).stderr
        admin = n1.output("discovery tokens create admin --allow operate").strip()
        assert w1.output(f"DISCOVERY_TOKEN={admin} {rotate}") == (w1.folder / "etc/discovery/edge.token").read_text()
        n1.output("discovery tokens rotate operator-n1 --overlap 0 && discovery kv put after 1")
        eventually(lambda: w1.shell("discovery kv get after").stdout.strip() == "1", 60, "the edge's new connection")

        for _ in range(4):  # a host trusts only the last few CAs
            n1.output("discovery certs rotate")
        eventually(lambda: w1.shell("discovery kv get after").stdout.strip() == "1", 60, "the edge after the rotations")
