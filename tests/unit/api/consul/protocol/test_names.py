"""Names of Consul's clients as names of ours: those that fit stay, others are told apart, keys come back."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from discovery import model
from discovery.api.consul.protocol import names
from discovery.core import validation

texts = st.text(max_size=200).filter(lambda text: not any("\ud800" <= c <= "\udfff" for c in text))


def test_what_fits_stays() -> None:
    assert names.label("web-1") == names.label("Web-1") == "web-1"
    assert names.instance_id(names.NODE, "web:10.0.0.7:80") == "web:10.0.0.7:80"
    assert names.kv_key("config/a b") == "consul/kv/config/a b"


@given(texts.filter(bool), texts.filter(bool))
def test_every_name_has_a_label_and_an_id_and_no_two_share_them(one: str, other: str) -> None:
    assert model.is_label(names.label(one))
    assert model.is_instance_id(names.instance_id("node", one))
    assert (names.label(one) == names.label(other)) == (one.lower() == other.lower())
    assert (names.instance_id("a", one) == names.instance_id("a", other)) == (one == other)


@given(texts)
def test_keys_come_back_and_are_keys_of_ours(text: str) -> None:
    key = names.kv_key(text)
    assert names.kv_name(key) == text
    if len(key.encode()) <= 512:
        assert not validation.key(key)


@given(texts, texts)
def test_a_prefix_of_a_key_is_a_prefix_of_ours(one: str, more: str) -> None:
    assert names.kv_key(one + "/" + more).startswith(names.kv_key(one + "/"))


@given(texts)
def test_a_segment_comes_back(text: str) -> None:
    segment = names.escape(text)
    assert "/" not in segment
    assert names.unescape(segment) == text
