"""Policies, aliases and localities next to nodes and edges of release 0.5.0, which does not know them."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from discovery.core.feature_levels import NAMES, POLICIES
from harness.bench.release import check_out, install, previous_release
from harness.cluster.edges import Edge
from harness.cluster.nodes import Cluster, Node
from harness.waiting import eventually

pytestmark = pytest.mark.long

RELEASE = "15611fb"  # 0.5.0
WEB = "namespaces/default/services/web"
ROUTING = {"split": {"v1": 100, "v2": 0}, "aliases": ["shop.cluster.local"]}
ALIAS_TOKEN = {"name": "team", "allow": ["operate:default/web", "operate:alias:*.team.cluster.local"]}


def level(node: Node) -> int:
    return node.request("GET", "cluster").json()["level"]


def routing(node: Node) -> dict[str, object]:
    settings = node.request("GET", f"{WEB}?consistency=strong").json()
    return {name: settings.get(name) for name in ROUTING}


def register_both(node: Node) -> None:
    for number in (1, 2):
        response = node.register("web", f"i{number}", f"10.0.0.{number}", ttl=None, tags=[f"v{number}"])
        assert response.status == 201


def test_new_fields_are_refused_until_the_last_member_is_upgraded(tmp_path: Path) -> None:
    old, new = previous_release(tmp_path, RELEASE), Node("n2", tmp_path / "new", options=["--locality", "eu/a"])
    older = Node("n3", tmp_path / "older", prefix=old.prefix)
    with closing(Cluster.of([old, new])) as cluster, closing(older):
        cluster.start().leader()
        eventually(lambda: level(new) == NAMES, what="the highest common level")
        register_both(new)
        once = {"Idempotency-Key": "once"}
        assert [node.request("PUT", WEB, {"dns_ttl": 1}, headers=once).status for node in (new, old)] == [201, 201]
        assert new.request("PUT", WEB, new.request("GET", WEB).json()).status == 200
        for refused in (
            new.request("PUT", WEB, {"use_weight": True}),
            new.request("PUT", WEB, {"aliases": ROUTING["aliases"]}),
            new.register("web", "i3", "10.0.0.3", locality="eu/a"),
            new.request("POST", "tokens", ALIAS_TOKEN),
        ):
            assert (refused.status, "upgrade n1" in refused.json()["detail"]) == (409, True)

        def usage(node: Node) -> dict[str, int]:
            quotas = node.request("GET", "quotas").json()["quotas"]
            return {quota["resource"]: quota["used"] for quota in quotas if quota["resource"].endswith("_bytes")}

        eventually(lambda: usage(old) == usage(new), what="equal sizes on both versions")
        old.terminate()
        old.prefix = ()
        old.start().wait_ready()
        eventually(lambda: level(new) == POLICIES, what="the new level")
        assert new.request("PUT", WEB, ROUTING).status == 200
        assert routing(old) == ROUTING
        backup = new.request("GET", "snapshot?consistency=strong").body
        assert "Traceback" not in old.log() + new.log()
        cluster.close()

        refused = older.start().wait_ready().request("PUT", "snapshot", backup)
        assert (refused.status, "feature level 10" in refused.json()["detail"]) == (400, True)
        older.terminate()
        older.prefix = ()
        older.start().wait_ready()
        eventually(lambda: older.request("PUT", "snapshot", backup).status == 200, what="the restore")
        assert routing(older) == ROUTING
        assert older.request("PUT", "namespaces/default/services/db", ROUTING).status == 409


def test_older_edge_keeps_working_and_gets_everything_after_its_upgrade(tmp_path: Path) -> None:
    install(check_out(RELEASE, tmp_path / "release"), tmp_path / "site")
    node = Node("n1", tmp_path)
    edge = Edge("e1", tmp_path, follow=[node.url], prefix=("env", f"PYTHONPATH={tmp_path / 'site'}"))
    with closing(node), closing(edge):
        node.start().wait_ready()
        edge.start().wait_ready()
        register_both(node)
        assert node.register("db", "a", "10.0.0.9", ttl=None, locality="eu/a").status == 201
        assert node.request("POST", "tokens", ALIAS_TOKEN).status == 201
        assert node.request("PUT", WEB, ROUTING).status == 201
        shown = edge.request("GET", f"{WEB}?consistency=strong").json()
        assert "split" not in shown
        assert edge.request("PUT", WEB, shown | {"dns_ttl": 1}).status == 200
        assert routing(node) == ROUTING
        assert edge.query("web.default").addresses == ["10.0.0.1", "10.0.0.2"]

        # The upgraded edge starts during an outage, so its workers first get the incomplete state.
        edge.terminate()
        node.terminate()
        edge.prefix = ()
        assert edge.start().wait_ready().query("web.default").addresses == ["10.0.0.1", "10.0.0.2"]
        node.start().wait_ready()
        eventually(lambda: edge.query("web.default").addresses == ["10.0.0.1"], what="the split in DNS")
        assert edge.query("shop.cluster.local.").addresses == ["10.0.0.1"]
        assert routing(edge) == ROUTING
        assert edge.request("GET", "namespaces/default/services/db/instances/a").json()["locality"] == "eu/a"
        assert "Traceback" not in edge.log()

        edge.terminate()
        assert edge.restart().full_syncs() == 0
        assert edge.request("PUT", WEB, {}).json()["aliases"] == []
