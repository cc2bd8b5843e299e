"""One client writes until it is refused, on a real node with the default limits. Other clients keep working."""

import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from discovery.client import Client
from harness.cluster.cli import run_cli
from harness.cluster.nodes import Cluster, HttpResponse, Node, bearer, running_node
from harness.cluster.requirements import PROGRAM
from harness.waiting import eventually

DISCOVERY = str(PROGRAM)
INSTANCES = "/api/v1/namespaces/team-a/services/web/instances"
LARGE = {"address": "10.0.0.1", "ttl": None, "meta": {f"key-{number}": "x" * 1_000 for number in range(64)}}


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Callable[[], Node]]:
    clusters: list[Cluster] = []

    def start() -> Node:
        folder = tmp_path / str(len(clusters))
        folder.mkdir()
        clusters.append(Cluster(folder, 1, options=["--http-anonymous", "read"]))
        return clusters[-1].start()["n1"]

    yield start
    for cluster in clusters:
        cluster.close()


def operate(node: Node, *arguments: str, code: int = 0) -> str:
    return run_cli(
        *arguments, "--server", node.url, "--token-file", str(node.data / "operator-token"), code=code
    ).stdout


def fill(write: Callable[[int], HttpResponse], attempts: int) -> str:
    """Write until a request is refused, and return the reason."""
    for number in range(attempts):
        response = write(number)
        if response.status >= 400:
            assert response.status == 503, response.body
            return response.body.decode()
    pytest.fail(f"all {attempts} writes were accepted")


@pytest.mark.long
def test_token_that_floods_the_idempotency_table_can_be_found_and_revoked(start: Callable[[], Node]) -> None:
    node = start()
    team = bearer(node.create_token("team-a", "register:team-a"))
    fill(lambda n: node.request("PUT", f"{INSTANCES}/0", LARGE, headers=team | {"Idempotency-Key": str(n)}), 1_100)
    operate(node, "kv", "put", "key", "value")
    assert node.request("DELETE", f"{INSTANCES}/0", headers=team | {"Idempotency-Key": "last"}).status == 204
    assert "has a token (team-a)" in operate(node, "status")
    metrics, quotas = (node.request("GET", path).body for path in ("/metrics", "/api/v1/quotas"))
    assert b'discovery_quota_token_usage_ratio{resource="idempotency_bytes"} 1.0' in metrics
    assert b"idempotency_bytes" in quotas
    assert b"team-a" not in metrics + quotas
    operate(node, "tokens", "revoke", "team-a")


@pytest.mark.long
def test_bulk_registrations_that_fill_the_idempotency_table_stop_no_other_client(tmp_path: Path) -> None:
    items = [{"namespace": "bulk", "service": "web", "id": str(number), "body": LARGE} for number in range(50)]
    with running_node(tmp_path) as node:
        for number in range(25):
            key = {"Idempotency-Key": str(number)}
            response = node.request("POST", "registrations", {"instances": items}, headers=key, timeout_s=60)
            assert response.status == 200, response.body
        assert {result["status"] for result in response.json()["results"]} == {503}
        for name, *rest in (("register",), ("run", "--", "true")):
            command = [DISCOVERY, name, "web", "--address", "10.0.0.2", "--server", node.url, *rest]
            result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
            assert (result.returncode, "Idempotency" in result.stderr) == (0, False), result.stderr
        with Client([node.url]) as client, client.register("api", address="10.0.0.4"):
            assert node.query("api.default").addresses == ["10.0.0.4"]


@pytest.mark.long
def test_single_requests_that_fill_the_idempotency_table_do_not_stop_the_library(tmp_path: Path) -> None:
    with running_node(tmp_path) as node, Client(node.url) as client:
        fill(lambda n: node.request("PUT", f"{INSTANCES}/0", LARGE, headers={"Idempotency-Key": str(n)}), 1_100)
        with client.register("api", address="10.0.0.4"):
            assert node.query("api.default").addresses == ["10.0.0.4"]


@pytest.mark.long
def test_large_instances_are_bounded_and_their_backup_restores(start: Callable[[], Node], tmp_path: Path) -> None:
    node = start()
    team = bearer(node.create_token("team-a", "register:team-a/web"))
    assert "quota exceeded" in fill(lambda n: node.request("PUT", f"{INSTANCES}/{n}", LARGE, headers=team), 2_200)
    operate(node, "register", "db", "--id", "0", "--address", "10.0.0.2")
    operate(node, "snapshot", "save", str(tmp_path / "backup"))
    node.kill()
    node.restart()
    assert node.request("PUT", f"{INSTANCES}/more", LARGE, headers=team).status == 503
    node.kill()
    restored = start()
    operate(restored, "snapshot", "restore", str(tmp_path / "backup"))
    assert restored.request("GET", f"{INSTANCES}/2000").status == 200


@pytest.mark.long
def test_consul_discovery_works_with_a_full_key_store(start: Callable[[], Node]) -> None:
    node = start()
    client = bearer(node.create_token("client", "register"))
    operator = node.operator
    for size in (2**19, 2**14, 2**9, 1):
        fill(lambda n, size=size: node.request("PUT", f"/api/v1/kv/{size}/{n}", bytes(size), headers=operator), 600)
    for path, body, addresses in (
        ("agent/service/register", {"Name": "api", "Address": "10.0.0.3", "Check": {"TTL": "10m"}}, []),
        ("agent/check/pass/service:api", None, ["10.0.0.3"]),
        ("session/create", {"TTL": "60s"}, ["10.0.0.3"]),
        ("agent/check/update/service:api", {"Status": "critical", "Output": "x" * 1_000}, []),
        ("agent/service/maintenance/api?enable=true", None, []),
    ):
        response = node.request("PUT", f"/v1/{path}", body, headers=client)
        assert response.status == 200, response.body
        eventually(lambda addresses=addresses: node.query("api.default").addresses == addresses)
    assert "of its key_bytes quota" in operate(node, "status", code=1)
