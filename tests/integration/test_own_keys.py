"""Clearing the keys of users leaves the product's own state alone, on a cluster from ``init`` and ``join``."""

import json

from harness.cluster.cli import run_cli
from harness.cluster.nodes import Node
from harness.cluster.secured import SecuredCluster
from harness.waiting import eventually


def resolved(host: Node, name: str) -> list[str]:
    return sorted(host.query(name).addresses)


def test_maintenance_outlasts_clearing_all_keys_and_a_restart(secured: SecuredCluster) -> None:
    hosts = (secured.node, secured.edge)
    secured.node.register("db", "db-0", "127.0.3.1", ttl=600)
    secured.node.register("db", "db-1", "127.0.3.2", ttl=600)
    run_cli("maintenance", "on", "db", "db-0")

    for host in hosts:
        env = secured.environment(host)
        run_cli("kv", "put", "config/color", "blue", env=env)
        listed = json.loads(run_cli("kv", "list", "--json", env=env).stdout)["items"]
        assert [item["key"] for item in listed] == ["config/color"]
        assert [item["key"] for item in json.loads(run_cli("kv", "export", env=env).stdout)] == ["config/color"]

        assert run_cli("kv", "delete", "--all", "--yes", env=env).stdout.startswith("deleted 1,")
        assert "consul/hold/default/db/db-0" in run_cli("kv", "list", "consul/hold/", env=env).stdout
        assert resolved(host, "db.default") == ["127.0.3.2"]

    for host in hosts:
        host.kill()
        host.restart()
    for host in hosts:
        eventually(lambda host=host: resolved(host, "db.default") == ["127.0.3.2"])

    run_cli("maintenance", "off", "db", "db-0")
    eventually(lambda: resolved(secured.edge, "db.default") == ["127.0.3.1", "127.0.3.2"])


def test_invalid_settings_are_refused_and_the_consul_zone_stays_on(agent: Node) -> None:
    agent.register("web", "web-0", "127.0.3.3", ttl=600)
    refusal = run_cli("kv", "put", "consul/settings", "x", code=1)
    assert "use `discovery settings`" in refusal.stderr
    eventually(lambda: resolved(agent, "web.service.consul.") == ["127.0.3.3"])
