"""Compose projects that span three Docker hosts with the container network, and stay private."""

import contextlib
import re

import pytest

from harness.cluster.container_site import TIMEOUT_S
from harness.cluster.debian_hosts import DOCKER_28, ENGINES, OUTSIDE_ADDRESS, OUTSIDE_NAME, code_blocks
from harness.containers.platform import packaged_hosts, run_setup, set_up_container_network
from harness.containers.projects import (
    CALLS,
    PORT,
    REFUSED,
    answers,
    cluster_addresses,
    plain_container,
    project,
    stand_in,
)
from harness.containers.workloads import (
    APP,
    GLIBC,
    MUSL,
    NGINX,
    NO_ADDRESS,
    POSTGRES,
    REDIS,
    call,
    import_images,
    steady_calls,
)
from harness.waiting import eventually, throughout

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

LAYERS = {"n1": [DOCKER_28], "n2": [ENGINES], "n3": [DOCKER_28]}
CALLERS = {"musl": stand_in(image=MUSL), "glibc": stand_in(image=GLIBC)}
LABELED_PORT, PUBLISHED_PORT, LOOPBACK_PORT, EXPOSED_PORT = 8001, 8002, 8003, 8004
FIRST_CALLS = 3
STOPPED_S = 20  # longer than a lease

# Compose turns `$$` into `$`.
PAGE = """#!/bin/sh
db=$$(psql -h db -U postgres -Atc 'show cluster_name') || exit
cache=$$(redis-cli -h cache config get syslog-ident | tail -n 1)
printf 'Content-Type: text/plain\\r\\n\\r\\n%s\\n' "$$IDENTITY $$db $$cache"
"""
WEB = f"mkdir -p /www/cgi-bin; install /page /www/cgi-bin/index.cgi; exec httpd -f -p {PORT} -h /www"
WORKER = """
while sleep 0.5; do
    job=$$(redis-cli -h cache rpop jobs)
    [ -z "$$job" ] || psql -h db -U postgres -c "insert into done values ('$$job', '$$IDENTITY')"
done
"""
STORE = {
    "proxy": {
        "image": NGINX,
        "ports": ["8080:80"],
        "configs": [{"source": "site", "target": "/etc/nginx/conf.d/default.conf"}],
        "depends_on": ["web"],
    },
    "web": {"image": APP, "command": ["sh", "-c", WEB], "configs": ["page"], "depends_on": ["db", "cache"]},
    "worker": {"image": APP, "command": ["sh", "-c", WORKER], "depends_on": ["db", "cache"]},
    "db": {"image": POSTGRES, "volumes": ["data:/data"]},
    "cache": {
        "image": REDIS,
        "command": ["sh", "-c", "exec redis-server --protected-mode no --syslog-ident $$IDENTITY"],
    },
}
STORE_FILES = {
    "site": {"content": f"server {{ location / {{ proxy_pass http://web:{PORT}; }} }}"},
    "page": {"content": PAGE},
}


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    """Two nodes and an edge, with Docker 28 and 26."""
    with packaged_hosts(tmp_path_factory.mktemp("projects"), LAYERS) as (n1, n2, n3):
        for host in (n1, n2, n3):
            import_images(host, [NGINX, REDIS, POSTGRES, APP])
            # By default, systemd-resolved would hide a bare name that the daemon has forwarded.
            host.write("/etc/systemd/resolved.conf.d/bare.conf", "[Resolve]\nResolveUnicastSingleLabel=yes\n")
            host.output("systemctl restart systemd-resolved")
        join_node, join_edge = set_up_container_network(n1)
        run_setup(n2, join_node)
        run_setup(n3, join_edge)
        eventually(lambda: n1.output("discovery status"), TIMEOUT_S, "a healthy cluster")
        yield n1, n2, n3


def wait_until(attempt, expected, what):
    """Wait for a result, and show the last one after a timeout."""

    def is_expected():
        if (result := attempt()) != expected:
            raise OSError(f"got {result}, not {expected}")
        return True

    eventually(is_expected, TIMEOUT_S, what)


def test_project_serves_requests_and_survives_a_redeployment_of_each_service(hosts):
    n1, n2, n3 = hosts
    layout = [("db", n1), ("cache", n2), ("web", n2), ("web", n3), ("worker", n3), ("proxy", n1)]
    identities = {(service, host): f"{service}.store@{host.name}" for service, host in layout}

    def wait_for_pages():
        backends = f"{identities['db', n1]} {identities['cache', n2]}"
        pages = {f"{identities['web', host]} {backends}" for host in (n2, n3)}
        wait_until(lambda: set(call(n3, None, n1.address, port=8080, count=CALLS)), pages, "the pages of both replicas")

    def finish_job(job):
        web = store.container(n2, "web")
        web.output(f"redis-cli -h cache lpush jobs {job}")
        query = f"psql -h db -U postgres -Atc \"select worker from done where job = '{job}'\""
        wait_until(lambda: web.output(query), identities["worker", n3], f"the job {job}")

    services = {name: {**service, "init": True} for name, service in STORE.items()}
    with project("store", services, configs=STORE_FILES, volumes={"data": {}}) as store:
        for service, host in layout:
            store.up(host, service)
        assert not re.search("discovery|expose", n1.output("cat /srv/store/compose.yaml"))

        wait_for_pages()
        store.container(n2, "web").output("psql -h db -U postgres -c 'create table done (job text, worker text)'")
        finish_job("first")
        for host in hosts:
            assert not re.search("(?m)^(problem|advice) .*(store|worker|container)", host.output("discovery status"))

        # nginx comes last, so it keeps the address from its start throughout.
        for service, host in layout:
            store.up(host, service, version="/2")
            identities[service, host] += "/2"
            wait_for_pages()
            finish_job(f"after-{service}-{host.name}")


@pytest.fixture(scope="module")
def blog(hosts):
    """A project whose `api` runs on n1, and whose callers run on the other hosts."""
    n1, n2, n3 = hosts
    api = stand_in(container_name="blog_backend", networks={"default": {"aliases": ["rest", "api.blog.test"]}})
    first = {name: {**caller, "command": f"identity http api {PORT} 1 0"} for name, caller in CALLERS.items()}
    services = {"api": api, "db": stand_in(), **CALLERS, **{f"first-{name}": job for name, job in first.items()}}
    with project("blog", services) as blog:
        blog.up(n1, "api")
        for host in (n2, n3):
            blog.up(host, *CALLERS)
            blog.container(host, "musl").wait_for("api", "api.blog@n1")
        yield blog


@pytest.mark.parametrize("library", CALLERS)
@pytest.mark.parametrize("name", ["api", "API", "rest", "api.blog.test", "blog_backend", "api.blog"])
def test_name_of_a_project_works_on_other_hosts(hosts, blog, library, name):
    for host in hosts[1:]:
        caller = blog.container(host, library)
        assert caller.call(name, count=CALLS) == {"api.blog@n1": CALLS}
        assert caller.call(name, protocol="udp", count=CALLS) == {"api.blog@n1": CALLS}


@pytest.mark.parametrize("library", CALLERS)
@pytest.mark.parametrize("command", ["run --rm --no-deps --no-TTY", "up --no-deps --no-log-prefix --force-recreate"])
def test_call_that_is_the_first_action_of_a_container_succeeds(hosts, blog, library, command):
    for host in hosts[1:]:
        for _ in range(FIRST_CALLS):
            assert "api.blog@n1" in blog.compose(host, f"{command} first-{library}")


@pytest.mark.parametrize("library", CALLERS)
def test_first_action_of_a_project_on_a_host_succeeds(hosts, library):
    n1, n2, n3 = hosts
    job = {**CALLERS[library], "command": f"identity http db {PORT} 1 0"}
    name = f"new-{library}"
    with project(name, {"db": stand_in(), "migrate": job}) as new:
        new.up(n1, "db")
        cluster_addresses(n1, "db", name)

        for host in (n2, n3):
            assert new.compose(host, "run --rm --no-deps --no-TTY migrate") == f"db.{name}@n1\n"


@pytest.mark.parametrize("library", CALLERS)
def test_bare_name_reaches_neither_a_stranger_nor_the_upstream_resolver(hosts, blog, library):
    n1, n2, n3 = hosts
    callers = [blog.container(host, library) for host in (n2, n3)]
    with plain_container(n2, "stranger", service="db"):
        for caller in callers:
            caller.wait_for("db.default", "stranger")
        known_queries = len(n1.upstream_queries())
        blog.compose(n1, "rm --stop --force db")
        for caller in callers:
            assert answers(caller.call("db", count=CALLS)) == set()

        blog.up(n1, "db")
        for caller in callers:
            caller.wait_for("db", "db.blog@n1")

        blog.compose(n1, "stop db")
        for caller in callers:
            throughout(lambda: not answers(caller.call("db") + caller.call("db.blog")), STOPPED_S / 2, "no answer")  # noqa: B023

    for caller in callers:
        for name in ("api", "rest", "blog_backend", "api.blog", "api.blog.test"):
            caller.call(name)
    outside = f"{library}.{OUTSIDE_NAME}"
    callers[0].call(outside, protocol="lookup")
    queries = eventually(lambda: outside in (names := n1.upstream_queries()[known_queries:]) and names)
    assert [name for name in queries if re.match(r"(db|api|rest|blog_backend)\b", name)] == []
    assert callers[0].call(OUTSIDE_NAME, protocol="lookup") == {OUTSIDE_ADDRESS: 1}


def test_bare_name_of_another_project_has_no_address(hosts, blog):
    with project("wiki", CALLERS) as wiki:
        for host in hosts:
            wiki.up(host)
            for library in CALLERS:
                assert wiki.container(host, library).call("api") == {NO_ADDRESS: 1}
                assert wiki.container(host, library).call("blog_backend") == {NO_ADDRESS: 1}


def test_bare_name_stays_on_its_host_and_the_full_name_balances(hosts):
    n1, n2, n3 = hosts
    with project("farm", {"web": stand_in(), "caller": stand_in()}) as farm:
        farm.up(n1)
        farm.up(n2, "web")
        farm.up(n3, "caller")
        beside, apart = farm.container(n1, "caller"), farm.container(n3, "caller")

        apart.wait_for("web", "web.farm@n1", "web.farm@n2")
        beside.wait_for("web.farm", "web.farm@n1", "web.farm@n2")
        assert beside.call("web", count=CALLS) == {"web.farm@n1": CALLS}


def test_bare_name_follows_a_service_that_moves_away(hosts):
    n1, n2, _ = hosts
    with project("mover", {"web": stand_in(), "caller": stand_in()}) as mover:
        mover.up(n1)
        caller = mover.container(n1, "caller")
        caller.wait_for("web", "web.mover@n1")

        mover.up(n2, "web")
        mover.compose(n1, "rm --stop --force web")

        caller.wait_for("web", "web.mover@n2")


@pytest.fixture(scope="module")
def vault(hosts):
    """A project on n1 with every kind of port."""
    ports = (PORT, LABELED_PORT, PUBLISHED_PORT, LOOPBACK_PORT)
    api = stand_in(
        *ports,
        labels={"discovery.port": str(LABELED_PORT)},
        ports=[f"18002:{PUBLISHED_PORT}", f"127.0.0.1:18003:{LOOPBACK_PORT}"],
    )
    db = stand_in(PORT, EXPOSED_PORT, expose=[EXPOSED_PORT])
    services = {"api": api, "db": db, "metrics": stand_in(labels={"discovery.open_to": "prometheus"})}
    with project("vault", services) as vault:
        vault.up(hosts[0])
        yield vault


@pytest.fixture(scope="module")
def outsiders(hosts, vault):
    """Containers on each host, by their project. The key of those outside all projects is empty."""
    with contextlib.ExitStack() as stack:
        found = {"": [stack.enter_context(plain_container(host, "outsider")) for host in hosts]}
        for name in ("prometheus", "gateway"):
            other = stack.enter_context(project(name, {"caller": stand_in()}))
            for host in hosts:
                other.up(host)
            found[name] = [other.container(host, "caller") for host in hosts]
        for caller in (*found[""], *found["prometheus"], *found["gateway"]):
            caller.wait_for("api.vault", "api.vault@n1", port=LABELED_PORT)
        yield found


@pytest.mark.parametrize("caller_project", ["gateway", ""])
def test_outsider_reaches_only_labeled_and_published_ports(hosts, outsiders, caller_project):
    [address] = cluster_addresses(hosts[0], "api", "vault")
    for caller in outsiders[caller_project]:
        for target in ("api.vault", address):
            assert caller.call(target, LABELED_PORT) == {"api.vault@n1": 1}
            assert caller.call(target, PUBLISHED_PORT) == {"api.vault@n1": 1}
            assert caller.call(target, PORT) == {REFUSED: 1}
            assert caller.call(target, PORT, "udp") == {REFUSED: 1}
            assert caller.call(target, LOOPBACK_PORT) == {REFUSED: 1}
        assert caller.call("db.vault", EXPOSED_PORT) == {REFUSED: 1}


def test_label_opens_a_container_to_one_project(outsiders):
    for caller in outsiders["prometheus"]:
        caller.wait_for("metrics.vault", "metrics.vault@n1")
        assert caller.call("db.vault") == {REFUSED: 1}
    for caller in (*outsiders["gateway"], *outsiders[""]):
        assert caller.call("metrics.vault") == {REFUSED: 1}


def test_command_opens_a_service_to_one_project_until_it_is_closed(hosts, outsiders):
    hosts[0].output("discovery overlay open db.vault --to gateway")

    for caller in outsiders["gateway"]:
        caller.wait_for("db.vault", "db.vault@n1")
        assert caller.call("api.vault") == {REFUSED: 1}
    for caller in (*outsiders["prometheus"], *outsiders[""]):
        assert caller.call("db.vault") == {REFUSED: 1}

    hosts[0].output("discovery overlay close db.vault --to gateway")

    for caller in outsiders["gateway"]:
        wait_until(lambda: caller.call("db.vault"), {REFUSED: 1}, "the refusal")  # noqa: B023


@pytest.mark.parametrize("networks", [["back"], ["back", "side"], ["aside", "back"]], ids="+".join)
def test_samenet_admits_no_caller_from_another_network(hosts, networks):
    n1, n2, _ = hosts
    db = {
        "image": POSTGRES,
        "environment": {"TRUSTED": "samenet"},
        "labels": {"discovery.open_to": "*"},
        "networks": networks,
    }
    services = {"db": db, "near": {"image": APP, "networks": ["back"]}, "far": {"image": APP, "networks": ["front"]}}
    all_networks = {network: {} for network in ("front", *networks)}
    name = "-".join(["ledger", *networks])

    def log_in(caller, server):
        return caller.output(f"psql -h {server} -U postgres -Atc 'select inet_client_addr()' 2>&1 || true")

    with project(name, services, networks=all_networks) as ledger, project("audit", {"app": {"image": APP}}) as audit:
        ledger.up(n1)
        audit.up(n1)
        audit.up(n2)
        eventually(lambda: ledger.container(n1, "near").output("psql -h db -U postgres -c ''; echo in"), TIMEOUT_S)

        for caller in (ledger.container(n1, "far"), audit.container(n1, "app"), audit.container(n2, "app")):
            for server in (f"db.{name}", *cluster_addresses(n1, "db", name)):
                eventually(lambda: "psql: error" not in (text := log_in(caller, server)) or "FATAL" in text, TIMEOUT_S)  # noqa: B023
                assert "no pg_hba.conf entry" in log_in(caller, server)


def test_two_projects_with_one_name_keep_their_own_database(hosts):
    n1, _, n3 = hosts
    services = {"web": stand_in(), "db": stand_in(volumes=["data:/data"])}
    with project("twins", services, share=False, volumes={"data": {}}) as shop, contextlib.ExitStack() as stack:
        results = {}
        for host in (n1, n3):
            shop.up(host)
            for image in (MUSL, GLIBC):
                options = f"--network container:{shop.container(host, 'web').id}"
                calls = steady_calls(host, "db", options, port=PORT, image=image, pause_ms=20)
                results[host, image] = stack.enter_context(calls)

        for host in (n1, n3):
            web = shop.container(host, "web")
            shop.compose(host, "restart db")
            web.wait_for("db", f"db.twins@{host.name}")
            shop.compose(host, "up -d --no-deps --force-recreate db")
            web.wait_for("db", f"db.twins@{host.name}")
            shop.compose(host, "stop db")
            throughout(lambda: not answers(web.call("db")), STOPPED_S, "no answer")  # noqa: B023
            shop.compose(host, "start db")
            web.wait_for("db", f"db.twins@{host.name}")
        stack.close()

        for (host, _), counter in results.items():
            assert answers(counter) == {f"db.twins@{host.name}"}


def test_commands_of_the_guide_let_other_projects_in(hosts):
    n1, n2, _ = hosts
    [commands] = code_blocks("guides/compose.md", "Let another project in")
    with contextlib.ExitStack() as stack:
        shop = stack.enter_context(project("shop", {"web": stand_in(), "db": stand_in()}))
        shop.up(n1)
        callers = []
        for name in ("proxy", "monitoring"):
            other = stack.enter_context(project(name, {"guest": stand_in()}))
            other.up(n2)
            callers.append(other.container(n2, "guest"))
        proxy, monitoring = callers

        n1.output(commands)
        stack.callback(n1.output, commands.replace("overlay open", "overlay close"))

        proxy.wait_for("web.shop", "web.shop@n1")
        monitoring.wait_for("web.shop", "web.shop@n1")
        monitoring.wait_for("db.shop", "db.shop@n1")
        assert proxy.call("db.shop") == {REFUSED: 1}
