"""Real edges with rotated tokens, without their clients' tokens on disk, and without keys."""

import contextlib
import gzip
import http.client
import http.server
import json
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from harness.cluster.cli import run_cli
from harness.cluster.edges import running_edge
from harness.cluster.nodes import bearer, running_node
from harness.waiting import eventually

CLOSED = ["--http-anonymous", "none"]
REGISTER = "/v1/agent/service/register"


@contextlib.contextmanager
def site(folder: Path, *, edge_keys: bool = False, **settings):
    """Run a closed node and its edge e1, and yield them with a function that runs an operator's command."""
    with running_node(folder / "nodes", options=CLOSED) as node:
        environment = {"DISCOVERY_SERVER": node.url, "DISCOVERY_TOKEN": node.create_token("admin", "operate")}
        if edge_keys:
            run_cli("settings", "--edge-keys", env=environment)
        (folder / "edge.token").write_text(node.create_token("joined-edge-e1", "read", "register:system/agents"))
        options = ["--token-file", str(folder / "edge.token"), "--agent-address", "10.0.0.4"]
        with running_edge(folder / "edges", [node.url], options=options, **settings) as edge:
            yield node, edge, lambda *line, code=0: run_cli(*line, env=environment, code=code).stdout.strip()


def on_disk(edge) -> bytes:
    contents = [path.read_bytes() for path in edge.data.rglob("*") if path.is_file() and path.suffix != ".new"]
    return b"".join(gzip.decompress(data) if data.startswith(b"\x1f\x8b") else data for data in contents)


def waiting(host, headers) -> bool:
    return b"\ndiscovery_http_followers 0" not in host.request("GET", "/metrics", headers=headers).body


@pytest.mark.system
def test_edge_restores_a_service_after_a_rotation_without_having_stored_its_token(tmp_path: Path) -> None:
    with site(tmp_path) as (node, edge, cli):
        old = node.create_token("web", "register:default/web")
        cli("snapshot", "save", backup := str(tmp_path / "backup"))
        body = {"Name": "web", "Check": {"TTL": "10m", "Status": "passing"}}
        assert edge.request("PUT", REGISTER, body, headers=bearer(old)).status == 200
        new = cli("tokens", "rotate", "web")
        assert [edge.request("GET", "instances", headers=bearer(token)).status for token in (old, new)] == [200, 200]
        cli("tokens", "extend", "web", "--overlap", "0")
        assert edge.terminate() == 0
        assert [token.partition(".")[2].encode() in on_disk(edge) for token in (old, new)] == [False, False]
        assert (
            node.request("PUT", "snapshot?force=true", Path(backup).read_bytes(), headers=node.operator).status == 200
        )

        def is_listed() -> bool:
            return bool(node.request("GET", "/v1/catalog/service/web", headers=node.operator).json())

        assert not is_listed()
        edge.restart()
        eventually(is_listed, 60, "the edge to restore the service")
        assert edge.request("GET", "instances", headers=bearer(old)).status == 401


@pytest.mark.system
def test_edge_drops_its_keys_and_forwards_reads_until_it_may_have_them_again(tmp_path: Path) -> None:
    with site(tmp_path, edge_keys=True) as (node, edge, cli), ThreadPoolExecutor() as threads:
        app = bearer(node.create_token("app", "register:key:*", "register:default"))
        own = bearer((tmp_path / "edge.token").read_text())
        for path in ("kv/hush", "/v1/kv/hush"):
            assert edge.request("PUT", path, b"hush-1", headers=app).status == 200
        assert edge.request("GET", "kv/hush", headers=own).body == b"hush-1"

        def wait_for_key():
            path = f"/v1/kv/hush?raw&wait=60s&index={index}"
            return edge.request("GET", path, headers=app, timeout_s=90)

        index = edge.request("GET", "/v1/kv/hush", headers=app).headers["x-consul-index"]
        local = threads.submit(wait_for_key)
        eventually(lambda: waiting(edge, app), what="the query to wait at the edge")
        cli("settings", "--no-edge-keys")
        assert isinstance(local.exception(60), OSError), "the key must not look deleted"

        forwarded = threads.submit(wait_for_key)
        with contextlib.closing(http.client.HTTPConnection(edge.host, edge.http_port, timeout=60)) as connection:
            connection.request("GET", "/api/v1/watch?key_prefix=hush", headers=app)
            events = map(json.loads, connection.getresponse())
            next(event for event in events if event["kind"] == "synced")
            for path in ("kv/hush", "/v1/kv/hush", "kv/hush-gone"):
                assert edge.request("PUT", path, b"hush-2", headers=app).status == 200
            assert next(event for event in events if event["kind"] != "progress")["kind"] == "put"
        assert forwarded.result(60).body == b"hush-2"
        assert edge.request("DELETE", "kv/hush-gone", headers=app).status < 300
        assert edge.request("GET", "kv/hush", headers=app).body == b"hush-2"
        assert [edge.request("GET", path, headers=own).status for path in ("kv/hush", "/v1/kv/hush")] == [403, 403]
        body = {"Name": "web", "Check": {"TTL": "10m", "Status": "passing"}}
        assert edge.request("PUT", REGISTER, body, headers=app).status == 200
        assert len(edge.request("GET", "/v1/health/service/web?passing", headers=own).json()) == 1
        assert edge.query("web.default").addresses == ["10.0.0.4"]
        assert (edge.terminate(), b"hush" in on_disk(edge)) == (0, False)

        cli("settings", "--edge-keys")
        edge.restart()
        eventually(lambda: edge.request("GET", "kv/hush", headers=own).body == b"hush-2", what="the permission")
        eventually(lambda: b"hush-2" in on_disk(edge), 60, "the keys to return")


@pytest.mark.long
def test_check_at_an_edge_stops_following_redirects_to_another_host(tmp_path: Path) -> None:
    class Redirect(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200 if self.path == "/ok" else 302)
            self.send_header("Location", f"http://localhost:{server.server_port}/ok")
            self.end_headers()

    with site(tmp_path) as (node, edge, cli), http.server.HTTPServer(("127.0.0.1", 0), Redirect) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        app = bearer(node.create_token("web", "register:default/web"))
        body = {"Name": "web", "Check": {"HTTP": f"http://127.0.0.1:{server.server_port}/", "Interval": "1s"}}

        def check() -> dict[str, str]:
            return edge.request("GET", "/v1/health/checks/web", headers=app).json()[0]

        assert edge.request("PUT", REGISTER, body, headers=app).status == 200
        eventually(lambda: check()["Status"] == "passing", what="the redirect to be followed")
        cli("settings", "--check-targets", "instance")
        eventually(lambda: "check_targets" in check()["Output"], what="the redirect to be refused")
        assert edge.request("PUT", REGISTER, body, headers=app).status == 403
        server.shutdown()


@pytest.mark.long
def test_edge_that_follows_an_edge_has_no_keys_either(tmp_path: Path) -> None:
    with site(tmp_path, edge_keys=True) as (node, edge, cli):
        (file := tmp_path / "e2.token").write_text(node.create_token("edges", "read", "register:system/agents"))
        app = bearer(node.create_token("app", "register:key:*"))
        with running_edge(tmp_path / "e2", [edge.url], "e2", options=["--token-file", str(file)]) as second:
            assert second.request("PUT", "kv/hush", b"hush-1", headers=app).status == 200
            cli("settings", "--no-edge-keys")
            assert node.request("PUT", "kv/hush", b"hush-2", headers=app).status == 200
            eventually(lambda: second.request("GET", "kv/hush", headers=app).body == b"hush-2", what="a forwarded read")
            assert (second.terminate(), b"hush" in on_disk(second)) == (0, False)
