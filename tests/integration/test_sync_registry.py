"""The reconciler against a real node: scoped tokens, edges, and the expiry of settings by the leader."""

import base64
import contextlib
import itertools
import threading
from collections.abc import Iterator

import click
import pytest
from click.testing import CliRunner, Result

from discovery.integrations.syncs.commands import common, group
from discovery.integrations.syncs.commands.group import sync
from discovery.integrations.syncs.engine import runner
from discovery.integrations.syncs.engine.adapter import Malformed, Record, Sink
from discovery.integrations.syncs.engine.adapter_source import AdapterSource
from discovery.integrations.syncs.engine.model import (
    Coverage,
    DesiredState,
    Key,
    Owner,
    RunSettings,
    SourceHealth,
    SourceUnavailable,
)
from discovery.integrations.syncs.engine.reconciler import Reconciler
from discovery.integrations.syncs.engine.registry import RegistryClient
from discovery.integrations.syncs.engine.source import ReplicaContext, Source
from discovery.integrations.syncs.engine.work_queue import WorkQueue
from discovery.integrations.syncs.kubernetes.source import ServiceComparison
from harness.cluster.installations import Host
from harness.cluster.nodes import Node
from harness.waiting import eventually

WAIT_S = 60.0
numbers = itertools.count()
BLUE = Owner("blue", "owner")
POD = {"addresses": ["10.1.0.1"], "ports": [], "status": "ready", "meta": {"owner": "blue"}, "hostname": None}
SERVICES = {
    ("shop", "web"): DesiredState(None, {"blue:web-0": POD}),
    ("shop", "db"): DesiredState({"type": "virtual", "virtual_ips": ["10.96.0.1"], "ports": []}),
}


class FixedSource(Source):
    """A source that never changes."""

    def comparison(self, context: ReplicaContext) -> ServiceComparison:
        return ServiceComparison(self, context)

    def coverage(self) -> Coverage:
        return Coverage()

    def services(self) -> list[Key]:
        return list(SERVICES)

    def has(self, key: Key) -> bool:
        return key in SERVICES

    def cached(self, key: Key, timeout_s: float = 0) -> DesiredState:
        return SERVICES[key]

    fetch = cached

    def health(self) -> SourceHealth:
        return SourceHealth(connected=True)

    def withdraw(self, parts: frozenset[str]) -> None:
        pass

    def problems(self) -> list[str]:
        return []


@contextlib.contextmanager
def running_sync(
    agent: Host, token: str, source: AdapterSource | None = None, queue: WorkQueue | None = None, owner: Owner = BLUE
) -> Iterator[Reconciler]:
    stopped = threading.Event()
    with agent.client(token) as client:
        reconciler = Reconciler(
            client, source or FixedSource(), queue if source else WorkQueue(), owner, RunSettings(3.0)
        )
        thread = threading.Thread(target=reconciler.run, args=(stopped.is_set, client.close))
        thread.start()
        try:
            yield reconciler
        finally:
            stopped.set()
            thread.join()


def wait_for_addresses(node: Node, *addresses: str) -> None:
    def resolve() -> list[str]:
        return [*node.query("web.shop").addresses, *node.query("db.shop").addresses]

    eventually(lambda: resolve() == list(addresses), WAIT_S, f"the addresses {addresses}")


def test_narrow_token_reads_only_the_keys_that_have_changed(node: Node, agent: Node) -> None:
    owner = Owner(agent.id, kind="etcd")
    secret = node.create_token(f"keys-{agent.id}", f"register:key:{owner.prefix}*")
    kept, changed, deleted = (owner.takeover_key(("default", "web"), id) for id in "abc")
    with contextlib.ExitStack() as stack:
        registry = RegistryClient(stack.enter_context(agent.client(secret)), owner)
        first = [registry.request("PUT", f"kv/{key}", {"n": 1}) for key in (kept, changed, deleted)][-1]
        history, since = first.headers["x-registry-history"], first.json()["revision"]
        registry.request("PUT", f"kv/{changed}", {"n": 2})
        revision = registry.request("PUT", f"kv/{changed}", {"n": 3}).json()["revision"]
        registry.request("DELETE", f"kv/{deleted}")
        changes = registry.key_changes(owner.prefix, history, since)
        assert {key: item and item["revision"] for key, item in changes.items()} == {changed: revision, deleted: None}
        assert registry.key_changes(owner.prefix, "0" * 16, since) is None
        registry.request("DELETE", f"kv/{owner.prefix}?prefix=true")


def test_narrow_token_syncs_and_repairs_and_everything_expires(node: Node, agent: Node) -> None:
    secret = node.create_token(f"sync-{agent.id}", "operate:shop", "register:key:sync/kubernetes/blue/*")
    with contextlib.ExitStack() as stack:
        reconciler = stack.enter_context(running_sync(agent, secret))
        wait_for_addresses(node, "10.1.0.1", "10.96.0.1")
        path = "namespaces/shop/services/web/instances/blue:web-0"
        assert node.request("DELETE", path, headers=node.operator).status == 204
        wait_for_addresses(node, "10.1.0.1", "10.96.0.1")
        eventually(lambda: not reconciler.problems(), WAIT_S, "readiness")
    wait_for_addresses(node)
    keys = "kv/sync/?prefix=true"
    eventually(lambda: not node.request("GET", keys, headers=node.operator).json()["items"], WAIT_S, "no keys")


def test_claim_needs_permission_to_operate_the_service(node: Node) -> None:
    """Otherwise a client that may only write keys could make the leader or a sync change any settings."""
    headers = {"Authorization": f"Bearer {node.create_token('keys', 'register', 'operate:other')}"}
    key = "sync/kubernetes/x/service/shop/theirs"
    transaction = {"else": [{"put": {"key": key, "value_base64": base64.b64encode(b"{}").decode()}}]}
    assert node.request("PUT", f"kv/{key}", b"{}", headers=headers).status == 403
    assert node.request("POST", "txn", transaction, headers=headers).status == 403
    assert node.request("PUT", f"kv/{key.replace('shop', 'other')}", b"{}", headers=headers).status == 200


class FixedAdapter:
    """A source with three instances and a malformed record."""

    has_health = False

    def __init__(self, namespace: str) -> None:
        self.is_down = False
        self._namespace = namespace

    def coverage(self) -> Coverage:
        return Coverage((self._namespace,))

    def identity(self) -> None:
        return None

    def scopes(self) -> list[str]:
        return ["all"]

    def read(self, key: Key, timeout_s: float) -> list[Record]:
        return [Record(f"/{n}", key, f"i{n}", {"address": f"10.2.0.{n}", "port": 80}) for n in (1, 2, 3)]

    def follow(self, scope: str, sink: Sink, stopped: threading.Event) -> None:
        while not self.is_down:
            sink.replace([*self.read((self._namespace, "web"), 0), Malformed("/bad", "not JSON")])
            if stopped.wait(0.1):
                return
        raise SourceUnavailable("refused")


def sync_command(node: Node, secret: str, *arguments: str, command: click.Command = sync) -> Result:
    return CliRunner().invoke(command, [*arguments, "--server", node.url], env={"DISCOVERY_TOKEN": secret})


def syncs(node: Node, secret: str) -> list[tuple[object, ...]]:
    views = node.request("GET", "syncs", headers={"Authorization": f"Bearer {secret}"}).json()["syncs"]
    return [(view["sync"], view["connected"], view["instances"], view["stale"], view["reason"]) for view in views]


def test_dry_run_once_and_remove_with_narrow_tokens(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runner.signal, "signal", lambda *_: None)
    monkeypatch.setattr(common.log, "setup", lambda *_, process: None)
    monkeypatch.setattr(runner, "PATIENCE_S", 0.3)
    monkeypatch.setattr(group, "REAPPEAR_S", 0.1)
    adapter = FixedAdapter("old")
    command = click.command("x")(common.sync_options()(lambda **values: common.run("etcd", "x", adapter, **values)))
    reader = node.create_token("preview", "read:old", "read:key:sync/etcd/x/*")
    writer = node.create_token("once", "register:old", "register:key:sync/etcd/x/*")
    result = sync_command(node, reader, "--dry-run", command=command)
    lines = [f"register old/web/i{n} 10.2.0.{n} 80 ready" for n in (1, 2, 3)]
    assert (result.exit_code, result.stdout.splitlines(), syncs(node, reader)) == (0, lines, []), result.output
    result = sync_command(node, reader, "--once", command=command)
    assert (result.exit_code, "has not converged" in result.stderr) == (1, True), result.output
    result = sync_command(node, writer, "--once", "--ttl", "5m", command=command)
    assert (result.exit_code, "expire in 300 s" in result.stderr, "Skipped records: 1" in result.stderr) == (0, 1, 1)
    assert syncs(node, reader) == [("etcd/x", 0, 3, False, "")]
    assert sync_command(node, reader, "--dry-run", command=command).stdout == ""
    adapter.is_down = True
    for flag in ("--once", "--dry-run"):
        result = sync_command(node, writer, flag, command=command)
        assert (result.exit_code, result.stdout, "all: refused" in result.stderr) == (1, "", True), result.output
    assert len(node.query("web.old").addresses) == 3
    assert sync_command(node, writer, "remove", "etcd/x").stdout.endswith("instances removed: 3\n")
    assert (list(node.query("web.old").addresses), syncs(node, reader)) == ([], [])
    assert "no sync etcd/x" in sync_command(node, writer, "remove", "etcd/x").stderr


def test_stale_site_is_listed_and_a_running_sync_is_not_removed(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(group, "REAPPEAR_S", WAIT_S)
    secret = node.create_token("site", "register:*@east", "register:key:sync/cluster/east/*")
    adapter, owner, queue = FixedAdapter("shop@east"), Owner("east", kind="cluster"), WorkQueue()
    source = AdapterSource(adapter, owner, queue)
    source.start()
    with running_sync(node, secret, source, queue, owner):
        eventually(lambda: syncs(node, secret) == [("cluster/east", 1, 3, False, "")], WAIT_S, "the first sync")
        assert "still running" in sync_command(node, secret, "remove", "cluster/east").stderr
        adapter.is_down = True
        stale = [("cluster/east", 0, 3, True, "all: refused")]
        eventually(lambda: syncs(node, secret) == stale, WAIT_S, "the stale mark")
        row = sync_command(node, secret, "status").stdout.splitlines()[1]
        assert row.split()[:5] == ["cluster/east", "stale", "1", "0", "3"]
        assert syncs(node, node.create_token("shop-reader", "read:shop")) == [("cluster/east", 0, 3, True, "")]
        assert syncs(node, node.create_token("other-reader", "read:other")) == []
    source.stop()
