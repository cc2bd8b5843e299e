"""A rule covers what it names and nothing beside it; each right has those before it."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.core import acl
from discovery.core.acl import EVERYTHING, Access, What, rule

LABEL = st.from_regex(r"[a-z]([a-z-]{0,4}[a-z])?", fullmatch=True)


def access(*texts: str) -> Access:
    found = [one for one in map(rule, texts) if one is not None]
    assert len(found) == len(texts)
    return Access(found)


@pytest.mark.parametrize(
    ("text", "inside", "outside"),
    [
        ("read", [EVERYTHING, What("a"), What("a", "b"), What(key="k"), What(key="", prefix=True)], []),
        ("read:a", [What("a"), What("a", "b")], [EVERYTHING, What("ab"), What("b", "a"), What(key="a")]),
        ("read:a/web", [What("a", "web")], [What("a"), What("a", "web2"), What("b", "web"), What(key="a/web")]),
        ("read:a/web*", [What("a", "web"), What("a", "web-2")], [What("a"), What("a", "we")]),
        ("read:*", [What("a"), What("b", "c")], [EVERYTHING, What(key="a")]),
        ("read:key:a/*", [What(key="a/b"), What(key="a/", prefix=True)], [EVERYTHING, What("a"), What(key="a")]),
        ("read:key:a", [What(key="a")], [What(key="a", prefix=True), What(key="ab"), What(key="")]),
    ],
)
def test_a_rule_covers_what_it_names(text: str, inside: list[What], outside: list[What]) -> None:
    given = access(text)
    assert [one for one in inside if not given.may("read", one)] == []
    assert [one for one in outside if given.may("read", one)] == []
    assert not any(given.may("register", one) for one in inside)


@pytest.mark.parametrize(
    "text",
    [
        "",
        "open",
        "write",
        "read:",
        "read:key:",
        "read:/web",
        "read:a/",
        "read:A",
        "read:a b",
        "read:a*b",
        "Read",
        "read:a/b/c",
    ],
)
def test_what_is_no_rule_is_none(text: str) -> None:
    assert rule(text) is None


def test_each_right_has_those_before_it() -> None:
    may = [
        [access(one).may(right) for right in ("read", "register", "operate")] for one in ("read", "register", "operate")
    ]
    assert may == [[True, False, False], [True, True, False], [True, True, True]]
    assert not acl.of("none").somewhere("read")


@given(LABEL, LABEL, LABEL, LABEL)
def test_a_namespace_is_never_another(mine: str, service: str, other: str, its: str) -> None:
    given = access(f"operate:{mine}/{service}*")
    assert given.may("operate", What(other, its)) == (mine == other and its.startswith(service))
    assert given.within("read", other) == (mine == other)
