"""``discovery issuers``."""

import json

import pytest

from discovery.integrations.login.responses import IssuerView
from harness.api.filled import filled

ADD = "issuers", "add", "ci", "--issuer", "https://ci.example", "--audience", "discovery"


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_key_file_from_windows_is_read(cli, server, encoding):
    server.respond_with((201, filled(IssuerView, {"name": "ci", "revoked": 0})))
    cli(*ADD, "--keys", "-", "--allow", "read", input="{}".encode(encoding))
    assert json.loads(server.requests[0].body)["keys"] == "{}"


def test_private_key_in_utf_16_is_not_sent(cli, server):
    result = cli(*ADD, "--keys", "-", "--allow", "read", input="-----BEGIN PRIVATE KEY-----".encode("utf-16"))
    assert "contains a private key" in result.stderr
    assert not server.requests


def test_ignored_key_gets_a_warning(cli, server):
    server.respond_with((201, filled(IssuerView, {"name": "ci", "revoked": 0, "ignored_keys": ["key 2 is malformed"]})))
    assert "key 2 is malformed" in cli(*ADD, "--keys", "-", "--allow", "read", input=b"{}").stderr


def test_remove_says_how_long_mesh_identities_last(cli, server):
    server.respond_with((200, {"revoked": 1}))
    assert "72 hours" in cli("issuers", "remove", "ci").stderr
