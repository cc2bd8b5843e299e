"""Formatting and escaping text for terminals and logs."""

import pytest

from discovery.base.text import brief, counted, printable


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("", ""),
        ("caf\u00e9 'a' \\n", "caf\u00e9 'a' \\n"),
        ("caf\u00e9\n\t\x1b[2J", "caf\u00e9\\n\\t\\x1b[2J"),
        ("\x9b\u202e\udc80", r"\x9b\u202e\udc80"),
    ],
)
def test_only_unprintable_characters_are_escaped(text: str, expected: str) -> None:
    assert printable(text) == expected


def test_only_one_is_singular() -> None:
    assert [counted(number, "key") for number in (0, 1, 2)] == ["0 keys", "1 key", "2 keys"]


def test_items_beyond_the_limit_are_counted() -> None:
    assert brief("ab", limit=2) == "a, b"
    assert brief("abc", limit=2) == "a, b and 1 more"
