"""The stored form of rules, in which a plain ``read`` still means what it did in earlier releases."""

import random

import pytest

from discovery.base.access import acl, host_tokens, stored_rules
from discovery.base.credentials import tokens
from discovery.base.feature_levels import BASE
from discovery.base.validation import token_rules

PERMISSIONS = ("read", "read:*", "read:shop", "read:key:*", "read:key:a", "register:shop", "register:system/agents")
CONDITIONS = ("", " if sub=*", ' if team is "a if b"')


def test_new_rules_are_shown_as_they_were_written():
    every = [permission + condition for permission in PERMISSIONS for condition in CONDITIONS]
    generator = random.Random(1)
    for _ in range(500):
        rules = tuple(generator.sample(every, generator.randint(1, 6)))
        assert stored_rules.to_show(stored_rules.to_store(rules)) == rules


@pytest.mark.parametrize(
    ("stored", "added"),
    [
        (["read"], ["read:key:*"]),
        (["read", "register:key:a"], ["read:key:*"]),
        (["read if a=b", "read if c=d", "operate if c=d"], ["read:key:* if a=b"]),
        (["read", "read:key:*"], []),
        (["read", "register"], []),
        (["read:*"], []),
        (host_tokens.EDGE_RULES, []),
    ],
)
def test_earlier_read_gets_the_rule_for_all_keys(stored, added):
    assert stored_rules.to_show(stored) == (*stored, *added)


def test_new_read_is_valid_at_every_feature_level():
    _, token = tokens.generate("a", stored_rules.to_store(["read"]))
    assert token_rules.token(token, BASE) == []


def test_release_that_does_not_translate_grants_a_new_read_only_services():
    rules = map(acl.parse_rule, stored_rules.to_store(["read"]))
    assert {rule.namespace for rule in rules} == {"*", "system"}


def test_edge_keeps_the_rule_that_older_nodes_require_for_their_feed():
    assert stored_rules.to_store(host_tokens.EDGE_RULES) == host_tokens.EDGE_RULES
