"""The reconciler against a real node: scoped tokens, edges, and the expiry of settings by the leader."""

from __future__ import annotations

import base64
import contextlib
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from discovery.client.http import Client
from discovery.sync.engine.model import Coverage, DesiredState, Key, Owner, SourceHealth
from discovery.sync.engine.reconciler import Reconciler
from discovery.sync.engine.settings import Settings
from discovery.sync.engine.work_queue import WorkQueue
from harness.cluster.edges import running_edge
from harness.cluster.nodes import Node, eventually, running_cluster

WAIT_S = 60.0
POD = {"addresses": ["10.1.0.1"], "ports": [], "status": "ready", "meta": {"owner": "blue"}, "hostname": None}
SERVICES = {
    ("shop", "web"): DesiredState(None, {"blue:web-0": POD}),
    ("shop", "db"): DesiredState({"type": "virtual", "virtual_ips": ["10.96.0.1"], "ports": []}),
}


class FixedSource:
    """A source that never changes."""

    def coverage(self) -> Coverage:
        return Coverage()

    def services(self) -> list[Key]:
        return list(SERVICES)

    def cached(self, key: Key, level: int, timeout_s: float = 0) -> DesiredState:
        return SERVICES[key]

    fetch = cached

    def health(self) -> SourceHealth:
        return SourceHealth(connected=True)

    def withdraw(self, expired: bool) -> tuple[str, ...]:
        return ()

    def problems(self) -> list[str]:
        return []


@contextlib.contextmanager
def running_sync(url: str, token: str) -> Iterator[Reconciler]:
    stopped = threading.Event()
    with Client([url], token) as client:
        reconciler = Reconciler(client, FixedSource(), WorkQueue(), Owner("blue", "owner"), Settings(3.0))
        thread = threading.Thread(target=reconciler.run, args=(stopped.is_set, client.close))
        thread.start()
        try:
            yield reconciler
        finally:
            stopped.set()
            thread.join()


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with running_cluster(tmp_path_factory.mktemp("sync"), 1, options=["--http-anonymous", "none"]) as (node,):
        yield node


def operator(node: Node) -> dict[str, str]:
    return {"Authorization": f"Bearer {(node.data / 'operator-token').read_text().strip()}"}


def token(node: Node, name: str, *rules: str) -> str:
    return node.request("POST", "tokens", {"name": name, "allow": rules}, headers=operator(node)).json()["token"]


def wait_for_addresses(node: Node, *addresses: str) -> None:
    def resolve() -> list[str]:
        return [*node.query("web.shop").addresses, *node.query("db.shop").addresses]

    eventually(lambda: resolve() == list(addresses), WAIT_S, f"the addresses {addresses}")


@pytest.mark.parametrize("server", ["node", "edge"])
def test_narrow_token_syncs_and_repairs_and_everything_expires(node: Node, tmp_path: Path, server: str) -> None:
    secret = token(node, f"sync-{server}", "operate:shop", "register:key:sync/kubernetes/blue/*")
    with contextlib.ExitStack() as stack:
        url = node.url
        if server == "edge":
            (tmp_path / "token").write_text(token(node, "edge", "read", "register:system/agents"))
            options = ["--token-file", str(tmp_path / "token")]
            url = stack.enter_context(running_edge(tmp_path, [node.url], options=options)).url
        reconciler = stack.enter_context(running_sync(url, secret))
        wait_for_addresses(node, "10.1.0.1", "10.96.0.1")
        path = "namespaces/shop/services/web/instances/blue:web-0"
        assert node.request("DELETE", path, headers=operator(node)).status == 204
        wait_for_addresses(node, "10.1.0.1", "10.96.0.1")
        eventually(lambda: not reconciler.problems(), WAIT_S, "readiness")
    wait_for_addresses(node)
    keys = "kv/sync/?prefix=true"
    eventually(lambda: not node.request("GET", keys, headers=operator(node)).json()["items"], WAIT_S, "no keys")


def test_claim_needs_permission_to_operate_the_service(node: Node) -> None:
    """Otherwise a client that may only write keys could make the leader or a sync change any settings."""
    headers = {"Authorization": f"Bearer {token(node, 'keys', 'register', 'operate:other')}"}
    key = "sync/kubernetes/x/service/shop/theirs"
    transaction = {"else": [{"put": {"key": key, "value_base64": base64.b64encode(b"{}").decode()}}]}
    assert node.request("PUT", f"kv/{key}", b"{}", headers=headers).status == 403
    assert node.request("POST", "txn", transaction, headers=headers).status == 403
    assert node.request("PUT", f"kv/{key.replace('shop', 'other')}", b"{}", headers=headers).status == 200
