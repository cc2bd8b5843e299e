"""A revocation is final (guarantee 14), on a cluster from ``init`` and ``join``."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from discovery.access import join_token
from harness.cluster.cli import run_cli
from harness.cluster.installations import Host
from harness.cluster.nodes import Node, bearer
from harness.cluster.secured import SecuredCluster, secured_cluster
from harness.waiting import eventually


def is_accepted(host: Node, token: str) -> bool:
    status = host.request("GET", "namespaces/default/services", headers=bearer(token)).status
    assert status in (200, 401, 403)
    return status != 401


def new_join_token() -> join_token.JoinToken:
    return join_token.decode(json.loads(run_cli("tokens", "join", "--json").stdout)["token"])


@pytest.mark.parametrize(("api", "path"), [("native", "snapshot?force=true"), ("consul", "/v1/snapshot")])
def test_restore_keeps_revocations(secured: SecuredCluster, api: str, path: str) -> None:
    node, edge = secured.node, secured.edge
    admin, joining = node.create_token(f"{api}-admin", "operate"), new_join_token()
    replaced, rotated = (node.create_token(f"{api}-{name}", "read") for name in ("replaced", "rotated"))
    backup = node.request("GET", path.partition("?")[0]).body
    for name in (f"{api}-admin", joining.name, f"{api}-replaced"):
        run_cli("tokens", "revoke", name)
    successor = node.create_token(f"{api}-replaced", "read")
    new_secret = run_cli("tokens", "rotate", f"{api}-rotated", "--overlap", "0").stdout

    assert node.request("PUT", path, backup).status == 200

    history = node.request("GET", "cluster").json()["history"]
    eventually(lambda: edge.request("GET", "namespaces").headers.get("x-registry-history") == history)
    for host in (node, edge):
        assert not is_accepted(host, admin)
        assert not is_accepted(host, joining.secret)
        assert not is_accepted(host, replaced)
        assert not is_accepted(host, rotated)
        assert is_accepted(host, successor)
        assert is_accepted(host, new_secret)


def test_restore_into_the_same_cluster_has_no_tokens_to_review(node: Node, tmp_path: Path) -> None:
    node.create_token("kept", "read")
    run_cli("snapshot", "save", str(tmp_path / "backup"))
    restored = run_cli("snapshot", "restore", str(tmp_path / "backup"), "--force", "--json")
    assert json.loads(restored.stdout)["tokens_to_review"] == []


def test_restore_into_an_empty_cluster_lists_the_tokens_to_review(node: Node, tmp_path: Path) -> None:
    node.create_token("unknown-there", "read")
    joining = new_join_token()
    run_cli("snapshot", "save", str(tmp_path / "backup"))
    with secured_cluster(tmp_path) as empty:
        warning = run_cli("snapshot", "restore", str(tmp_path / "backup")).stderr
        assert "unknown-there" in warning
        assert "discovery tokens revoke" in warning
        assert "unknown-there" in empty.node.log()
        assert not is_accepted(empty.node, joining.secret)


def test_rebuild_lists_the_tokens_to_review(node: Host, tmp_path: Path) -> None:
    node.create_token("in-the-backup", "read")
    joining = new_join_token()
    run_cli("snapshot", "save", str(tmp_path / "backup"))
    run_cli("certs", "save", str(tmp_path / "ca"), "--config-dir", str(node.home))
    flags = ["--restore", str(tmp_path / "backup"), "--ca", str(tmp_path / "ca")]
    with secured_cluster(tmp_path, init=flags) as new:
        warning = run_cli("init", *flags, *new.node.set_up_flags()).stderr  # the command is safe to repeat
        assert "in-the-backup" in warning
        assert "operator-n1" not in warning
        assert "in-the-backup" in new.node.log()
        assert not is_accepted(new.node, joining.secret)
