"""``discovery health``: finds the node by its data directory, and says by its exit code whether it lives."""

from __future__ import annotations

from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from discovery.cli.daemon import health
from discovery.cli.root import group
from discovery.client.http import Response, Unreachable
from discovery.errors import NotFound
from discovery.supervisor import upgrade_status

FOUND = upgrade_status.Daemon(1, Path("/tmp/feed"), 2, "http://127.0.0.1:8500")


def check(
    monkeypatch: pytest.MonkeyPatch, said: Response | Exception, found: upgrade_status.Daemon | Exception = FOUND
) -> Result:
    def give(what: object) -> object:
        if isinstance(what, Exception):
            raise what
        return what

    monkeypatch.setattr(upgrade_status, "find", lambda place: give(found))
    monkeypatch.setattr(health.Client, "get", lambda client, path: give(said))
    return CliRunner().invoke(group, ["health", "--data-dir", "/data"])


def test_a_node_that_answers_lives(monkeypatch: pytest.MonkeyPatch) -> None:
    result = check(monkeypatch, Response(200, {}, b'{"status": "ok"}', FOUND.http))
    assert (result.exit_code, result.output) == (0, 'http://127.0.0.1:8500: 200 {"status": "ok"}\n')


@pytest.mark.parametrize(
    ("said", "found"),
    [
        (Response(500, {}, b"", FOUND.http), FOUND),
        (Unreachable("http://127.0.0.1:8500: timed out"), FOUND),
        (Unreachable("not asked"), NotFound("no node runs on the data directory /data")),
    ],
)
def test_one_that_does_not_answer_or_is_not_there_does_not(
    monkeypatch: pytest.MonkeyPatch, said: Response | Exception, found: upgrade_status.Daemon | Exception
) -> None:
    assert check(monkeypatch, said, found).exit_code == 1


def test_a_wrong_configuration_is_exit_2(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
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
def test_the_node_is_asked_where_this_host_reaches_it(listen: str, url: str) -> None:
    settings = {"config": {"http": {"listen": [listen]}}, "http_url": "http://127.0.0.1:4711"}
    assert upgrade_status._local_http_url(settings) == url
