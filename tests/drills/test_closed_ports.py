"""Calls by name from another host while providers are killed or frozen. The cluster has the defaults of init and join.

Every lease and check interval is longer than the test, so only the state of its port can take a provider out of DNS.
"""

import json
import re
import socket
import sys

import pytest

from harness.cluster.dns_query import query_dns
from harness.cluster.hosts import DNS_PORT, in_namespace
from harness.cluster.setup_hosts import join_commands, machines
from harness.waiting import eventually, throughout

pytestmark = pytest.mark.long

WAIT_S = 60
PORTS = {"leased": 8001, "permanent": 8002, "consul": 8003, "eureka": 8004, "file": 8005}
EVERYONE = {"n1", "w1"}
PROVIDER = f"""
import contextlib, select, socket
servers = [socket.create_server(("", port)) for port in {list(PORTS.values())}]
while True:
    for server in select.select(servers, [], [])[0]:
        with contextlib.suppress(OSError), server.accept()[0] as connection:
            connection.sendall(socket.gethostname().encode())
"""


def start_provider(host):
    host.start(f"echo $$ > provider.pid; exec {sys.executable} -c '{PROVIDER}'", "provider.log")
    eventually(lambda: call(host, host.address, PORTS["file"]) == host.name, WAIT_S, "the provider")


def kill_provider(host):
    host.output("kill -9 $(cat provider.pid)")


def call(caller, address, port):
    try:
        with in_namespace(caller.network.names[caller.number]), socket.create_connection((address, port), 10) as sock:
            return sock.recv(100).decode()
    except OSError as error:
        return str(error)


def knock(caller, address, port):
    with in_namespace(caller.network.names[caller.number]):
        socket.create_connection((address, port), 10).close()


def lookup(caller, service):
    with in_namespace(caller.network.names[caller.number]):
        return query_dns(("127.0.0.1", DNS_PORT), f"{service}.default.svc.cluster.local").addresses


def responders(caller, service):
    return {call(caller, address, PORTS[service]) for address in lookup(caller, service)}


def wait_for_calls(caller, expected, services=PORTS):
    for service in services:
        what = f"calls from {caller.name} to {service} to reach {expected}"
        eventually(lambda service=service: responders(caller, service) == expected, WAIT_S, what)


def wait_for_answers(caller, expected):
    eventually(
        lambda: all(list(lookup(caller, name)) == expected for name in PORTS), WAIT_S, f"the DNS of {caller.name}"
    )


def keep_calling(caller, expected):
    throughout(lambda: all(responders(caller, service) == expected for service in PORTS), 2, "the calls")


def register(host, url, token):
    def send(method, path, body):
        headers = f"-H 'Authorization: Bearer {token}' -H 'Content-Type: application/json'"
        curl = "curl -sS --fail-with-body --cacert /etc/discovery/ca.pem"
        host.output(f"{curl} -X {method} {headers} {url}{path} -d '{json.dumps(body)}'")

    for service, ttl in (("leased", 900), ("permanent", None)):
        path = f"/api/v1/namespaces/default/services/{service}/instances/{host.name}"
        send("PUT", path, {"address": host.address, "port": PORTS[service], "ttl": ttl})
    check = {"TTL": "15m", "Status": "passing"}
    send("PUT", "/v1/agent/service/register", {"Name": "consul", "Port": PORTS["consul"], "Check": check})
    instance = {
        "app": "EUREKA",
        "hostName": host.name,
        "ipAddr": host.address,
        "status": "UP",
        "port": {"$": PORTS["eureka"], "@enabled": "true"},
        "dataCenterInfo": {"name": "MyOwn"},
        "leaseInfo": {"durationInSecs": 900},
    }
    send("POST", "/eureka/apps/EUREKA", {"instance": instance})


def add_service_file(host, token):
    host.output("mkdir -p /etc/discovery/services")
    definition = f'[[services]]\nname = "file"\nports = {{ http = {PORTS["file"]} }}\ntoken = "{token}"\n'
    (host.folder / "etc/discovery/services/file.toml").write_text(definition)
    config = host.folder / "etc/discovery/discovery.toml"
    config.write_text('services_dir = "/etc/discovery/services"\n' + config.read_text())
    host.output("discovery upgrade")


def test_calls_avoid_a_killed_or_frozen_provider_until_it_returns(tmp_path):
    with machines(tmp_path, ["n1", "w1"]) as (node, edge):
        joined = edge.output(join_commands(node.output("discovery init"))[1])
        token = node.output("discovery tokens create apps --allow register:default").strip()
        for host, url in ((node, f"https://{node.address}:8500"), (edge, "http://127.0.0.1:8500")):
            start_provider(host)
            add_service_file(host, token)
            register(host, url, token)

        for victim, caller in ((edge, node), (node, edge)):
            wait_for_calls(caller, EVERYONE)
            keep_calling(caller, EVERYONE)
            kill_provider(victim)
            wait_for_calls(caller, {caller.name})
            victim.output("discovery upgrade")
            keep_calling(caller, {caller.name})
            start_provider(victim)
            wait_for_calls(caller, EVERYONE)

            # The calls to a frozen provider wait in the kernel, so one must come first.
            victim.output("kill -STOP $(cat provider.pid)")
            for port in PORTS.values():
                knock(caller, victim.address, port)
            wait_for_answers(caller, [caller.address])
            victim.output("discovery upgrade")
            keep_calling(caller, {caller.name})
            victim.output("kill -CONT $(cat provider.pid)")
            wait_for_calls(caller, EVERYONE)

        # During a cut, the host's own callers avoid the provider. The others learn of it afterwards.
        edge.network.isolate(edge.number)
        kill_provider(edge)
        wait_for_answers(edge, [node.address])
        edge.network.heal()
        path = "discovery instances permanent --json"
        eventually(lambda: re.search(r'"suspect": ?"port"', node.output(path)), WAIT_S, "the delivery")
        wait_for_calls(node, {node.name})

        # A dead provider stays out while its daemon is away, and returns with it.
        edge.output(re.search(r"\bkill \d+", joined)[0])
        eventually(lambda: "port_unconfirmed" in node.output(path), WAIT_S, "the edge to fail")
        assert responders(node, "permanent") == {node.name}
        start_provider(edge)
        edge.start("discovery edge --config /etc/discovery/discovery.toml --ca-file /etc/discovery/ca.pem", "edge.log")
        wait_for_calls(node, EVERYONE, ["permanent"])
