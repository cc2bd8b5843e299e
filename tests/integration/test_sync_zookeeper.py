"""``discovery sync zookeeper`` and its adapter against a real ZooKeeper."""

import contextlib
import json
import ssl
from collections.abc import Iterator
from pathlib import Path

import pytest
from kazoo.client import KazooClient
from kazoo.security import OPEN_ACL_UNSAFE, make_digest_acl
from msgspec.structs import replace

from discovery.integrations.syncs.engine.adapter import Malformed
from discovery.integrations.syncs.zookeeper import session, tree
from discovery.integrations.syncs.zookeeper.adapter import ZooKeeperAdapter
from discovery.integrations.syncs.zookeeper.session import Ensemble
from harness.cluster.link import Link
from harness.cluster.mirrors import instances
from harness.cluster.nodes import HOST, Node, free_port, request
from harness.kubernetes.pki import ClusterCa
from harness.kubernetes.sync import wait_for_dns
from harness.sources.following import following, run_sync, running_sync, take_over_and_hand_back, wait_for_stale
from harness.sources.zookeeper import ZooKeeper
from harness.waiting import eventually

pytestmark = pytest.mark.system

A, B, C = "10.0.0.1", "10.0.0.2", "10.0.0.3"
HIDDEN = [make_digest_acl("someone", "else", all=True)]


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ZooKeeper]:
    server = ZooKeeper(tmp_path_factory.mktemp("zookeeper"))
    try:
        server.start()
        yield server
    finally:
        server.stop()


@pytest.fixture
def zk(server: ZooKeeper) -> Iterator[KazooClient]:
    with server.session() as client:
        yield client


def curator(address: str, **fields: object) -> bytes:
    return json.dumps({"name": "web", "address": address, "port": 80, "sslPort": None, **fields}).encode()


def announce(client: KazooClient, path: str, address: str, **options: object) -> None:
    client.create(path, curator(address), ephemeral=True, makepath=True, **options)


def new_adapter(server: ZooKeeper, *roots: str) -> ZooKeeperAdapter:
    return ZooKeeperAdapter(Ensemble([server.address]), "default", roots)


def test_watches_report_every_kind_of_change(server: ZooKeeper, zk: KazooClient) -> None:
    zk.create("/watched/empty", b"127.0.0.1", makepath=True)
    with following(new_adapter(server, "/watched")) as sink:
        sink.wait_for()
        announce(zk, "/watched/web/a", A)
        with server.session() as other:
            announce(other, "/watched/empty/deeper/b", B)
            sink.wait_for(A, B)
        sink.wait_for(A)
        zk.set("/watched/web/a", b"garbage")
        sink.wait_for()
        assert sink.entries == {"/watched/web/a": Malformed("/watched/web/a", "the value is not valid JSON")}
        zk.set("/watched/web/a", curator(C))
        sink.wait_for(C)
    assert (sink.listings, sink.failures) == (1, [])


def test_read_sees_every_earlier_write(server: ZooKeeper, zk: KazooClient) -> None:
    announce(zk, "/read/web/a", A)
    source = new_adapter(server, "/read")
    with following(source) as sink:
        sink.wait_for(A)
        for number in range(1, 20):
            zk.delete("/read/web" if number % 2 else "/read/web/a", recursive=True)
            announce(zk, "/read/web/a", f"10.2.0.{number}")
            assert [record.body["addresses"] for record in source.read(("default", "web"), 60)] == [
                [f"10.2.0.{number}"]
            ]


@pytest.mark.long
def test_many_children_over_tls(server: ZooKeeper, zk: KazooClient, tmp_path: Path) -> None:
    addresses = [f"10.1.{number // 250}.{number % 250}" for number in range(1000)]
    zk.ensure_path("/many/web")
    transaction = zk.transaction()
    for address in addresses:
        transaction.create(f"/many/web/{address}", curator(address), ephemeral=True)
    transaction.commit()

    def trusting(ca: Path) -> ZooKeeperAdapter:
        context = ssl.create_default_context(cafile=ca)
        context.load_cert_chain(*server.ca.client("sync"))
        return ZooKeeperAdapter(Ensemble([f"{HOST}:{server.tls_port}"], tls=lambda: context), "default", ["/many"])

    with following(trusting(server.ca.cert)) as sink:
        sink.wait_for(*addresses)
        zk.delete(f"/many/web/{addresses[0]}")
        sink.wait_for(*addresses[1:])
    with following(trusting(ClusterCa(tmp_path).cert)) as sink:
        sink.wait_for_failure("certificate verify failed")


def test_missing_path_is_empty_only_if_this_ensemble_had_it(server: ZooKeeper, zk: KazooClient) -> None:
    source = new_adapter(server, "/late")
    with following(source) as sink:
        sink.wait_for_failure("/late does not exist")
        assert sink.listings == 0
        announce(zk, "/late/web/a", A)
        sink.wait_for(A)
        zk.delete("/late", recursive=True)
        sink.wait_for()
        assert source.read(("default", "web"), 60) == []
    with following(source) as sink:  # a new session
        sink.wait_for()
        announce(zk, "/late/web/b", B)
        sink.wait_for(B)
    zk.delete("/late", recursive=True)
    with following(source) as sink:
        sink.wait_for()
    stored = source.identity()

    def restarted(path: str, **changes: object) -> ZooKeeperAdapter:
        return ZooKeeperAdapter(Ensemble([server.address]), "default", [path], (), lambda: replace(stored, **changes))

    with following(restarted("/late")) as sink:
        sink.wait_for()
    longer_history = restarted("/late", ids=(f"{2**40}:/late",))
    for other in (restarted("/typo"), restarted("/late", addresses=("other:2181",)), longer_history):
        with following(other) as sink:
            sink.wait_for_failure("does not exist")
        assert sink.listings == 0


def test_wrong_login_is_not_an_empty_source(server: ZooKeeper, zk: KazooClient) -> None:
    zk.ensure_path("/private")
    zk.create("/private/web", acl=HIDDEN)
    for root in ("/private", "/private/web"):
        with following(new_adapter(server, root)) as sink:
            sink.wait_for_failure("permission denied for /private/web")
        assert sink.listings == 0
    with following(ZooKeeperAdapter(Ensemble([server.address]), "default", ["/private"], ["/private/web"])) as sink:
        sink.wait_for()


def test_lost_permission_is_noticed(server: ZooKeeper, zk: KazooClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tree, "RECHECK_S", 0.0)
    monkeypatch.setattr(tree, "SCAN_S", 0.0)
    zk.add_auth("digest", "someone:else")
    for path, address in (("web/a", A), ("web/b", B), ("db/c", C)):
        announce(zk, f"/revoked/{path}", address)
    with following(new_adapter(server, "/revoked")) as sink:
        sink.wait_for(A, B, C)
        zk.set_acls("/revoked/db", HIDDEN)
        zk.set_acls("/revoked/web/a", HIDDEN)
        zk.delete("/revoked/web/a")  # ZooKeeper sends no event for it
        sink.wait_for(B)
        assert sink.unreadable(("default", "db"), "c") == "/revoked/db"
        eventually(lambda: not sink.unreadable(("default", "web"), "a"), 60, "the deletion of a")
        zk.set_acls("/revoked/db", OPEN_ACL_UNSAFE)
        sink.wait_for(B, C)
    assert (sink.listings, sink.failures) == (1, [])


@pytest.mark.long
def test_unreadable_znode_is_skipped_but_keeps_its_instances(
    server: ZooKeeper, zk: KazooClient, node: Node, tmp_path: Path
) -> None:
    zk.add_auth("digest", "someone:else")
    for path, address in (("web/a", A), ("web/b", B), ("db/a", A), ("db-2/a", A), ("db-2/b", B)):
        announce(zk, f"/mixed/{path}", address)
    zk.create("/mixed/secret", acl=HIDDEN)
    options = "--source", server.address, "--server", node.url, "--path=/mixed", "-n", "mixed", "--name=mixed"

    def revisions() -> list[int]:
        return [instances(node, "mixed", service)["a"]["revision"] for service in ("web", "db")]

    with running_sync(tmp_path / "sync.log", "zookeeper", *options) as sync:
        wait_for_dns(node, "web.mixed", A, B)
        wait_for_dns(node, "db.mixed", A)
        sync.wait_for_log("skipping malformed record /mixed/secret: permission denied")
        wait_for_stale(node, "zookeeper/mixed", stale=False)
        before = revisions()
        sync.process.terminate()  # a killed replica would count as connected, and delay the stale mark
        sync.process.wait(60)
        zk.set_acls("/mixed/web/a", HIDDEN)
        zk.set_acls("/mixed/db", HIDDEN)
        zk.delete("/mixed/web/b")
        sync.start()
        wait_for_dns(node, "web.mixed", A)
        wait_for_stale(node, "zookeeper/mixed")
        zk.delete("/mixed/db-2/a")
        wait_for_dns(node, "db-2.mixed", B)
        zk.set_acls("/mixed/db", OPEN_ACL_UNSAFE)
        announce(zk, "/mixed/db/c", C)
        wait_for_dns(node, "db.mixed", A, C)
        assert revisions() == before
        zk.delete("/mixed/web/a")
        eventually(lambda: node.query("web.mixed").rcode == "NXDOMAIN", 60, "the removal of a")
        wait_for_stale(node, "zookeeper/mixed", stale=False)


def test_expired_session_is_replaced(server: ZooKeeper, zk: KazooClient, monkeypatch: pytest.MonkeyPatch) -> None:
    clients = []
    monkeypatch.setattr(session, "KazooClient", lambda *a, **k: clients.append(KazooClient(*a, **k)) or clients[-1])
    announce(zk, "/expired/web/a", A)
    with following(new_adapter(server, "/expired")) as sink:
        sink.wait_for(A)
        with server.session(client_id=clients[-1].client_id):
            pass  # closing the adapter's session ends it on the server, with all its watches
        announce(zk, "/expired/web/b", B)
        sink.wait_for(A, B)
        zk.set("/expired/web/a", curator(C))
        sink.wait_for(B, C)
    assert sink.listings > 1


def test_silent_connection_is_noticed(server: ZooKeeper, zk: KazooClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(session, "SESSION_TIMEOUT_S", 1.5)
    announce(zk, "/silent/web/a", A)
    with contextlib.closing(Link(server.port)) as link:
        hosts = [f"{HOST}:{free_port()}", link.url.removeprefix("http://")]
        with following(ZooKeeperAdapter(Ensemble(hosts), "default", ["/silent"])) as sink:
            sink.wait_for(A)
            link.cut()
            link.heal()
            announce(zk, "/silent/web/b", B)
            sink.wait_for(A, B)
    assert "the connection to ZooKeeper was lost" in sink.failures


def test_serverset_with_chroot_and_login(server: ZooKeeper, zk: KazooClient, node: Node, tmp_path: Path) -> None:
    endpoints = {
        "serviceEndpoint": {"host": A, "port": 31000},
        "additionalEndpoints": {"http": {"host": A, "port": 80}},
    }
    for shard, status in enumerate(("ALIVE", "STARTING")):
        zk.ensure_path("/root/aurora/www/prod/hello")
        data = json.dumps({**endpoints, "status": status, "shard": shard}).encode()
        acl = [make_digest_acl("reader", "pass:s3cret ö", read=True)]
        zk.create("/root/aurora/www/prod/hello/member_", data, acl, ephemeral=True, sequence=True)
    (tmp_path / "password").write_text("pass:s3cret ö\n", encoding="utf-8")
    options = ["--source", f"{server.address}/root", "--path", "aurora/www/", "--server", node.url, "--name", "aurora"]
    options += ["--source-user", "reader", "--source-password-file", str(tmp_path / "password"), "--log-level=debug"]
    result = run_sync(tmp_path, "zookeeper", *options, "--once")
    assert (result.returncode, "s3cret" in result.stderr) == (0, False), result.stderr
    [answer] = node.query("_service._tcp.prod-hello.default", "SRV").answers
    assert answer.endswith("31000 shard-0.prod-hello.default.svc.cluster.local.")


@pytest.mark.long
def test_sync_survives_kill_and_source_restart(server: ZooKeeper, zk: KazooClient, node: Node, tmp_path: Path) -> None:
    announce(zk, "/services/web/a", A)
    announce(zk, "/services/web/b", B)
    zk.create("/services/web/bad", curator(C, port="eighty"))
    assert node.register("web", "own", "10.0.0.9", "shop", ttl=None).status == 201
    listen = f"{HOST}:{free_port()}"
    options = "--source", server.address, "--server", node.url, "--listen", listen, "-n", "shop"
    with running_sync(tmp_path / "sync.log", "zookeeper", *options) as sync:
        wait_for_dns(node, "web.shop", A, B, "10.0.0.9")
        sync.wait_for_log("port must be a whole number")
        assert b"discovery_sync_skipped_records 1.0" in request(f"http://{listen}", "GET", "/metrics").body
        before = instances(node, "shop")["a"]
        server.stop()
        try:
            wait_for_stale(node, "zookeeper/zookeeper")
            assert sorted(node.query("web.shop").addresses) == [A, B, "10.0.0.9"]
        finally:
            server.start()
        eventually(lambda: zk.connected, 60, "the session of the services")
        zk.set("/services/web/b", curator(B, enabled=False))
        wait_for_dns(node, "web.shop", A, "10.0.0.9")
        wait_for_stale(node, "zookeeper/zookeeper", stale=False)
        sync.kill()
        zk.delete("/services/web/b")
        announce(zk, "/services/web/c", C)
        sync.start()
        wait_for_dns(node, "web.shop", A, C, "10.0.0.9")
        eventually(lambda: sorted(instances(node, "shop")) == ["a", "c", "own"], 60, "the removal of b")
        take_over_and_hand_back(node, "shop", "c")
    after = instances(node, "shop")["a"]
    assert (after["revision"], after["mirror"]) == (before["revision"], {"sync": "zookeeper/zookeeper"})


def test_other_existing_path_is_refused(server: ZooKeeper, zk: KazooClient, node: Node, tmp_path: Path) -> None:
    announce(zk, "/right/web/a", A)
    zk.create("/wrong")
    options = "--source", server.address, "--name", "paths", "--namespace", "paths", "--once"
    assert run_sync(tmp_path, "zookeeper", *options, "--path", "/right").returncode == 0
    refused = run_sync(tmp_path, "zookeeper", *options, "--path", "/wrong")
    assert list(instances(node, "paths")) == ["a"]
    assert "mirrors another source" in refused.stderr
