"""TSIG key files, in tsig-keygen format or as a bare secret."""

import base64
from pathlib import Path

import pytest

from discovery.base.credentials.tsig_keyfile import InvalidKeyFile, Key, load, parse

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
def test_parse_accepts_tsig_keygen_format_and_a_bare_secret(text: str, algorithm: str) -> None:
    assert parse("transfer.", text) == Key("transfer", algorithm, SECRET)


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        (f'key "other" {{ algorithm hmac-sha256; secret "{TEXT}"; }};', "contains the key other, not transfer"),
        (f'key "transfer" {{ algorithm hmac-md5; secret "{TEXT}"; }};', "must use one of the algorithms hmac-sha256"),
        ('key "transfer" { algorithm hmac-sha256; secret "c2hvcnQ="; };', "at least 16 bytes"),
        ("not a secret", "in tsig-keygen format"),
        ("", "at least 16 bytes"),
    ],
)
def test_invalid_key_is_rejected_with_the_reason(text: str, reason: str) -> None:
    with pytest.raises(InvalidKeyFile, match=reason):
        parse("transfer", text)


def test_missing_or_binary_file_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(InvalidKeyFile, match="cannot be read: No such file"):
        load("transfer", str(tmp_path / "none"))
    (tmp_path / "odd").write_bytes(b"\xff" * 40)
    with pytest.raises(InvalidKeyFile, match="must be UTF-8"):
        load("transfer", str(tmp_path / "odd"))


def test_repr_hides_the_secret() -> None:
    assert "hidden" not in repr(Key("transfer", "hmac-sha256", b"hidden"))
