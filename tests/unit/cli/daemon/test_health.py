"""``discovery health``: it finds the node through its data directory and reports liveness in its exit code."""

from __future__ import annotations

from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from discovery.cli.daemon import health
from discovery.cli.root import group
from discovery.client.http import Response, Unreachable
from discovery.errors import NotFound
from discovery.supervisor import upgrade_status

DAEMON = upgrade_status.Daemon(1, Path("/tmp/feed"), 2, "http://127.0.0.1:8500")


def check(
    monkeypatch: pytest.MonkeyPatch, response: Response | Exception, daemon: upgrade_status.Daemon | Exception = DAEMON
) -> Result:
    def return_or_raise(outcome: object) -> object:
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    monkeypatch.setattr(upgrade_status, "find", lambda directory: return_or_raise(daemon))
    monkeypatch.setattr(health.Client, "get", lambda client, path: return_or_raise(response))
    return CliRunner().invoke(group, ["health", "--data-dir", "/data"])


def test_responding_node_exits_0(monkeypatch: pytest.MonkeyPatch) -> None:
    result = check(monkeypatch, Response(200, {}, b'{"status": "ok"}', DAEMON.http))
    assert (result.exit_code, result.output) == (0, 'http://127.0.0.1:8500: 200 {"status": "ok"}\n')


@pytest.mark.parametrize(
    ("response", "daemon"),
    [
        (Response(500, {}, b"", DAEMON.http), DAEMON),
        (Unreachable("http://127.0.0.1:8500: timed out"), DAEMON),
        (Unreachable("never requested"), NotFound("no node is running on the data directory /data")),
    ],
)
def test_failing_unreachable_or_missing_node_exits_1(
    monkeypatch: pytest.MonkeyPatch, response: Response | Exception, daemon: upgrade_status.Daemon | Exception
) -> None:
    assert check(monkeypatch, response, daemon).exit_code == 1


def test_invalid_configuration_exits_2(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    file = tmp_path / "discovery.toml"
    file.write_text("colour = 1\n")
    result = CliRunner().invoke(group, ["health", "--config", str(file)])
    assert result.exit_code == 2
    assert "colour" in result.output


@pytest.mark.parametrize(
    ("listen", "url"),
    [
        ("0.0.0.0:8500", "http://127.0.0.1:8500"),
        ("[::]:8500", "http://[::1]:8500"),
        ("10.0.0.1:80", "http://10.0.0.1:80"),
        ("127.0.0.1:0", "http://127.0.0.1:4711"),
    ],
)
def test_local_url_replaces_wildcards_with_loopback(listen: str, url: str) -> None:
    settings = {"config": {"http": {"listen": [listen]}}, "http_url": "http://127.0.0.1:4711"}
    assert upgrade_status._local_http_url(settings) == url
