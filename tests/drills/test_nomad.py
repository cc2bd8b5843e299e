"""The real Nomad at an edge, and while its host moves from the real Consul and back.

The cluster is one that ``discovery init`` has made, and every program has its usual ports.
"""

import contextlib
import json
import re
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.cluster.debian_hosts import code_blocks
from harness.cluster.dns_query import query_dns
from harness.cluster.requirements import require_client, require_tool
from harness.cluster.setup_hosts import Machine, join_commands, machines
from harness.consul.daemons import Daemon, start_consul, start_edge, stop_joined_edge
from harness.consul.nomad import Nomad
from harness.waiting import HOLD_POLL_S, eventually, throughout

pytestmark = pytest.mark.long
WAIT_S = 120  # Nomad compares its services with the agent's every 30 s
SPARE = "--data-dir /var/lib/discovery/spare --http 127.0.0.1:8510 --dns 127.0.0.1:8610"
LOGIN_GUIDE = "guides/login.md"
LIFETIME_S = 10
USUAL = "--http 127.0.0.1:8500 --dns 127.0.0.1:8600"


def create_token(node: Machine) -> str:
    return json.loads(node.output("discovery tokens create t --allow register:default --json"))["token"]


def resolves(server: Machine, name: str) -> bool:
    with server.network.inside():
        return bool(query_dns((server.address, 8600), f"{name}.service.consul.", timeout_s=30).addresses)


def wait_for_dns(servers: list[Machine], **expected: bool) -> None:
    def matches() -> bool:
        return all(resolves(server, name) == is_in for server in servers for name, is_in in expected.items())

    eventually(matches, WAIT_S, f"{expected} in DNS")


@contextlib.contextmanager
def unchanged_dns(servers: list[Machine], expected: dict[str, bool]) -> Iterator[None]:
    """Fail if any response during the block differs from ``expected``."""
    stopped, results = threading.Event(), []

    def poll() -> None:
        while not stopped.wait(HOLD_POLL_S):
            for server in servers:
                for name in expected:
                    try:
                        results.append((server.name, name, resolves(server, name)))
                    except Exception as error:
                        results.append((server.name, name, repr(error)))

    thread = threading.Thread(target=poll)
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        thread.join()
    assert set(results) == {(server.name, *item) for server in servers for item in expected.items()}


def check_types(host: Machine, token: str) -> dict[str, list[str]]:
    """Return the types of the checks that the agent on port 8500 has, by service."""
    checks = json.loads(host.output(f"curl -fsS -H 'X-Consul-Token: {token}' localhost:8500/v1/agent/checks"))
    types: dict[str, list[str]] = {}
    for check in checks.values():
        types.setdefault(check["ServiceName"], []).append(check["Type"])
    return {name: sorted(found) for name, found in types.items()}


def test_job_at_an_edge_follows_its_check_through_a_cut_and_a_restart(tmp_path: Path) -> None:
    require_tool("dig", "bind9-dnsutils")
    with machines(tmp_path, ["n1", "web1"]) as (node, host):
        joined = host.output(join_commands(node.output("discovery init"))[1])
        nomad = Nomad(host, create_token(node))
        nomad.run("shop")
        wait_for_dns([node], shop=True, nomad=True, **{"v1.shop": True, "nomad-client": True})
        eventually(lambda: "successful" in nomad.command("job deployments -latest shop"), WAIT_S, "the deployment")
        assert nomad.node()["Attributes"]["consul.dns.port"] == "8600"
        assert not re.findall(r".*\[(?:WARN|ERROR)\] +(?:client\.fingerprint_mgr\.consul|consul\.sync).*", nomad.log())

        host.network.isolate(host.number)
        nomad.set_health("shop", is_healthy=False)
        eventually(lambda: not host.output("dig @127.0.0.1 -p 8600 shop.service.consul +short"), WAIT_S, "the failure")
        host.network.heal()
        wait_for_dns([node], shop=False, nomad=True)

        stop_joined_edge(host, joined)
        start_edge(host, "unit", USUAL)
        for is_healthy in (True, False):
            nomad.set_health("shop", is_healthy=is_healthy)
            wait_for_dns([node], shop=is_healthy)
        nomad.command("job stop -detach shop")
        eventually(lambda: not json.loads(node.output("discovery instances shop --json"))["instances"], WAIT_S)


def login_tokens(node: Machine) -> list[dict]:
    tokens = json.loads(node.output("discovery tokens list --json"))["tokens"]
    return [token for token in tokens if token["name"].startswith("jwt-")]


def test_job_with_an_identity_logs_in_outlives_the_lifetime_and_logs_out(tmp_path: Path) -> None:
    require_tool("curl", "curl")
    with machines(tmp_path, ["n1", "web1"]) as (node, host):
        host.output(join_commands(node.output("discovery init"))[1])
        config = code_blocks(LOGIN_GUIDE, "Nomad", "hcl")[0].replace('"1h"', f'"{LIFETIME_S}s"')
        nomad = Nomad(host, create_token(node), config)
        trust = f"{code_blocks(LOGIN_GUIDE, 'Nomad')[0].strip()} --ttl {LIFETIME_S}"
        host.output(f"set -e; export DISCOVERY_TOKEN_FILE={node.folder}/etc/discovery/operator.token\n{trust}")

        nomad.run("Shop")  # the guide's rule must map the name
        wait_for_dns([node], shop=True)
        (token,) = login_tokens(node)
        assert token["allow"] == ["register:default/shop"]

        throughout(lambda: resolves(node, "shop"), 2 * LIFETIME_S, "the service")
        (instance,) = json.loads(node.output("discovery instances shop --json"))["instances"]
        node.output(f"discovery deregister shop {instance['id']}")
        wait_for_dns([node], shop=True)  # Nomad registers it again, with the job's token
        for is_healthy in (False, True):
            nomad.set_health("Shop", is_healthy=is_healthy)
            wait_for_dns([node], shop=is_healthy)
        assert [each["name"] for each in login_tokens(node)] == [token["name"]]

        nomad.command("job stop -detach Shop")
        eventually(lambda: not login_tokens(node), WAIT_S, "the logout")
        eventually(lambda: not json.loads(node.output("discovery instances shop --json"))["instances"], WAIT_S)
        assert not re.findall(r".*\[(?:WARN|ERROR)\].*consul.*", nomad.log())


def test_tasks_keep_their_checks_through_a_handover_and_back(tmp_path: Path) -> None:
    require_tool("curl", "curl")
    with machines(tmp_path, ["n1", "server", "web1"]) as (node, server, host):
        sides = [node, server]
        join = join_commands(node.output("discovery init"))[1]
        token = create_token(node)
        start_consul(server, "-server -bootstrap -client 0.0.0.0")
        consul = start_consul(host, f"-retry-join {server.address}")
        Daemon(node, "sync", f"discovery sync consul --source {server.address} --direction both")
        nomad = Nomad(host, token)
        for name in ("shop", "sick", "dies", "ends"):
            nomad.run(name)
        wait_for_dns(sides, shop=True, sick=True, dies=True, ends=True, nomad=True, **{"nomad-client": True})
        nomad.set_health("sick", is_healthy=False)
        wait_for_dns(sides, sick=False)
        real = check_types(host, token)
        assert real["shop"] == ["http"]
        del real["ends"]

        stop_joined_edge(host, host.output(f"{join} --http-port 8510 --dns-port 8610"))
        host.output("cd /var/lib/discovery; mkdir spare; cp -p agent-id spare/")
        rules = "--allow register:default --allow 'read:key:sync/consul/consul/*' --allow 'read:key:consul/kv/*'"
        for_handover = node.output(f"discovery tokens create handover {rules}").strip()
        handover = f"DISCOVERY_TOKEN={for_handover} discovery sync consul-handover --source :8500 --server :8510"

        with unchanged_dns(sides, {"shop": True, "v1.shop": True, "sick": False, "nomad": True, "nomad-client": True}):
            spare = start_edge(host, "spare", SPARE)
            host.output(handover)
            assert "renew check" in host.output(handover)
            nomad.set_health("dies", is_healthy=False)
            nomad.command("job stop -detach ends")
            host.output(f"{require_client('consul')} leave")
            consul.process.wait(WAIT_S)
            unit = start_edge(host, "unit", USUAL)
            spare.stop()
            eventually(lambda: check_types(host, token) == real, WAIT_S, "Nomad's own checks at the edge")
            wait_for_dns(sides, dies=False, ends=False)
            nomad.set_health("dies", is_healthy=True)
            wait_for_dns(sides, dies=True)

            spare = start_edge(host, "spare", SPARE)
            host.output("rm -r /var/lib/consul/services /var/lib/consul/checks")
            unit.stop()
            start_consul(host, f"-retry-join {server.address}")
            nomad.set_health("dies", is_healthy=False)
            host.output(f"{handover} --back")
            spare.stop()
            eventually(lambda: check_types(host, token) == real, WAIT_S, "Nomad's own checks in Consul")
            wait_for_dns(sides, dies=False)
            nomad.set_health("dies", is_healthy=True)
            wait_for_dns(sides, dies=True)
