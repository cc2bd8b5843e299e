"""Reloading of TSIG key files."""

from __future__ import annotations

import base64
from pathlib import Path

from discovery.dns.primary.keyring import KeyFiles


def text(fill: int) -> str:
    return base64.b64encode(bytes([fill]) * 32).decode()


def test_changed_file_is_reloaded_and_invalid_file_keeps_key(tmp_path: Path) -> None:
    file = tmp_path / "key"
    file.write_text(text(1))
    files = KeyFiles({"Transfer.Example.": str(file), "lost": str(tmp_path / "lost")})
    assert {name: key.secret for name, key in files.keys.items()} == {"transfer.example": b"\1" * 32}
    assert not files.reload()
    (tmp_path / "new").write_text(text(2))
    (tmp_path / "new").replace(file)
    assert files.reload()
    assert files.keys["transfer.example"].secret == b"\2" * 32
    file.unlink()
    assert not files.reload()
    (tmp_path / "lost").write_text(text(3))
    assert files.reload()
    assert {name: key.secret[:1] for name, key in files.keys.items()} == {"transfer.example": b"\2", "lost": b"\3"}
