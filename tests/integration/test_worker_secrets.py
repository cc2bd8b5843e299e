"""With default settings, an edge holds no keys of users, and no reader sees the query string of a check."""

import base64
import gzip
from concurrent.futures import ThreadPoolExecutor

import pytest

from discovery.base import feature_levels
from harness.cluster.cli import run_cli
from harness.cluster.nodes import HOST
from harness.fakes.http_server import server
from harness.waiting import eventually

# The last two are keys of users in the folders of the product's own keys.
KEYS = ("kv/hush", "/v1/kv/hush", "kv/consul/hush", "kv/sync/hush/a/source")
LEVEL = {"X-Registry-Level": str(feature_levels.LEVEL)}


def own_token(edge) -> str:
    return (edge.home / "edge.token").read_text().strip()


def on_disk(edge) -> bytes:
    contents = [path.read_bytes() for path in edge.data.rglob("*") if path.is_file() and path.suffix != ".new"]
    return b"".join(gzip.decompress(data) if data.startswith(b"\x1f\x8b") else data for data in contents)


@pytest.fixture(scope="module")
def edge(secured):
    """Return the edge of a cluster with keys."""
    for path in KEYS:
        assert secured.edge.request("PUT", path, b"hush-1").status == 200
    return secured.edge


def test_own_token_of_an_edge_reads_no_key(node, edge):
    reads = (
        *(("GET", path) for path in KEYS),
        *(("GET", f"kv/{prefix}?prefix=true") for prefix in ("", "consul/", "consul/h", "sync/hush/a/source/")),
        ("GET", "/v1/kv/?keys"),
        ("GET", "watch?key_prefix=hush"),
        ("POST", "txn", {"then": [{"get": {"key": "hush"}}]}),
        ("PUT", "/v1/txn", [{"KV": {"Verb": "get", "Key": "hush"}}]),
        *(("GET", path) for path in ("snapshot", "/v1/snapshot", "audit")),
    )
    local_token = (edge.data / "operator-token").read_text().strip()
    for host, token in ((edge, own_token(edge)), (node, own_token(edge)), (edge, local_token)):
        for read in reads:
            response = host.request(*read, token=token)
            assert response.status in (403, 409), (host.id, read)
            assert b"permission" in response.body.lower(), (host.id, read)
        assert b"hush" not in gzip.decompress(host.request("GET", "feed", token=token, headers=LEVEL).body)


def test_command_with_the_profile_of_an_edge_names_the_remedy(edge, tmp_path):
    profile = {"DISCOVERY_PROFILE": str(edge.profile)}
    error = run_cli("kv", "get", "hush", env=profile, code=None).stderr
    assert "discovery tokens create NAME --allow read:key:hush" in error
    (file := tmp_path / "token").write_text(run_cli("tokens", "create", "reader", "--allow", "read:key:hush").stdout)
    assert run_cli("kv", "get", "hush", "--token-file", str(file), env=profile).stdout.strip() == "hush-1"
    assert "healthy" in eventually(lambda: run_cli("status", env=profile).stdout)


def test_application_waits_for_a_lock_through_an_edge(node, edge):
    token = node.create_token("app", "register:key:consul/kv/*")

    def send(method, path, body=None):
        return edge.request(method, path, body, token=token)

    first, second = (send("PUT", "/v1/session/create", {"LockDelay": "0s"}).json()["ID"] for _ in range(2))
    assert send("PUT", f"/v1/kv/lock?acquire={first}", b"").json() is True
    assert send("PUT", f"/v1/kv/lock?acquire={second}", b"").json() is False
    index = send("GET", "/v1/kv/lock").headers["x-consul-index"]
    with ThreadPoolExecutor() as threads:
        waiting = threads.submit(send, "GET", f"/v1/kv/lock?index={index}&wait=20s")
        assert send("PUT", f"/v1/kv/lock?release={first}", b"").json() is True
        assert "Session" not in waiting.result().json()[0]
    assert send("PUT", f"/v1/kv/lock?acquire={second}", b"").json() is True


def test_no_reader_sees_the_query_of_a_check_but_the_probe_sends_it(node, agent):
    native, consul = f"native-{agent.id}", f"consul-{agent.id}"
    with server() as backend:
        url = f"{backend.url}/h?token=pssst"
        options = "--check-http", url, "--check-interval", "1", "--check-fall", "1"
        run_cli("register", native, "--id", "a", "--address", HOST, "--ttl", "none", *options)
        body = {"Name": consul, "Check": {"HTTP": url.replace("/h?", "/c?"), "Interval": "1s"}}
        assert agent.request("PUT", "/v1/agent/service/register", body).status == 200
        eventually(lambda: agent.query(f"{native}.default").addresses, what="a passing check")

        path = f"namespaces/default/services/{native}/instances/a"
        assert agent.request("PUT", path, agent.request("GET", path).json() | {"tags": ["new"]}).status == 200
        backend.respond_with((503, {}))
        eventually(lambda: "status 503" in run_cli("events", native).stdout, what="the failure")
        eventually(lambda: b"503" in agent.request("GET", f"/v1/health/checks/{consul}").body, what="the output")
        assert {request.path for request in backend.requests} == {"/h?token=pssst", "/c?token=pssst"}

    commands = (("instances", "--json"), ("explain",), ("events",))
    texts = [run_cli(*command, name, code=None).output for command in commands for name in (native, consul)]
    for path in ("instances?overview=instances", "audit", "/v1/agent/checks", "/v1/health/state/any", "/eureka/apps"):
        texts.append(agent.request("GET", path).body.decode())
    records = agent.request("GET", "kv/consul/?prefix=true").json()["items"]
    texts += [base64.b64decode(record["value_base64"]).decode() for record in records]
    assert [text for text in (*texts, agent.log(), node.log()) if "pssst" in text] == []
    assert "/h?<hidden>" in texts[0]


def test_disk_of_an_edge_has_keys_only_while_an_operator_wants_that(node, edge):
    assert edge.terminate() == 0
    assert b"hush-1" not in on_disk(edge)
    edge.restart()

    run_cli("settings", "--edge-keys")
    run_cli("settings", "--no-suspects")  # another change keeps the choice
    eventually(lambda: b"hush-1" in on_disk(edge), what="the keys")
    assert edge.request("GET", "kv/hush", token=own_token(edge)).body == b"hush-1"

    # This is what a cluster of 0.11.0 stores, and what a restore of its backup brings back.
    former = {"consul_ids": "agent", "consul_zone": True, "edge_keys": True, "check_targets": "instance"}
    assert node.request("PUT", "kv/consul/settings", former).status == 200
    assert node.request("GET", "kv/hush", token=own_token(edge)).status == 403
    eventually(lambda: b"hush-1" not in on_disk(edge), what="the keys to leave the disk")
    assert node.request("GET", "settings").json().items() >= (former | {"edge_keys": False}).items()
