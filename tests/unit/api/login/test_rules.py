"""Which permissions the claims of a JWT get."""

from __future__ import annotations

import pytest

from discovery.api.login import rules
from discovery.errors import Forbidden

POD = {"kubernetes.io": {"namespace": "shop", "serviceaccount": {"name": "web"}}}
JOB = {"repository": "acme/shop", "ref": "refs/heads/main", "groups": ["a", "b"], "protected": True, "id": 7}


def test_nested_claims_with_dots_are_substituted():
    rule = "register:{kubernetes.io/namespace}/{kubernetes.io/serviceaccount/name}"
    assert rules.permissions([rule, "read", "read"], POD) == ("register:shop/web", "read")


def test_slash_in_the_name_of_a_claim_is_escaped():
    assert rules.permissions(["read:{acme.example~1team}"], {"acme.example/team": "shop"}) == ("read:shop",)


def test_rule_with_a_missing_claim_grants_nothing():
    assert rules.permissions(["register:default/{nomad_service}", "read:default"], POD) == ("read:default",)


@pytest.mark.parametrize(
    "condition",
    ["repository=acme/shop", "repository=acme/* and ref=refs/heads/main", "groups=b", "protected=true", "id=7"],
)
def test_rule_applies_if_its_conditions_hold(condition):
    assert rules.permissions([f"read if {condition}"], JOB) == ("read",)


@pytest.mark.parametrize(
    "condition", ["repository=acme/sho", "repository=acme/shop and ref=refs/tags/*", "groups=c", "missing=*", "id/x=7"]
)
def test_login_is_refused_if_no_rule_applies(condition):
    with pytest.raises(Forbidden, match="no rule applies"):
        rules.permissions([f"read if {condition}"], JOB)


@pytest.mark.parametrize(
    "value",
    ["*", "sh*", "a/b", "a:b", "key:x", "a@east", "..", "", "Shop", "a\n", "{x}", "a" * 64, ["a"], {}, True, 1.5],
)
def test_substituted_claim_must_be_one_name(value):
    with pytest.raises(Forbidden, match="not a valid name"):
        rules.permissions(["register:{x}"], {"x": value})


@pytest.mark.parametrize(
    ("rule", "value"),
    [
        ("register:{x}", "system"),
        ("register:{x}/agents", "system"),
        ("register:{x}*", "sys"),
        ("register:sys{x}/web", "tem"),
        ("register:key:{x}/*", "consul"),
        ("register:key:{x}/a", "sync"),
        ("register:key:{x}*", "c"),
        ("register:key:{x}/kv/*", "consul"),
    ],
)
def test_claim_cannot_select_what_belongs_to_the_cluster(rule, value):
    assert not rules.fault(rule)
    with pytest.raises(Forbidden, match="reserved"):
        rules.permissions([rule], {"x": value})


def test_claim_can_select_consul_keys_below_a_fixed_prefix():
    assert rules.permissions(["read:key:consul/kv/{x}/*"], {"x": "shop"}) == ("read:key:consul/kv/shop/*",)


@pytest.mark.parametrize(
    "rule",
    [
        "{x}", "register:*/{x}", "register:system/{x}", "register:key:consul/{x}", "register:{x", "register:{x}:a",
        "read if", "read if a", "read if a=b or c=d", "read:key:a iff a=b", "register:containers:{x}", "write",
    ],
)  # fmt: skip
def test_invalid_rule_has_a_fault(rule):
    assert rules.fault(rule)
