"""``discovery tokens``: a token that goes into a file."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from discovery.cli.root import group
from harness.fakes import http_server


@pytest.mark.parametrize(("mode", "warned"), [(0o644, True), (0o640, False), (0o600, False)])
def test_who_writes_a_token_into_a_file_for_everybody_is_warned(
    server: http_server.Server,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    mode: int,
    warned: bool,
) -> None:
    server.respond_with((201, {"token": "web.secret"}))
    file = tmp_path / "web.token"
    file.touch()
    file.chmod(mode)
    with file.open("w") as out:
        monkeypatch.setattr(sys, "stdout", out)
        group.main(["tokens", "create", "web", "--allow", "read", "--server", server.url], standalone_mode=False)
    assert file.read_text() == "web.secret\n"
    assert ("chmod 600" in capsys.readouterr().err) is warned


def test_the_right_of_the_data_directory_counts_more_than_a_token_of_the_environment(
    server: http_server.Server, tmp_path: Path
) -> None:
    """Which may be revoked, or of a cluster that is no more: nobody may lock himself out."""
    (tmp_path / "operator-token").write_text("own.secret")
    (tmp_path / "old").write_text("old.secret")
    server.respond_with((201, {"token": "new.secret"}))
    line = ["tokens", "bootstrap", "--data-dir", str(tmp_path), "--server", server.url]
    result = CliRunner().invoke(group, line, env={"DISCOVERY_TOKEN_FILE": str(tmp_path / "old")})
    assert result.stdout == "new.secret\n"
    assert server.requests[0].headers["Authorization"] == "Bearer own.secret"
