"""Identities on hosts made by ``init`` and ``join``: across a cut link, a rotation, a new node and a rebuild."""

import json
import time
from pathlib import Path

import pytest

from discovery.base.access import trust
from discovery.security import ca
from harness.cluster.processes import children
from harness.cluster.setup_hosts import join_commands, machines
from harness.waiting import eventually

pytestmark = pytest.mark.long
NODE, EDGE = "--cacert /etc/discovery/ca.pem https://localhost:8500", "http://localhost:8500"


def request(host, token, server=NODE):
    """Return the response to a request for the identity of ``web``: that identity, or a problem."""
    body, path = json.dumps({"csr": ca.new_request()[1]}), "/api/v1/namespaces/default/services/web/identity"
    result = host.shell(f"curl -s -H \"Authorization: Bearer {token}\" -d '{body}' {server}{path}")
    return json.loads(result.stdout or "{}")


def identity(host, token, server=NODE, hours=72):
    def attempt():
        response = request(host, token, server)
        return response.get("expires_after") == hours * 3600 and response

    response = eventually(attempt, 60, f"an identity for {hours} h at {host.name}")
    assert ca.describe(response["certificate"].encode())[0].expires == pytest.approx(
        time.time() + hours * 3600, abs=600
    )
    return response


def authorities(response):
    return set(trust.fingerprints(response["ca"]))


def node_has_cryptography(host):
    pids = [host._process.pid]
    for pid in pids:
        pids += children(pid)
        if b"discovery.node\0" in Path(f"/proc/{pid}/cmdline").read_bytes():
            return "cryptography" in Path(f"/proc/{pid}/maps").read_text()
    raise AssertionError(f"no node runs on {host.name}")


def test_edge_gets_identities_also_without_a_quorum(tmp_path):
    with machines(tmp_path, ["n1", "n2", "worker"]) as (n1, n2, worker):
        join_node, join_edge = join_commands(n1.output("discovery init"))
        n2.output(join_node)
        worker.output(join_edge)
        token = n1.output("discovery tokens create web --allow register:default/web").strip()
        identity(n1, token)
        assert (node_has_cryptography(n1), node_has_cryptography(n2)) == (True, False)
        identity(worker, token, EDGE)
        assert request(worker, "", EDGE)["status"] == 401
        assert "belongs to an edge" in request(worker, "$(cat /etc/discovery/edge.token)", EDGE)["detail"]
        local = request(worker, "$(cat /var/lib/discovery/operator-token)", EDGE)
        assert "belongs to an edge" in local["detail"]

        n1.network.isolate(n2.number)
        identity(worker, token, EDGE, hours=1)
        identity(n2, token, hours=1)
        n1.network.heal()
        identity(worker, token, EDGE)

        def is_audited():
            lines = n1.shell("discovery audit --kind identity").stdout.splitlines()
            wanted = [(worker.address, "valid for 1h"), (n2.address, "valid for 1h"), (worker.address, "has no token")]
            return all(any(address in line and text in line for line in lines) for address, text in wanted)

        eventually(is_audited, 60, "the records of the requests")
        n1.output("discovery tokens revoke web")
        eventually(lambda: request(worker, token, EDGE).get("status") == 401, 60, "the refusal of a revoked token")


def test_trust_in_the_old_ca_reaches_new_nodes_and_no_restore_brings_it_back(tmp_path):
    with machines(tmp_path, ["n1", "n2", "rebuilt"]) as (n1, n2, rebuilt):
        n1.output("discovery init")
        token = n1.output("discovery tokens create web --allow register:default/web").strip()
        old = identity(n1, token)
        n1.output("discovery certs rotate")
        n2.output(n1.output("discovery tokens join"))
        new = identity(n2, token)
        assert authorities(old) < authorities(new)
        assert len(trust.certificates(new["certificate"])) == 2, "with the link"
        assert new["version"] == identity(n1, token)["version"] != old["version"]

        n1.output(f"discovery snapshot save {tmp_path}/backup && discovery certs save {tmp_path}/saved.pem")
        n2.output("discovery certs distrust --force")
        n1.output(f"discovery snapshot restore --force {tmp_path}/backup")
        for node in (n1, n2):
            assert authorities(identity(node, token)) == authorities(new) - authorities(old)
            node.power_off()

        rebuilt.output(f"discovery init --restore {tmp_path}/backup --ca {tmp_path}/saved.pem")
        again = identity(rebuilt, token)
        assert again["version"] == new["version"]
        assert trust.certificates(again["certificate"])[1:] == trust.certificates(new["certificate"])[1:]
