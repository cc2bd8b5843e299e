"""``discovery sync kubernetes`` as far as its options go; ``tests/integration/test_kubernetes.py`` starts it."""

from __future__ import annotations

from pathlib import Path

import pytest
from click.testing import CliRunner

from discovery.cli.daemon import sync as room
from discovery.cli.root import group


def test_the_token_stays_in_its_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    token, given = tmp_path / "token", list[Path | None]()
    token.write_text("web.secret")
    monkeypatch.setattr(room.signal, "signal", lambda *_: None)
    monkeypatch.setattr(room.Reflector, "start", lambda self: None)
    monkeypatch.setattr(room.Sync, "run", lambda self, stopped: given.append(self._client.token_file))
    line = ["sync", "kubernetes", "--api", "http://127.0.0.1:1", "--token-file", str(token)]
    done = CliRunner().invoke(group, line)
    assert (done.exit_code, given) == (0, [token]), done.output
