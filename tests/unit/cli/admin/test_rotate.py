"""What ``certs rotate`` prints while it waits. ``integration/test_rotation.py`` runs it against a real node."""

import pytest

from discovery.cli.admin import rotate
from harness.cluster.cli import run_cli
from harness.fakes import http_server

DOWN = {"host": "n3", "reason": "is not connected", "remedy": "start it\x1b[2J"}


@pytest.fixture
def server(monkeypatch):
    monkeypatch.setattr(rotate, "PATIENCE_S", 0)
    monkeypatch.setattr(rotate, "RETRY_INTERVAL_S", 0)
    with http_server.server() as stub:
        yield stub


def progress(phase, **fields):
    return 200, {"replace": "old", "phase": phase, **fields}


def test_command_outlasts_a_lost_leader_and_keeps_its_target(server):
    waiting = progress("begin", waiting=[DOWN])
    server.respond_with(progress("begin"), progress("use"), (503, {}), waiting, waiting, progress("done"))
    result = run_cli("certs", "rotate", "--server", server.url)
    assert [request.json()["replace"] for request in server.requests] == ["", *["old"] * 5]
    assert result.stderr.count("waiting: n3 is not connected; start it") == 1
    assert [line[:3] for line in result.stderr.splitlines() if line[1] == "/"] == ["1/3", "2/3", "3/3"]
    assert "\x1b" not in result.stderr


def test_timeout_names_the_host_and_the_command_that_finishes(server):
    server.respond_with(progress("begin", waiting=[DOWN]))
    result = run_cli("certs", "rotate", "--wait", "0", "--server", server.url, code=1)
    assert "n3 is not connected" in result.stderr
    assert "run `discovery certs rotate` again" in result.stderr


@pytest.mark.parametrize("command", ["certs", "secret"])
def test_only_a_new_ca_ends_the_login_tokens(server, command):
    server.respond_with(progress("done"))
    assert ("login tokens" in run_cli(command, "rotate", "--server", server.url).stderr) == (command == "certs")


def test_distrust_repeats_its_request_until_no_one_is_waited_for(server):
    server.respond_with(progress("begin", waiting=[DOWN]), (503, {}), progress("done"))
    result = run_cli("certs", "distrust", "--server", server.url)
    assert [(request.json()["distrust"], request.json()["replace"]) for request in server.requests] == [(True, "")] * 3
    assert "waiting: n3 is not connected" in result.stderr
    server.respond_with(progress("begin", waiting=[DOWN]))
    result = run_cli("certs", "distrust", "--wait", "0", "--server", server.url, code=1)
    assert "run `discovery certs distrust` again" in result.stderr
