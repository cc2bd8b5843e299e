"""Real Traefik keeps each route's login, whichever containers stop, on a cluster from ``init`` and ``join``.

The test plays the container process of an edge: it registers the containers and reports their labels. A relay makes
Traefik's polls come from that edge, because a caller on loopback is on the node's host, which has no overlay.
"""

import base64
import hashlib
import http.server
import subprocess
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any

import pytest

from harness.cluster.cli import run_cli
from harness.cluster.nodes import HOST, free_port, request
from harness.cluster.releases import PREVIOUS, running_from, source_of
from harness.cluster.requirements import require_client
from harness.cluster.secured import SecuredCluster, secured_cluster
from harness.waiting import eventually

pytestmark = pytest.mark.system

WAIT_S = 60
ADDRESS = "127.0.6.1"  # of all containers
EDGE = "10.0.0.2"  # nothing calls it
BEHIND_RELAY = ("--http-trusted-proxies", HOST)
HASH = base64.b64encode(hashlib.sha1(b"secret", usedforsecurity=False).digest()).decode()


def serve(stack: ExitStack, respond: Callable[[str, str], tuple[int, bytes]]) -> int:
    """Start a server that passes the path and the token of each request to a function, and return its port."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            status, body = respond(self.path, self.headers.get("X-Consul-Token", ""))
            with suppress(ConnectionError):  # Traefik has been stopped
                self.send_response(status)
                for name in ("X-Consul-Index", "X-Consul-LastContact"):
                    self.send_header(name, "1")
                self.end_headers()
                self.wfile.write(body)

        def log_message(self, *_: object) -> None:
            """Keep the test's output clean."""

    server = stack.enter_context(http.server.HTTPServer((ADDRESS, free_port()), Handler))
    threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
    stack.callback(server.shutdown)
    return server.server_port


class Site:
    """The containers, each named ``SERVICE.PROJECT``, and the Traefik of the project ``proxy``."""

    def __init__(self, cluster: SecuredCluster, stack: ExitStack) -> None:
        self.node, self.stack, self.port = cluster.node, stack, free_port()
        self.offers: dict[str, dict[str, Any]] = {}
        network = {"addresses": [EDGE], "has_overlay": True, "tracks_containers": True}
        response = self.node.request("PUT", "agents/h1", {"address": EDGE, "network": network})
        assert response.status == 200, response.body

    def start_traefik(self) -> None:
        token = self.node.create_token("traefik", "read:*", "read:system/traefik")
        relay = f"http://{ADDRESS}:{serve(self.stack, self.relay)}"
        command = [
            require_client("traefik"),
            "--global.checkNewVersion=false",
            f"--entrypoints.web.address={HOST}:{self.port}",
            f"--providers.consulcatalog.endpoint.address={relay}/v1/traefik/proxy",
            "--providers.consulcatalog.refreshinterval=200ms",
            "--providers.providersThrottleDuration=50ms",
        ]
        process = self.stack.enter_context(subprocess.Popen(command, env={"CONSUL_HTTP_TOKEN": token}))
        self.stack.callback(process.kill)

    def start(self, name: str, labels: dict[str, str], ttl: int | None = None) -> None:
        port = serve(self.stack, lambda *_: (200, name.encode()))
        service, namespace = name.split(".")
        meta = {"id": "c", "traefik": "true", "cluster_address": ADDRESS, "project": name}
        meta = {f"container.{key}": value for key, value in meta.items()}
        response = self.node.register(service, "c", ADDRESS, namespace, ttl=ttl, meta=meta, host="h1")
        assert response.status == 201, response.body
        labels = {f"traefik.{key}": value for key, value in {"enable": "true", **labels}.items()}
        place = {"namespace": namespace, "service": service, "id": "c", "container": "c"}
        self.offers[name] = place | {"port": port, "labels": labels}
        self.report(name)

    def relay(self, path: str, token: str) -> tuple[int, bytes]:
        response = self.node.request("GET", path, token=token, headers={"X-Forwarded-For": EDGE})
        return response.status, response.body

    def report(self, name: str) -> None:
        assert self.node.request("POST", "traefik", {"containers": [self.offers[name]]}).status == 204

    def stop(self, name: str) -> None:
        del self.offers[name]
        assert self.node.request("DELETE", instance_path(name)).status in (200, 204)

    def get(self, host: str, user: str = "", path: str = "/") -> str | int:
        """Return the container that responds, or the status of Traefik's refusal."""
        headers = {"Host": host}
        if user:
            headers["Authorization"] = "Basic " + base64.b64encode(f"{user}:secret".encode()).decode()
        response = request(f"http://{HOST}:{self.port}", "GET", path, headers=headers)
        return response.body.decode() if response.status == 200 else response.status

    def wait_for(self, expected: str | int, host: str, user: str = "", path: str = "/") -> None:
        eventually(lambda: self.get(host, user, path) == expected, WAIT_S, f"{expected} for {user}@{host}{path}")

    def settle(self) -> None:
        """Wait until Traefik has applied a whole poll that began after this call."""
        for _ in range(2):
            marker = f"marker{free_port()}"
            self.start("web.marker", router(marker))
            self.wait_for("web.marker", marker)
            self.stop("web.marker")


def instance_path(name: str) -> str:
    service, namespace = name.split(".")
    return f"namespaces/{namespace}/services/{service}/instances/c"


def router(host: str, middlewares: str = "") -> dict[str, str]:
    labels = {"http.routers.web.rule": f"Host(`{host}`)"}
    return labels | ({"http.routers.web.middlewares": middlewares} if middlewares else {})


def login(user: str) -> dict[str, str]:
    return {"http.middlewares.auth.basicauth.users": f"{user}:{{SHA}}{HASH}"}


def wait_for_status(text: str) -> None:
    eventually(lambda: text in " ".join(run_cli("status", code=None).stdout.split()), WAIT_S, text)


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with secured_cluster(tmp_path_factory.mktemp("traefik"), options=BEHIND_RELAY) as cluster, ExitStack() as stack:
        site = Site(cluster, stack)
        site.start("traefik.proxy", login("staff"))
        site.start_traefik()
        yield site


def test_route_is_closed_while_its_login_is_stopped(site: Site) -> None:
    site.start("admin.pay", router("pay", "auth"))
    site.settle()
    assert site.get("pay", "staff") == 404
    wait_for_status("no container defines the middleware auth:pay")

    site.start("web.pay", login("finance"))
    site.wait_for("admin.pay", "pay", "finance")
    assert site.get("pay", "staff") == 401

    site.stop("web.pay")
    site.wait_for(404, "pay", "finance")
    assert site.get("pay", "staff") == 404
    site.stop("admin.pay")


def test_drain_of_the_proxy_closes_no_route(site: Site) -> None:
    site.start("web.blog", router("blog", "auth:proxy"))
    site.wait_for("web.blog", "blog", "staff")

    assert site.node.request("PUT", instance_path("traefik.proxy") + "/status", {"status": "draining"}).status == 200
    site.settle()
    assert site.get("blog", "staff") == "web.blog"
    assert site.get("blog") == 401


def test_login_of_a_third_project_outlasts_an_expired_lease(site: Site) -> None:
    site.start("web.wiki", router("wiki", "auth:sso@consulcatalog"))
    site.start("gate.sso", login("ann"), ttl=5)
    eventually(lambda: site.node.request("GET", instance_path("gate.sso")).status == 404, WAIT_S, "the expiry")
    site.settle()
    assert site.get("wiki", "ann") == "web.wiki"
    assert site.get("wiki") == 401
    assert site.get("middlewares-sso") == 404  # Traefik's default rule for the entry


def test_copy_of_a_project_gets_its_host_name_only_from_an_operator(site: Site) -> None:
    site.start("web.shop", router("shop.example.com"))
    site.wait_for("web.shop", "shop.example.com")
    site.start("web.copy", router("shop.example.com"))
    wait_for_status("leaves out Traefik's router web:copy, because shop.example.com belongs to shop")

    site.stop("web.shop")
    site.settle()
    assert site.get("shop.example.com") == 404
    assert site.get("web-copy") == 404  # Traefik's default rule for a container without a router
    assert ["shop.example.com", "-", "shop", "web.shop"] in map(
        str.split, run_cli("traefik", "list").stdout.split("\n")
    )

    assert "discovery traefik list" in run_cli("traefik", "move", "typo.example.com", "copy", code=1).stderr
    run_cli("traefik", "move", "shop.example.com", "copy", "--yes")
    site.wait_for("web.copy", "shop.example.com")
    assert "host name project" in run_cli("audit").stdout

    site.stop("web.copy")
    site.start("web.shop", router("shop.example.com"))
    site.settle()
    assert site.get("shop.example.com") == 404
    run_cli("traefik", "release", "shop.example.com", "--yes")
    site.wait_for("web.shop", "shop.example.com")


def test_owner_shares_its_host_name_by_paths(site: Site) -> None:
    site.start("web.site", router("site") | {"discovery.share-with": "news"})
    site.wait_for("web.site", "site")
    site.start("web.news", {"http.routers.web.rule": "Host(`site`) && PathPrefix(`/news`)"})
    site.start("web.uninvited", {"http.routers.web.rule": "Host(`site`) && PathPrefix(`/login`)"})
    site.settle()
    assert site.get("site", path="/news") == "web.news"
    assert site.get("site", path="/login") == "web.site"


def test_routers_of_the_previous_release_keep_working(tmp_path: Path) -> None:
    with closing(SecuredCluster(tmp_path)) as cluster, ExitStack() as stack:
        old = cluster.prefixes["n1"] = running_from(source_of(PREVIOUS))
        site, node = Site(cluster.start(), stack), cluster.node
        site.start("traefik.proxy", login("staff"))
        site.start("web.shop", router("shop", "auth@docker"))
        site.start("web.blog", {"http.routers.web.rule": "Host(`shop`) && PathPrefix(`/blog`)"})

        node.terminate()
        node.prefix, node.options = node.prefix[: -len(old)], BEHIND_RELAY
        node.restart()
        for name in site.offers:
            site.report(name)
        eventually(lambda: node.request("GET", "kv/consul/route/adoption").status == 200, WAIT_S, "the adoption")
        site.start_traefik()
        site.start("web.new", router("new", "auth@docker"))
        site.settle()

        assert site.get("shop", "staff") == "web.shop"
        assert site.get("shop") == 401
        assert site.get("shop", path="/blog") == "web.blog"
        assert site.get("new", "staff") == 404
