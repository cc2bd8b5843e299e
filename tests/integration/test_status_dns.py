"""`discovery status` and `/readyz` notice a name server that does not answer, on an idle cluster."""

import json
import os
import signal

import pytest
from click.testing import CliRunner

from discovery.cli.root import group
from harness.cluster.edges import running_edge
from harness.cluster.nodes import running_node
from harness.waiting import eventually

pytestmark = pytest.mark.long


def problems(node):
    result = CliRunner().invoke(group, ["status", "--json", "--server", node.url])
    findings = json.loads(result.stdout)["findings"]
    return [each["what"] for each in findings if each["kind"] == "problem"]


def wait_until_idle(node, hosts):
    """Wait for the writes of the start. A write would expose a frozen worker."""
    eventually(lambda: len(node.request("GET", "agents").json()["agents"]) == hosts)
    eventually(lambda: node.query("discovery.system").addresses)
    eventually(lambda: not problems(node))


def test_one_frozen_worker_of_two_is_reported_and_replaced(tmp_path):
    with running_node(tmp_path, workers=2) as node:
        wait_until_idle(node, hosts=1)
        frozen, other = node.worker_processes()

        os.kill(frozen, signal.SIGSTOP)

        eventually(lambda: b"does not respond" in node.request("GET", "/readyz?for=dns").body)
        eventually(lambda: frozen not in node.worker_processes())
        eventually(lambda: not problems(node))
        assert "killing frozen DNS worker" in node.log()
        assert other in node.worker_processes()


def test_status_queries_the_name_server_of_an_edge(tmp_path):
    with running_node(tmp_path) as node, running_edge(tmp_path, [node.url], workers=1) as edge:
        wait_until_idle(node, hosts=2)
        pids = [edge.node_process(), *edge.worker_processes()]  # so that the edge cannot report it

        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        found = problems(node)
        for pid in pids:
            os.kill(pid, signal.SIGCONT)

        assert f"does not answer DNS queries at 127.0.0.1:{edge.dns_port}: no response within 3 s" in found
        eventually(lambda: not problems(node))
