"""Mapping of Consul names to registry names: valid names are unchanged, others stay distinct, and keys round-trip."""

from hypothesis import given
from hypothesis import strategies as st

from discovery.base import model
from discovery.base.reserved_keys import catalog_names, core_keys
from discovery.base.validation import key_rules

texts = st.text(max_size=200).filter(lambda text: not any("\ud800" <= c <= "\udfff" for c in text))


def test_valid_names_are_unchanged() -> None:
    assert catalog_names.label("web-1") == catalog_names.label("Web-1") == "web-1"
    assert catalog_names.instance_id(catalog_names.CLUSTER_NODE, "web:10.0.0.7:80") == "web:10.0.0.7:80"
    assert catalog_names.kv_key("config/a b") == "consul/kv/config/a b"


@given(texts.filter(bool), texts.filter(bool))
def test_labels_and_ids_are_valid_and_distinct(name: str, other: str) -> None:
    assert model.is_label(catalog_names.label(name))
    assert model.is_instance_id(catalog_names.instance_id("node", name))
    assert (catalog_names.label(name) == catalog_names.label(other)) == (name.lower() == other.lower())
    assert (catalog_names.instance_id("a", name) == catalog_names.instance_id("a", other)) == (name == other)


@given(texts)
def test_kv_key_round_trips_and_is_valid(text: str) -> None:
    key = catalog_names.kv_key(text)
    assert catalog_names.kv_name(key) == text
    if len(key.encode()) <= 512:
        assert not key_rules.key(key)


@given(st.text("./%\0\na", max_size=8))
def test_kv_key_escapes_each_segment(text: str) -> None:
    assert catalog_names.kv_key(text) == catalog_names.KV + "/".join(map(core_keys.escape, text.split("/")))


@given(texts, texts)
def test_kv_key_preserves_prefixes(folder: str, rest: str) -> None:
    assert catalog_names.kv_key(folder + "/" + rest).startswith(catalog_names.kv_key(folder + "/"))


@given(texts)
def test_escaped_segment_round_trips(text: str) -> None:
    segment = core_keys.escape(text)
    assert "/" not in segment
    assert core_keys.unescape(segment) == text
