"""Consul's filter language: examples, errors, and properties of generated expressions."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.base import limits
from discovery.cluster.catalog.fields import ConsulError
from discovery.integrations.consul.protocol.filter import STRING_LIST, STRING_MAP, ListOf, MapOf, parse

FIELDS = {
    "ServiceID": str,
    "Port": int,
    "Service": {"Tags": STRING_LIST, "Meta": STRING_MAP, "Service": str, "EnableTagOverride": bool},
    "Checks": ListOf({"Status": str, "ServiceTags": STRING_LIST}),
    "Kind": str,
    "Proxy": {"Native": bool, "Upstreams": ListOf({"Port": int})},
    "Tagged": MapOf({"Port": int}),
}
SAMPLE = {
    "ServiceID": "web-1",
    "Port": 8080,
    "Service": {
        "Tags": ["v1", "a b"],
        "Meta": {"version": "1.5", "odd key": "x"},
        "Service": "web",
        "EnableTagOverride": False,
    },
    "Checks": [{"Status": "passing", "ServiceTags": ["v1"]}, {"Status": "critical", "ServiceTags": None}],
    "Tagged": {"wan": {"Port": 2}},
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
        ('ServiceID == "\\x77eb\\u002d1"', True),
        ("Service.EnableTagOverride == F", True),
        ("Checks.Status == passing", True),
        ("Checks.Status != passing", True),
        ("not Checks.Status == passing", False),
        ("Checks.Status == warning", False),
        ("v1 in Checks.ServiceTags and v1 not in Checks.ServiceTags", True),
        ('Kind == "" and Kind is empty and Proxy.Native == false and Proxy.Upstreams is empty', True),
        ("Proxy.Upstreams.Port != 1", False),
        ("wan in Tagged and Tagged.wan.Port == 2", True),
        ("Tagged.lan.Port == 0", False),
        ("ServiceID matches `^w`", True),
        ("ServiceID matches `^e`", False),
        ("ServiceID not matches `b-\\d`", False),
        ('ServiceID matches "-\\\\d$" and ServiceID matches "-\\d$"', True),
        ("Service.Meta.gone matches `.*`", False),
        ("Checks.Status matches `^crit`", True),
    ],
)  # fmt: skip
def test_expression_evaluates_as_expected(text: str, holds: bool) -> None:
    assert parse(text, FIELDS)(SAMPLE) is holds


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("Foo == 1", "Selector 'Foo' is not valid"),
        ("Service.Foo == 1", "Selector 'Service.Foo' is not valid"),
        ("Service.Meta.a.b == 1", "is not valid"),
        ("serviceid == 1", "is not valid"),
        ("Port == web", "is a number"),
        ("Service == web", "cannot be applied to Service (type object)"),
        ("Service.Tags == v1", "== and != cannot be applied to Service.Tags"),
        ("Checks contains x", "'contains' cannot be applied to Checks"),
        ("Port is empty", "'is empty' cannot be applied to Port"),
        ("Port contains 1", "'contains' cannot be applied to Port"),
        ("Service.EnableTagOverride == yes", "is neither"),
        ("ServiceID matches `(`", "invalid regular expression"),
        ("Service.Tags matches v", "'matches' cannot be applied to Service.Tags (type list of strings)"),
        (" or ".join(["Kind matches a"] * 9), "more than 8 regular expressions"),
        ("Checks.Foo == 1", "Selector 'Checks.Foo' is not valid"),
        ("ServiceID", "expected an operator"),
        ("ServiceID ==", "unexpected end of expression"),
        ('"v1"', "expected 'in'"),
        ("ServiceID == a b", "unexpected 'b'"),
        ("(Port == 1", "expected ')'"),
        ("Port == 1)", "unexpected ')'"),
        ("and", "expected a field name"),
        ('ServiceID == "open', "invalid token"),
        ("ServiceID = 1", "invalid token"),
        ("ServiceID == 'web-1'", "invalid token"),
        ("ServiceID != 'web-1'", "invalid token"),
        ("(" * 40 + "Port == 1" + ")" * 40, "nested deeper"),
        ("Port == 1 or " * 400 + "Port == 1", f"longer than {limits.CONSUL_FILTER_CHARS_MAX}"),
    ],
)
def test_invalid_expression_is_rejected_with_reason(text: str, reason: str) -> None:
    with pytest.raises(ConsulError, match="Failed to create boolean expression evaluator") as raised:
        parse(text, FIELDS)
    assert raised.value.status == 400
    assert reason in raised.value.text


@given(st.text(max_size=60))
def test_arbitrary_text_compiles_or_is_rejected(text: str) -> None:
    try:
        predicate = parse(text, FIELDS)
    except ConsulError:
        return
    predicate(SAMPLE)


atoms = st.sampled_from(
    ["Port == 8080", "Port == 1", "v1 in Service.Tags", "Service.Meta is empty", "ServiceID != web-1"]
)
trees: Any = st.recursive(
    atoms,
    lambda inner: st.one_of(
        inner.map(lambda operand: f"not ({operand})"),
        st.tuples(inner, inner).map(lambda pair: f"({pair[0]}) and ({pair[1]})"),
        st.tuples(inner, inner).map(lambda pair: f"({pair[0]}) or ({pair[1]})"),
    ),
    max_leaves=6,
)


@given(trees, trees)
def test_and_or_not_follow_boolean_logic(left: str, right: str) -> None:
    a, b = parse(left, FIELDS)(SAMPLE), parse(right, FIELDS)(SAMPLE)
    assert parse(f"({left}) and ({right})", FIELDS)(SAMPLE) is (a and b)
    assert parse(f"({left}) or ({right})", FIELDS)(SAMPLE) is (a or b)
    assert parse(f"not ({left})", FIELDS)(SAMPLE) is (not a)


@given(st.text(max_size=20).filter(lambda text: "`" not in text and "\\" not in text))
def test_quoted_value_may_contain_any_text(value: str) -> None:
    quoted = value.replace('"', '\\"')
    assert parse(f'ServiceID == "{quoted}"', FIELDS)({"ServiceID": value})
    assert parse(f"ServiceID == `{value}`", FIELDS)({"ServiceID": value})
