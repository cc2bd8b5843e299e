"""The comparison of two versions of a mapping."""

from discovery.base.mappings import changed_keys


def test_new_and_changed_keys_come_before_those_that_are_gone() -> None:
    before = {"gone": 1, "equal": [2], "changed": 3}
    after = {"changed": 4, "new": 5, "equal": [2]}
    assert changed_keys(before, after) == ["changed", "new", "gone"]


def test_none_is_a_value() -> None:
    assert changed_keys({}, {"a": None}) == ["a"]
    assert changed_keys({"a": None}, {}) == ["a"]
    assert changed_keys({"a": None}, {"a": None}) == []
