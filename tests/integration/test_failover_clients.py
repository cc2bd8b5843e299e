"""Failover and mirrored instances in the Python client and the commands, on a real node.

The instances of other sites are registered directly in mirror namespaces.
"""

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest
from click.testing import Result

from discovery.client import AsyncClient, Client, Mirror, NoInstances
from harness.cluster.cli import run_cli
from harness.cluster.nodes import Node, running_node
from harness.waiting import eventually

WAIT_S = 20.0
REASON = "connection\x1b[0m refused"


@pytest.fixture(scope="module")
def node(open_node: Node) -> Node:
    """These tests put plain proxies with faults in front of the node."""
    return open_node


def mirror(node: Node, service: str, site: str, address: str, **fields: Any) -> None:
    origin = {"sync": f"cluster/{site}"}
    assert node.register(service, "a", address, f"default@{site}", mirror=origin, ttl=None, **fields).status < 300


def mark_stale(node: Node, sync: str) -> None:
    assert node.request("PUT", f"kv/sync/{sync}/stale", {"since": 1, "reason": REASON}).status < 300


@pytest.fixture(scope="module", autouse=True)
def services(node: Node) -> None:
    """Register ``web``, which has failed over, ``db``, which has not opted in, and ``old`` from Consul."""
    for service in ("web", "db"):
        node.register(service, "a", "10.0.0.1", status="draining", ttl=None)
        mirror(node, service, "east", "10.1.0.1", tags=["v1"])
        mirror(node, service, "west", "10.2.0.1", tags=["v2"])
    mirror(node, "remote", "east", "10.1.0.2")
    assert run(node, "service set web --failover west --failover east --failover wset").exit_code == 0
    checks = [{"id": "disk", "status": "critical"}]
    origin = {"sync": "consul/dc0", "node": "vm7", "checks": checks}
    assert node.register("old", "a", "10.3.0.1", mirror=origin, status="not_ready", ttl=None).status == 201
    mark_stale(node, "cluster/west")
    mark_stale(node, "consul/dc0")


def run(node: Node, arguments: str) -> Result:
    result = run_cli(*arguments.split(), "--server", node.url, code=None)
    assert all(line.isprintable() for line in result.output.split("\n"))
    return result


# The Python client


def test_calls_fail_over_for_each_filter_and_instances_stay_local(node: Node) -> None:
    with Client(node.url) as client:
        instance = client.pick("web")
        assert (instance.address, instance.site, instance.mirror) == ("10.1.0.1", "east", Mirror("cluster/east"))
        result = client.select("web", tags="v2", strong=True)
        assert (result.site, result.stale, result.steps[0].rule) == ("west", True, "failover")
        assert [(each.site, each.mirror) for each in client.instances("web", status=None)] == [("", None)]
        for service, tags in (("web", "v3"), ("db", ())):
            with pytest.raises(NoInstances):
                client.pick(service, tags=tags)
        with client.watch("web", namespace="default@west") as cache:
            assert [each.site for each in cache.instances()] == ["west"]


def test_async_client_fails_over(node: Node) -> None:
    async def sites() -> list[str]:
        async with AsyncClient(node.url) as client, client.watch("web") as cache:
            return [(await client.pick("web")).site, (await client.select("web", tags="v2")).site, cache.pick().site]

    assert asyncio.run(sites()) == ["east", "west", "east"]


def test_cache_follows_the_failover_list_and_fails_over_without_a_server(tmp_path: Path) -> None:
    with running_node(tmp_path) as node, Client(node.url) as client:
        mirror(node, "web", "east", "10.1.0.1", tags=["v1"])
        cache = client.watch("web")
        for failover, site in (("--failover east", "east"), ("--unset failover", ""), ("--failover *", "east")):
            assert run(node, f"service set web {failover}").exit_code == 0
            eventually(lambda site=site: cache.select().site == site, WAIT_S, f"the effect of {failover}")
        node.register("web", "a", "10.0.0.1", ttl=None)
        eventually(lambda: cache.pick().address == "10.0.0.1", WAIT_S, "the cache to fail back")
        node.close()
        eventually(lambda: not cache.connected, WAIT_S, "the cache to lose the node")
        assert (cache.pick().address, cache.pick(tags="v1").address) == ("10.0.0.1", "10.1.0.1")


# Lists


def test_instances_shows_origin_and_staleness(node: Node) -> None:
    assert "ORIGIN" not in run(node, "instances web").stdout
    assert run(node, "instances web --site dc1").stdout == run(node, "instances web").stdout
    assert run(node, "instances web --site East").stdout.endswith("cluster/east  v1\n")
    assert "  consul/dc0 (stale)" in run(node, "instances old").stdout
    rows = run(node, "instances --site west").stdout.splitlines()[1:]
    assert [row.split()[0] for row in rows] == ["default@west/db/a", "default@west/web/a"]
    assert all("  cluster/west (stale)" in row for row in rows)
    page = json.loads(run(node, "instances --site west --limit 1 --json").stdout)
    assert ([each["service"] for each in page["instances"]], page["next"]) == (["db"], "default@west/db/a")


def test_services_lists_a_site_and_warns_if_it_is_stale(node: Node) -> None:
    current, stale = run(node, "services --site east"), run(node, "services -n default@west")
    assert ("remote" in current.stdout, current.stderr) == (True, "")
    assert ("remote" in stale.stdout, "the site west is unreachable" in stale.stderr) == (False, True)


@pytest.mark.parametrize(
    ("arguments", "code", "message"),
    [
        ("services --site a/b", 2, "not the name of a site"),
        ("instances default@east/web --site west", 2, "but --site is 'west'"),
        ("resolve default@east/web", 1, "web.default.svc.clusterset.local"),
        ("service set web --failover a/b", 1, "failover"),
    ],
)
def test_invalid_site_is_reported(node: Node, arguments: str, code: int, message: str) -> None:
    result = run(node, arguments)
    assert (result.exit_code, message in result.stderr) == (code, True), result.stderr


# Explanations


@pytest.mark.parametrize(
    ("name", "in_dns", "codes"),
    [
        ("web", "a@east", "draining failed_over failover_site site_stale mirrored"),
        ("v2._tag.web", "a@west", "failed_over failover_site site_stale mirrored"),
        ("web.service.consul", "a@east", "draining failed_over failover_site site_stale mirrored"),
        ("db", "", "draining no_failover"),
        ("remote", "", "no_service no_failover"),
        ("old", "", "source_status source_stale mirrored"),
        ("db.default.svc.clusterset.local", "a@east a@west", "draining site_stale mirrored mirrored"),
        ("remote.default.svc.clusterset.local", "a@east", "mirrored"),
        ("default@east/remote", "a@east", "mirrored"),
        ("default@east/db/a", "a@east", "mirrored"),
        ("a.west.db.default.svc.clusterset.local", "a@west", "site_stale mirrored"),
        ("a.dc1.db.default.svc.clusterset.local", "", "draining"),
        ("east.db.default.svc.clusterset.local", "", "no_record"),
        ("west._site.web.default.svc.cluster.local", "a@west", "site_stale mirrored"),
        ("db.service.west.consul", "a@west", "site_stale mirrored"),
        ("remote.service.east.consul", "a@east", "mirrored"),
        ("v2.db.service.east.consul", "", "no_tag mirrored"),
        ("db.service.north.consul", "", "datacenter"),
    ],
)
def test_explain_agrees_with_dns(node: Node, name: str, in_dns: str, codes: str) -> None:
    document = json.loads(run(node, f"explain {name} --skip-resolver --json").stdout)
    selected = [each for each in document["instances"] if each["in_dns"]]
    assert [each["id"] for each in selected] == in_dns.split()
    assert {each["addresses"][0] for each in selected} == {record["data"] for record in document["answers"]}
    assert [finding["code"] for finding in document["findings"]] == codes.split()
    assert run(node, f"explain {name} --skip-resolver").exit_code == (0 if in_dns else 1)


def test_explain_names_the_site_the_source_and_the_remedy(node: Node) -> None:
    web, db, old = (run(node, f"explain {name} --skip-resolver").stdout for name in ("web", "db", "old"))
    assert web.startswith("web.default.svc.cluster.local resolves to 10.1.0.1 (failed over to the site east).")
    assert "west: 1 of 1 ready, stale" in web
    assert "discovery service set default/db --failover east" in db
    assert all(part in old for part in ("failing: disk", "from the node vm7 by the sync consul/dc0", "refused"))
