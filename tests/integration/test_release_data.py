"""This tree opens what every release has stored, and gives that release's answers. See ``tests/data/releases/``."""

import contextlib
import json
import os
import time

import msgspec
import pytest

from discovery.base.feature_levels import FLOOR, HOLDS, LEVEL
from discovery.containers.model import overlay_files
from discovery.containers.model.host_roles import HostRoles
from discovery.containers.network.model.ledger import Ledger
from discovery.containers.network.process import calls, fences
from discovery.containers.network.process.main import LEDGER_FILE
from harness.cluster.frozen import AGENTS, FOLDER, ONCE, SERVICES, differences, site_of
from harness.cluster.nodes import bearer, free_port
from harness.cluster.releases import RELEASES
from harness.waiting import eventually

WAIT_S = 30
# These move with time, and when an agent describes its host again.
VOLATILE = frozenset({"remaining", "LastContact", "Index", "ModifyIndex"})
OVERLAY_FILES = {
    LEDGER_FILE: Ledger,
    overlay_files.MEMBERSHIP: overlay_files.Membership,
    overlay_files.REPORT: overlay_files.InstalledNetwork,
    overlay_files.SERVICES: overlay_files.Services,
    overlay_files.ROLES: HostRoles,
    fences.FILE: fences.BootFence,
    calls.FILE: calls.Saved,
}


@pytest.fixture
def site(request, tmp_path):
    with site_of(request.param, tmp_path) as site:
        yield site


def changes(site, host, answers, ignored=VOLATILE):
    return list(differences(answers, site.answers(host, answers), host.id, ignored))


def wait_for_answers(site, node, answers, ignored=VOLATILE):
    """After a stop of over 9 s, the instances with active checks are not ready until their first probe."""
    with contextlib.suppress(TimeoutError):
        eventually(lambda: not changes(site, node, answers, ignored), WAIT_S)
    assert changes(site, node, answers, ignored) == []


def wait_for_level(site, node, level=LEVEL):
    eventually(lambda: site.call(node, "GET", "cluster")["level"] == level, WAIT_S, f"the level at {node.id}")


def resolves(host, name, *addresses):
    eventually(lambda: sorted(host.query(name).addresses) == [*addresses], WAIT_S, f"{name} at {host.id}")


def check_tokens(site, node, tokens):
    allowed, other = "namespaces/shop/services/db/instances/a", f"{SERVICES}/web-a/instances/full"
    for part in "ab":
        assert node.request("GET", allowed, headers=bearer(tokens[f"shop-{part}"])).status == 200
        assert node.request("GET", other, headers=bearer(tokens[f"shop-{part}"])).status == 403
        assert node.request("GET", allowed, headers=bearer(tokens[f"revoked-{part}"])).status == 401


def use_old_data(site, node, expected):
    """End the holds, leases and sessions of the release, and change its Consul services."""
    for number, part in enumerate("ab", 1):
        full, leased, _, drained, maintained = (f"10.0.{number}.{last}" for last in range(1, 6))
        site.call(node, "PUT", f"{SERVICES}/web-{part}/instances/draining/status", {"status": "ready"})
        resolves(node, f"web-{part}.default", full, leased, drained)
        if expected["level"] >= HOLDS:  # the hold does not say that a status began it, so no status ends it
            site.call(node, "DELETE", f"{SERVICES}/web-{part}/instances/maintenance/holds/maintenance")
        else:
            site.call(node, "PUT", f"{SERVICES}/web-{part}/instances/maintenance/status", {"status": "ready"})
        site.call(node, "DELETE", f"leases/{expected['leases'][number - 1]}")
        resolves(node, f"web-{part}.default", full, drained, maintained)
        assert site.request(node, "GET", f"kv/app/{part}/held").status == 404

        site.call(node, "PUT", f"/v1/agent/service/deregister/{part}1")
        site.call(node, "PUT", f"/v1/agent/check/pass/service:{part}2")
        site.call(node, "PUT", f"/v1/agent/service/maintenance/{part}3?enable=false")
        resolves(node, f"app-{part}.default", f"10.2.{number}.2", f"10.2.{number}.3")

        lock = f"/v1/kv/conf/lock-{part}"
        site.call(node, "PUT", f"/v1/session/destroy/{site.call(node, 'GET', lock)[0]['Session']}")
        assert "Session" not in site.call(node, "GET", lock)[0]


def read_if_exists(path):
    return json.loads(path.read_bytes()) if path.exists() else {}


def test_every_release_has_an_archive():
    archives = {path.name.removesuffix(".tar.xz").removesuffix("-cluster") for path in FOLDER.glob("*.tar.xz")}
    assert archives == set(RELEASES)


def check_log(host):
    for problem in ("Traceback", "cannot read", "cannot load"):
        assert problem not in host.log()


def start_edge(site, follow):
    edge = site.edge(follow)
    if (edge.data / "host.json").exists():
        # The edge trusts the leases in its record within 9 s of this time, so allow for a slow start.
        os.utime(edge.data / "host.json", (time.time() + 8,) * 2)
    if (edge.data / "service-files.json").exists():  # the last good definition must apply
        (site.folder / "services/filed.json").write_text("{")
    return edge.start()


@pytest.mark.quick
@pytest.mark.parametrize("site", RELEASES, indirect=True)
def test_node_and_edge_open_their_directories(site):
    expected = site.unpack()
    record = read_if_exists(site.folder / "e1/host.json")
    (site.folder / "e1/members.json").unlink(missing_ok=True)  # so that the edge has only its own files
    node = site.node().start()

    wait_for_level(site, node.wait_ready())
    wait_for_answers(site, node, expected["answers"])
    cluster = site.call(node, "GET", "cluster")
    assert cluster["history"] == expected["history"]
    assert cluster["revision"] >= expected["revision"]
    assert site.call(node, *ONCE, headers={"Idempotency-Key": "once"}) == expected["once"]
    check_tokens(site, node, expected["tokens"])
    use_old_data(site, node, expected)
    check_log(node)

    # Nobody renews the leases in the edge's record, so it starts only now.
    edge = start_edge(site, follow=f"http://{node.host}:{free_port()}")
    assert changes(site, edge.wait_ready(), expected["edge_answers"] | expected["edge_services"]) == []
    if record:
        assert read_if_exists(edge.data / "host.json")["id"] == record["id"]
    check_log(edge)


@pytest.mark.parametrize("site", RELEASES, indirect=True)
def test_edge_finds_its_node_and_delivers_its_record(site):
    expected = site.unpack()
    node = site.node().start()
    has_members = (site.folder / "e1/members.json").exists()  # then only those say where the node is
    edge = start_edge(site, follow=f"http://{node.host}:{free_port()}" if has_members else node.url)

    site.call(node.wait_ready(), "PUT", f"{SERVICES}/new/instances/a", {"address": "10.5.0.1", "ttl": None})
    resolves(edge.wait_ready(), "new.default", "10.5.0.1")
    for query, addresses in expected["edge_services"].items():
        resolves(node, query.split()[1], *addresses)
    assert changes(site, edge, expected["edge_services"]) == []
    check_log(edge)


@pytest.mark.quick
@pytest.mark.parametrize("site", RELEASES, indirect=True)
def test_backup_is_restored(site):
    expected = site.unpack()
    node = site.node()
    node.data.rename(site.folder / "lost")
    node.start().wait_ready()
    site.call(node, "PUT", "snapshot", (site.folder / "backup").read_bytes(), headers=node.operator)
    assert changes(site, node, expected["answers"]) == []
    check_tokens(site, node, expected["tokens"])
    use_old_data(site, node, expected)
    check_log(node)


@pytest.mark.quick
@pytest.mark.parametrize("site", list(RELEASES)[list(RELEASES).index("0.10.0") :], indirect=True)
def test_overlay_files_keep_their_content(site):
    site.unpack()
    paths = sorted((site.folder / "overlay").iterdir())
    assert len(paths) >= 3
    for path in paths:
        decoded = msgspec.json.decode(path.read_bytes(), type=OVERLAY_FILES[path.name])
        old, new = json.loads(path.read_bytes()), json.loads(msgspec.json.encode(decoded))
        old.pop("portless", None)  # it only shortened the quarantine of some addresses
        for service in old.get("by_address", {}).values() if site.minor < 12 else ():
            service += ["", False]  # no service had an active host, or led to unready instances
        assert list(differences(old, new, path.name, frozenset())) == []


@pytest.mark.parametrize("site", ["0.1.0-cluster", "0.10.0-cluster"], indirect=True)
def test_crashed_cluster_opens_with_two_nodes_and_the_third_rejoins(site):
    expected = site.unpack()
    cluster = site.cluster()
    behind, current, ahead = (cluster[expected[role]] for role in ("behind", "current", "ahead"))

    for node in (behind, current):
        node.start()
    for node in (behind, current):
        node.wait_ready()
        wait_for_level(site, node, FLOOR)  # the absent member holds back any higher one
    site.call(behind, "PUT", "kv/later", b"1")
    ahead.start().wait_ready()
    wait_for_level(site, ahead)

    for node in cluster:  # the list of keys shows that the entry which only `ahead` had is gone
        site.call(node, "GET", "kv/later?consistency=strong")
        # With cluster-wide IDs, the Consul node has the address of whoever answers, and `current` gave the answers.
        is_other_node = site.minor < AGENTS and node is not current
        wait_for_answers(site, node, expected["answers"], VOLATILE | {"Node"} if is_other_node else VOLATILE)
        assert site.call(node, "GET", "cluster")["history"] == expected["history"]
        check_tokens(site, node, expected["tokens"])
    use_old_data(site, current, expected)
    for node in cluster:
        resolves(node, "app-b.default", "10.2.2.2", "10.2.2.3")
        check_log(node)
