"""After an outage of all three nodes, the first host to boot serves its own containers."""

import json
from typing import NamedTuple

import pytest

from harness.cluster.engine_hosts import TIMEOUT_S, Host, docker_on, hosts_with_engines
from harness.containers import namespace_projects as projects
from harness.containers.engine_base import Container
from harness.containers.namespace_projects import FAILED, boot, call, shut_down, up, wait_for
from harness.waiting import eventually, throughout

pytestmark = [pytest.mark.system, pytest.mark.long, pytest.mark.timeout(600)]

CALLS = 12  # a random choice among three replicas would pass once in 500,000 runs


class Shop(NamedTuple):
    """Each host has `proxy` and `web`. The first has `db` and `cache`, and the third a standby of `db`."""

    hosts: list[Host]
    proxies: list[Container]

    def shut_down(self, *, is_orderly):
        for host in self.hosts:
            shut_down(host, is_orderly=is_orderly)

    def wait_for_database(self, host):
        for proxy in self.proxies:
            wait_for(proxy, "db.shop", host)


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    engines = {name: docker_on(1) for name in ("n1", "n2", "n3")}
    with hosts_with_engines(tmp_path_factory.mktemp("lone"), engines) as hosts:
        n1, n2, n3 = hosts
        projects.set_up(n1, nodes=[n2, n3])
        for host in hosts:
            up(host, "web.shop", replicated="true")
        up(n1, "cache.shop")
        up(n1, "db.shop")
        up(n3, "db.shop", priority="1")
        shop = Shop(hosts, [up(host, "proxy.shop", replicated="true") for host in hosts])
        shop.wait_for_database(n1)
        for host in hosts:
            eventually(lambda: has_saved_the_addresses(host), TIMEOUT_S, "the saved addresses")  # noqa: B023
        yield shop


def has_saved_the_addresses(host):
    saved = json.loads(host.run("cat /var/lib/discovery/overlay/services.json"))
    return len(saved["by_address"]) == 4


def first_finding(host, command):
    return json.loads(host.machine.shell(f"discovery {command} --json").stdout)["findings"][0]


@pytest.mark.parametrize("is_orderly", [True, False], ids=["orderly", "power loss"])
def test_first_host_serves_its_replicas_at_once_and_its_database_after_one_command(shop, is_orderly):
    n1, n2, n3 = shop.hosts
    proxy = shop.proxies[0]
    [address] = proxy.execute("sh", "-c", "nslookup -type=a web.shop | grep '^Address: 10'").split()[1:]
    shop.shut_down(is_orderly=is_orderly)

    boot(n1)

    wait_for(proxy, address, n1)  # a proxy resolves the name only once
    assert {call(proxy, "web.shop") for _ in range(CALLS)} == {"n1"}
    wait_for(proxy, "cache.shop", n1)
    assert call(proxy, "db") == FAILED
    assert call(proxy, "db.shop") == FAILED
    assert "service promote db.shop --local" in first_finding(n1, "status")["remedy"]
    assert "service promote db.shop --local" in first_finding(n1, "explain db.shop")["remedy"]
    assert "--yes" in n1.machine.shell("discovery service promote db.shop --local").stderr

    n1.run("discovery service promote db.shop --local --yes")

    assert call(proxy, "db") == "n1"
    wait_for(proxy, "db.shop", n1)
    for host in (n2, n3):
        boot(host)
    shop.wait_for_database(n1)
    eventually(lambda: call(proxy, "web.shop") == "n3", TIMEOUT_S, "the other replicas")
    assert "has a leader" in n1.machine.shell("discovery service promote db.shop --local --yes").stderr


def test_neither_copy_gets_calls_if_the_cluster_names_another_host(shop):
    n1, n2, n3 = shop.hosts
    beside_primary, _, beside_standby = shop.proxies
    shop.shut_down(is_orderly=False)
    boot(n3)
    assert "--local" in eventually(lambda: n3.machine.shell("discovery service promote db.shop --host n3").stderr)
    eventually(lambda: "promote db.shop --local" in first_finding(n3, "status")["remedy"], TIMEOUT_S, "the advice")

    n3.run("discovery service promote db.shop --local --yes")

    wait_for(beside_standby, "db.shop", n3)
    throughout(lambda: call(beside_standby, "db.shop") == "n3", 20, "calls, also after DNS has stopped balancing")

    for host in (n2, n1):
        boot(host)
    eventually(lambda: "n1|n3" in n2.run("discovery project list"), TIMEOUT_S, "the dispute")
    wait_for(beside_primary, "cache.shop", n1)
    assert {call(proxy, name) for proxy in (beside_primary, beside_standby) for name in ("db", "db.shop")} == {FAILED}
    assert "compare the data" in n2.machine.shell("discovery status").stdout

    n2.run("discovery service promote db.shop --host n3")

    shop.wait_for_database(n3)
    assert call(beside_primary, "db") != "n1"  # the kernel forwards it, or refuses it until it can


def test_host_that_has_missed_a_second_copy_does_not_serve_its_own_after_a_boot(shop):
    n1, n2, _ = shop.hosts
    up(n1, "queue.shop")
    worker = up(n1, "worker.shop", projects.steady_calls("queue"))
    wait_for(shop.proxies[1], "queue.shop", n1)
    shut_down(n1, is_orderly=False)
    up(n2, "queue.shop")
    eventually(lambda: n2.run("discovery service promote queue.shop --host n2 --force"), TIMEOUT_S, "the promotion")
    booted_s = float(n2.run("cat /proc/uptime").split()[0])

    boot(n1)

    wait_for(worker, "queue.shop", n2)
    assert {each.answer for each in projects.calls_of(worker) if each.started_s > booted_s} == {FAILED}
