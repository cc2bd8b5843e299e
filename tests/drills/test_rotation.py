"""``certs rotate`` and ``secret rotate`` on hosts made by ``init`` and ``join``: under traffic, and with kills."""

import contextlib
import json
import os
import signal
import threading
from pathlib import Path

import pytest

from discovery.base.access import trust
from discovery.base.credentials import client_tls
from discovery.client.http import API, Client
from harness.cluster.hosts import in_namespace
from harness.cluster.processes import children
from harness.cluster.setup_hosts import join_commands, machines
from harness.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]
INSTANCES = f"{API}namespaces/default/services/web/instances"


def read(host, path):
    return (host.folder / path).read_text()


def log(host):
    return read(host, "lib/discovery/discovery.log")


def descendant(pid, arguments):
    """Return the process below ``pid`` whose command line contains ``arguments``."""
    for child in children(pid):
        with contextlib.suppress(OSError):
            if "\0".join(arguments).encode() + b"\0" in Path(f"/proc/{child}/cmdline").read_bytes():
                return child
        if found := descendant(child, arguments):
            return found
    return None


def kill(host, *arguments):
    if pid := descendant(host._process.pid, arguments):
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    return pid


def is_healthy(node):
    return node.shell("discovery status").returncode == 0


@contextlib.contextmanager
def writing(node, ca_file):
    """Write and renew a lease through one node, without retries and on new connections. Every request must succeed."""
    statuses, stop = [], threading.Event()

    def work():
        with in_namespace(node.network.names[node.number]):
            token, context = read(node, "etc/discovery/operator.token").strip(), client_tls.context(ca_file)
            requests = [("PUT", f"{INSTANCES}/{node.name}", b'{"address": "10.9.0.1", "ttl": 5}')]
            while not stop.wait(0.01):
                with Client(["https://127.0.0.1:8500"], token, tls_context=lambda: context) as client:
                    for request in requests:
                        try:
                            response = client.send(*request)
                            statuses.append("ok" if response.ok else response.body)
                        except Exception as error:
                            statuses.append(repr(error))
                requests = [("PUT", f"{API}kv/{node.name}", b"1"), ("PUT", f"{INSTANCES}/{node.name}/heartbeat")]

    thread = threading.Thread(target=work)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()
    assert set(statuses) == {"ok"}


def test_rotation_under_traffic_shuts_out_a_removed_node(tmp_path):
    with machines(tmp_path, ["n1", "n2", "n3", "gone", "worker", "n4"]) as (n1, n2, n3, gone, worker, n4):
        node_command, edge_command = join_commands(n1.output("discovery init"))
        for host in (n2, n3, gone):
            host.output(node_command)
        worker.output(edge_command)
        n1.output("discovery members remove gone")
        old_ca = tmp_path / "old-ca.pem"
        old_ca.write_text(read(n1, "etc/discovery/ca.pem"))
        with writing(n1, old_ca), writing(n2, old_ca), writing(n3, old_ca):
            for command in ("certs", "secret", "secret"):
                result = n2.shell(f"discovery {command} rotate")
                print(result.stderr, result.stdout)
                assert result.returncode == 0
                assert all(f"{phase}/3" in result.stderr for phase in (1, 2, 3))
        bundle = read(n1, "lib/discovery/tls/ca.pem")
        assert len(trust.certificates(bundle)) == 1
        assert {read(host, "etc/discovery/ca.pem") for host in (n1, n2, n3, worker)} == {bundle} != {old_ca.read_text()}
        assert "cryptography" not in Path(f"/proc/{descendant(n1._process.pid, ['discovery.node'])}/maps").read_text()

        eventually(lambda: "presented a certificate from an untrusted CA" in log(n1), 60, "the removed node's refusal")
        stale = n4.shell(node_command)
        assert stale.returncode
        assert "discovery tokens join" in stale.stderr
        n4.output(n3.output("discovery tokens join"))
        for name in ("cluster-secret", "ca-key.pem", "former-ca.pem"):
            assert read(n4, f"lib/discovery/tls/{name}").strip() == read(n1, f"lib/discovery/tls/{name}").strip()
        assert read(gone, "lib/discovery/tls/ca-key.pem") != read(n1, "lib/discovery/tls/ca-key.pem")
        n4.output(f"discovery members --server https://127.0.0.1:8500 --ca-file {old_ca}")
        eventually(lambda: is_healthy(n4), 60, "a healthy cluster")


@pytest.mark.parametrize(("command", "name"), [("certs", "CA"), ("secret", "cluster secret")])
def test_repeating_the_command_after_kills_finishes_the_same_rotation(tmp_path, command, name):
    with machines(tmp_path, ["n1", "n2", "n3", "n4"]) as (*nodes, new):
        node_command = join_commands(nodes[0].output("discovery init"))[0]
        for host in nodes[1:]:
            host.output(node_command)
        for phase, host in zip(("accept", "use", "drop"), nodes, strict=True):
            leader = json.loads(host.output("discovery leader --json"))["leader"]
            victims = sorted(nodes, key=lambda node: node.name != leader)[:2]  # the leader and a follower
            pids = [descendant(host._process.pid, ["discovery.node"]) for host in victims]
            host.output(f"discovery {command} rotate >rotate.log 2>&1 &")
            journals = [node.folder / f"lib/discovery/tls/rotation-{name.split()[-1].lower()}.json" for node in nodes]
            eventually(lambda: any(has_phase(journal, phase) for journal in journals), 120, phase, poll_s=0.001)  # noqa: B023
            for pid in pids:
                os.kill(pid, signal.SIGKILL)
            assert kill(host, command, "rotate")
            eventually(lambda: is_healthy(nodes[0]), 90, "a healthy cluster")
            for node in nodes:
                node.output(f"discovery kv put {phase} 1")
            assert f"is rotating its {name}" in host.output("discovery status")
            if phase == "use":
                assert "during a rotation" in new.shell(host.output("discovery tokens join")).stderr
        nodes[0].output(f"discovery {command} rotate")
        assert [log(node).count(f"finished the rotation of the {name}") for node in nodes] == [1, 1, 1]
        assert "rotating" not in nodes[1].output("discovery status")


def has_phase(journal, phase):
    with contextlib.suppress(FileNotFoundError):
        return json.loads(journal.read_text())["rotation"]["phase"] == phase
    return False
