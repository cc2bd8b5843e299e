"""``discovery sync cluster`` between real clusters."""

import contextlib
import itertools
import json
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from discovery.base import limits
from discovery.base.credentials import client_tls
from discovery.base.reserved_keys import catalog_names
from discovery.client.http import Client
from discovery.integrations.syncs.commands import group
from harness.cluster.certificates import Authority
from harness.cluster.cli import run_cli
from harness.cluster.link import Link
from harness.cluster.mirrors import WAIT_S, instances, is_stale, running_sync, site_node, wait_for_mirror
from harness.cluster.nodes import HOST, Node, running_cluster
from harness.waiting import eventually

A, B, C = "10.0.0.1", "10.0.0.2", "10.0.0.3"


@contextlib.contextmanager
def running(*nodes: Node) -> Iterator[tuple[Node, ...]]:
    with contextlib.ExitStack() as stack:
        for node in nodes:
            stack.enter_context(contextlib.closing(node)).start()
        yield tuple(node.wait_ready() for node in nodes)


@pytest.fixture(scope="module")
def two_sites(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Node, ...]]:
    folder = tmp_path_factory.mktemp("sites")
    with running(site_node(folder, "east"), site_node(folder, "west")) as nodes:
        yield nodes


@pytest.fixture
def east(two_sites: tuple[Node, ...]) -> Node:
    return two_sites[0]


@pytest.fixture
def west(two_sites: tuple[Node, ...]) -> Node:
    return two_sites[1]


@pytest.fixture
def log(tmp_path: Path) -> Path:
    return tmp_path / "sync.log"


@pytest.fixture
def link(east: Node) -> Iterator[Link]:
    with contextlib.closing(Link(east.http_port)) as link:
        yield link


def options(source: str, local: Node, name: str) -> tuple[str, ...]:
    """Return the options that mirror the namespace ``name`` into ``name@name``, apart from other tests."""
    return "--source", source, "--server", local.url, "--namespace", name, "--site", name


def put(node: Node, namespace: str, id: str, address: str) -> None:
    assert node.register("web", id, address, namespace, ttl=None).status in (200, 201)


def delete(node: Node, namespace: str, id: str) -> None:
    assert node.request("DELETE", f"namespaces/{namespace}/services/web/instances/{id}").status == 204


def wait_for_stale(node: Node, site: str, stale: bool = True) -> None:
    eventually(lambda: is_stale(node, site) == stale, WAIT_S, f"stale to be {stale}")


def sync_once(*arguments: str, code: int = 0) -> str:
    """Run ``--once``, assert its exit code, and return its stderr. A run that must fail gives up early."""
    impatient = "from discovery.integrations.syncs.engine import runner; runner.PATIENCE_S = 1.0; " if code else ""
    command = [sys.executable, "-P", "-c", f"{impatient}from discovery.cli import main; main()"]
    command += ["sync", "cluster", "--once", *arguments]
    result = subprocess.run(command, capture_output=True, text=True, check=False, timeout=WAIT_S)
    assert result.returncode == code, result.stderr
    return result.stderr


@pytest.mark.parametrize("others", [(), pytest.param(("north",), marks=pytest.mark.long)], ids=["two", "three"])
def test_sites_mirror_each_other_without_loops(
    two_sites: tuple[Node, ...], others: tuple[str, ...], tmp_path: Path, log: Path
) -> None:
    with running(*(site_node(tmp_path, site) for site in others)) as added, contextlib.ExitStack() as stack:
        nodes, mesh = (*two_sites, *added), f"mesh{len(added)}"
        pairs = list(itertools.permutations(nodes, 2))
        addresses = {"east": A, "west": B, "north": C}
        for source, local in pairs:
            put(source, mesh, "same-id", addresses[source.id])
            stack.enter_context(running_sync(log, "--source", source.url, "--server", local.url, "-n", mesh))
        for source, local in pairs:
            wait_for_mirror(local, f"{mesh}@{source.id}", {"same-id": addresses[source.id]})
        for node in nodes:
            assert node.query(f"web.{mesh}").addresses == [addresses[node.id]]
            delete(node, mesh, "same-id")
        for source, local in pairs:
            wait_for_mirror(local, f"{mesh}@{source.id}", {})
        for node in nodes:
            changed = [event["namespace"] for event in node.request("GET", "events").json()["events"]]
            copies = [mesh, *(f"{mesh}@{other.id}" for other in nodes if other is not node)]
            assert sorted(name for name in changed if mesh in name) == sorted(copies * 2), "one write and one removal"


def test_fields_and_consul_names_are_mirrored(east: Node, west: Node) -> None:
    fields = {
        "addresses": [A, "fd00::1"], "networks": [None, "blue"], "hostname": "first", "weight": 0, "priority": 3,
        "ports": [{"name": "dns", "port": 53, "protocol": "udp"}], "tags": ["b", "a"], "meta": {"k": "<é>"},
        "status": "draining", "locality": "us/a", "dns_ttl": 2,
    }  # fmt: skip
    assert east.request("PUT", "namespaces/default/services/web", {"allow_from": ["db"]}).json()["allow_from"]
    path = "namespaces/default/services/web/instances/a"
    assert east.request("PUT", path, {**fields, "host": west.id, "ttl": 600}).status == 201
    service = {"ID": "pay/1", "Service": "Pay_API", "Port": 80, "Address": B}
    entry = {"Node": "Host-1", "Address": C, "Service": service}
    check = {"CheckID": "slow", "Name": "slow", "Status": "warning", "ServiceID": "pay/1"}
    assert east.request("PUT", "/v1/catalog/register", {**entry, "Check": check}).status == 200
    listing = f"namespaces/default/services/{catalog_names.label('Pay_API')}/instances"
    names = {"node": "Host-1", "node_address": C, "id": "pay/1", "name": "Pay_API"}
    for query, expected in (("", None), ("?consul=true", names), ("?consul=false", None)):
        assert east.request("GET", listing + query).json()["instances"][0].get("consul") == expected

    sync_once("--source", east.url, "--server", west.url, "--site", "fields")
    for namespace in ("default", "default@fields"):
        assert not west.request("GET", f"namespaces/{namespace}/services/web").json().get("allow_from")
    copy = instances(west, "default@fields")["a"]
    assert {name: copy[name] for name in fields} == fields
    assert (copy["host"], copy["mirror"]) == ("west.fields", {"sync": "cluster/fields"})
    (health,) = west.request("GET", "/v1/health/service/Pay_API?dc=fields").json()
    assert (health["Node"]["Node"], health["Node"]["Address"]) == ("Host-1", C)
    assert {name: health["Service"][name] for name in service} == service
    assert "warning" in [check["Status"] for check in health["Checks"]]


def test_own_cluster_own_site_name_and_a_mix_of_sites_are_refused(east: Node, west: Node, link: Link) -> None:
    both = f"{east.url},{west.url}"
    assert "belong to different sites" in sync_once("--source", both, "--server", west.url, "--site", "mix", code=2)
    assert "into itself" in sync_once("--source", link.url, "--server", east.url, "--site", "other", code=2)
    assert "name of the local one" in sync_once("--source", east.url, "--server", west.url, "--site", "WEST", code=2)


@pytest.mark.long
def test_source_restart_keeps_the_mirror_and_the_sync_starts_without_it(east: Node, west: Node, log: Path) -> None:
    put(east, "restart", "a", A)
    arguments = options(east.url, west, "restart")
    try:
        with running_sync(log, *arguments):
            wait_for_mirror(west, "restart@restart", {"a": A})
            revision = instances(west, "restart@restart")["a"]["revision"]
            east.kill()
            wait_for_stale(west, "restart")
        assert "pass --site" in sync_once(*arguments[:-2], code=1)
        log.write_text("")
        with running_sync(log, *arguments):
            eventually(lambda: "refused" in log.read_text(), WAIT_S, "a failed attempt")
            assert is_stale(west, "restart")
            put(east.restart(), "restart", "b", B)
            wait_for_mirror(west, "restart@restart", {"a": A, "b": B})
            wait_for_stale(west, "restart", False)
            assert instances(west, "restart@restart")["a"]["revision"] == revision
    finally:
        if east.process is None:
            east.restart()


def test_compaction_during_an_outage_causes_a_reload(east: Node, west: Node, link: Link, log: Path) -> None:
    """The drill in ``tests/drills/test_sites.py`` waits for a silent link to become stale."""
    put(east, "gap", "a", A)
    put(east, "gap", "b", B)
    with running_sync(log, *options(link.url, west, "gap")):
        wait_for_mirror(west, "gap@gap", {"a": A, "b": B})
        revision = instances(west, "gap@gap")["b"]["revision"]
        link.cut()
        delete(east, "gap", "a")
        put(east, "gap", "c", C)
        for number in range(limits.CHANGE_LOG_BYTES_MAX // limits.VALUE_BYTES_MAX + 2):
            assert east.request("PUT", "kv/filler", bytes([number]) * limits.VALUE_BYTES_MAX).status in (200, 201)
        east.request("DELETE", "kv/filler")
        assert list(instances(west, "gap@gap")) == ["a", "b"]
        link.heal()
        link.disconnect()
        wait_for_mirror(west, "gap@gap", {"b": B, "c": C})
        wait_for_stale(west, "gap", False)
        assert "cannot resume the watch" in log.read_text()
        assert instances(west, "gap@gap")["b"]["revision"] == revision


@pytest.mark.long
def test_stalled_watch_is_resumed(east: Node, west: Node, link: Link, log: Path) -> None:
    put(east, "stall", "a", A)
    with running_sync(log, *options(link.url, west, "stall"), "--log-level", "debug"):
        wait_for_mirror(west, "stall@stall", {"a": A})
        link.silence_watches()
        put(east, "stall", "b", B)
        wait_for_mirror(west, "stall@stall", {"a": A, "b": B})
        assert "the watch has stalled" in log.read_text()
        assert b"since=" in [request for request in link.requests if b"/watch" in request][-1]


@pytest.mark.long
def test_mirror_is_removed_after_keep_stale_and_returns(east: Node, west: Node, link: Link, log: Path) -> None:
    put(east, "expire", "a", A)
    with running_sync(log, *options(link.url, west, "expire"), "--keep-stale", "1s"):
        wait_for_mirror(west, "expire@expire", {"a": A})
        link.cut()
        wait_for_mirror(west, "expire@expire", {})
        link.heal()
        wait_for_mirror(west, "expire@expire", {"a": A})


def test_restored_source_replaces_the_mirror(east: Node, west: Node, log: Path) -> None:
    put(east, "restore", "a", A)
    backup = east.request("GET", "snapshot").body
    put(east, "restore", "a", B)
    put(east, "restore", "c", C)
    with running_sync(log, *options(east.url, west, "restore")):
        wait_for_mirror(west, "restore@restore", {"a": B, "c": C})
        response = east.request("PUT", "snapshot?force=true", backup, timeout_s=WAIT_S)
        assert response.status == 200, response.body
        wait_for_mirror(west, "restore@restore", {"a": A})
        assert "the source was restored or replaced" in log.read_text()


@pytest.mark.long
def test_second_source_is_refused_unless_replacing(
    east: Node, west: Node, log: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(group, "REAPPEAR_S", 0.1)
    put(east, "two", "a", A)
    with running(site_node(tmp_path, "east")) as (twin,):  # the same datacenter, but another cluster
        put(twin, "two", "b", B)
        with running_sync(log, *options(east.url, west, "two")):
            wait_for_mirror(west, "two@two", {"a": A})
            revision = instances(west, "two@two")["a"]["revision"]
            for flags in ((), ("--dry-run",)):
                refusal = sync_once(*options(twin.url, west, "two"), *flags, code=1)
                assert "mirrors another source" in refusal
            assert {id: view["revision"] for id, view in instances(west, "two@two").items()} == {"a": revision}
        remedy = refusal.split("`")[1].split()[1:]
        run_cli(*remedy, "--server", west.url)
        sync_once(*options(twin.url, west, "two"))
        assert list(instances(west, "two@two")) == ["b"]


@pytest.mark.long
def test_site_of_a_frozen_sync_is_tried_last_until_the_sync_resumes(east: Node, west: Node, log: Path) -> None:
    def observed() -> tuple[object, ...]:
        [view] = [view for view in west.request("GET", "syncs").json()["syncs"] if view["name"] == "frozen"]
        selection = west.request("GET", "namespaces/order/services/web/selection").json()
        known_leader = west.request("GET", "/v1/catalog/services?dc=frozen").headers["x-consul-knownleader"]
        return west.query("web.order").addresses, selection["site"], view["stale"], view["instances"], known_leader

    put(east, "order", "a", A)
    mirror = {"address": B, "ttl": None, "mirror": {"sync": "cluster/next"}}
    assert west.request("PUT", "namespaces/order@next/services/web/instances/b", mirror).status == 201
    assert west.request("PUT", "namespaces/order/services/web", {"failover": ["frozen", "next"]}).status == 201
    with running_sync(log, *options(east.url, west, "order")[:-1], "frozen", "--ttl", "10m") as sync:
        wait_for_mirror(west, "order@frozen", {"a": A})
        current = ([A], "frozen", False, 1, "true")
        eventually(lambda: observed() == current, WAIT_S, "the first site")
        sync.send_signal(signal.SIGSTOP)
        eventually(lambda: observed() == ([B], "next", True, 1, "false"), WAIT_S, "the next site")
        sync.send_signal(signal.SIGCONT)
        eventually(lambda: observed() == current, WAIT_S, "the first site again")


@pytest.mark.long
def test_killed_sync_catches_up_on_a_service_of_several_pages(east: Node, west: Node, log: Path) -> None:
    expected = {f"i{number:04}": f"10.1.{number >> 8}.{number & 255}" for number in range(1050)}
    items = [
        {"namespace": "pages", "service": "web", "id": id, "body": {"address": address, "ttl": None}}
        for id, address in expected.items()
    ]
    for batch in (items[:600], items[600:]):
        assert east.request("POST", "registrations", {"instances": batch}, timeout_s=WAIT_S).json()["failed"] == 0
    with running_sync(log, *options(east.url, west, "pages")):
        wait_for_mirror(west, "pages@pages", expected)
    before = instances(west, "pages@pages")
    delete(east, "pages", "i0000")
    put(east, "pages", "i1049", A)
    del expected["i0000"]
    with running_sync(log, *options(east.url, west, "pages")):
        wait_for_mirror(west, "pages@pages", expected | {"i1049": A})
    after = instances(west, "pages@pages")
    assert [id for id in after if after[id]["revision"] != before[id]["revision"]] == ["i1049"]


@pytest.mark.long
def test_second_replica_outlives_a_killed_one_and_the_mirror_expires_without(east: Node, west: Node, log: Path) -> None:
    def replicas() -> int:
        return len(west.request("GET", "kv/sync/cluster/pair/replica/?prefix=true").json()["items"])

    put(east, "pair", "a", A)
    arguments = (*options(east.url, west, "pair"), "--ttl", "4s")
    with running_sync(log, *arguments) as first:
        wait_for_mirror(west, "pair@pair", {"a": A})
        revision = instances(west, "pair@pair")["a"]["revision"]
        with running_sync(log, *arguments):
            eventually(lambda: replicas() == 2, WAIT_S, "two replicas")
            first.kill()
            put(east, "pair", "b", B)
            eventually(lambda: replicas() == 1, WAIT_S, "the lease of the first replica to expire")
            wait_for_mirror(west, "pair@pair", {"a": A, "b": B})
            assert instances(west, "pair@pair")["a"]["revision"] == revision
    wait_for_mirror(west, "pair@pair", {})


@pytest.mark.long
def test_source_failover_and_lost_quorum(west: Node, tmp_path: Path, log: Path) -> None:
    def write(node: Node, id: str, address: str) -> None:
        eventually(lambda: node.register("web", id, address, "quorum", ttl=None).status in (200, 201), WAIT_S)

    with running_cluster(tmp_path) as cluster, contextlib.ExitStack() as stack:
        links = {node.id: stack.enter_context(contextlib.closing(Link(node.http_port))) for node in cluster}
        first, (second, third) = cluster.leader(), cluster.followers()
        links[second.id].cut()
        links[third.id].cut()
        write(first, "a", A)
        stack.enter_context(running_sync(log, *options(",".join(link.url for link in links.values()), west, "quorum")))
        wait_for_mirror(west, "quorum@quorum", {"a": A})

        links[second.id].heal()
        first.signal_processes(signal.SIGSTOP)
        write(second, "b", B)
        wait_for_mirror(west, "quorum@quorum", {"a": A, "b": B})
        wait_for_stale(west, "quorum", False)

        third.kill()  # the node that the sync follows still responds
        wait_for_stale(west, "quorum")
        assert second.request("GET", "namespaces/quorum/services").status == 200
        assert list(instances(west, "quorum@quorum")) == ["a", "b"]
        first.signal_processes(signal.SIGCONT)
        write(second, "a", C)
        wait_for_mirror(west, "quorum@quorum", {"a": C, "b": B})
        wait_for_stale(west, "quorum", False)


def issue_token(client: Client, file: Path, name: str, *rules: str) -> None:
    body = json.dumps({"name": name, "allow": rules}).encode()
    file.write_text(client.send("POST", "/api/v1/tokens", body).json()["token"])


class SecureSite:
    """A site with its own CA that serves only HTTPS, and only with a token."""

    def __init__(self, folder: Path, site: str) -> None:
        authority = Authority(folder / f"{site}-ca")
        files = authority.files(site, HOST)
        tls = ("--http-cert", files.cert, "--http-key", files.key)
        self.node = site_node(folder, site, *tls, "--http-anonymous", "none")
        self.ca = files.ca
        self.url = self.node.url.replace("http:", "https:")
        self.token_file = folder / f"{site}.token"

    def operator(self) -> Client:
        token_file = self.node.data / "operator-token"
        return Client([self.url], token_file=token_file, tls_context=lambda: client_tls.context(self.ca))

    def issue_token(self, name: str, *rules: str) -> None:
        with self.operator() as client:
            issue_token(client, self.token_file, name, *rules)


@pytest.mark.long
def test_tls_with_least_privilege_and_a_revoked_token(tmp_path: Path, log: Path) -> None:
    source, local = SecureSite(tmp_path, "east"), SecureSite(tmp_path, "west")
    with running(source.node, local.node), source.operator() as writer, local.operator() as reader:

        def mirror(id: str) -> None:
            assert writer.write("PUT", f"/api/v1/namespaces/shop/services/web/instances/{id}", {"address": A}).ok
            eventually(lambda: reader.get(f"/api/v1/namespaces/shop@east/services/web/instances/{id}").ok, WAIT_S, id)

        source.issue_token("first", "read:shop")
        local.issue_token("sync", "register:*@east", "register:key:sync/cluster/east/*")
        base = ("--source", source.url, "-n", "shop", "--server", local.url, "--token-file", str(local.token_file))
        source_ca, source_token = ("--source-ca", source.ca), ("--source-token-file", str(source.token_file))
        with running_sync(log, *base, "--ca-file", local.ca, *source_ca, *source_token):
            mirror("a")
            assert writer.write("DELETE", "/api/v1/tokens/first").ok
            eventually(lambda: "revoked" in log.read_text(), WAIT_S, "the rejection of the token")
            source.issue_token("second", "read:shop")
            mirror("b")
        for secret in (source.token_file, local.token_file):
            assert secret.read_text().strip() not in log.read_text()

        assert "certificate with --source-ca" in sync_once(*base, *source_token, "--ca-file", source.ca, code=1)
        assert "required: pass --source-token-file" in sync_once(*base, *source_ca, "--ca-file", local.ca, code=1)


def test_each_token_goes_only_to_its_own_cluster(east: Node, west: Node, link: Link, tmp_path: Path) -> None:
    tokens = {node.id: tmp_path / node.id for node in (east, west)}
    for node in (east, west):
        with Client([node.url]) as client:
            issue_token(client, tokens[node.id], "sync", "operate")
    put(east, "tokens", "a", A)
    with contextlib.closing(Link(west.http_port)) as local:
        base = ("--source", link.url, "--server", local.url, "-n", "tokens", "--site", "tokens")
        sync_once(*base, "--token-file", str(tokens["west"]))
        assert {b"Authorization" in request for request in link.requests} == {False}
        assert {b"Authorization" in request for request in local.requests} == {True}
        link.requests.clear()
        local.requests.clear()
        sync_once(*base, "--source-token-file", str(tokens["east"]))
        assert {b"Authorization" in request for request in link.requests} == {True}
        assert {b"Authorization" in request for request in local.requests} == {False}
