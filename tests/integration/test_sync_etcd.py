"""``discovery sync etcd`` and its adapter against a real etcd, compared with the etcd plugin of CoreDNS."""

import contextlib
import json
import ssl
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from discovery.integrations.syncs.engine.model import SourceUnavailable
from discovery.integrations.syncs.etcd import adapter, client
from discovery.integrations.syncs.etcd.adapter import EtcdAdapter
from discovery.integrations.syncs.etcd.convert import Layout
from harness.cluster.dns_query import query_dns
from harness.cluster.link import Link
from harness.cluster.mirrors import instances
from harness.cluster.nodes import HOST, Node, free_port, request
from harness.kubernetes.pki import ClusterCa
from harness.kubernetes.sync import wait_for_dns
from harness.sources.etcd import Etcd, newer_etcd, running_coredns
from harness.sources.following import following, run_sync, running_sync, take_over_and_hand_back, wait_for_stale
from harness.waiting import eventually

pytestmark = [pytest.mark.system, pytest.mark.serve("--dns-extra-zone", "corp.test")]

A, B, C = "10.0.0.1", "10.0.0.2", "10.0.0.3"


@pytest.fixture(scope="module")
def etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Etcd]:
    server = Etcd(tmp_path_factory.mktemp("etcd"))
    try:
        server.start()
        server.write({"/used": b""})  # the sync does not follow an etcd that has never had a key
        yield server
    finally:
        server.stop()


@pytest.fixture
def own_etcd(tmp_path: Path) -> Iterator[Etcd]:
    """An unstarted server for a test that leaves it unusable."""
    server = Etcd(tmp_path)
    yield server
    server.stop()


@pytest.fixture(autouse=True)
def short_watches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(adapter, "IDLE_S", 0.3)


def new_adapter(root: str, *urls: str) -> EtcdAdapter:
    return EtcdAdapter(urls, Layout(root, "default"), ssl.create_default_context, lambda: None)


def before_watch(monkeypatch: pytest.MonkeyPatch, action: Callable[[int], object]) -> list[int]:
    """Call ``action`` with the number of each watch before it starts. Return the list of their start revisions."""
    watch, revisions = client.Member.watch, []

    def wrapper(self, keys, revision, idle_s):
        action(len(revisions))
        revisions.append(revision)
        return watch(self, keys, revision, idle_s)

    monkeypatch.setattr(client.Member, "watch", wrapper)
    return revisions


def test_listing_is_paged_at_one_revision(etcd: Etcd, monkeypatch: pytest.MonkeyPatch) -> None:
    addresses = [f"10.1.{number // 250}.{number % 250}" for number in range(client.PAGE_KEYS + 100)]
    etcd.write({f"/paged/web/{number:04}": {"host": address} for number, address in enumerate(addresses)})
    etcd.write({"/paged": {"host": C}, "/paged0/web/x": {"host": C}, "/paged-2/web/x": {"host": C}})
    send, listed = client.Member.range, []

    def change_after_first_page(self, request, timeout_s):
        page = send(self, request, timeout_s)
        if page.more:
            etcd.write({"/paged/web/0000": None, "/paged/web/moved": {"host": A}})
        return page

    monkeypatch.setattr(client.Member, "range", change_after_first_page)
    before_watch(monkeypatch, lambda number: number or listed.extend(eventually(lambda: sinks)[0].addresses()))
    sinks = []
    with following(new_adapter("/paged/", etcd.url)) as sink:
        sinks.append(sink)
        sink.wait_for(A, *addresses[1:])
    assert (listed, sink.listings) == (sorted(addresses), 1)


def test_watch_reports_changes_and_expired_leases(etcd: Etcd) -> None:
    source = new_adapter("/watched/", etcd.url)
    with following(source) as sink:
        sink.wait_for()
        etcd.write({"/watched/web": {"host": A}, "/watched/web-2/x": {"host": C}})
        sink.wait_for(A, C)
        lease = etcd.call("lease/grant", TTL=600)["ID"]
        etcd.call("kv/put", key=b"/watched/web/x", value=json.dumps({"host": B}).encode(), lease=lease)
        assert [record.body["addresses"] for record in source.read(("default", "web"), 30)] == [[B]]
        sink.wait_for(B, C)
        etcd.call("lease/revoke", ID=lease)
        assert [record.body["addresses"] for record in source.read(("default", "web"), 30)] == [[A]]
        sink.wait_for(A, C)
    assert (sink.listings, sink.failures) == (1, [])


@pytest.mark.parametrize("later_writes", [0, 2])
def test_compacted_deletion_is_noticed(etcd: Etcd, monkeypatch: pytest.MonkeyPatch, later_writes: int) -> None:
    etcd.write({"/compacted/web/a": {"host": A}, "/compacted/web/b": {"host": B}})

    def delete_and_compact() -> None:
        revision = etcd.write({"/compacted/web/a": None})
        for _ in range(later_writes):
            revision = etcd.write({"/other": b""})
        etcd.call("kv/compaction", revision=revision, physical=True)

    before_watch(monkeypatch, lambda number: number or delete_and_compact())
    with following(new_adapter("/compacted/", etcd.url)) as sink:
        sink.wait_for(B)
    assert (sink.listings, sink.failures) == (2, [])


def test_only_foreign_revisions_are_skipped(etcd: Etcd, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(adapter, "LAG_REVISIONS_MAX", 0)
    etcd.write({"/busy/web/a": {"host": A}, "/busy/web/b": {"host": B}})
    revisions = before_watch(monkeypatch, lambda number: None)
    send, unseen = client.Member.range, []

    def change_between_watches(self, request, timeout_s):
        if "min_mod_revision" in request and unseen:
            etcd.write(unseen.pop())
        return send(self, request, timeout_s)

    monkeypatch.setattr(client.Member, "range", change_between_watches)
    with following(new_adapter("/busy/", etcd.url)) as sink:
        sink.wait_for(A, B)
        revision = etcd.write({"/other": b""})
        eventually(lambda: revision in revisions, 60, "a watch from the foreign revision")
        for change, expected in (({"/busy/web/a": None}, B), ({"/busy/web/b": {"host": C}}, C)):
            unseen.append(change)
            etcd.write({"/other": b""})
            sink.wait_for(expected)


def test_restore_between_two_watches_is_noticed(etcd: Etcd, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    etcd.write({"/restored/web/a": {"host": A}})
    etcd.backup(tmp_path / "snapshot")
    etcd.write({"/restored/web/a": None, "/restored/web/b": {"host": B}})
    before_watch(monkeypatch, lambda number: number or etcd.restore(tmp_path / "snapshot"))
    with following(new_adapter("/restored/", etcd.url)) as sink:
        sink.wait_for(A)
    assert sink.listings == 2


def test_silent_member_is_left_for_the_next(etcd: Etcd, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client, "PROBE_S_MAX", 1.0)
    etcd.write({"/silent/web/a": {"host": A}})
    port, closed = int(etcd.url.rpartition(":")[2]), f"http://{HOST}:{free_port()}"
    with (
        contextlib.closing(Link(port)) as first,
        contextlib.closing(Link(port)) as second,
        following(new_adapter("/silent/", closed, first.url, second.url)) as sink,
    ):
        sink.wait_for(A)
        first.cut()
        etcd.write({"/silent/web/b": {"host": B}})
        sink.wait_for(A, B)
        second.cut()
        sink.wait_for_failure(f"timed out waiting for etcd at {second.url}")
        assert sink.addresses() == [A, B]


def test_member_without_a_leader_is_unavailable(own_etcd: Etcd) -> None:
    own_etcd.start()
    own_etcd.write({"/skydns/web/a": {"host": A}})
    source = new_adapter("/skydns/", own_etcd.url)
    with following(source) as sink:
        sink.wait_for(A)
        own_etcd.call("cluster/member/add", peerURLs=[f"http://{HOST}:{free_port()}"])  # it never starts
        sink.wait_for_failure("no leader")
        with pytest.raises(SourceUnavailable):
            source.read(("default", "web"), 5)
        assert sink.addresses() == [A]


@pytest.mark.long
def test_tls_and_login(own_etcd: Etcd, node: Node, tmp_path: Path) -> None:
    ca, url = ClusterCa(tmp_path / "pki"), f"https://{HOST}:{free_port()}"
    cert, key = ca.server([], [HOST], is_client=True)  # the gateway connects to etcd with this certificate
    own_etcd.start(
        f"--listen-client-urls={own_etcd.url},{url}", f"--cert-file={cert}", f"--key-file={key}",
        f"--trusted-ca-file={ca.cert}", "--bcrypt-cost=4",
    )  # fmt: skip
    own_etcd.write({"/skydns/local/skydns/secure/a": {"host": A}})
    for user in ("root", "reader"):
        own_etcd.call("auth/user/add", name=user, password="pass:wörd 1")
        own_etcd.call("auth/role/add", name=user)
        own_etcd.call("auth/user/grant", user=user, role=user)
    own_etcd.call("auth/role/grant", name="reader", perm={"permType": "READ", **client.prefix_range("/skydns/")})
    own_etcd.call("auth/enable")
    (tmp_path / "password").write_text("pass:wörd 1\r\n", encoding="utf-8-sig")
    cert, key = ca.client("reader")
    options = ["--source", url, "--source-ca", str(ca.cert), "--source-cert", str(cert), "--source-key", str(key)]
    options += ["--source-user", "reader", "--source-password-file", str(tmp_path / "password")]
    result = run_sync(tmp_path, "etcd", *options, "--server", node.url, "--name=secure", "--once", "--log-level=debug")
    assert (result.returncode, "pass:w" in result.stderr) == (0, False), result.stderr
    wait_for_dns(node, "secure.default", A)

    def context(trusted: bool = True, identified: bool = True) -> ssl.SSLContext:
        context = ssl.create_default_context(cafile=ca.cert if trusted else None)
        if identified:
            context.load_cert_chain(cert, key)
        return context

    login, keys = ("reader", "pass:wörd 1"), client.prefix_range("/skydns/")
    for tls, given, prefix, text in (
        (context(trusted=False), login, "/skydns/", "certificate verify failed"),
        (context(identified=False), login, "/skydns/", "cannot reach etcd"),
        (context(), ("reader", "wrong"), "/skydns/", "invalid user ID or password"),
        (context(), None, "/skydns/", "give --source-user"),
        (context(), login, "/other/", "a role that can read the prefix"),
    ):
        with (
            contextlib.closing(client.Member(url, tls, lambda given=given: given)) as member,
            pytest.raises(SourceUnavailable, match=text),
        ):
            member.range(client.prefix_range(prefix), 30)
    with contextlib.closing(client.Member(url, context(), lambda: login)) as member:
        assert member.range(keys, 30).count == 1
        root = {"Authorization": own_etcd.call("auth/authenticate", name="root", password=login[1])["token"]}
        change = {"name": "reader", "password": login[1]}  # this revokes the user's tokens
        assert request(own_etcd.url, "POST", "/v3/auth/user/changepw", change, root).status == 200
        assert member.range(keys, 30).count == 1
        results = member.watch(keys, 1, 30)
        assert next(event for result in results for event in result.events).kv.key.endswith(b"/secure/a")
        results.close()


def test_answers_are_those_of_coredns(etcd: Etcd, node: Node, tmp_path: Path) -> None:
    records = {
        "db": {"Host": A, "PORT": 5432},
        "web": {"host": "10.9.9.9"},
        "web/x1": {"host": A, "port": 80, "weight": 30},
        "web/x2": {"host": "2001:DB8::1", "port": 81, "weight": 70},
        "web/east/x3": {"host": C, "port": 82, "priority": 20, "text": "standby"},
        "ldap/_tcp/_ldap/x1": {"host": B, "port": 389},
        "cache/a": {"host": A, "port": 1, "group": "live"},
        "cache/old/b": {"host": B, "port": 2, "group": "retired"},
        "cache/old/c": {"host": C, "port": 3},
        "www/x1": {"host": "db.corp.test", "port": 443},
    }
    etcd.write({f"/skydns/test/corp/{key}": value for key, value in records.items()})
    options = "--source", etcd.url, "--server", node.url, "--domain", "Corp.Test.", "-n", "corp", "--name", "corp"
    planned = run_sync(tmp_path, "etcd", *options, "--dry-run")
    assert (planned.returncode, "x3.east" in planned.stdout) == (0, True), planned.stderr
    assert "cache/old/b: CoreDNS answers for this service with the group live" in planned.stderr
    assert node.query("web.corp").rcode == "NXDOMAIN"
    result = run_sync(tmp_path, "etcd", *options, "--once", "--ttl", "10m")
    assert result.returncode == 0, result.stderr
    for service in ("db", "web", "ldap", "cache", "www"):
        settings = {"aliases": [f"{service}.corp.test"]}
        assert node.request("PUT", f"namespaces/corp/services/{service}", settings).status in (200, 201)

    def answers(server: tuple[str, int], name: str, qtype: str) -> list[object]:
        records = query_dns(server, name, qtype).message.rr
        if qtype == "SRV":  # CoreDNS scales the weights, and has other targets
            offset = 10 if server == node.dns else 0  # the lowest priority of each service
            return sorted((record.rdata.priority + offset, record.rdata.port) for record in records)
        return sorted(str(record.rdata) for record in records)

    names = [(f"{name}.corp.test.",) * 2 for name in ("db", "web", "ldap", "cache", "_ldap._tcp.ldap")]
    names += [("x1.web.corp.test.", "x1.web.corp.svc.cluster.local.")]
    names += [("east.web.corp.test.", "east._tag.web.corp.svc.cluster.local.")]
    names += [("x3.east.web.corp.test.", "x3-east.web.corp.svc.cluster.local.")]
    with running_coredns(etcd, tmp_path) as coredns:
        for theirs, ours in names:
            types = ["SRV"] if theirs[0] == "_" else ["A", "AAAA"] if theirs[0] == "x" else ["A", "AAAA", "SRV"]
            expected = [answers(coredns, theirs, qtype) for qtype in types]
            assert expected[0], theirs
            assert [answers(node.dns, ours, qtype) for qtype in types] == expected, theirs
        for qtype in ("A", "SRV"):
            assert answers(node.dns, "www.corp.test.", qtype) == answers(coredns, "www.corp.test.", qtype)


def test_sync_survives_kill_and_source_restart(etcd: Etcd, node: Node, tmp_path: Path) -> None:
    root, listen = "/skydns/local/cluster/svc/shop/web", f"{HOST}:{free_port()}"
    etcd.write({f"{root}/a": {"host": A}, f"{root}/b": {"host": B}, f"{root}/bad\x1b[31m": b"{"})
    assert node.register("web", "own", "10.0.0.9", "shop", ttl=None).status == 201
    options = "--source", etcd.url, "--server", node.url, "--listen", listen, "--domain", "svc.cluster.local"
    with running_sync(tmp_path / "sync.log", "etcd", *options, "--namespace-from-key") as sync:
        wait_for_dns(node, "web.shop", A, B, "10.0.0.9")
        sync.wait_for_log(r"web/bad\x1b[31m")
        assert b"discovery_sync_skipped_records 1.0" in request(f"http://{listen}", "GET", "/metrics").body
        before = instances(node, "shop")["a"]
        etcd.stop()
        try:
            wait_for_stale(node, "etcd/etcd")
            assert sorted(node.query("web.shop").addresses) == [A, B, "10.0.0.9"]
        finally:
            etcd.start()
        etcd.write({f"{root}/b": None, f"{root}/d": {"host": "10.0.0.4"}})
        wait_for_dns(node, "web.shop", A, "10.0.0.4", "10.0.0.9")
        wait_for_stale(node, "etcd/etcd", stale=False)
        sync.kill()
        etcd.write({f"{root}/c": {"host": C, "port": 80}, f"{root}/d": None})
        sync.start()
        wait_for_dns(node, "web.shop", A, C, "10.0.0.9")
        take_over_and_hand_back(node, "shop", "c")
    after = instances(node, "shop")["a"]
    assert (after["revision"], after["mirror"]) == (before["revision"], {"sync": "etcd/etcd"})


@pytest.mark.long
def test_only_another_cluster_is_refused(etcd: Etcd, own_etcd: Etcd, node: Node, tmp_path: Path) -> None:
    def sync_once(source: Etcd) -> subprocess.CompletedProcess[str]:
        options = "--name", "two", "--domain", "two", "--namespace", "two", "--once"
        return run_sync(tmp_path, "etcd", "--source", source.url, "--server", node.url, *options)

    own_etcd.start()
    own_etcd.write({"/skydns/two/web/a": {"host": A}})
    own_etcd.backup(tmp_path / "snapshot")
    assert sync_once(own_etcd).returncode == 0
    refused = sync_once(etcd)
    assert (refused.returncode, "mirrors another source" in refused.stderr) == (1, True), refused.stderr
    assert list(instances(node, "two")) == ["a"]
    own_etcd.restore(tmp_path / "snapshot")
    assert sync_once(own_etcd).returncode == 0


@pytest.mark.long
@pytest.mark.parametrize("scheme", ["http", "https"])
def test_error_names_the_option_that_moves_the_gateway(node: Node, tmp_path: Path, scheme: str) -> None:
    etcd, ca = Etcd(tmp_path, program=newer_etcd()), ClusterCa(tmp_path / "pki")
    cert, key = ca.server(["etcd.test"], [HOST], is_client=True)
    grpc_url, http_url = (f"{scheme}://{HOST}:{free_port()}" for _ in range(2))
    listeners = f"--listen-client-urls={grpc_url}", f"--listen-client-http-urls={http_url}"
    options = "--server", node.url, "--name", f"split-{scheme}", "--once"
    options += ("--source-ca", str(ca.cert)) if scheme == "https" else ()
    etcd.launch(*listeners, f"--listen-metrics-urls={etcd.url}", f"--cert-file={cert}", f"--key-file={key}")
    try:
        etcd.wait_healthy()
        failed = run_sync(tmp_path, "etcd", "--source", grpc_url, *options)
        corrected = run_sync(tmp_path, "etcd", "--source", http_url, *options)
    finally:
        etcd.stop()

    assert failed.returncode == 1
    assert "if etcd has --listen-client-http-urls, give --source those URLs" in failed.stderr
    assert "etcd has never had a key" in corrected.stderr  # only the gateway can tell that
