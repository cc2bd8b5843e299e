"""Real Traefik and Prometheus follow the containers of three Docker hosts, with the files of the Compose guide.

They run on the edge. The servers expose no port.
"""

import base64
import gzip
import hashlib
import io
import json
import re
import subprocess
import tarfile

import pytest
import yaml

from discovery.base.feature_levels import LEVEL
from discovery.cluster.feed.edge_frames import LEVEL_HEADER
from harness.cluster.container_site import TIMEOUT_S
from harness.cluster.debian_hosts import BUSYBOX, DOCKER_28, code_blocks
from harness.cluster.requirements import require_client, require_tool
from harness.containers.platform import packaged_hosts, run_setup, set_up_container_network
from harness.containers.projects import REPLICAS, cluster_addresses, project
from harness.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

SECTION = ("guides/compose.md", "Share Traefik and Prometheus")
HASH = base64.b64encode(hashlib.sha1(b"secret", usedforsecurity=False).digest()).decode()
SERVE = (
    "mkdir -p /www; echo $$IDENTITY >/www/index.html; echo 'served 1' >/www/metrics; touch /healthy;"
    "exec httpd -f -p 8080 -h /www"
)
CATALOG = "/v1/traefik/proxy/v1/catalog/services"
NO_ROUTE = "404 page not found"


def import_program(host, image, program):
    """Give a host a stand-in for a program's image."""
    libraries = subprocess.check_output(["ldd", program, "/bin/sh"], text=True)  # it omits the loader of Traefik
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w", dereference=True) as tar:
        tar.add(program, "program")
        for library in set(re.findall(r"(/\S+) \(", libraries)):
            tar.add(library)
    host.pipe(f"""docker import --change 'ENTRYPOINT ["/program"]' --change 'CMD []' - {image}""", archive.getvalue())


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    """Two nodes, and an edge that runs the project ``proxy``."""
    [commands] = code_blocks(*SECTION)
    compose, prometheus, _ = code_blocks(*SECTION, "yaml")
    services = yaml.safe_load(compose)["services"]
    programs = {"traefik": require_client("traefik"), "prometheus": require_tool("prometheus", "prometheus")}
    layers = {name: [DOCKER_28] for name in ("n1", "n2", "worker")}
    with packaged_hosts(tmp_path_factory.mktemp("proxy"), layers) as (n1, n2, worker):
        join_node, join_edge = set_up_container_network(n1)
        run_setup(n2, join_node)
        run_setup(worker, join_edge)
        for host in (n1, n2, worker):
            host.import_busybox()
        for name, program in programs.items():
            import_program(worker, services[name]["image"], program)
        n1.output(f"cd /root\n{commands}")
        for name in programs:
            worker.write(f"/root/proxy/{name}.token", n1.output(f"cat /root/{name}.token"))
        worker.write("/root/proxy/compose.yaml", compose)
        worker.write("/root/proxy/prometheus.yml", prometheus)
        worker.output("cd /root/proxy; docker compose up -d")
        yield n1, n2, worker
        print(worker.output("cd /root/proxy; docker compose logs --tail 5"))


def server(labels):
    healthcheck = {"test": "test -e /healthy", "interval": "1s", "retries": 1}
    command = ["sh", "-c", SERVE]
    return {"image": BUSYBOX, "command": command, "init": True, "healthcheck": healthcheck, "labels": labels}


def routed(name, **options):
    """Return the labels of a container whose router and service are called ``web``."""
    router = {f"traefik.http.routers.web.{key}": value for key, value in {"rule": f"Host(`{name}`)", **options}.items()}
    return {"traefik.enable": "true", "traefik.http.services.web.loadbalancer.server.port": "8080", **router}


def responses(worker, name, options=""):
    curl = f"curl -s -m 3 {options} -H 'Host: {name}' http://127.0.0.1/ || :"
    return set(worker.output(f"for _ in $(seq 8); do {curl}; done").splitlines())


def wait_for(observe, expected):
    def is_seen():
        if (found := observe()) != expected:
            raise OSError(found)
        return True

    eventually(is_seen, TIMEOUT_S, str(expected))


def wait_for_route(worker, name, *expected, options=""):
    wait_for(lambda: responses(worker, name, options), set(expected))


def wait_for_targets(worker, addresses):
    def targets():
        listing = json.loads(worker.output("curl -sf http://127.0.0.1:9090/api/v1/targets"))["data"]["activeTargets"]
        return {(each["labels"]["service"], each["labels"]["instance"], each["health"]) for each in listing}

    wait_for(targets, {("web", f"{address}:8080", "up") for address in addresses})


def test_traefik_and_prometheus_follow_a_replica_to_another_host(hosts):
    n1, n2, worker = hosts
    labels = yaml.safe_load(code_blocks(*SECTION, "yaml")[2])["labels"]
    with project("shop", {"web": server(labels | REPLICAS)}) as shop:
        shop.up(n1)
        wait_for_route(worker, "shop.example.com", "web.shop@n1")
        [first] = cluster_addresses(n1, "web", "shop")
        wait_for_targets(worker, [first])

        shop.up(n2)
        wait_for_route(worker, "shop.example.com", "web.shop@n1", "web.shop@n2")
        [second] = set(cluster_addresses(n1, "web", "shop")) - {first}
        wait_for_targets(worker, [first, second])

        shop.container(n2, "web").output("rm /healthy")
        wait_for_route(worker, "shop.example.com", "web.shop@n1")
        shop.container(n2, "web").output("touch /healthy")
        wait_for_route(worker, "shop.example.com", "web.shop@n1", "web.shop@n2")

        shop.compose(n1, "rm --stop --force web")
        wait_for_route(worker, "shop.example.com", "web.shop@n2")
        wait_for_targets(worker, [second])


def test_projects_with_the_same_names_and_broken_labels_keep_their_own_routes(hosts):
    n1, n2, worker = hosts
    broken = {
        "typo": server(routed("typo") | {"traefik.http.routers.web.rul": "x"}),
        "long": server(routed("long") | {"traefik.http.routers.other.rule": "x" * 40_000}),
        "off": server(routed("off") | {"traefik.enable": "false"}),
    }
    with (
        project("blog", {"web": server(routed("blog"))}, replicate=False) as blog,
        project("wiki", {"web": server(routed("wiki"))}, share=False) as wiki,
        project("broken", broken) as others,
    ):
        others.up(worker)
        blog.up(n1)
        wiki.up(worker)
        wait_for_route(worker, "blog", "web.blog@n1")
        wait_for_route(worker, "wiki", "web.wiki@worker")

        blog.up(n2)  # an inactive copy
        wiki.up(n2)  # apart
        wait_for(lambda: len(cluster_addresses(n1, "web", "blog")), 2)
        advice = "does not offer the container broken-long-1 to Traefik"
        eventually(lambda: advice in " ".join(n1.shell("discovery status").stdout.split()), TIMEOUT_S, advice)
        worker.output("sleep 6")  # each host has repeated its labels
        assert responses(worker, "blog") == {"web.blog@n1"}
        assert responses(worker, "wiki") == {"web.wiki@worker"}
        for name in broken:
            assert responses(worker, name) == {NO_ROUTE}

        n1.output("discovery service promote web.blog --host n2")
        wait_for_route(worker, "blog", "web.blog@n2")


def test_routes_outlast_a_restart_of_each_daemon(hosts):
    n1, n2, worker = hosts
    with project("news", {"web": server(routed("news"))}) as news:
        news.up(n2)
        wait_for_route(worker, "news", "web.news@n2")
        curl = "curl -s -m 3 -H 'Host: news' http://127.0.0.1/"
        worker.output(f'systemd-run --unit caller sh -c "while sleep 0.2; do {curl}; done >/tmp/responses"')
        for host in hosts:
            host.restart("discovery")
            eventually(lambda: n1.output("discovery status"), TIMEOUT_S, "a healthy cluster")
        worker.output("sleep 20; systemctl stop caller")
        assert set(worker.output("cat /tmp/responses").splitlines()) == {"web.news@n2"}


def test_project_uses_a_middleware_of_the_proxy_and_has_no_route_without_it(hosts):
    n1, _, worker = hosts
    with project("docs", {"web": server(routed("docs", middlewares="shared:proxy"))}) as docs:
        docs.up(n1)
        cluster_addresses(n1, "web", "docs")
        worker.output("sleep 6")
        assert responses(worker, "docs") == {NO_ROUTE}

        labels = {"traefik.enable": "true", "traefik.http.middlewares.shared.replacepath.path": "/metrics"}
        worker.write("/root/proxy/compose.override.yaml", json.dumps({"services": {"traefik": {"labels": labels}}}))
        worker.output("cd /root/proxy; docker compose up -d")
        wait_for_route(worker, "docs", "served 1")


def test_password_hash_reaches_only_traefik(hosts):
    n1, _, worker = hosts
    users = {"traefik.http.middlewares.auth.basicauth.users": f"ann:{{SHA}}{HASH}"}
    with project("admin", {"web": server(routed("admin", middlewares="auth@docker") | users)}) as admin:
        admin.up(worker)
        wait_for_route(worker, "admin", "web.admin@worker", options="-u ann:secret")
        assert responses(worker, "admin") == {"401 Unauthorized"}

        def read(host, path, token):
            scheme = "http" if host is worker else "https"
            header = f"-H 'Authorization: Bearer {token.strip()}'" if token else ""
            header += f" -H '{LEVEL_HEADER}: {LEVEL}'"
            curl = f"curl -s -m 3 --cacert /etc/discovery/ca.pem {header} '{scheme}://localhost:8500{path}' || :"
            return host.pipe(curl)

        for_traefik, for_reader = (n1.output(f"cat /root/{name}.token") for name in ("traefik", "prometheus"))
        for host in hosts:
            assert HASH.encode() in read(host, CATALOG, for_traefik)
            own = host.output("cat $(find /var/lib/discovery -name operator-token)") if host is worker else ""
            for token in ("", for_reader, own):
                assert HASH.encode() not in read(host, CATALOG, token)

        operator = n1.output("discovery tokens create auditor --allow operate")
        for path in ("instances", "events", "audit", "sd/prometheus", "feed", "snapshot"):
            body = read(n1, f"/api/v1/{path}", operator)
            body = gzip.decompress(body) if path == "feed" else body
            assert b"admin" in body, path
            assert HASH.encode() not in body
        for host in hosts:
            assert HASH not in host.log()
            assert not host.output(f"grep -rlF '{HASH}' /var/lib/discovery* /run/discovery* /etc/discovery || :")
