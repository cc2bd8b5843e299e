"""Consul's filter language: rows of what it says, the errors of what it does not, and laws over generated ones."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery import limits
from discovery.api.consul.protocol.filter import OBJECT_LIST, STRING_LIST, STRING_MAP, parse
from discovery.api.consul.protocol.request import ConsulError

FIELDS = {
    "ServiceID": str,
    "Port": int,
    "Service": {"Tags": STRING_LIST, "Meta": STRING_MAP, "Service": str, "EnableTagOverride": bool},
    "Checks": OBJECT_LIST,
}
ONE = {
    "ServiceID": "web-1",
    "Port": 8080,
    "Service": {
        "Tags": ["v1", "a b"],
        "Meta": {"version": "1.5", "odd key": "x"},
        "Service": "web",
        "EnableTagOverride": False,
    },
    "Checks": [{}],
}


@pytest.mark.parametrize(
    ("text", "holds"),
    [
        ("", True),
        ('ServiceID == "web-1"', True),
        ("ServiceID==`web-1`", True),
        ("ServiceID == web-1", True),
        ('ServiceID != "web-1"', False),
        ("Port == 8080", True),
        ('Port == "8080"', True),
        ("Port != 8080", False),
        ('"v1" in Service.Tags', True),
        ('"a b" in Service.Tags', True),
        ("v2 in Service.Tags", False),
        ('"v2" not in Service.Tags', True),
        ("Service.Tags contains v1", True),
        ("Service.Tags not contains v1", False),
        ("Service.Meta.version == 1.5", True),
        ('Service.Meta["odd key"] == x', True),
        ('Service.Meta.gone == "x"', False),
        ('Service.Meta.gone != "x"', True),
        ("version in Service.Meta", True),
        ("gone not in Service.Meta", True),
        ("Service.Tags is empty", False),
        ("Service.Tags is not empty", True),
        ("Service.Meta.gone is empty", True),
        ("Checks is not empty", True),
        ("Service.EnableTagOverride == false", True),
        ('"eb" in ServiceID', True),
        ("Port == 1 or Port == 8080 and ServiceID == web-1", True),
        ("(Port == 1 or Port == 8080) and ServiceID == web-2", False),
        ("not Port == 1 and not (Port == 2 or Port == 3)", True),
        ('ServiceID == "and" or ServiceID == "in" or Port == 8080', True),
        ('ServiceID == "we\\"b"', False),
    ],
)  # fmt: skip
def test_what_an_expression_says(text: str, holds: bool) -> None:
    assert parse(text, FIELDS)(ONE) is holds


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("Foo == 1", "Selector 'Foo' is not valid"),
        ("Service.Foo == 1", "Selector 'Service.Foo' is not valid"),
        ("Service.Meta.a.b == 1", "is not valid"),
        ("serviceid == 1", "is not valid"),
        ("Port == web", "is a number"),
        ("Service == web", "is a object"),
        ("Service.Tags == v1", "do not compare"),
        ("Checks contains x", "in which nothing can be"),
        ("Port is empty", "never empty"),
        ("Port contains 1", "in which nothing can be"),
        ("Service.EnableTagOverride == yes", "is neither"),
        ("ServiceID matches `^w`", "is not supported"),
        ("ServiceID", "an operator is expected"),
        ("ServiceID ==", "more is expected"),
        ('"v1"', "'in' is expected"),
        ("ServiceID == a b", "nothing is expected before 'b'"),
        ("(Port == 1", "')' is expected"),
        ("Port == 1)", "nothing is expected before ')'"),
        ("and", "the name of a field is expected"),
        ('ServiceID == "open', "cannot be read"),
        ("ServiceID = 1", "cannot be read"),
        ("ServiceID == 'web-1'", "cannot be read"),
        ("ServiceID != 'web-1'", "cannot be read"),
        ("(" * 40 + "Port == 1" + ")" * 40, "nested deeper"),
        ("Port == 1 or " * 400 + "Port == 1", f"longer than {limits.CONSUL_FILTER_CHARS_MAX}"),
    ],
)
def test_what_it_does_not_say_is_refused_with_the_reason(text: str, why: str) -> None:
    with pytest.raises(ConsulError, match="Failed to create boolean expression evaluator") as refused:
        parse(text, FIELDS)
    assert refused.value.status == 400
    assert why in refused.value.text


@given(st.text(max_size=60))
def test_any_text_is_a_predicate_or_refused(text: str) -> None:
    try:
        predicate = parse(text, FIELDS)
    except ConsulError:
        return
    predicate(ONE)


atoms = st.sampled_from(
    ["Port == 8080", "Port == 1", "v1 in Service.Tags", "Service.Meta is empty", "ServiceID != web-1"]
)
trees: Any = st.recursive(
    atoms,
    lambda inner: st.one_of(
        inner.map(lambda one: f"not ({one})"),
        st.tuples(inner, inner).map(lambda two: f"({two[0]}) and ({two[1]})"),
        st.tuples(inner, inner).map(lambda two: f"({two[0]}) or ({two[1]})"),
    ),
    max_leaves=6,
)


@given(trees, trees)
def test_and_or_and_not_are_those_of_logic(one: str, other: str) -> None:
    a, b = parse(one, FIELDS)(ONE), parse(other, FIELDS)(ONE)
    assert parse(f"({one}) and ({other})", FIELDS)(ONE) is (a and b)
    assert parse(f"({one}) or ({other})", FIELDS)(ONE) is (a or b)
    assert parse(f"not ({one})", FIELDS)(ONE) is (not a)


@given(st.text(max_size=20).filter(lambda text: "`" not in text and "\\" not in text))
def test_any_text_can_be_a_value(value: str) -> None:
    quoted = value.replace('"', '\\"')
    assert parse(f'ServiceID == "{quoted}"', FIELDS)({"ServiceID": value})
    assert parse(f"ServiceID == `{value}`", FIELDS)({"ServiceID": value})
