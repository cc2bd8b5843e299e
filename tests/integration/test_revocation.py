"""A revocation is final (guarantee 14), on a cluster from ``init`` and ``join``."""

import json
import secrets
import uuid
from pathlib import Path

import pytest

from discovery.base.access import join_token
from harness.cluster.cli import run_cli
from harness.cluster.installations import Host
from harness.cluster.nodes import Node, bearer
from harness.cluster.secured import SecuredCluster, secured_cluster
from harness.waiting import eventually


def is_accepted(host: Node, token: str) -> bool:
    status = host.request("GET", "namespaces/default/services", headers=bearer(token)).status
    assert status in (200, 401, 403)
    return status != 401


def new_join_token(node: Host) -> join_token.JoinToken:
    created = run_cli("tokens", "join", "--json", env={"DISCOVERY_PROFILE": str(node.profile)})
    return join_token.decode(json.loads(created.stdout)["token"])


@pytest.mark.parametrize(("api", "path"), [("native", "snapshot?force=true"), ("consul", "/v1/snapshot")])
def test_restore_keeps_revocations(secured: SecuredCluster, api: str, path: str) -> None:
    node, edge = secured.node, secured.edge
    admin, joining = node.create_token(f"{api}-admin", "operate"), new_join_token(node)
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


def test_restore_into_an_empty_cluster_lists_the_tokens_to_review(node: Host, tmp_path: Path) -> None:
    node.create_token("unknown-there", "read")
    joining = new_join_token(node)
    run_cli("snapshot", "save", str(tmp_path / "backup"))
    with secured_cluster(tmp_path) as empty:
        warning = run_cli("snapshot", "restore", str(tmp_path / "backup")).stderr
        assert "unknown-there" in warning
        assert "discovery tokens revoke" in warning
        assert "unknown-there" in empty.node.log()
        assert not is_accepted(empty.node, joining.secret)


def test_rebuild_lists_the_tokens_to_review(node: Host, tmp_path: Path) -> None:
    node.create_token("in-the-backup", "read")
    joining = new_join_token(node)
    run_cli("snapshot", "save", str(tmp_path / "backup"))
    run_cli("certs", "save", str(tmp_path / "ca"), "--config-dir", str(node.home))
    flags = ["--restore", str(tmp_path / "backup"), "--ca", str(tmp_path / "ca")]
    with secured_cluster(tmp_path, init=flags) as new:
        warning = run_cli("init", *flags, *new.node.set_up_flags()).stderr  # the command is safe to repeat
        assert "in-the-backup" in warning
        assert "operator-n1" not in warning
        assert "in-the-backup" in new.node.log()
        assert not is_accepted(new.node, joining.secret)


def traces(secured: SecuredCluster) -> str:
    """Return the logs, the Raft log and the audit trail, in lower case."""
    files = [file for file in (secured.node.data / "raft").iterdir() if file.is_file()]
    stored = b"".join(file.read_bytes().rstrip(b"\0") for file in files).decode("latin-1")
    assert "put_token" in stored
    return (secured.node.log() + secured.edge.log() + stored + run_cli("audit", "--json").stdout).lower()


def new_token(node: Host, kind: str) -> tuple[str, str]:
    """Create a token, and return its name and its value."""
    name = f"leaked-{secrets.token_hex(4)}"
    if kind == "join":
        joining = new_join_token(node)
        return joining.name, join_token.encode(joining)
    if kind == "imported":
        value = str(uuid.uuid4())
        run_cli("tokens", "create", name, "--allow", "read", "--secret-file", "-", input=value)
        return name, value
    value = node.create_token(name, "read")
    return name, run_cli("tokens", "rotate", name).stdout.strip() if kind == "rotated" else value


def token_names(node: Node) -> list[str]:
    return [token["name"] for token in node.request("GET", "tokens").json()["tokens"]]


@pytest.mark.parametrize("kind", ["plain", "rotated", "imported", "join"])
@pytest.mark.parametrize("client", ["cli", "http"])
def test_token_is_revoked_by_its_value(secured: SecuredCluster, agent: Node, client: str, kind: str) -> None:
    name, value = new_token(secured.node, kind)
    if client == "cli":
        assert json.loads(run_cli("tokens", "revoke", f"{value}\n", "--json").stdout) == {"revoked": name}
    else:
        assert agent.request("DELETE", f"tokens/{value}").status == 204
    assert name not in token_names(secured.node)
    assert value[-30:].lower() not in traces(secured)


def test_value_of_a_revoked_token_does_not_revoke_its_successor(secured: SecuredCluster) -> None:
    name, value = new_token(secured.node, "plain")
    run_cli("tokens", "revoke", name)
    successor = secured.node.create_token(name, "read")
    assert "no token has this name or value" in run_cli("tokens", "revoke", value, code=1).stderr
    assert is_accepted(secured.node, successor)
    assert value[-30:].lower() not in traces(secured)


def test_token_with_a_long_name_is_revoked_by_that_name(secured: SecuredCluster) -> None:
    name = "a-name-that-is-as-long-as-an-imported-secret"
    secured.node.create_token(name, "read")
    run_cli("tokens", "revoke", name)
    assert name not in token_names(secured.node)
    assert f"DELETE /api/v1/tokens/{name}" in secured.node.log()


@pytest.mark.parametrize("kind", ["plain", "imported", "join"])
def test_value_in_place_of_a_name_leaves_no_trace(secured: SecuredCluster, agent: Node, kind: str) -> None:
    name, value = new_token(secured.node, kind)
    reader = bearer(secured.node.create_token(f"reader-of-{name}", "read"))
    for action in ("rotate", "retire", "extend"):
        assert agent.request("POST", f"tokens/{value}/{action}", {"overlap": "1h"}).status in (400, 404)
    assert agent.request("POST", "tokens", {"name": value, "allow": ["read"]}).status == 400
    assert agent.request("DELETE", f"tokens/{value[:-1]}").status == 404
    assert agent.request("DELETE", f"tokens/{value}", headers=reader).status == 403
    assert agent.request("DELETE", f"tokens/{value}", headers=bearer("wrong.token")).status == 401
    assert agent.request("GET", f"/v1/acl/token/{value}", headers=bearer("wrong.token")).status == 403
    for command in (["rotate", value], ["extend", value, "--ttl", "1h"], ["create", value, "--allow", "read"]):
        assert run_cli("tokens", *command, code=None).exit_code
    assert name in token_names(secured.node)
    assert value[-30:-1].lower() not in traces(secured)
