"""The options of ``discovery sync kubernetes``. The command itself is covered by the integration tests."""

from __future__ import annotations

from pathlib import Path

import pytest
from click.testing import CliRunner

from discovery.cli.daemon import sync
from discovery.cli.root import group


def test_token_file_is_passed_on_so_that_it_can_be_rotated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    token, token_files = tmp_path / "token", list[Path | None]()
    token.write_text("web.secret")
    monkeypatch.setattr(sync.signal, "signal", lambda *_: None)
    monkeypatch.setattr(sync.Reflector, "start", lambda self: None)
    monkeypatch.setattr(sync.Sync, "run", lambda self, stopped: token_files.append(self._client.token_file))
    line = ["sync", "kubernetes", "--api", "http://127.0.0.1:1", "--token-file", str(token)]
    result = CliRunner().invoke(group, line)
    assert (result.exit_code, token_files) == (0, [token]), result.output
