"""The join token's text, its roles and the pinned CA."""

import random
import time

import pytest
from msgspec.structs import replace

from discovery.base.access import join_token
from discovery.base.access.join_token import JoinToken
from discovery.base.errors import InvalidInput
from discovery.security import ca

TOKEN = JoinToken("edge", ("https://10.0.0.1:8500", "https://[fd00::1]:8500"), "ab" * 32, "join-1.s3cr3t", 1234)
TEXT = join_token.encode(TOKEN)


@pytest.mark.parametrize("text", [TEXT, f"\ufeff {TEXT}\r\n", f"{TEXT[:70]}\n  {TEXT[70:]}"])
def test_decode_ignores_whitespace_and_a_byte_order_mark(text: str) -> None:
    assert join_token.decode(text) == TOKEN


def test_decode_rejects_truncated_and_altered_tokens_without_quoting_them() -> None:
    rng = random.Random(1)
    damaged = [TEXT[:length] for length in range(len(TEXT))] + [TEXT.replace("-edge-", "-node-", 1)]
    for index in range(len(TEXT) - 1):  # the last character has unused bits
        damaged.append(TEXT[:index] + rng.choice([c for c in "aZ0_é=" if c != TEXT[index]]) + TEXT[index + 1 :])
    for text in damaged:
        with pytest.raises(InvalidInput, match=r"not a join token|incomplete or was altered") as caught:
            join_token.decode(text)
        assert TEXT[20:30] not in str(caught.value)


def test_repr_hides_the_secret() -> None:
    assert repr(TOKEN) == "JoinToken(edge, join-1)"


@pytest.mark.parametrize("rule", ["register", "register:system", "register:system/join-*", "operate:system", "read"])
def test_broader_rules_allow_no_join(rule: str) -> None:
    assert not join_token.roles([rule])


def test_join_rules_allow_one_role_and_operate_allows_both() -> None:
    assert join_token.roles([join_token.RULES["edge"]]) == {"edge"}
    assert join_token.roles(["operate"]) == {"node", "edge"}


def test_pinned_authority_drops_other_certificates() -> None:
    own, other = (ca.new_authority("same name", 1, time.time()).cert.decode() for _ in range(2))
    pin = join_token.fingerprint(own)
    assert join_token.pinned_authority(other + own, pin) == own
    with pytest.raises(InvalidInput, match="another cluster"):
        join_token.pinned_authority(other, pin)


@pytest.mark.parametrize("servers", [(), ("https://a", "http://b"), ("https://a",) * 1_000])
def test_decode_rejects_missing_insecure_and_too_many_servers(servers) -> None:
    with pytest.raises(InvalidInput):
        join_token.decode(join_token.encode(replace(TOKEN, servers=servers)))


@pytest.mark.parametrize(("role", "noun"), [("edge", "join token"), ("login", "login token")])
def test_messages_name_the_kind_of_token(role, noun) -> None:
    text = join_token.encode(replace(TOKEN, role=role, secret="web~2.s3cr3t"))
    token = join_token.decode(text)
    assert token.name == "web"
    assert token.noun == noun
    assert f"--{role}" in token.source
    with pytest.raises(InvalidInput, match=noun):
        join_token.decode(text[:-5])


def test_join_token_has_a_join_rule_and_at_most_rules_for_containers() -> None:
    assert join_token.is_join_token([join_token.RULES["edge"], "register:containers:*"])
    assert join_token.is_join_token(list(join_token.RULES.values()))
    assert not join_token.is_join_token([join_token.RULES["edge"], "read"])
    assert not join_token.is_join_token(["register:containers:*"])


def test_one_pod_address_marks_a_token_as_for_kubernetes() -> None:
    assert not TOKEN.is_for_kubernetes
    assert replace(TOKEN, servers=("https://a", "https://node-0.peers.infra.svc:8500")).is_for_kubernetes
    assert join_token.is_pod_address("node-0.peers.infra.svc.cluster.local:8300")
    assert not join_token.is_pod_address("node-0.peers.infra.svcs.example:8300")


def test_unrelated_text_is_not_taken_for_a_token_or_a_certificate() -> None:
    with pytest.raises(InvalidInput, match="discovery tokens join"):
        join_token.decode("web.s3cr3t")
    with pytest.raises(InvalidInput):
        join_token.fingerprint("text")
