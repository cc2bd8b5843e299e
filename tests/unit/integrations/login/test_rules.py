"""Which permissions the claims of a JWT get."""

import random

import pytest

from discovery.base.reserved_keys import catalog_names, issuer_rules
from discovery.integrations.login import rules
from harness.jwts import ISSUER

POD = {"sub": "web", "kubernetes.io": {"namespace": "shop", "serviceaccount": {"name": "web"}}}
JOB = {"repository": "acme/shop", "ref": "refs/heads/main", "groups": ["a", "b"], "protected": True, "id": 7}


def test_nested_claims_with_dots_are_substituted():
    rule = "register:{kubernetes.io/namespace}/{kubernetes.io/serviceaccount/name}"
    assert rules.grant([rule, "read if sub=*", "read if sub=*"], POD).permissions == ("register:shop/web", "read")


def test_slash_in_the_name_of_a_claim_is_escaped():
    assert rules.grant(["read:{acme.example~1team}"], {"acme.example/team": "shop"}).permissions == ("read:shop",)


def test_rule_with_a_missing_claim_grants_nothing():
    assert rules.grant(["register:default/{nomad_service}", "read:default if sub=*"], POD).permissions == (
        "read:default",
    )


@pytest.mark.parametrize(
    "condition",
    ["repository=acme/shop", "repository=acme/* and ref=refs/heads/main", "groups=b", "protected=true", "id=7"],
)
def test_rule_applies_if_its_conditions_hold(condition):
    assert rules.grant([f"read if {condition}"], JOB).permissions == ("read",)


@pytest.mark.parametrize(
    "condition", ["repository=acme/sho", "repository=acme/shop and ref=refs/tags/*", "groups=c", "missing=*", "id/x=7"]
)
def test_rule_does_not_apply_if_a_condition_fails(condition):
    assert not rules.grant([f"read if {condition}"], JOB).permissions


@pytest.mark.parametrize(
    "value",
    ["*", "sh*", "a/b", "a:b", "key:x", "a@east", "..", "", "Shop", "a\n", "{x}", "a" * 64, ["a"], {}, True, 1.5],
)
def test_substituted_claim_must_be_one_name(value):
    grant = rules.grant(["register:{x}"], {"x": value})
    assert not grant.permissions
    assert "not a valid name" in grant.unfit[0]


@pytest.mark.parametrize(
    ("rule", "value"),
    [
        ("register:{x}", "system"),
        ("register:{x}/agents", "system"),
        ("register:{x}/Agents as consul", "system"),
        ("register:{x}*", "sys"),
        ("register:sys{x}/web", "tem"),
        ("register:key:{x}/*", "consul"),
        ("register:key:{x}/a", "sync"),
        ("register:key:{x}*", "c"),
        ("register:key:{x}/kv/*", "consul"),
    ],
)
def test_claim_cannot_select_what_belongs_to_the_cluster(rule, value):
    assert not rules.fault(rule, ISSUER)
    grant = rules.grant([rule], {"x": value})
    assert not grant.permissions
    assert "reserved" in grant.unfit[0]


def test_claim_can_select_consul_keys_below_a_fixed_prefix():
    assert rules.grant(["read:key:consul/kv/{x}/*"], {"x": "shop"}).permissions == ("read:key:consul/kv/shop/*",)


@pytest.mark.parametrize(
    "rule",
    [
        "{x}", "register:*/{x}", "register:system/{x}", "register:key:consul/{x}", "register:{x", "register:{x}:a",
        "read if", "read if a", "read if a=b or c=d", "read:key:a iff a=b", "register:containers:{x}", "write",
        "read if ", "read if a=b and ", 'read if a is "b', "read if a is b", "read if {a}=b", "read:a/{x|consul}",
        "read:{x} as consul", "read:a/{x}* as consul", "read:key:a/{x} as consul", "read:system/{x} as consul",
    ],
)  # fmt: skip
def test_invalid_rule_has_a_fault(rule):
    assert rules.fault(rule, ISSUER)


@pytest.mark.parametrize(
    ("condition", "accepted", "refused"),
    [
        ('a is "/Platform Team"', "/Platform Team", "/Platform Team 2"),
        ('a is "Build and test if b=c" and id=7', "Build and test if b=c", "Build"),
        ('id=7 and a is "Team "*', "Team 2", "Teams"),
        ('a is "x*"', "x*", "xy"),
        (r'a is "\"x\\"', '"x\\', "x"),
    ],
)
def test_quoted_value_is_literal(condition, accepted, refused):
    rule = f"read if {condition}"
    assert not rules.fault(rule, ISSUER)
    assert rules.grant([rule], JOB | {"a": accepted}).permissions == ("read",)
    assert not rules.grant([rule], JOB | {"a": refused}).permissions


@pytest.mark.parametrize(
    "rule",
    ["read", "read:{aud}", "read:a/B as consul", f"read if iss={ISSUER}", 'read if aud is "discovery" and iss=https:*'],
)
def test_rule_that_tells_no_jwts_apart_works_only_with_a_condition_for_everyone(rule):
    claims = {"iss": ISSUER, "aud": "discovery", "sub": "anybody"}
    assert "sub=*" in rules.fault(rule, ISSUER)
    assert not rules.grant([rule], claims).permissions

    deliberate = issuer_rules.with_condition(rule, "sub=*")
    assert not rules.fault(deliberate, ISSUER)
    assert rules.grant([deliberate], claims).permissions


@pytest.mark.parametrize("namespace", ["System", "default/web", "key:a", "*"])
def test_mapping_leaves_the_claim_of_the_namespace_strict(namespace):
    assert not rules.grant(["read:{a/b}/{c} as consul"], {"a": {"b": namespace}, "c": "web"}).permissions


@pytest.mark.parametrize("service", ["{x}", "{x}-API", "v1.{x}", "my_db"])
def test_mapped_claim_grants_at_most_the_one_service_of_that_name(service):
    rule = f"register:default/{service} as consul if x=*"
    rng = random.Random(0)
    parts = [*"aZ9-_./:@*{} \n\u00e9\ud800", " as consul", " if ", "system", "a" * 60]
    granted = 0
    for _ in range(500):
        name = "".join(rng.choices(parts, k=rng.randrange(4)))
        for permission in rules.grant([rule], {"x": name}).permissions:
            granted += 1
            assert permission == f"register:default/{catalog_names.label(service.format(x=name))}"
            assert rules.may_have_granted(rule, permission)
    assert granted > 200
