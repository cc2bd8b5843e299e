"""Mapping of Consul names to registry names: valid names are unchanged, others stay distinct, and keys round-trip."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from discovery import model, validation
from discovery.keys import names

texts = st.text(max_size=200).filter(lambda text: not any("\ud800" <= c <= "\udfff" for c in text))


def test_valid_names_are_unchanged() -> None:
    assert names.label("web-1") == names.label("Web-1") == "web-1"
    assert names.instance_id(names.CLUSTER_NODE, "web:10.0.0.7:80") == "web:10.0.0.7:80"
    assert names.kv_key("config/a b") == "consul/kv/config/a b"


@given(texts.filter(bool), texts.filter(bool))
def test_labels_and_ids_are_valid_and_distinct(name: str, other: str) -> None:
    assert model.is_label(names.label(name))
    assert model.is_instance_id(names.instance_id("node", name))
    assert (names.label(name) == names.label(other)) == (name.lower() == other.lower())
    assert (names.instance_id("a", name) == names.instance_id("a", other)) == (name == other)


@given(texts)
def test_kv_key_round_trips_and_is_valid(text: str) -> None:
    key = names.kv_key(text)
    assert names.kv_name(key) == text
    if len(key.encode()) <= 512:
        assert not validation.key(key)


@given(st.text("./%\0\na", max_size=8))
def test_kv_key_escapes_each_segment(text: str) -> None:
    assert names.kv_key(text) == names.KV + "/".join(map(names.escape, text.split("/")))


@given(texts, texts)
def test_kv_key_preserves_prefixes(folder: str, rest: str) -> None:
    assert names.kv_key(folder + "/" + rest).startswith(names.kv_key(folder + "/"))


@given(texts)
def test_escaped_segment_round_trips(text: str) -> None:
    segment = names.escape(text)
    assert "/" not in segment
    assert names.unescape(segment) == text
