"""The translation of Consul ACL policies to token rules."""

import itertools
import json
import random
from unittest.mock import Mock

import pytest

from discovery.base.access import acl
from discovery.base.reserved_keys import catalog_names
from discovery.integrations.syncs.consul.acl_rules import Grant, parse, translate
from discovery.integrations.syncs.consul.acl_tokens import ConsulToken, TokenReader
from discovery.integrations.syncs.consul.client import Response


@pytest.mark.parametrize(
    ("policy", "rules", "loss"),
    [
        ('service "web" { policy = "write" }', ["register:default/web"], None),
        ('service "My_Service" { policy = "read" }', ["read:default/my-service-b7067a67"], None),
        ('service_prefix "" { policy = "read" }\nnode_prefix "" { policy = "read" }', ["read:default/*"], None),
        ('{"key_prefix": {"app/": {"policy": "list"}}}', ["read:key:consul/kv/app/*"], None),
        ('key "100%" { policy = "write" }', ["register:key:consul/kv/100%25"], None),
        ('key "a" { policy = "read" }\nkey "a" { policy = "write" }', ["register:key:consul/kv/a"], None),
        ('key "a" { policy = "write" }\nkey "a" { policy = "deny" }', [], None),
        ('acl = "write"', ["operate"], None),
        ('acl = "read"', [], None),
        ("", [], None),
        ('key "a*" { policy = "write" }', [], 'key "a*" is left out'),
        ('key_prefix "" { policy = "write" }\nkey "a" { policy = "deny" }', [], 'key_prefix "" is left out'),
        (
            'service_prefix "w" { policy = "write" }\nservice "Web" { policy = "read" }',
            ["read:default/web", "read:default/w*"],
            'service_prefix "w" only reads',
        ),
        ('key_prefix "" { policy = "write" }', ["register:key:consul/kv/*"], "write on every session"),
        (
            'service_prefix "" { policy = "write" }\nnode_prefix "" { policy = "write" }\nnode "a" { policy = "deny" }',
            ["register:default/*"],
            "write on every node, event, query",
        ),
        ('session_prefix "" { policy = "write" }', [], "needs the wider rule register:key:consul/kv/*"),
        (
            'session_prefix "" { policy = "write" }\nkey_prefix "" { policy = "write" }',
            ["register:key:consul/kv/*"],
            None,
        ),
    ],
)
def test_translate(policy: str, rules: list[str], loss: str | None) -> None:
    result = translate(parse(policy))
    assert sorted(result.rules) == sorted(rules)
    assert [loss in text for text in result.notes] == ([True] if loss else [])


@pytest.mark.parametrize(
    "policy", ['key "a" {', 'key "a" { policy = "all" }', '{"key": 1}', '{"key": {"a": "read"}}', "{"]
)
def test_parse_rejects_an_invalid_policy(policy: str) -> None:
    with pytest.raises(ValueError, match=r"invalid HCL|unknown policy|expected a block|Expecting"):
        parse(policy)


def test_parse_rejects_nested_rules_instead_of_ignoring_what_they_deny() -> None:
    with pytest.raises(ValueError, match="Consul Enterprise"):
        parse('key_prefix "" { policy = "read" }\nnamespace "default" { key "a" { policy = "deny" } }')


def read_token(**fields: object) -> ConsulToken:
    body = json.dumps({"AccessorID": "1", "SecretID": "s" * 36, **fields}).encode()
    return TokenReader(Mock(get=lambda path: Response(200, body, 1, False))).read("1")


def test_templated_policies_are_translated_or_named() -> None:
    service = {"TemplateName": "builtin/service", "TemplateVariables": {"name": "api"}}
    rules, notes = read_token(TemplatedPolicies=[service, {"TemplateName": "builtin/nomad-client"}]).translation
    assert rules == ("read:default/*", "register:default/api")
    assert ["builtin/nomad-client is left out" in note for note in notes] == [True]


def test_a_short_secret_is_reported_before_the_import() -> None:
    assert "too short" in read_token(SecretID="root").problem


def consul_level(grants: list[Grant], name: str) -> int:
    """Evaluate rules as Consul does: an exact rule decides, and otherwise the longest prefix."""
    matching = [g for g in grants if (name.startswith(g.name) if g.is_prefix else name == g.name)]
    best = max(((not g.is_prefix, len(g.name)) for g in matching), default=None)
    levels = [g.level for g in matching if (not g.is_prefix, len(g.name)) == best]
    return max(levels) if levels and min(levels) else 0


@pytest.mark.parametrize(("resource", "alphabet"), [("key", "a/%*."), ("service", "ab")])
def test_translation_never_allows_more_than_consul(resource: str, alphabet: str) -> None:
    generator = random.Random(1)
    texts = ["".join(chars) for size in range(4) for chars in itertools.product(alphabet, repeat=size)]
    allowed = 0
    for _ in range(200):
        choices = generator.sample(texts[: 1 + len(alphabet) + len(alphabet) ** 2], 3)
        grants = [
            Grant(resource, generator.choice(choices), generator.random() < 0.6, generator.randrange(3))
            for _ in range(4)
        ]
        access = acl.Access(map(acl.parse_rule, translate(grants).rules))
        for name in texts[1:]:
            if resource == "key":
                target = acl.AccessTarget(key=catalog_names.kv_key(name))
            else:
                target = acl.AccessTarget("default", catalog_names.label(name))
            level = access.allows("read", target) + access.allows("register", target)
            assert level <= consul_level(grants, name), (grants, name)
            allowed += level
    assert allowed > 100


def test_token_has_its_own_rules_and_those_of_its_roles() -> None:
    token = {"SecretID": "s" * 36, "ServiceIdentities": [{"ServiceName": "web"}], "Roles": [{"ID": "r"}]}
    bodies = {"/v1/acl/token/1": token, "/v1/acl/role/r": {"ServiceIdentities": [{"ServiceName": "api"}]}}
    consul = Mock(get=lambda path: Response(200, json.dumps(bodies[path]).encode(), 1, False))
    assert {"register:default/api", "register:default/web"} <= set(TokenReader(consul).read("1").translation.rules)
