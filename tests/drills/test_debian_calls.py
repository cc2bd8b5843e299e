"""Who calls whom: two nodes and an edge count the calls of their containers, and the commands show them."""

import json

import pytest

from harness.cluster.container_site import TIMEOUT_S
from harness.cluster.debian_hosts import DOCKER_28, ENGINES
from harness.containers.platform import packaged_hosts, run_setup, set_up_container_network
from harness.containers.projects import PORT, REFUSED, REPLICAS, cluster_addresses, project, stand_in
from harness.containers.workloads import call
from harness.waiting import eventually, throughout

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

LAYERS = {"n1": [DOCKER_28], "n2": [ENGINES], "worker": [DOCKER_28]}
REPORT_S = 8


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    with packaged_hosts(tmp_path_factory.mktemp("calls"), LAYERS) as (n1, n2, worker):
        join_node, join_edge = set_up_container_network(n1)
        run_setup(n2, join_node)
        run_setup(worker, join_edge)
        eventually(lambda: n1.output("discovery status"), TIMEOUT_S, "a healthy cluster")
        yield n1, n2, worker


def listing(host):
    return json.loads(host.output("discovery calls db.shop --json"))


def counts(host):
    """Return the connections, the refusals and the hosts of each caller of the database."""
    found = {}
    for row in listing(host)["calls"]:
        caller = row["caller"]
        name = f"{caller['service']}.{caller['namespace']}" if caller["service"] else caller["kind"]
        found[name, row["port"]] = row["connections"], row["reasons"], row["hosts"]
    return found


def wait_for_counts(host, expected):
    def is_exact():
        if (found := counts(host)) != expected:
            raise OSError(found)
        return True

    eventually(is_exact, TIMEOUT_S, f"the counts {expected}")


def wait_until_listening(host, service):
    def is_listening():
        listed = json.loads(host.output(f"discovery instances {service} --json"))["instances"]
        return listed and all(each["meta"].get("container.listening") == f"{PORT}/tcp" for each in listed)

    eventually(is_listening, TIMEOUT_S, service)
    throughout(is_listening, REPORT_S, service)  # no call may test whether the other hosts know it


def test_counts_are_exact_and_survive_until_a_boot(hosts):
    n1, n2, worker = hosts
    port = f"{PORT}/tcp"
    with (
        project("shop", {"db": stand_in(), "web": stand_in(labels=REPLICAS), "job": stand_in()}) as shop,
        project("blog", {"web": stand_in(labels=REPLICAS)}) as blog,
    ):

        def deploy(version):
            shop.up(n1, "db", version=version)
            for host in hosts:
                shop.up(host, "web", version=version)
            for host in (n1, worker):
                blog.up(host, "web", version=version)
            wait_until_listening(n1, "db.shop")

        def make_calls(version):
            for host, count in ((n1, 200), (n2, 300), (worker, 500)):
                assert shop.container(host, "web").call("db.shop", count=count) == {f"db.shop@n1{version}": count}
            for host, count in ((n1, 30), (worker, 70)):
                assert blog.container(host, "web").call("db.shop", count=count) == {REFUSED: count}

        def expected(rounds):
            return {
                ("web.shop", port): (1000 * rounds, {}, ["n1", "n2", "worker"]),
                ("web.blog", port): (100 * rounds, {"private": 100 * rounds}, ["n1", "worker"]),
            }

        deploy("")
        make_calls("")
        for host in hosts:
            wait_for_counts(host, expected(1))
        print(n1.output("discovery calls 2>&1; discovery status 2>&1"))
        assert "discovery overlay open db.shop --to blog" in n2.output("discovery status")
        assert "shop/web" in n1.output("discovery drain db.shop --all --dry-run 2>&1")

        # A new network makes each host replace its rules.
        blog.down()
        deploy("-2")
        n2.output("systemctl restart discovery-overlay")
        n1.output("discovery upgrade")
        wait_for_counts(n2, expected(1))
        make_calls("-2")
        wait_for_counts(n2, expected(2))

        [address] = cluster_addresses(n1, "db", "shop")
        shop.compose(worker, f"run --rm --no-deps --no-TTY job identity http db {PORT} 7 0")
        assert shop.container(n2, "web").call(address, port=9, count=3) == {REFUSED: 3}
        assert call(n2, None, address, port=PORT, count=2) == {REFUSED: 2}
        others = {
            ("job.shop", port): (7, {}, ["worker"]),
            ("web.shop", "9/tcp"): (3, {"closed": 3}, ["n2"]),
            ("host", port): (2, {"private": 2}, ["n2"]),
        }
        wait_for_counts(n1, expected(2) | others)

        n1.output("discovery overlay open db.shop --to blog")
        eventually(lambda: "--to blog" not in n1.output("discovery status"), TIMEOUT_S, "the end of the advice")

        worker.output("systemctl stop discovery-overlay")
        eventually(lambda: listing(n1)["silent_hosts"] == ["worker"], TIMEOUT_S, "the silent host")
        worker.reboot()
        eventually(lambda: listing(n1)["silent_hosts"] == [], TIMEOUT_S, "the host's return")
        assert counts(n1)["web.shop", port] == (1000, {}, ["n1", "n2"])
