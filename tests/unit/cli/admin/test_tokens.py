"""``discovery tokens``: token files, and which node and token ``bootstrap`` uses."""

import sys
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from discovery.cli.root import group
from discovery.supervisor import upgrade_status
from harness.api import cluster_views as views
from harness.fakes import http_server


@pytest.mark.parametrize(("mode", "after"), [(0o666, 0o660), (0o640, 0o640), (0o600, 0o600)])
def test_create_hides_the_token_file_from_other_users(
    server: http_server.Server,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    mode: int,
    after: int,
) -> None:
    server.respond_with((201, views.as_json(views.new_token("web.secret"))))
    file = tmp_path / "web.token"
    file.touch()
    file.chmod(mode)
    with file.open("w") as out:
        monkeypatch.setattr(sys, "stdout", out)
        group.main(["tokens", "create", "web", "--allow", "read", "--server", server.url], standalone_mode=False)
    assert file.read_text() == "web.secret\n"
    assert file.stat().st_mode & 0o777 == after


def test_bootstrap_prefers_the_local_token_to_the_environment(server: http_server.Server, tmp_path: Path) -> None:
    """The token in the environment may be revoked or belong to a previous cluster."""
    (tmp_path / "operator-token").write_text("own.secret")
    (tmp_path / "old").write_text("old.secret")
    server.respond_with((201, views.as_json(views.new_token("new.secret"))))
    line = ["tokens", "bootstrap", "--data-dir", str(tmp_path), "--server", server.url]
    result = CliRunner().invoke(group, line, env={"DISCOVERY_TOKEN_FILE": str(tmp_path / "old")})
    assert result.stdout == "new.secret\n"
    assert server.requests[0].headers["Authorization"] == "Bearer own.secret"


def bootstrap(data_dir: Path, *servers: http_server.Server) -> Result:
    environment = {"DISCOVERY_SERVER": ",".join(server.url for server in servers)}
    return CliRunner().invoke(group, ["tokens", "bootstrap", "--data-dir", str(data_dir)], env=environment)


@pytest.fixture
def data_dir(tmp_path: Path) -> Path:
    (tmp_path / "operator-token").write_text("operator@n2.secret")
    return tmp_path


def test_bootstrap_uses_its_own_node_instead_of_the_environment(server, second_server, data_dir, monkeypatch) -> None:
    monkeypatch.setattr(upgrade_status, "find", lambda _: upgrade_status.Daemon(1, data_dir, 2, second_server.url))
    second_server.respond_with((201, views.as_json(views.new_token("new.secret"))))
    assert bootstrap(data_dir, server).stdout == "new.secret\n"
    assert server.requests == []


def test_bootstrap_tries_each_server_if_its_node_process_is_not_visible(server, second_server, data_dir) -> None:
    server.respond_with((401, {"detail": "unknown token"}))
    second_server.respond_with((201, views.as_json(views.new_token("new.secret"))))
    assert bootstrap(data_dir, server, second_server).stdout == "new.secret\n"
    result = bootstrap(data_dir, server)
    assert result.exit_code == 1
    assert "hint: operator-token is valid only on the node that wrote it" in result.stderr


def test_bootstrap_names_the_unreachable_members_of_an_unformed_cluster(server, data_dir) -> None:
    members = [views.member(id, alive=id == "n2") for id in ("n1", "n2", "n3")]
    cluster = views.as_json(views.cluster(node="n2", leader=None, history="", members=members))
    server.respond_with((409, {"detail": "feature level"}), (200, cluster))
    result = bootstrap(data_dir, server)
    assert result.exit_code == 1
    assert "the cluster has not formed yet; n2 cannot reach n1, n3" in result.stderr


def test_bootstrap_prints_the_server_error_if_there_is_a_leader(server, data_dir) -> None:
    server.respond_with((409, {"detail": "the token exists"}), (200, views.as_json(views.cluster())))
    assert "the token exists (409" in bootstrap(data_dir, server).stderr


def test_bootstrap_explains_a_node_without_a_token_file(server, tmp_path) -> None:
    result = bootstrap(tmp_path, server)
    assert (result.exit_code, server.requests) == (1, [])
    assert f"no operator-token file in {tmp_path}" in result.stderr
    assert "only if it requires tokens (--http-anonymous" in result.stderr
    assert "discovery tokens create NAME --allow operate" in result.stderr


def test_bootstrap_accepts_an_empty_token_file_in_the_environment(server, data_dir, monkeypatch) -> None:
    """The shell empties the file first in ``discovery tokens bootstrap > $DISCOVERY_TOKEN_FILE``."""
    (data_dir / "empty").touch()
    monkeypatch.setenv("DISCOVERY_TOKEN_FILE", str(data_dir / "empty"))
    server.respond_with((201, views.as_json(views.new_token("new.secret"))))
    result = bootstrap(data_dir, server)
    assert (result.stdout, result.stderr) == ("new.secret\n", "")


def test_revoke_says_how_long_mesh_identities_last(cli, server) -> None:
    server.respond_with((200, {}))
    result = cli("tokens", "revoke", "web")
    assert "72 hours" in result.stderr
    assert "allow_from" in result.stderr


@pytest.mark.parametrize(("scope", "hints"), [("default/my_db", True), ("default/web", False), ("shop/my_db", False)])
def test_create_names_the_rule_that_a_consul_client_needs(cli, server, scope, hints) -> None:
    server.respond_with((201, views.as_json(views.new_token("db.secret"))))
    result = cli("tokens", "create", "db", "--allow", f"register:{scope}")
    assert (f"register:{scope} as consul" in result.stderr) == hints
