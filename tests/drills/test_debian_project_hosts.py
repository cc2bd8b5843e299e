"""A project spans hosts only when it is shared, and each service gets its calls on one host unless it has replicas."""

import functools
import json
import re

import pytest

from harness.cluster.container_site import LEASE_TTL_S, TIMEOUT_S
from harness.cluster.debian_hosts import DOCKER_28, ENGINES
from harness.containers import projects, workloads
from harness.containers.platform import packaged_hosts, run_setup, set_up_container_network
from harness.containers.projects import CALLS, PORT, REFUSED, REPLICAS, answers, cluster_addresses, stand_in
from harness.containers.workloads import APP, CALLERS, POSTGRES, call, import_images
from harness.waiting import eventually, throughout

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

LAYERS = {"n1": [DOCKER_28], "n2": [ENGINES], "n3": [DOCKER_28]}
REDEPLOYMENTS = 10
# Compose turns `$$` into `$`.
SQL = "create table if not exists rows (writer text); insert into rows values ('$$IDENTITY')"
INSERT = f'psql -h db -U postgres -c "{SQL}"'
SHOP = {
    "db": {
        "image": POSTGRES,
        "volumes": ["data:/data"],
        "environment": {"PRIMARY": "${PRIMARY:-}"},
        "labels": {"discovery.priority": "${PRIORITY:-0}"},
    },
    "web": {
        "image": APP,
        "command": ["sh", "-c", f"while sleep 0.02; do {INSERT}; done"],
        "environment": {"PGCONNECT_TIMEOUT": "2"},
        "labels": REPLICAS,
        "depends_on": ["db"],
    },
    "migrate": {"image": APP, "command": ["sh", "-c", INSERT], "depends_on": ["db"], "profiles": ["jobs"]},
}
SHOP = {name: {**service, "init": True, "restart": "always"} for name, service in SHOP.items()}
project = functools.partial(projects.project, replicate=False)


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    """Three nodes, with Docker 28 and 26."""
    with packaged_hosts(tmp_path_factory.mktemp("project-hosts"), LAYERS) as hosts:
        for host in hosts:
            import_images(host, [POSTGRES, APP])
        join_node, _ = set_up_container_network(hosts[0])
        for host in hosts[1:]:
            run_setup(host, join_node)
        wait_until_healthy(hosts[0])
        yield hosts


def wait_until_healthy(host):
    eventually(lambda: host.output("discovery status"), TIMEOUT_S, "a healthy cluster")


def finding(host, kind, text):
    """Wait for a finding of `discovery status`, and return the commands in its remedy."""

    def commands():
        findings = json.loads(host.shell("discovery status --json").stdout)["findings"]
        remedies = [each["remedy"] for each in findings if each["kind"] == kind and text in each["what"]]
        return re.findall("`(.*?)`", " ".join(remedies))

    return eventually(commands, TIMEOUT_S, f"a finding about {text}")


def query(shop, host, sql):
    """Ask the database on a host from within its own container."""
    return eventually(
        lambda: shop.container(host, "db").output(f'psql -h 127.0.0.1 -U postgres -Atc "{sql}"'), TIMEOUT_S
    )


def wait_for_writers(shop, database, writers):
    """Wait until the database on one host has got new rows from the `web` of these hosts."""
    query(shop, database, "truncate rows")
    expected = {f"web.{shop.name}@{host.name}" for host in writers}
    sql = "select distinct writer from rows where writer like 'web%'"
    eventually(lambda: set(query(shop, database, sql).split()) == expected, TIMEOUT_S, f"rows of {expected}")


def test_plain_up_and_run_on_the_wrong_host_put_no_row_into_a_second_database(hosts):
    n1, n2, n3 = hosts
    with project("shop", SHOP, volumes={"data": {}}) as shop:
        shop.compose(n1, "up -d")
        wait_for_writers(shop, n1, [n1])
        shop.up(n3, "web")

        shop.compose(n2, "up -d")
        query(shop, n2, "select 1")
        shop.compose(n2, "run --rm --no-TTY migrate")
        for host in (n1, n3):
            shop.compose(host, "run --rm --no-deps --no-TTY migrate")
        wait_for_writers(shop, n1, hosts)
        assert query(shop, n2, "select count(*) from pg_tables where tablename = 'rows'") == "0"
        assert "inactive copy" in n3.shell("discovery explain db --from web.shop").stdout

        # Not even while the active copy is down.
        shop.compose(n1, "stop db")
        for host in hosts:
            with pytest.raises(OSError, match="psql: error"):
                shop.container(host, "web").output("psql -h db.shop -U postgres -c 'create table rows (writer text)'")
        shop.compose(n1, "start db")
        assert query(shop, n2, "select count(*) from pg_tables where tablename = 'rows'") == "0"

        finding(n1, "problem", "inactive copy of db.shop")
        shop.compose(n2, "rm --stop --force db")  # as in the guide
        wait_for_writers(shop, n1, hosts)
        wait_until_healthy(n1)


def test_old_primary_gets_no_write_after_a_promotion_and_its_boot(hosts):
    n1, n2, n3 = hosts
    with project("bank", SHOP, volumes={"data": {}}) as bank:
        bank.compose(n1, "up -d")
        wait_for_writers(bank, n1, [n1])
        bank.up(n2, "web")
        bank.variables[n3] = "PRIMARY=db.bank PRIORITY=1"
        bank.up(n3, "db")
        assert query(bank, n3, "select pg_is_in_recovery()") == "t"
        wait_for_writers(bank, n1, [n1, n2])
        wait_until_healthy(n2)

        n1.network.unplug(n1.number)
        n1.crash()
        *_, promote = finding(n2, "problem", "standby of db.bank")
        assert "--force" in n2.shell(promote).stderr
        query(bank, n3, "select pg_promote()")
        n2.output(f"{promote} --force")
        wait_for_writers(bank, n3, [n2])

        # It boots without the cluster, and its `web` writes from the first moment.
        n1.network.isolate(n1.number)
        n1.boot()
        since_boot = "select count(*) from rows where pg_xact_commit_timestamp(xmin) > pg_postmaster_start_time()"
        bank.container(n1, "web")
        throughout(lambda: query(bank, n1, since_boot) == "0", 10, "no write to the old primary")
        n1.network.heal()
        finding(n2, "problem", "copy of db.bank")
        assert query(bank, n1, since_boot) == "0"

        bank.compose(n1, "rm --stop --force db")
        wait_for_writers(bank, n3, [n1, n2])


def test_promotion_resets_the_connections_to_the_old_host(hosts):
    n1, n2, n3 = hosts
    with project(
        "till", {"db": SHOP["db"], "client": {"image": APP, "labels": REPLICAS}}, volumes={"data": {}}
    ) as till:
        till.up(n1, "db")
        cluster_addresses(n1, "db", "till")
        till.up(n3, "db")
        query(till, n3, "select 1")
        session = "while sleep 0.1; do echo 'select 1;'; done | psql -h $0 -U postgres; touch /ended-$0"
        for host in (n1, n2):
            till.up(host, "client")
            client = till.container(host, "client")
            eventually(lambda: client.output("psql -h db.till -U postgres -c 'select 1'"), TIMEOUT_S)  # noqa: B023
            for name in ("db", "db.till"):
                host.output(f'docker exec -d {client.id} sh -c "{session.replace("$0", name)}"')
        count = "select count(*) from pg_stat_activity where client_addr != '127.0.0.1'"
        eventually(lambda: query(till, n1, count) == "4", TIMEOUT_S, "the sessions")

        n2.output("discovery service promote db.till --host n3")

        for host in (n1, n2):
            client = till.container(host, "client")
            eventually(lambda: client.output("ls /ended-db /ended-db.till"), 10, "the resets")  # noqa: B023
            assert client.output("psql -h db.till -U postgres -Atc 'show cluster_name'") == "db.till@n3"


def test_cut_off_host_serves_its_projects_after_a_reboot(hosts):
    n1, _, n3 = hosts
    services = {"db": stand_in(restart="always"), "caller": stand_in(restart="always")}
    with project("kiosk", services) as shared, project("notes", services, share=False) as own:
        for each in (shared, own):
            each.up(n3)
            each.container(n3, "caller").wait_for(f"db.{each.name}", f"db.{each.name}@n3")

        shared.up(n1, "db")
        finding(n1, "problem", "inactive copy of db.kiosk")
        for host in (n1, n3):
            n1.output(f"discovery service promote db.kiosk --host {host.name}")
        shared.compose(n1, "rm --stop --force db")
        wait_until_healthy(n3)

        n3.network.isolate(n3.number)
        try:
            n3.reboot()
            for each in (shared, own):
                for name in ("db", f"db.{each.name}"):
                    each.container(n3, "caller").wait_for(name, f"db.{each.name}@n3")
        finally:
            n3.network.heal()
        wait_until_healthy(n1)


@pytest.mark.parametrize("outage", ["power_off", "crash"])
def test_first_host_to_boot_serves_its_proxy_and_after_one_command_its_database(hosts, outage):
    n1, _, n3 = hosts
    services = {name: stand_in(restart="always", labels=REPLICAS) for name in ("proxy", "web")}
    services["db"] = stand_in(restart="always", labels=SHOP["db"]["labels"])
    with project("stall", services) as stall:
        for host in hosts:
            stall.up(host, "proxy", "web")
        stall.variables[n3] = "PRIORITY=1"
        for host in (n3, n1):
            stall.up(host, "db")
        stall.container(n1, "proxy").wait_for("web.stall", *(f"web.stall@{host.name}" for host in hosts))
        eventually(lambda: n1.output('grep -o \'"stall","db"\' /var/lib/discovery/overlay/services.json'), TIMEOUT_S)
        for host in hosts:
            getattr(host, outage)()

        try:
            n1.boot()
            proxy = stall.container(n1, "proxy")
            proxy.wait_for("web.stall", "web.stall@n1")
            assert not answers(proxy.call("db.stall"))

            [promote] = finding(n1, "problem", "does not serve db.stall")
            n1.output(f"{promote} --yes")

            for name in ("db", "db.stall"):
                proxy.wait_for(name, "db.stall@n1")
        finally:
            for host in hosts[1:]:
                host.boot()
        stall.container(n3, "proxy").wait_for("db.stall", "db.stall@n1")
    wait_until_healthy(n1)


@pytest.fixture
def outsiders(hosts):
    """Run `redis` and `billing` in the default namespace on the third host, and an unlabeled caller on the second."""
    _, n2, n3 = hosts
    for service in ("redis", "billing"):
        workloads.start(n3, f"default-{service}", f"--env PORTS={PORT} --expose {PORT}", service=service)
    workloads.start(n2, "outsider")
    eventually(lambda: call(n2, "outsider", "redis", port=PORT) == {"default-redis": 1}, TIMEOUT_S, "redis.default")
    yield
    n2.shell("docker rm --force outsider")
    n3.shell("docker stop --time 1 default-redis default-billing; docker rm default-redis default-billing")


def test_unrelated_projects_of_one_name_never_reach_each_other(hosts, outsiders):
    n1, n2, _ = hosts
    theirs = {"redis": stand_in(labels={"discovery.port": str(PORT)}), "caller": stand_in()}
    with project("app", theirs, share=False) as first, project("app", theirs, share=False) as second:

        def check_apart():
            for app, host in ((first, n1), (second, n2)):
                if host.output("docker ps -q --filter label=com.docker.compose.service=caller"):
                    for name in ("redis", "redis.app"):
                        assert answers(app.container(host, "caller").call(name)) <= {f"redis.app@{host.name}"}
            return True

        first.up(n1)
        first.container(n1, "caller").wait_for("redis.app", "redis.app@n1")
        second.up(n2, "caller")
        throughout(check_apart, 3, "no call to the other project")
        second.up(n2)
        second.container(n2, "caller").wait_for("redis", "redis.app@n2")
        check_apart()
        assert finding(n1, "advice", "the project app")[0] == "discovery project share app"
        assert "discovery project share app" in n2.shell("discovery explain redis.app").stdout

        first.compose(n1, "down --timeout 1")
        second.compose(n2, "down --timeout 1")
        second.up(n2)
        first.up(n1, "caller")
        throughout(check_apart, 3, "no call to the other project")
        first.up(n1)
        first.container(n1, "caller").wait_for("redis.app", "redis.app@n1")

        for host in (n2, n1):
            host.output("systemctl stop discovery")
            try:
                second.compose(n2, "down --timeout 1")
                second.up(n2, "caller")
                # A stand-in answers differently once the cluster has noticed the stop.
                throughout(check_apart, 2 * LEASE_TTL_S, "no call to the other project")
                assert call(n2, "outsider", "billing", port=PORT) == {"default-billing": 1}
                second.up(n2)
                check_apart()
            finally:
                host.output("systemctl start discovery")
            wait_until_healthy(host)
            check_apart()

        refusal = n1.shell("discovery project share app --yes")
        assert refusal.returncode == 1
        assert "--active" in refusal.stderr
        n1.output("discovery project share app --yes --active n1 --replicated caller")
        second.container(n2, "caller").wait_for("redis.app", "redis.app@n1")
        second.container(n2, "caller").wait_for("redis", "redis.app@n1")

        n1.output("discovery project release app --host n2 --yes")
        eventually(lambda: second.container(n2, "caller").call("redis.app") == {"redis.app@n2": 1}, TIMEOUT_S)
        eventually(lambda: not answers(first.container(n1, "caller").call("redis.app")), TIMEOUT_S)
        first.container(n1, "caller").wait_for("redis", "redis.app@n1")


def test_proxies_beside_a_replica_get_only_good_versions_of_their_service(hosts):
    n1, n2, _ = hosts
    import_images(n1, [CALLERS])
    files = {
        "site": {"content": f"server {{ location / {{ proxy_pass http://web.mall:{PORT}; }} }}"},
        "haproxy": {"content": f"listen front\n mode http\n bind :81\n server web web.mall:{PORT}\n"},
    }
    health = {"test": "case $$IDENTITY in *bad) exit 1; esac", "interval": "0.5s", "retries": 1}
    nginx = {"source": "site", "target": "/etc/nginx/conf.d/default.conf"}
    services = {
        "web": stand_in(labels=REPLICAS, healthcheck=health, init=True),
        "other": stand_in(init=True),
        "nginx": {"image": CALLERS, "command": ["nginx", "-g", "daemon off;"], "configs": [nginx]},
        "haproxy": {"image": CALLERS, "command": "haproxy -f /haproxy", "configs": ["haproxy"]},
        "to-nginx": stand_in(command="identity http nginx 80 0 20", init=True),
        "to-haproxy": stand_in(command="identity http haproxy 81 0 20", init=True),
    }
    with project("mall", services, configs=files) as mall:

        def wait_for(*identities):
            for proxy, port in (("nginx", 80), ("haproxy", 81)):
                caller = mall.container(n1, f"to-{proxy}")
                eventually(lambda: set(caller.call(proxy, port, count=CALLS)) == set(identities), TIMEOUT_S)  # noqa: B023

        for host in (n1, n2):
            mall.compose(host, "up --wait web")
        cluster_addresses(n1, "web", "mall")
        mall.up(n1, "nginx", "haproxy", "to-nginx", "to-haproxy")
        wait_for("web.mall@n1", "web.mall@n2")

        for number in range(REDEPLOYMENTS):
            # The two containers swap their addresses on the bridge.
            mall.compose(n1, "rm --stop --force web other")
            for service in sorted(("web", "other"), reverse=number % 2 == 1):
                mall.up(n1, service, version=f"/{number}")
            wait_for(f"web.mall@n1/{number}", "web.mall@n2")
        mall.up(n1, "web", version="/bad")
        eventually(lambda: n1.output("docker ps -q --filter health=unhealthy"), TIMEOUT_S, "the failed check")
        wait_for("web.mall@n2")
        mall.up(n1, "web")
        wait_for("web.mall@n1", "web.mall@n2")
        n1.output("discovery maintenance on --host n1")
        wait_for("web.mall@n2")
        n1.output("discovery maintenance off --host n1")
        wait_for("web.mall@n1", "web.mall@n2")

        for caller in ("to-nginx", "to-haproxy"):
            results = mall.compose(n1, f"logs --no-log-prefix {caller}").splitlines()
            print(f"{caller}: {len(results)} calls, {sum(not each.startswith('web.') for each in results)} failed")
            identities = {each for each in results if "@" in each}
            assert len(identities) == REDEPLOYMENTS + 2
            assert not [each for each in identities if not each.startswith("web.mall@") or "bad" in each]


def test_other_host_and_its_host_network_get_only_what_any_container_gets(hosts):
    n1, n2, _ = hosts
    db = stand_in(PORT, PORT + 1, expose=[PORT], labels={"discovery.port": str(PORT + 1)})
    with project("safe", {"db": db}, share=False) as safe:
        safe.up(n1)
        [address] = cluster_addresses(n1, "db", "safe")
        eventually(lambda: call(n2, None, address, port=PORT + 1) == {"db.safe@n1": 1}, TIMEOUT_S)

        assert call(n2, None, address, port=PORT) == {REFUSED: 1}
        guest = n2.shell(f"docker run --rm --network host {APP} identity http {address} {PORT} 1 0")
        assert guest.stdout.strip() == REFUSED
        assert call(n1, None, address, port=PORT) == {"db.safe@n1": 1}


def test_single_node_serves_its_projects_after_a_reboot(tmp_path):
    services = {"db": stand_in(restart="always"), "caller": stand_in(restart="always")}
    with packaged_hosts(tmp_path, {"n1": [DOCKER_28]}) as [host]:
        set_up_container_network(host)
        with project("kiosk", services) as shared, project("notes", services, share=False) as own:
            for is_rebooted in (False, True):
                for each in (shared, own):
                    if not is_rebooted:
                        each.up(host)
                    for name in ("db", f"db.{each.name}"):
                        each.container(host, "caller").wait_for(name, f"db.{each.name}@n1")
                if not is_rebooted:
                    host.reboot()
