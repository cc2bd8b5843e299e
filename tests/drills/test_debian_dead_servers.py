"""Dead servers, a stopped daemon, and Docker's names: a project on three hosts behaves as it does on one."""

import json
import time
from collections import Counter
from datetime import datetime

import pytest

from harness.cluster.container_site import TIMEOUT_S
from harness.cluster.debian_hosts import DOCKER_28, ENGINES
from harness.cluster.requirements import CLIENTS
from harness.containers.platform import packaged_hosts, run_setup, set_up_container_network
from harness.containers.projects import (
    CALLS,
    PORT,
    REFUSED,
    REPLICAS,
    cluster_addresses,
    plain_container,
    project,
    stand_in,
)
from harness.containers.workloads import ERROR, GLIBC, MUSL, steady_calls
from harness.waiting import eventually, throughout

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

LAYERS = {"n1": [DOCKER_28], "n2": [ENGINES], "n3": [DOCKER_28]}
FAILING_S_MAX = 2
WATCHED_S = 10
OUTAGE_S = 120
SERVE = f"identity serve $$IDENTITY {PORT}"
WRAPPED = {"image": MUSL, "command": ["sh", "-c", f"{SERVE}; sleep 9999"], "labels": REPLICAS, "init": True}


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    """Three nodes. The first one has got its engine's setting while it was alone."""
    with packaged_hosts(tmp_path_factory.mktemp("dead-servers"), LAYERS) as hosts:
        join_node, _ = set_up_container_network(hosts[0])
        for host in hosts[1:]:
            run_setup(host, join_node)
        eventually(lambda: hosts[0].output("discovery status"), TIMEOUT_S, "a healthy cluster")
        yield hosts


def instances(host, service):
    return json.loads(host.output(f"discovery instances {service} --json"))["instances"]


def timed_results(host, container):
    """Return the Unix time and the result of each call that a container has logged."""
    lines = host.output(f"docker logs --timestamps {container.id}").splitlines()
    return [(datetime.fromisoformat(at).timestamp(), result) for at, result in (line.split(" ", 1) for line in lines)]


@pytest.mark.parametrize("keys", [{"expose": [PORT]}, {}], ids=["exposed", "unexposed"])
def test_killed_server_fails_calls_for_at_most_two_seconds(hosts, keys):
    n1, n2, n3 = hosts
    client = {"image": GLIBC, "command": f"identity http api.shop {PORT} 0 10", "labels": REPLICAS}
    with project("shop", {"api": WRAPPED | keys, "client": client}) as shop:
        for host in (n1, n2):
            shop.up(host, "api")
        for host in hosts:
            shop.up(host, "client")
        callers = {host: shop.container(host, "client") for host in hosts}
        for caller in callers.values():
            caller.wait_for("api.shop", "api.shop@n1", "api.shop@n2")
        victim = shop.container(n2, "api")

        started_s = time.time()
        victim.output("killall identity; until pidof sleep; do :; done")
        throughout(lambda: victim.output("pidof sleep"), WATCHED_S, "the container without its server")

        for host, caller in callers.items():
            results = [(at_s, result) for at_s, result in timed_results(host, caller) if at_s > started_s]
            failed_s = [at_s for at_s, result in results if result.startswith(ERROR)]
            failing_s = max(failed_s, default=0) - min(failed_s, default=0)
            print(f"{host.name}: {len(failed_s)} of {len(results)} calls failed, within {failing_s:.2f} s")
            assert failing_s <= FAILING_S_MAX
            assert {result for _, result in results[-CALLS:]} == {"api.shop@n1"}

        n2.output(f"docker exec --detach {victim.id} identity serve again {PORT}")
        callers[n3].wait_for("api.shop", "api.shop@n1", "again")


def test_side_port_takes_no_replica_out_and_host_networking_gets_its_share(hosts):
    n1, n2, n3 = hosts
    on_host = project("side", {"api": WRAPPED | {"network_mode": "host"}})
    with project("side", {"api": WRAPPED, "client": stand_in()}) as side, on_host as third:
        for host in (n1, n2):
            side.up(host, "api")
        third.up(n3, "api")
        side.up(n1, "client")
        client, debugged = side.container(n1, "client"), side.container(n2, "api")
        everyone = [f"api.side@{host.name}" for host in hosts]
        client.wait_for("api.side", *everyone)

        n2.output(f"docker exec --detach {debugged.id} identity serve debugger 5005")
        debugged.wait_for("127.0.0.1", "debugger", port=5005)
        debugged.output("kill -STOP $(ps | awk '/serve [d]ebugger/ { print $1 }')")
        n2.output(f"docker exec --detach {debugged.id} sh -c 'sleep 60 | nc 127.0.0.1 5005'")
        throughout(lambda: set(client.call("api.side", count=3 * CALLS)) == set(everyone), 6)

        for host in (n1, n2):
            side.compose(host, "rm --stop --force api")
        assert set(client.call(cached_address(n1, "api.side"), count=CALLS)) == {"api.side@n3"}


def cached_address(host, service):
    return json.loads(host.output(f"discovery service show {service} --json"))["address"]


def test_project_calls_its_unhealthy_replicas_only_while_none_is_healthy(hosts):
    n1, n2, n3 = hosts
    check = {"test": "test -e /tmp/well", "interval": "1s", "retries": 1}
    labels = REPLICAS | {"discovery.port": str(PORT)}
    services = {"db": stand_in(healthcheck=check, labels=labels, hostname="db-${HOST}"), "client": stand_in()}
    with project("sick", services) as sick, plain_container(n3, "outsider") as outsider:
        for host in (n1, n2):
            sick.up(host, "db")
        sick.up(n3, "client")
        client = sick.container(n3, "client")
        client.wait_for("db", "db.sick@n1", "db.sick@n2")
        assert set(outsider.call("db.sick", count=CALLS)) == {REFUSED}

        sick.container(n1, "db").output("touch /tmp/well")
        eventually(lambda: set(client.call("db", count=CALLS)) == {"db.sick@n1"}, TIMEOUT_S, "the healthy replica")
        outsider.wait_for("db.sick", "db.sick@n1")
        client.wait_for("db-n2", "db.sick@n2")

        n1.output("discovery drain db.sick --all")
        eventually(
            lambda: all(each.startswith(ERROR) for each in client.call("db", count=CALLS)), TIMEOUT_S, "refusals"
        )


def test_containers_have_dockers_names_and_call_from_their_own_address(hosts):
    n1, n2, n3 = hosts
    shared = {"networks": {"default": {"aliases": ["app"]}}}
    services = {"blue": stand_in(**shared), "green": stand_in(**shared), "client": stand_in(image=GLIBC)}
    with project("names", services) as names:
        names.up(n1, "blue")
        names.up(n2, "green")
        names.up(n3, "client")
        client, blue = names.container(n3, "client"), names.container(n1, "blue")

        client.wait_for("app", "blue.names@n1", "green.names@n2")
        client.wait_for(blue.id, "blue.names@n1")
        assert "1 packets received" in client.output("ping -c1 -W2 blue")

        [own_address] = cluster_addresses(n3, "client", "names")

        def is_seen():
            client.call("blue")
            return f" {own_address}:" in blue.output("netstat -tn")  # closed connections stay listed for a minute

        eventually(is_seen, TIMEOUT_S, "the client's own address")
        assert "names-client-1.client.names.svc.cluster.local" in blue.output(f"nslookup {own_address}")
        blue.wait_for(own_address, "client.names@n3")


def test_pre_start_hook_calls_as_its_project(hosts):
    n1, _, n3 = hosts
    n3.pipe("install -m 755 /dev/stdin /usr/local/bin/compose", (CLIENTS / "bin/docker-compose").read_bytes())
    with project("hooks", {"db": stand_in()}) as hooks:
        hooks.up(n1, "db")
        cluster_addresses(n1, "db", "hooks")
        app = {"image": MUSL, "pre_start": [{"command": ["wget", "-qO-", f"http://db:{PORT}/"]}]}
        n3.write("/srv/app/compose.yaml", json.dumps({"name": "hooks", "services": {"app": app}}))
        try:
            n3.output("cd /srv/app; compose up -d")
            eventually(lambda: len(instances(n3, "app.hooks")) == 1, TIMEOUT_S, "the application alone")
        finally:
            n3.output("cd /srv/app; compose down --timeout 1")


def test_names_outlast_the_daemon_of_the_first_host(hosts):
    n1, n2, _ = hosts
    services = {"db": stand_in(), "web": stand_in()}
    services |= {image: {"image": image, "command": f"identity http db {PORT} 0 100"} for image in (MUSL, GLIBC)}
    with project("shop", services) as shop, plain_container(n2, "mail", service="mail"):
        shop.up(n2, "db")
        shop.up(n1, "web")
        web = shop.container(n1, "web")
        web.wait_for("db", "db.shop@n2")
        web.wait_for("mail.default", "mail")
        shop.up(n1, MUSL, GLIBC)

        with steady_calls(n1, "mail", port=PORT) as outside_the_projects:
            started_s = time.time()
            n1.output("systemctl stop discovery")
            try:
                throughout(lambda: set(web.call("db.shop")) == {"db.shop@n2"}, OUTAGE_S, "the calls")
                assert set(web.call("web.shop")) == {"web.shop@n1"}
                job = f"run --rm --no-deps --no-TTY {GLIBC} identity http db {PORT} 1 0"
                assert shop.compose(n1, job).strip() == "db.shop@n2"
            finally:
                n1.output("systemctl start discovery")
            eventually(lambda: n1.output("discovery status"), TIMEOUT_S, "a healthy cluster")
            n1.output("systemctl restart discovery")
            eventually(lambda: n1.output("discovery status"), TIMEOUT_S, "a healthy cluster")

        assert set(outside_the_projects) == {"mail"}
        for image in (MUSL, GLIBC):
            results = timed_results(n1, shop.container(n1, image))
            counts = Counter(result for at_s, result in results if at_s > started_s)
            print(f"{image}: {counts}")
            assert set(counts) == {"db.shop@n2"}
            assert counts.total() > OUTAGE_S
        assert "elements" not in n1.output("nft list map ip discovery_overlay stand_in")
