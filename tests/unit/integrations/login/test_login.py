"""Logins with a JWT through both APIs, and the issuers that they depend on."""

import asyncio
import base64
import hmac
import json
import logging
import ssl
import time
from types import SimpleNamespace

import msgspec
import pytest
from aiohttp import web
from cryptography.hazmat.primitives import serialization
from msgspec.structs import replace

from discovery.base import limits
from discovery.base.access import token_lifecycle
from discovery.base.command import Delete, Put, PutToken, ReplaceToken, Stage, Switch
from discovery.base.credentials import tokens
from discovery.cluster.store import Store
from discovery.integrations.login import exchange, issuers, key_urls
from harness.api.server import Client, bound_socket, serving
from harness.cluster import certificates
from harness.jwts import AUDIENCE, ISSUER, Signer
from harness.waiting import until

SIGNER = Signer()
RULE = "register:shop/{sub}"
INSTANCE = "/api/v1/namespaces/shop/services/{}/instances/a"


def bearer(text):
    return {"Authorization": f"Bearer {text}"}


@pytest.fixture
async def node(registry):
    """A client without a token, of a node that requires one."""
    async with serving(registry, "none") as client:
        yield client


@pytest.fixture
async def operator(node, registry):
    """An operator's client. The cluster trusts ``SIGNER`` as the issuer ``ci``."""
    text, token = tokens.generate("operator", ("operate",))
    registry.apply(PutToken(token))
    client = Client(node.session, node.port, node.server, bearer(text))
    assert (await trust(client)).status == 201
    return client


async def trust(operator, name="ci", **fields):
    body = {"issuer": ISSUER, "audience": AUDIENCE, "keys": SIGNER.jwks, "allow": [RULE], **fields}
    return await operator.request("PUT", f"/api/v1/issuers/{name}", {k: v for k, v in body.items() if v is not None})


async def log_in(node, jwt=None, **fields):
    return await node.request("POST", "/api/v1/login", {"jwt": jwt or SIGNER.sign(), **fields})


async def consul_login(node, jwt=None, method="ci"):
    return await node.request("POST", "/v1/acl/login", {"AuthMethod": method, "BearerToken": jwt or SIGNER.sign()})


async def log_out(node, token):
    assert (await node.request("POST", "/v1/acl/logout", headers=bearer(token))).status == 200


async def register(node, token, service="web"):
    return (await node.request("PUT", INSTANCE.format(service), {"address": "10.0.0.7"}, bearer(token))).status


def restore(registry, saved):
    registry.apply(Stage(5, 0, b"".join(saved.content()), saved.level(), True))
    registry.apply(Switch(5, 1, "restored", saved.head.revision, 0, True))
    assert registry.store.history == "restored"


def conditions(registry, name="issuer_keys"):
    return [condition for source in registry.conditions for condition in source() if condition.name == name]


def token_names(registry):
    return [token.name for token in registry.store.tokens() if token.name != "operator"]


def shift_expiry(registry, name, by_ms):
    token = registry.store.token(name)
    registry.apply(ReplaceToken(token, replace(token, expires_ms=token.expires_ms + by_ms)))


def encoded(value):
    data = value if isinstance(value, bytes) else json.dumps(value).encode()
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def unsigned():
    return f"{encoded({'alg': 'none'})}.{SIGNER.sign().split('.')[1]}."


def signed_with_the_public_key():
    message = f"{encoded({'alg': 'HS256', 'kid': SIGNER.key_id})}.{SIGNER.sign().split('.')[1]}"
    return f"{message}.{encoded(hmac.digest(SIGNER.pem.encode(), message.encode(), 'sha256'))}"


def with_its_own_key():
    other = Signer()
    return other.sign({"jwk": other.jwk})


def with_other_claims():
    header, _, signature = SIGNER.sign().split(".")
    return f"{header}.{SIGNER.sign(sub='db').split('.')[1]}.{signature}"


async def test_token_has_only_the_permissions_of_the_claims(node, operator):
    response = await log_in(node)
    assert response.json["allow"] == ["register:shop/web"]
    assert response.json["expires_after"] == pytest.approx(3600, abs=60)
    assert response.json["renew_after"] == response.json["expires_after"] / 2
    assert response.headers["Cache-Control"] == "no-store"
    assert await register(node, response.json["token"]) == 201
    assert await register(node, response.json["token"], "db") == 403


REFUSED = {
    "expired": (lambda: SIGNER.sign(exp=int(time.time()) - 1), 401, "has expired"),
    "unsigned": (unsigned, 401, "must be signed"),
    "without its signature": (lambda: SIGNER.sign().rpartition(".")[0] + ".", 401, "signature"),
    "re-signed": (lambda: Signer().sign(), 401, "signature"),
    "re-signed with the public key": (signed_with_the_public_key, 401, "must be signed"),
    "re-signed with a key in its header": (with_its_own_key, 401, "signature"),
    "altered": (with_other_claims, 401, "signature"),
    "wrong audience": (lambda: SIGNER.sign(aud="vault"), 401, "another audience"),
    "oversized": (lambda: SIGNER.sign(padding="x" * 13_000), 413, "more than 16384"),
    "oversized body": (lambda: SIGNER.sign(padding="x" * 50_000), 413, ""),
    "wrong issuer": (lambda: SIGNER.sign(iss="https://other.example"), 401, "not trusted"),
    "not valid yet": (lambda: SIGNER.sign(nbf=int(time.time()) + 300), 401, "not valid yet"),
    "no issuer": (lambda: SIGNER.sign(iss=None), 401, "no claim iss"),
    "no audience": (lambda: SIGNER.sign(aud=None), 401, "no claim aud"),
    "no expiry": (lambda: SIGNER.sign(exp=None), 401, "no claim exp"),
    "no subject": (lambda: SIGNER.sign(sub=None), 401, "no claim sub"),
    "endless": (lambda: SIGNER.sign(exp=float("inf")), 401, "invalid claim"),
    "expiry as text": (lambda: SIGNER.sign(exp=str(int(time.time()) + 600)), 401, "invalid claim"),
    "subject of another type": (lambda: SIGNER.sign(sub=["web"]), 401, "invalid claim"),
    "algorithm of another type": (lambda: f"{encoded({'alg': []})}.{encoded({})}.", 401, ""),
    "deeply nested": (lambda: f"{encoded({'alg': 'ES256'})}.{encoded(b'[' * 10_000)}.", 401, "not a JWT"),
    "no JWT": (lambda: "h\u00e9llo.wor.ld", 401, "not a JWT"),
    "wildcard": (lambda: SIGNER.sign(sub="*"), 403, "not a valid name"),
}


@pytest.mark.parametrize(("make", "status", "reason"), REFUSED.values(), ids=REFUSED)
async def test_bad_jwt_is_refused_by_both_apis(node, operator, registry, caplog, make, status, reason):
    caplog.set_level(logging.DEBUG)
    jwt = make()
    native, consul = await log_in(node, jwt), await consul_login(node, jwt)
    assert native.status == status
    assert reason in native.json["detail"]
    assert consul.status == (403 if status == 401 else status)
    assert reason in consul.body.decode()
    assert not token_names(registry)
    assert max(jwt.split("."), key=len)[:40] not in f"{native.body}{consul.body}{caplog.text}"


@pytest.mark.parametrize("form", ["jwks", "pem"])
@pytest.mark.parametrize("algorithm", ["RS256", "PS384", "ES256", "EdDSA"])
async def test_each_kind_of_key_verifies(node, operator, algorithm, form):
    signer = Signer(algorithm)
    await trust(operator, keys=getattr(signer, form))
    assert (await log_in(node, signer.sign())).status == 200


async def test_key_verifies_only_its_own_algorithm(node, operator):
    signer = Signer("RS256")
    await trust(operator, keys=signer.jwks)
    signer.algorithm = "PS256"
    assert (await log_in(node, signer.sign())).status == 401


async def test_issuer_whose_clock_is_slightly_ahead_is_accepted(node, operator):
    assert (await log_in(node, SIGNER.sign(iat=int(time.time()) + 20, nbf=int(time.time()) + 20))).status == 200


async def test_issuers_with_the_same_iss_are_told_apart_by_their_keys(node, operator):
    second = Signer()
    await trust(operator, "east", keys=second.jwks, allow=["read if sub=*"])
    assert (await log_in(node, second.sign())).json["allow"] == ["read"]
    assert "has expired" in (await log_in(node, second.sign(exp=1))).json["detail"]
    assert (await consul_login(node, second.sign(), "ci")).status == 403


PRIVATE_PEM = SIGNER.key.private_bytes(
    serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
).decode()
BAD_SETTINGS = {
    "private PEM": {"keys": PRIVATE_PEM},
    "private JWK": {"keys": json.dumps({"keys": [{**SIGNER.jwk, "d": "secret"}]})},
    "shared secret": {"keys": json.dumps({"keys": [{"kty": "oct", "k": "secret"}]})},
    "encryption key": {"keys": json.dumps({"keys": [{**SIGNER.jwk, "use": "enc"}]})},
    "no JWKS": {"keys": '{"keys": [1]}'},
    "no keys": {"keys": None},
    "plain HTTP": {"keys": None, "keys_url": "http://127.0.0.1:1/keys"},
    "credentials": {"keys": None, "keys_url": "https://a:secret@127.0.0.1:1/keys"},
    "no audience": {"audience": ""},
    "no rule": {"allow": []},
    "bad rule": {"allow": ["register:*/{sub}"]},
    "long ttl": {"ttl": "25h"},
    "long name": {"name": "a" * 33},
}


@pytest.mark.parametrize("fields", BAD_SETTINGS.values(), ids=BAD_SETTINGS)
async def test_bad_issuer_is_rejected(operator, fields):
    response = await trust(operator, **fields)
    assert response.status == 400
    assert b"secret" not in response.body


async def test_only_an_operator_can_write_an_issuer(node, operator, registry):
    text, token = tokens.generate("writer", ("register",))
    registry.apply(PutToken(token))
    writer = Client(node.session, node.port, node.server, bearer(text))
    assert (await trust(writer)).status == 403
    assert (await writer.request("PUT", f"/api/v1/kv/{issuers.PREFIX}ci", b"{}")).status == 403
    assert (await writer.request("DELETE", f"/api/v1/kv/{issuers.PREFIX}ci")).status == 403


async def test_first_issuer_whose_rules_apply_grants_the_token(node, operator):
    await trust(operator, allow=["read:blog if repository=acme/blog"])
    await trust(operator, "shop", allow=["read:shop if repository=acme/*"])
    assert (await log_in(node, SIGNER.sign(repository="acme/blog"))).json["allow"] == ["read:blog"]
    assert (await log_in(node, SIGNER.sign(repository="acme/shop"))).json["allow"] == ["read:shop"]
    assert (await log_in(node, SIGNER.sign(repository="other/shop"))).status == 403
    assert (await consul_login(node, SIGNER.sign(repository="acme/shop"), "ci")).status == 403


# Names and conditions


async def consul_register(node, token, name):
    body = {"Name": name, "Address": "10.0.0.7"}
    return (await node.request("PUT", "/v1/agent/service/register", body, bearer(token))).status


@pytest.mark.parametrize("name", ["web", "Billing-API", "my_db", "web.v2", "a" * 70])
async def test_mapped_claim_registers_its_consul_service_until_the_rule_is_removed(node, operator, name):
    assert (await trust(operator, allow=["register:default/{nomad_service} as consul"])).status == 200
    token = (await consul_login(node, SIGNER.sign(nomad_service=name, nomad_allocation_id="1"))).json["SecretID"]
    assert await consul_register(node, token, name) == 200
    assert await consul_register(node, token, "other") == 403
    assert (await trust(operator)).json["revoked"] == 1


@pytest.mark.parametrize(("scope", "status"), [("my_db as consul", 200), ("my_db", 403)])
async def test_static_token_covers_a_consul_name_only_if_it_asks(node, operator, scope, status):
    created = await operator.request("POST", "/api/v1/tokens", {"name": "db", "allow": [f"register:default/{scope}"]})
    assert await consul_register(node, created.json["token"], "my_db") == status


async def test_static_rule_for_a_key_is_never_mapped(operator):
    allow = ["read:key:a/My_Key as consul"]
    assert (await operator.request("POST", "/api/v1/tokens", {"name": "a", "allow": allow})).json["allow"] == allow


async def test_unfit_claim_skips_its_rule_and_is_logged(node, operator, caplog):
    caplog.set_level(logging.INFO)
    await trust(operator, allow=["read:ci if sub=*", "register:{environment}"])
    assert (await log_in(node, SIGNER.sign(environment="review/fix-1"))).json["allow"] == ["read:ci"]
    [record] = [record for record in caplog.records if record.message == "skipping rules in a login"]
    assert "the claim environment is not a valid name" in record.reason


async def test_refusal_and_log_name_the_unfit_claim(node, operator, caplog):
    caplog.set_level(logging.INFO)
    assert "the claim sub is not a valid name" in (await log_in(node, SIGNER.sign(sub="web.v2"))).json["detail"]
    assert "the claim sub is not a valid name" in caplog.text


@pytest.mark.parametrize(
    ("condition", "advice"),
    [
        ("sub=repo:acme/*:ref:refs/heads/main", "only at the end"),
        ("workflow==deploy", "CLAIM=VALUE"),
        ("workflow!=x", "CLAIM=VALUE"),
        ("workflow=~dep.*", "CLAIM=VALUE"),
        ('workflow="deploy"', 'workflow is "deploy"'),
        ("workflow='deploy'", 'workflow is "deploy"'),
        ("groups=/Platform Team", 'CLAIM is "VALUE"'),
        ("/realm_access/roles=ops", "write realm_access/roles"),
        ("https://acme.example/team=a", "write https:~1~1acme.example~1team"),
        ("sub=a and sub=b", "a rule for each"),
        ("iss=https://other.example", "remove"),
    ],
)
async def test_new_condition_that_cannot_match_is_refused(operator, condition, advice):
    response = await trust(operator, allow=[f"read if {condition}"])
    assert response.status == 400
    assert advice in response.json["detail"]


@pytest.mark.parametrize(
    ("rule", "accepted", "refused"),
    [
        ("read:web if a=x*z", {"a": "x*z"}, {"a": "xyz"}),
        ("read:web if a!=x", {"a!": "x"}, {"a": "y"}),
        ("read:web if a==x", {"a": "=x"}, {"a": "x"}),
        ('read:web if a="x"', {"a": '"x"'}, {"a": "x"}),
        ('read:web if a="x and b=y"', {"a": '"x', "b": 'y"'}, {"a": "x and b=y"}),
        ("read:web if /a=x", {"": {"a": "x"}}, {"a": "x"}),
        ("read:{a|consul}", {"a|consul": "web"}, {"a": "web"}),
        ("read:{a}", {"a": "web"}, {"a": "Web"}),
    ],
)
async def test_rule_of_release_0_9_keeps_its_meaning(node, operator, registry, rule, accepted, refused):
    stored = {"name": "ci", "issuer": ISSUER, "audience": AUDIENCE, "allow": [rule], "ttl_ms": 3_600_000}
    stored |= {"keys": json.dumps([SIGNER.jwk]), "keys_url": "", "keys_ca": ""}
    registry.apply(Put(issuers.PREFIX + "ci", json.dumps(stored).encode()))
    saved = registry.store.snapshot()
    registry.apply(Delete(issuers.PREFIX + "ci"))
    restore(registry, saved)

    for _ in ("as restored", "after the command was repeated"):
        assert (await log_in(node, SIGNER.sign(**accepted))).json["allow"] == ["read:web"]
        assert (await log_in(node, SIGNER.sign(**refused))).status == 403
        assert (await trust(operator, allow=[rule])).status == 200


async def test_restored_rule_that_tests_no_claim_is_listed_but_admits_nobody(node, operator, registry):
    stored = replace(issuers.find(registry.store, "ci"), allow=("read",))
    registry.apply(Put(issuers.PREFIX + "ci", msgspec.json.encode(stored)))
    saved = registry.store.snapshot()
    registry.apply(Delete(issuers.PREFIX + "ci"))
    restore(registry, saved)

    assert (await operator.request("GET", "/api/v1/issuers")).json["issuers"][0]["allow"] == ["read", "read:key:*"]
    assert "a rule tests no claim" in (await log_in(node)).json["detail"]
    assert (await consul_login(node)).status == 403
    assert (await trust(operator, allow=["read"])).status == 400


# Key files

OTHER = Signer(key_id="other")
KEY_FILES = {
    "byte order mark": "\ufeff" + SIGNER.jwks,
    "single JWK": json.dumps(SIGNER.jwk),
    "indented PEM": SIGNER.pem.replace("\n", " \r\n\r\n  "),
    "certificate": SIGNER.certificate(),
    "chain": SIGNER.certificate(OTHER) + OTHER.certificate(),
    "SPIFFE bundle": json.dumps({"keys": [OTHER.jwk | {"use": "x509-svid"}, SIGNER.jwk | {"use": "jwt-svid"}]}),
}


@pytest.mark.parametrize("keys", KEY_FILES.values(), ids=KEY_FILES)
async def test_key_file_gives_only_its_signing_key(node, operator, keys):
    assert (await trust(operator, keys=keys)).status == 200
    assert (await log_in(node)).status == 200
    assert (await log_in(node, OTHER.sign())).status == 401


@pytest.mark.parametrize(
    ("jwk", "reason"),
    [
        (OTHER.jwk | {"use": "enc"}, "is not for signing JWTs"),
        (OTHER.jwk | {"alg": "RS256"}, "has an alg"),
        (OTHER.jwk | {"x": "AA"}, "is malformed"),
        ({"kty": "oct", "k": "secret"}, "is not an RSA"),
        (Signer("RS256", rsa_bits=1024).jwk, "has 1024 bits"),
    ],
)
async def test_key_that_is_left_out_has_a_reason(operator, jwk, reason):
    assert f"key 1 {reason}" in (await trust(operator, keys=json.dumps({"keys": [jwk]}))).json["detail"]
    [ignored] = (await trust(operator, keys=json.dumps({"keys": [SIGNER.jwk, jwk]}))).json["ignored_keys"]
    assert f"key 2 {reason}" in ignored


# Renewal and the end of tokens


@pytest.mark.parametrize("age_ms", [1_800_000, 4_000_000])
async def test_renewal_extends_the_same_token_with_the_current_rules(node, operator, registry, age_ms):
    first = (await log_in(node)).json
    shift_expiry(registry, first["name"], -age_ms)
    await trust(operator, allow=["register:shop/db if sub=web"])
    second = (await log_in(node, token=first["token"])).json
    assert second["token"] == first["token"]
    assert second["expires_after"] > 3500
    assert await register(node, first["token"], "db") == 201
    assert await register(node, first["token"], "web") == 403


async def test_early_renewal_writes_nothing(node, operator, registry):
    first = (await log_in(node)).json
    stored = registry.store.token(first["name"])
    assert (await log_in(node, token=first["token"])).json["token"] == first["token"]
    assert registry.store.token(first["name"]) is stored


async def test_renewal_needs_the_secret_and_the_same_subject(node, operator):
    first = (await log_in(node)).json
    assert (await log_in(node, token=f"{first['name']}.wrong")).json["name"] != first["name"]
    assert (await log_in(node, SIGNER.sign(sub="db"), token=first["token"])).json["name"] != first["name"]
    assert (await log_in(node, SIGNER.sign(exp=1), token=first["token"])).status == 401


async def test_expired_token_is_not_listed_and_the_next_login_removes_it(node, operator, registry):
    name = (await log_in(node)).json["name"]
    shift_expiry(registry, name, 1 - registry.store.token(name).expires_ms)
    assert [token["name"] for token in (await operator.request("GET", "/api/v1/tokens")).json["tokens"]] == ["operator"]
    second = (await log_in(node)).json["name"]
    assert token_names(registry) == [second]


async def test_removing_an_issuer_revokes_only_its_tokens(node, operator, registry):
    await trust(operator, "ci-2", audience="other")
    removed, kept = (await log_in(node)).json, (await log_in(node, SIGNER.sign(aud="other"))).json
    assert (await operator.request("DELETE", "/api/v1/issuers/ci")).json == {"revoked": 1}
    assert await register(node, removed["token"]) == 401
    assert await register(node, kept["token"]) == 201
    assert (await log_in(node)).status == 401
    assert (await operator.request("DELETE", "/api/v1/issuers/ci")).status == 404


async def test_login_in_flight_gets_no_token_from_a_removed_issuer(node, operator, registry, monkeypatch):
    write = registry.write

    async def remove_first(command, **options):
        if isinstance(command, PutToken):
            registry.apply(Delete(f"{issuers.PREFIX}ci"))
        return await write(command, **options)

    monkeypatch.setattr(registry, "write", remove_first)
    assert (await log_in(node)).status == 503
    assert not token_names(registry)


# Limits and the audit trail


async def test_rate_limit_is_per_address_and_precedes_verification(registry, operator, monkeypatch):
    monkeypatch.setattr(limits, "LOGINS_MAX", 2)
    monkeypatch.setattr(exchange, "time", SimpleNamespace(monotonic=lambda: 1.0))
    async with serving(registry) as node:
        noisy = node.remote("10.0.0.1")
        assert [(await log_in(noisy, "junk")).status for _ in range(3)] == [401, 401, 429]
        assert (await log_in(node.remote("10.0.0.2"))).status == 200


async def test_one_subject_cannot_take_the_tokens_of_others(node, operator, monkeypatch):
    monkeypatch.setattr(limits, "LOGIN_TOKENS_MAX", 1)
    first = (await log_in(node)).json
    assert (await log_in(node)).status == 429
    assert (await log_in(node, token=first["token"])).status == 200
    assert (await log_in(node, SIGNER.sign(sub="db"))).status == 200


async def test_logout_gives_its_room_back(node, operator, monkeypatch):
    monkeypatch.setattr(limits, "LOGIN_TOKENS_MAX", 1)
    await log_out(node, (await log_in(node)).json["token"])
    assert (await log_in(node)).status == 200


async def test_logouts_do_not_displace_a_revocation(node, operator, registry, monkeypatch):
    monkeypatch.setattr(limits, "REVOCATIONS_MAX", 2)
    registry.store = Store.load(registry.store.snapshot().chunks())
    leaked = (await log_in(node)).json
    before = registry.store.snapshot()
    await operator.request("DELETE", f"/api/v1/tokens/{leaked['name']}")
    for _ in range(2):
        await log_out(node, (await log_in(node)).json["token"])
    after = registry.store.snapshot()
    registry.store = Store.load(before.chunks())  # only the backup knows of the revocation

    restore(registry, after)

    assert await register(node, leaked["token"]) == 401


@pytest.mark.parametrize("claims", [{}, {"nomad_allocation_id": "1"}], ids=["expiring", "nomad"])
async def test_restore_does_not_undo_a_logout(node, operator, registry, claims):
    ended = (await consul_login(node, SIGNER.sign(**claims))).json["SecretID"]
    live = (await consul_login(node, SIGNER.sign(**claims))).json["SecretID"]
    saved = registry.store.snapshot()
    await log_in(node, token=ended)  # a renewal must not change how the logout is remembered
    await log_out(node, ended)

    restore(registry, saved)

    assert await register(node, ended) == 401
    assert await register(node, live) == 201


async def test_rebuilt_cluster_has_the_logins_of_its_backup(node, operator, registry):
    without_logins = registry.store.snapshot()
    token = (await log_in(node)).json["token"]
    saved = registry.store.snapshot()
    registry.store = Store.load(without_logins.chunks())
    registry.apply(Delete(issuers.PREFIX + "ci"))

    restore(registry, saved)

    assert await register(node, token) == 201


async def test_tokens_without_an_expiry_have_an_hourly_limit(node, operator, registry, monkeypatch):
    clock = SimpleNamespace(monotonic=lambda: 1.0)
    monkeypatch.setattr(exchange, "time", clock)
    monkeypatch.setattr(limits, "LOGIN_TOKENS_MAX", 1)
    jwt = SIGNER.sign(nomad_allocation_id="1")
    await log_out(node, (await consul_login(node, jwt)).json["SecretID"])
    assert (await consul_login(node, jwt)).status == 429
    assert conditions(registry, "login_limit")
    clock.monotonic = lambda: 3601.0
    assert not conditions(registry, "login_limit")


async def test_subject_at_its_limit_is_a_condition_until_it_can_log_in(node, operator, registry, monkeypatch):
    monkeypatch.setattr(limits, "LOGIN_TOKENS_MAX", 2)
    token = (await log_in(node)).json["token"]
    assert not conditions(registry, "login_limit")
    await log_in(node)
    assert "the subject web of the issuer ci" in conditions(registry, "login_limit")[0].what
    await log_out(node, token)
    assert not conditions(registry, "login_limit")


async def test_cluster_without_room_for_logins_is_a_condition(node, operator, registry, monkeypatch):
    monkeypatch.setattr(limits, "LOGIN_RESERVED_TOKENS", limits.TOKENS_MAX - 2)
    token = (await log_in(node)).json["token"]
    assert (await log_in(node)).status == 429
    assert "too many tokens" in conditions(registry, "login_limit")[0].what
    await node.request("POST", "/v1/acl/logout", headers=bearer(token))
    assert not conditions(registry, "login_limit")


async def test_logins_leave_room_for_operators(node, operator, monkeypatch):
    monkeypatch.setattr(limits, "LOGIN_RESERVED_TOKENS", limits.TOKENS_MAX - 1)
    assert (await log_in(node)).status == 429
    assert (await operator.request("POST", "/api/v1/tokens", {"name": "a", "allow": ["read"]})).status == 201


async def test_audit_trail_names_the_issuer_and_the_subject(node, operator):
    jwt = SIGNER.sign()
    login = (await log_in(node, jwt)).json
    trail = await operator.request("GET", "/api/v1/audit")
    details = {(record["action"], record["name"]): record["detail"] for record in trail.json["records"]}
    assert details["login", login["name"]] == "issuer ci; sub web"
    assert RULE in details["created", "issuer ci"]
    assert login["token"].partition(".")[2].encode() not in trail.body
    assert jwt.rpartition(".")[2].encode() not in trail.body


# The Consul API


async def test_consul_client_logs_in_reads_its_token_and_logs_out(node, operator):
    login = (await consul_login(node)).json
    headers = {"X-Consul-Token": login["SecretID"]}
    own = await node.request("GET", "/v1/acl/token/self?stale", headers=headers)
    assert own.json["AccessorID"] == login["AccessorID"]
    assert own.json["AuthMethod"] == "ci"
    assert own.json["ExpirationTime"] == login["ExpirationTime"]
    assert int(own.headers["X-Consul-Index"]) > 0
    assert (await node.request("POST", "/v1/acl/logout", headers=headers)).status == 200
    gone = await node.request("GET", "/v1/acl/token/self", headers=headers)
    assert gone.status == 403
    assert gone.body.startswith(b"ACL not found")


async def test_logout_refuses_a_token_that_an_operator_created(operator):
    assert (await operator.request("POST", "/v1/acl/logout")).status == 403
    assert (await operator.request("GET", "/v1/acl/token/self")).json["AccessorID"] == "operator"


async def test_token_of_a_nomad_allocation_lasts_until_its_rule_is_removed(node, operator):
    jwt = SIGNER.sign(nomad_allocation_id="1")
    login = (await consul_login(node, jwt)).json
    assert "ExpirationTime" not in login
    assert (await log_in(node, jwt)).json["expires"]
    await trust(operator, allow=[RULE, "read:other if sub=*"])
    await trust(operator, allow=[RULE], keys=Signer().jwks)
    assert await register(node, login["SecretID"]) == 201
    await trust(operator, allow=[f"{RULE} if sub=db"])
    assert await register(node, login["SecretID"]) == 401


async def test_token_of_a_nomad_allocation_names_the_host_that_it_ends_with(node, operator, registry):
    login = (await consul_login(node, SIGNER.sign(nomad_allocation_id="1"))).json
    assert token_lifecycle.login_host(registry.store.token(login["AccessorID"])) == "n1"


async def test_renewable_token_does_not_end_with_a_host(node, operator, registry):
    login = (await consul_login(node)).json
    assert token_lifecycle.login_host(registry.store.token(login["AccessorID"])) == ""


@pytest.mark.parametrize("action", ["extend", "rotate"])
async def test_operator_cannot_lengthen_a_login(node, operator, action):
    name = (await log_in(node)).json["name"]
    response = await operator.request("POST", f"/api/v1/tokens/{name}/{action}", {"ttl": "365d"})
    assert response.status == 409
    assert "is from a login" in response.json["detail"]


async def test_change_of_an_issuer_says_how_many_tokens_it_revoked(node, operator):
    await consul_login(node, SIGNER.sign(nomad_allocation_id="1"))
    assert (await trust(operator, audience="other")).json["revoked"] == 1


@pytest.mark.parametrize("change", ["keys", "removal"])
async def test_restore_does_not_undo_a_change_of_an_issuer(node, operator, registry, change):
    saved = registry.store.snapshot()
    if change == "keys":
        await trust(operator, keys=Signer().jwks)
    else:
        await operator.request("DELETE", "/api/v1/issuers/ci")

    restore(registry, saved)

    assert (await log_in(node)).status == 401


async def test_restore_keeps_a_later_issuer_and_adds_a_missing_one(operator, registry):
    saved = registry.store.snapshot()
    registry.apply(Delete(issuers.PREFIX + "ci"))
    await trust(operator, "later")

    restore(registry, saved)

    assert [issuer.name for issuer in issuers.find_all(registry.store)] == ["ci", "later"]


async def test_expired_token_advises_another_login(node, operator, registry):
    login = (await log_in(node)).json
    shift_expiry(registry, login["name"], -2 * 3_600_000)

    response = await node.request("GET", "/api/v1/namespaces", None, bearer(login["token"]))

    assert "log in again" in response.json["detail"]


async def test_refused_change_of_an_issuer_revokes_nothing(node, operator):
    token = (await consul_login(node, SIGNER.sign(nomad_allocation_id="1"))).json["SecretID"]
    operator.headers["If-None-Match"] = "*"
    assert (await trust(operator, allow=["read if sub=*"])).status >= 400
    assert await register(node, token) == 201


async def test_rest_of_the_acl_api_says_that_it_is_not_implemented(operator):
    response = await operator.request("GET", "/v1/acl/tokens")
    assert response.status == 401
    assert b"not implemented" in response.body


@pytest.mark.parametrize(("method", "path"), [("GET", "token/self"), ("POST", "login"), ("POST", "logout")])
async def test_cluster_without_tokens_says_that_acls_are_disabled(client, method, path):
    response = await client.request(method, f"/v1/acl/{path}", headers={"X-Consul-Token": "left-over"})
    assert response.status == 401
    assert response.body == b"ACL support disabled"


# Keys from a URL


@pytest.fixture
async def key_server(tmp_path):
    """An HTTPS server that responds with ``respond()``. ``settings`` makes an issuer use it."""
    files = certificates.Authority(tmp_path).files("keys", "127.0.0.1")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files.cert, files.key)
    bound = bound_socket()
    url = f"https://127.0.0.1:{bound.getsockname()[1]}/keys"
    settings = {"keys": None, "keys_url": url, "keys_ca": (tmp_path / "ca.pem").read_text()}
    state = SimpleNamespace(settings=settings, requests=0, delay_s=0, respond=lambda: web.Response(text=SIGNER.jwks))

    async def handle(request):
        state.requests += 1
        await asyncio.sleep(state.delay_s)
        return state.respond()

    runner = web.ServerRunner(web.Server(handle), shutdown_timeout=0.01)
    await runner.setup()
    await web.SockSite(runner, bound, ssl_context=context).start()
    yield state
    await runner.cleanup()


async def test_new_key_is_fetched_when_a_jwt_needs_it(node, operator, key_server, monkeypatch):
    monkeypatch.setattr(key_urls, "RETRY_S", 0)
    await trust(operator, **key_server.settings)
    assert (await log_in(node)).status == 200
    second = Signer(key_id="second")
    key_server.respond = lambda: web.Response(text=second.jwks)
    assert (await log_in(node, second.sign())).status == 200
    assert (await log_in(node)).status == 401


async def test_key_that_is_newer_than_the_last_fetch_gets_a_temporary_error(node, operator, key_server, monkeypatch):
    monkeypatch.setattr(key_urls, "RETRY_S", 300)
    await trust(operator, **key_server.settings)
    assert (await log_in(node, OTHER.sign())).status == 401
    key_server.respond = lambda: web.Response(text=OTHER.jwks)
    response = await log_in(node, OTHER.sign())
    assert response.status == 429
    assert "Retry-After" in response.headers
    assert (await consul_login(node, OTHER.sign())).status == 429
    monkeypatch.setattr(key_urls, "RETRY_S", 0)
    assert (await log_in(node, OTHER.sign())).status == 200


async def test_refusal_is_final_although_an_unrelated_issuer_lacks_the_key(node, operator, key_server):
    key_server.respond = lambda: web.Response(text=OTHER.jwks)
    await trust(operator, "east", **key_server.settings)
    assert (await log_in(node, OTHER.sign())).status == 200
    assert (await log_in(node, SIGNER.sign(exp=1))).status == 401
    assert (await log_in(node, SIGNER.sign(sub="*"))).status == 403


async def test_discovery_document_is_refused_with_its_jwks_uri(operator, key_server):
    key_server.respond = lambda: web.json_response({"issuer": ISSUER, "jwks_uri": f"{ISSUER}/jwks"})
    assert f"{ISSUER}/jwks" in (await trust(operator, **key_server.settings)).json["detail"]


async def test_keys_are_fetched_without_the_strict_flag_of_python_3_13(operator, key_server, monkeypatch):
    create, contexts = ssl.create_default_context, []

    def create_strict(**options):
        contexts.append(create(**options))
        contexts[-1].verify_flags |= ssl.VERIFY_X509_STRICT
        return contexts[-1]

    monkeypatch.setattr(ssl, "create_default_context", create_strict)
    assert (await trust(operator, **key_server.settings)).status == 200
    assert not contexts[0].verify_flags & ssl.VERIFY_X509_STRICT


async def test_ca_file_may_have_comments_in_any_script(operator, key_server):
    settings = key_server.settings | {
        "keys_ca": f"# F\u0151tan\u00fas\u00edtv\u00e1ny\n{key_server.settings['keys_ca']}"
    }
    assert (await trust(operator, **settings)).status == 200


async def test_withdrawn_key_stops_working(node, operator, key_server, monkeypatch):
    await trust(operator, **key_server.settings)
    assert (await log_in(node)).status == 200
    key_server.respond = lambda: web.Response(text=Signer(key_id="second").jwks)
    monkeypatch.setattr(key_urls, "MAX_AGE_S", 0)
    assert (await log_in(node)).status == 401


async def test_unknown_keys_cause_few_fetches(node, operator, key_server, monkeypatch):
    monkeypatch.setattr(key_urls, "RETRY_S", 300)
    await trust(operator, **key_server.settings)
    await asyncio.gather(*(log_in(node, Signer(key_id=str(number)).sign()) for number in range(10)))
    assert key_server.requests == 2


async def test_outage_keeps_the_last_keys_and_is_a_condition(node, operator, registry, key_server, monkeypatch):
    monkeypatch.setattr(key_urls, "RETRY_S", 0.02)
    await trust(operator, **key_server.settings)
    working, key_server.respond = key_server.respond, lambda: web.Response(status=503)
    assert (await log_in(node)).status == 200
    assert (
        conditions(registry)[0].what == "cannot fetch the keys of the issuer ci: the server responded with status 503"
    )
    assert (await trust(operator, **key_server.settings, allow=["read if sub=*"])).status == 200
    assert (await log_in(node)).json["allow"] == ["read"]
    key_server.respond = working
    await until(lambda: not conditions(registry))


async def test_keys_are_not_taken_from_a_redirect_or_a_large_response(operator, key_server):
    key_server.respond = lambda: web.Response(status=302, headers={"Location": "/other"})
    assert "status 302" in (await trust(operator, **key_server.settings)).json["detail"]
    key_server.respond = lambda: web.Response(text=SIGNER.jwks + " " * limits.ISSUER_KEYS_BYTES_MAX)
    assert "more than" in (await trust(operator, **key_server.settings)).json["detail"]


async def test_keys_are_not_taken_from_an_untrusted_or_slow_server(operator, key_server, monkeypatch):
    assert "certificate" in (await trust(operator, **key_server.settings | {"keys_ca": None})).json["detail"]
    monkeypatch.setattr(key_urls, "TIMEOUT_S", 0.1)
    key_server.delay_s = 5
    assert "no response" in (await trust(operator, **key_server.settings)).json["detail"]


# The rule read


@pytest.mark.parametrize(
    ("allow", "granted"),
    [
        ([RULE, "read if sub=*"], {"read", "read:key:*"}),
        (["read if sub=*", RULE, "read:key:app/* if sub=*"], {"read", "read:key:app/*"}),
        (["read:* if sub=*", RULE], {"read:*"}),
    ],
)
async def test_earlier_read_keeps_its_keys_until_the_rules_change(node, operator, registry, allow, granted):
    earlier = replace(issuers.find(registry.store, "ci"), allow=("read if sub=*", RULE))
    registry.apply(Put(issuers.PREFIX + "ci", msgspec.json.encode(earlier)))
    rotated = Signer()
    assert (await trust(operator, allow=allow, keys=rotated.jwks)).status == 200
    rules = (await log_in(node, rotated.sign())).json["allow"]
    assert {rule for rule in rules if rule.startswith("read")} == granted


async def test_read_is_granted_beside_another_rule_for_all_services(node, operator):
    await trust(operator, allow=["read:* if sub=*", RULE, "read if sub=* and aud=*"])
    token = (await log_in(node)).json["token"]
    assert (await node.request("GET", "/api/v1/whoami", headers=bearer(token))).json["everywhere"] == ["read"]
