"""Where the client commands take their servers and token from."""

import socket
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from discovery.base.config import default_files
from discovery.cli.root import group
from discovery.client import profile
from harness.cluster.cli import run_cli


def run(*arguments: str, **env: str) -> Result:
    return CliRunner().invoke(group, ["kv", "get", "a", *arguments], env={"DISCOVERY_SERVER": None, **env})


@pytest.fixture
def profile_file(tmp_path: Path, server) -> str:
    (tmp_path / "token").write_text("from-profile\n")
    profile.write(tmp_path / "client.toml", profile.Profile((server.url,), token_file=tmp_path / "token"))
    return str(tmp_path / "client.toml")


def test_token_comes_from_the_flag_then_the_variable_then_the_profile(server, profile_file, tmp_path) -> None:
    (tmp_path / "flag").write_bytes(b"\xef\xbb\xbf from-flag \r\n")
    env = {"DISCOVERY_PROFILE": profile_file, "HOME": str(tmp_path)}
    run(**env)
    run(**env, DISCOVERY_TOKEN="from-variable")
    run("--token-file=~/flag", **env, DISCOVERY_TOKEN="from-variable")
    sent = [request.headers["Authorization"] for request in server.requests]
    assert sent == ["Bearer from-profile", "Bearer from-variable", "Bearer from-flag"]


def test_profile_token_is_not_sent_to_another_server(second_server, profile_file) -> None:
    second_server.respond_with((401, {"detail": "a token is required"}))
    result = run("--server", second_server.url, DISCOVERY_PROFILE=profile_file)
    assert "Authorization" not in second_server.requests[0].headers
    assert "is not in the profile" in result.stderr


@pytest.mark.parametrize("token", ["secret\nline", "Bearer secret", "secret\u201d"])
def test_invalid_token_variable_is_rejected_without_printing_it(server, token) -> None:
    result = run("--server", server.url, DISCOVERY_TOKEN=token)
    assert (result.exit_code, server.requests) == (2, [])
    assert "DISCOVERY_TOKEN" in result.stderr
    assert "secret" not in result.stderr


def test_invalid_profile_is_a_usage_error_that_names_the_file(profile_file) -> None:
    Path(profile_file).write_text("servers = [")
    result = run(DISCOVERY_PROFILE=profile_file)
    assert result.exit_code == 2
    assert profile_file in result.stderr


@pytest.mark.parametrize(
    ("file", "hint"),
    [
        ("discovery.service", "`systemctl start discovery`"),
        ("discovery.toml", "repeat its `discovery init` or `discovery join` command"),
        ("other", "To create a cluster, run `discovery init`"),
    ],
)
def test_status_hints_at_starting_a_local_daemon_that_refuses(tmp_path, monkeypatch, file, hint):
    monkeypatch.setattr(default_files, "UNITS", tmp_path)
    monkeypatch.setattr(default_files, "own", lambda _: default_files.Directories(tmp_path, tmp_path))
    (tmp_path / file).touch()
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        result = run_cli("status", "--server", f"127.0.0.1:{closed.getsockname()[1]}", code=1)

    assert hint in result.stderr
