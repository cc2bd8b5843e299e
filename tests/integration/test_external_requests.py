"""How a node treats its external URL. ``tests/drills/test_external_url.py`` has a real load balancer."""

import json
import time

import pytest

from discovery.client.http import Client, path
from discovery.security import ca
from harness.cluster.cli import run_cli
from harness.cluster.nodes import running_node
from harness.waiting import eventually

pytestmark = pytest.mark.long
INSTANCE = path("namespaces", "default", "services", "web", "instances", "web-0")
CONSUL = "/v1/agent/service/register"


def test_registration_through_the_balancer_does_not_get_its_address(tmp_path):
    with running_node(tmp_path, options=["--external-url=http://lb.example.com"]) as node, Client([node.url]) as client:

        def put(target, **body):
            return client.send("PUT", target, json.dumps(body).encode(), {"Host": "lb.example.com"})

        eventually(lambda: put(INSTANCE, address="192.0.2.1").ok, 60, "a registration")
        assert put(CONSUL, Name="db", Address="192.0.2.1").ok
        assert b"external URL" in put(INSTANCE).body
        assert b"external URL" in put(CONSUL, Name="db").body
        assert client.write("PUT", INSTANCE, {}).ok


def test_status_reports_a_certificate_without_the_external_host_until_it_is_replaced(tmp_path):
    root = ca.new_authority("test", 365, time.time())
    cert, key, ca_file = (tmp_path / name for name in ("cert.pem", "key.pem", "ca.pem"))
    pair = ca.issue(root, ca.Subject("n1", addresses=("127.0.0.1",)), 90, time.time())
    ca_file.write_bytes(root.cert)
    cert.write_bytes(pair.cert)
    key.write_bytes(pair.key)

    def status():
        url = node.url.replace("http:", "https:")
        return run_cli("status", "--server", url, "--ca-file", str(ca_file), code=None).output

    options = [f"--http-cert={cert}", f"--http-key={key}", "--external-url=https://[2001:db8::1]"]
    with running_node(tmp_path, options=options) as node:
        eventually(lambda: "certificate without 2001:db8::1" in status(), 60, "the problem")
        cert.write_bytes(ca.extend(root, pair.cert, 90, time.time(), host="2001:db8::1"))
        eventually(lambda: "healthy" in status(), 60, "the end of the problem")
