"""A rule covers what it names and nothing beside it; each right has those before it."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.core import acl
from discovery.core.acl import EVERYTHING, Access, AccessTarget, parse_rule

LABEL = st.from_regex(r"[a-z]([a-z-]{0,4}[a-z])?", fullmatch=True)


def access(*texts: str) -> Access:
    found = [one for one in map(parse_rule, texts) if one is not None]
    assert len(found) == len(texts)
    return Access(found)


@pytest.mark.parametrize(
    ("text", "inside", "outside"),
    [
        (
            "read",
            [
                EVERYTHING,
                AccessTarget("a"),
                AccessTarget("a", "b"),
                AccessTarget(key="k"),
                AccessTarget(key="", prefix=True),
            ],
            [],
        ),
        (
            "read:a",
            [AccessTarget("a"), AccessTarget("a", "b")],
            [EVERYTHING, AccessTarget("ab"), AccessTarget("b", "a"), AccessTarget(key="a")],
        ),
        (
            "read:a/web",
            [AccessTarget("a", "web")],
            [AccessTarget("a"), AccessTarget("a", "web2"), AccessTarget("b", "web"), AccessTarget(key="a/web")],
        ),
        (
            "read:a/web*",
            [AccessTarget("a", "web"), AccessTarget("a", "web-2")],
            [AccessTarget("a"), AccessTarget("a", "we")],
        ),
        ("read:*", [AccessTarget("a"), AccessTarget("b", "c")], [EVERYTHING, AccessTarget(key="a")]),
        (
            "read:key:a/*",
            [AccessTarget(key="a/b"), AccessTarget(key="a/", prefix=True)],
            [EVERYTHING, AccessTarget("a"), AccessTarget(key="a")],
        ),
        (
            "read:key:a",
            [AccessTarget(key="a")],
            [AccessTarget(key="a", prefix=True), AccessTarget(key="ab"), AccessTarget(key="")],
        ),
    ],
)
def test_a_rule_covers_what_it_names(text: str, inside: list[AccessTarget], outside: list[AccessTarget]) -> None:
    given = access(text)
    assert [one for one in inside if not given.allows("read", one)] == []
    assert [one for one in outside if given.allows("read", one)] == []
    assert not any(given.allows("register", one) for one in inside)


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
    assert parse_rule(text) is None


def test_each_right_has_those_before_it() -> None:
    may = [
        [access(one).allows(right) for right in ("read", "register", "operate")]
        for one in ("read", "register", "operate")
    ]
    assert may == [[True, False, False], [True, True, False], [True, True, True]]
    assert not acl.global_access("none").allows_any("read")


@given(LABEL, LABEL, LABEL, LABEL)
def test_a_namespace_is_never_another(mine: str, service: str, other: str, its: str) -> None:
    given = access(f"operate:{mine}/{service}*")
    assert given.allows("operate", AccessTarget(other, its)) == (mine == other and its.startswith(service))
    assert given.allows_any_in("read", other) == (mine == other)
