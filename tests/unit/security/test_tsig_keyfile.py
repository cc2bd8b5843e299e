"""Files with TSIG keys, as tsig-keygen writes them or the secret alone."""

from __future__ import annotations

import base64
from pathlib import Path

import pytest

from discovery.security.tsig_keyfile import InvalidKeyFile, Key, load, parse

SECRET = bytes(range(32))
TEXT = base64.b64encode(SECRET).decode()


@pytest.mark.parametrize(
    ("text", "algorithm"),
    [
        (f'key "Transfer" {{\n\talgorithm hmac-sha512;\n\tsecret "{TEXT}";\n}};\n', "hmac-sha512"),
        (f"# of ns1\nkey transfer. {{ secret {TEXT}; algorithm HMAC-SHA384; }};", "hmac-sha384"),
        (f"{TEXT}\n", "hmac-sha256"),
    ],
)
def test_a_key_as_tsig_keygen_writes_it_or_its_secret(text: str, algorithm: str) -> None:
    assert parse("transfer.", text) == Key("transfer", algorithm, SECRET)


@pytest.mark.parametrize(
    ("text", "why"),
    [
        (f'key "other" {{ algorithm hmac-sha256; secret "{TEXT}"; }};', "holds the key other, not transfer"),
        (f'key "transfer" {{ algorithm hmac-md5; secret "{TEXT}"; }};', "must have an algorithm of hmac-sha256"),
        ('key "transfer" { algorithm hmac-sha256; secret "c2hvcnQ="; };', "at least 16 bytes"),
        ("not a secret", "as tsig-keygen writes it"),
        ("", "at least 16 bytes"),
    ],
)
def test_what_is_no_key_is_refused_with_the_reason(text: str, why: str) -> None:
    with pytest.raises(InvalidKeyFile, match=why):
        parse("transfer", text)


def test_a_file_that_is_not_there_and_one_that_is_no_text(tmp_path: Path) -> None:
    with pytest.raises(InvalidKeyFile, match="cannot be read: No such file"):
        load("transfer", str(tmp_path / "none"))
    (tmp_path / "odd").write_bytes(b"\xff" * 40)
    with pytest.raises(InvalidKeyFile, match="must be text"):
        load("transfer", str(tmp_path / "odd"))


def test_a_secret_is_in_no_log() -> None:
    assert "hidden" not in repr(Key("transfer", "hmac-sha256", b"hidden"))
