"""Access rules cover exactly their scope, and each permission includes the lower ones."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.base.access import acl
from discovery.base.access.acl import EVERYTHING, Access, AccessTarget, parse_rule
from discovery.base.errors import Forbidden, Unauthorized
from discovery.base.model import Instance

LABEL = st.from_regex(r"[a-z]([a-z-]{0,4}[a-z])?", fullmatch=True)


def access(*texts: str) -> Access:
    rules = [rule for rule in map(parse_rule, texts) if rule is not None]
    assert len(rules) == len(texts)
    return Access(rules)


@pytest.mark.parametrize(
    ("text", "inside", "outside"),
    [
        (
            "read",
            [EVERYTHING, AccessTarget("a"), AccessTarget("a", "b")],
            [AccessTarget(key="k"), AccessTarget(key="consul/settings"), acl.ALL_KEYS],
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
def test_rule_covers_exactly_its_scope(text: str, inside: list[AccessTarget], outside: list[AccessTarget]) -> None:
    client = access(text)
    assert [target for target in inside if not client.allows("read", target)] == []
    assert [target for target in outside if client.allows("read", target)] == []
    assert not any(client.allows("register", target) for target in inside)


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
def test_parse_rule_rejects_invalid_text(text: str) -> None:
    assert parse_rule(text) is None


def test_permission_includes_lower_permissions() -> None:
    allowed = [
        [access(granted).allows(permission) for permission in ("read", "register", "operate")]
        for granted in ("read", "register", "operate")
    ]
    assert allowed == [[True, False, False], [True, True, False], [True, True, True]]
    assert not acl.ANONYMOUS["none"].allows_any("read")


@given(LABEL, LABEL, LABEL, LABEL)
def test_rule_does_not_cover_other_namespaces(
    namespace: str, service: str, other_namespace: str, other_service: str
) -> None:
    client = access(f"operate:{namespace}/{service}*")
    assert client.allows("operate", AccessTarget(other_namespace, other_service)) == (
        namespace == other_namespace and other_service.startswith(service)
    )
    assert client.allows_any_in("read", other_namespace) == (namespace == other_namespace)


@pytest.mark.parametrize(
    ("rule", "inside", "outside"),
    [
        ("operate:alias:db.corp", ["db.corp"], ["corp", "x.db.corp", "*.db.corp", "*.corp", "mydb.corp"]),
        (
            "operate:alias:*.a.corp",
            ["x.a.corp", "y.x.a.corp", "*.a.corp", "*.x.a.corp"],
            ["a.corp", "xa.corp", "*.corp"],
        ),
        ("operate:alias:*", ["db.corp", "*.corp"], []),
        ("operate", ["db.corp"], []),
        ("operate:*", [], ["db.corp"]),
        ("operate:alias", [], ["db.corp", "alias"]),
        ("register", [], ["db.corp"]),
    ],
)
def test_alias_rule_covers_exactly_its_names(rule: str, inside: list[str], outside: list[str]) -> None:
    assert [alias for alias in inside + outside if access(rule).allows_alias(alias)] == inside


def test_alias_rule_grants_nothing_else() -> None:
    holder = access("operate:alias:*")
    targets = (EVERYTHING, AccessTarget("alias"), AccessTarget("a", "b"), AccessTarget(key="k"))
    assert not any(holder.allows("read", target) for target in targets)
    assert not holder.allows_any("read")
    assert not holder.allows_any_in("read", "default")
    assert access("operate:alias:*", "read:default").read_scope == access("read:default").read_scope != ""


@pytest.mark.parametrize(
    "scope", ["", "a..b", "a.b.", "A.b", "a*", "a.*", "*a.b", "*.*.b", "*.", "a/b", "_tcp.b", "a b"]
)
def test_alias_rule_with_an_invalid_name_is_rejected(scope: str) -> None:
    assert parse_rule(f"operate:alias:{scope}") is None


def test_only_operate_has_an_alias_scope() -> None:
    assert (parse_rule("read:alias:a.b"), parse_rule("register:alias:a.b")) == (None, None)


@pytest.mark.parametrize(
    ("text", "readable", "writable"),
    [
        ("register", "shop shop@east shop@west web@east", "shop shop@east shop@west web@east"),
        ("register:*", "shop shop@east shop@west web@east", "shop"),
        ("register:sh*", "shop shop@east shop@west", "shop"),
        ("register:shop/web", "shop shop@east shop@west", "shop"),
        ("register:shop@east", "shop@east", "shop@east"),
        ("register:*@east/web", "shop@east web@east", "shop@east web@east"),
        ("register:shop@*", "shop@east shop@west", "shop@east shop@west"),
        ("register:shop@east/db", "", ""),
    ],
)
def test_rule_covers_mirror_namespaces(text: str, readable: str, writable: str) -> None:
    client, namespaces = access(text), ("shop", "shop@east", "shop@west", "web@east")
    for permission, expected in (("read", readable), ("register", writable)):
        allowed = [name for name in namespaces if client.allows(permission, AccessTarget(name, "web"))]
        assert allowed == expected.split()
        assert all(client.allows_any_in(permission, name) for name in allowed)


@pytest.mark.parametrize("text", ["read:shop@", "read:@east", "read:a@b@c", "read:shop/web@east", "read:shop@e*t"])
def test_rule_with_an_invalid_site_is_rejected(text: str) -> None:
    assert parse_rule(text) is None


def test_rules_for_different_sites_share_no_cached_response() -> None:
    assert len({access(text).read_scope for text in ("read:shop", "read:shop@east", "read:shop@west")}) == 3


def test_only_clients_that_read_the_same_share_a_cached_response() -> None:
    scopes = ("a", "b", "a/web", "a/db", "key:a", "key:b")
    assert len({access(f"read:{scope}").read_scope for scope in scopes}) == len(scopes)
    assert access("read:a", "read:b").read_scope == access("register:b", "read:a").read_scope
    assert access("read", "read:key:*").read_scope == ""
    readers = (["read"], ["read:*"], ["read", "read:key:a"], ["register"])
    assert len({access(*rules).read_scope for rules in readers}) == len(readers)
    assert access().read_scope != ""


@pytest.mark.parametrize(
    ("text", "anywhere", "in_shop"),
    [
        ("register", True, True),
        ("register:shop/web", True, True),
        ("register:other", True, False),
        ("register:key:*", True, False),
        ("read:shop", False, False),
        ("register:containers:shop", False, False),
    ],
)
def test_partial_permission_needs_its_level_and_its_scope(text: str, anywhere: bool, in_shop: bool) -> None:
    client = access("read", text)
    assert client.allows_any("register") is anywhere
    assert client.allows_any_in("register", "shop") is in_shop
    assert client.allows("register") is (text == "register")


@pytest.mark.parametrize(("text", "covers"), [("read", True), ("read:key:*", False), ("operate:alias:*", False)])
def test_rule_without_a_namespace_covers_services_only_if_it_has_no_scope(text, covers):
    rule = parse_rule(text)
    assert rule.covers(AccessTarget("shop"), acl.LEVEL["read"]) is covers
    assert rule.covers_any_in("shop", acl.LEVEL["read"]) is covers


def test_only_an_exact_rule_for_writing_names_a_service():
    exact = ["register:a/web", "operate:a/web"]
    others = ["read:a/web", "register:a", "register:a/web*", "register:b/web", "register:a@east/web"]
    assert [text for text in exact + others if parse_rule(text).names("a", "web")] == exact


def test_container_rule_grants_nothing_in_an_ordinary_token() -> None:
    client = access("register:containers:shop")
    assert not client.registers_containers("shop")
    assert not client.owns(Instance("shop", "web", "a", ("10.0.0.1",)))


@pytest.mark.parametrize("prefix", ["read:", "read:a/", "read:a@", "register:containers:"])
def test_scope_takes_only_possible_names(prefix: str) -> None:
    valid = ["a" * 63, "a" * 63 + "*", "a_1-b"]
    invalid = ["", "a" * 64, "é", "A", "a.b", "a**"]
    assert [name for name in valid + invalid if parse_rule(prefix + name)] == valid


@pytest.mark.parametrize("rule", ["register", "operate"])
def test_unscoped_rule_that_writes_keys_also_reads_them(rule: str) -> None:
    assert access(rule).allows("read", acl.ALL_KEYS)


def test_anonymous_value_has_exactly_its_permission() -> None:
    assert acl.ANONYMOUS["read-services"].allows("read")
    assert not acl.ANONYMOUS["read-services"].allows("read", AccessTarget(key="k"))
    assert acl.ANONYMOUS["read"].allows("read", acl.ALL_KEYS)
    assert acl.ANONYMOUS["read"].allows("read")
    assert not acl.ANONYMOUS["read"].allows("register")
    assert acl.FULL.allows("operate")


@pytest.mark.parametrize(
    ("target", "name", "rule"),
    [
        (EVERYTHING, "everything", "read"),
        (AccessTarget("shop"), "shop", "read:shop"),
        (AccessTarget("shop", "web"), "shop/web", "read:shop/web"),
        (AccessTarget(key="a/b"), "a/b", "read:key:a/b"),
        (AccessTarget(key="", prefix=True), "*", "read:key:*"),
    ],
)
def test_refusal_names_the_target_and_the_narrowest_rule(target: AccessTarget, name: str, rule: str) -> None:
    error = acl.permission_error(Access([], "web"), "read", target)
    assert isinstance(error, Forbidden)
    assert f" {name}:" in error.detail
    assert error.detail.endswith(f" {rule}")


def test_only_an_anonymous_client_is_asked_for_a_token() -> None:
    assert isinstance(acl.permission_error(Access([]), "read", "metrics"), Unauthorized)
    assert isinstance(acl.permission_error(Access([], "web"), "read", "metrics"), Forbidden)
