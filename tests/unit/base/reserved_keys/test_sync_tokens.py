"""The rules of a Kubernetes sync's token, and finding that token in pasted text."""

import textwrap

import pytest

from discovery.base.access import join_token
from discovery.base.errors import InvalidInput
from discovery.base.reserved_keys import sync_tokens

TOKEN = join_token.JoinToken("login", ("https://127.0.0.1:8500",), "0" * 64, "sync-blue.secret")
TEXT = join_token.encode(TOKEN)


@pytest.mark.parametrize(
    "pasted",
    [
        f" {TEXT}\r\n",
        f"discovery login {TEXT}",
        textwrap.fill(TEXT, 30),
        f"helm install discovery chart --set-string sync.token={TEXT} --set image.tag=v1",
        f"helm install discovery chart --set 'sync.token={TEXT}' \\\n  --wait",
        f"helm install discovery chart --set sync.token={TEXT} -f values.yaml",
        f"{TEXT}\nhint: add your image",
    ],
)
def test_token_is_found_in_pasted_text(pasted):
    assert sync_tokens.find(pasted) == TOKEN


@pytest.mark.parametrize("pasted", ["", TOKEN.secret, TEXT.replace("login", "edge")])
def test_other_kind_of_token_is_refused(pasted):
    with pytest.raises(InvalidInput, match="discovery tokens kubernetes"):
        sync_tokens.find(pasted)


def test_truncated_token_is_refused():
    with pytest.raises(InvalidInput, match="incomplete"):
        sync_tokens.find(f"{TEXT[:-9]} --wait")


def test_rules_name_their_cluster():
    assert sync_tokens.clusters(sync_tokens.rules("blue", [], [])) == ["blue"]
    assert sync_tokens.clusters(["operate", "register:key:sync/kubernetes/*"]) == []


def test_namespace_that_is_only_exported_is_read_only():
    rules = sync_tokens.rules("blue", ["shop"], ["shop", "billing"])
    assert [rule for rule in rules if ":key:" not in rule] == ["operate:shop", "read:billing"]
