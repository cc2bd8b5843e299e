"""Who gets the certificate of a service, and what it contains."""

import time
from types import SimpleNamespace

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519

from discovery.api.join.authority import Authority
from discovery.base import limits
from discovery.base.command import DropToken, PutToken
from discovery.base.credentials import tokens
from discovery.base.credentials.renewal_plan import Request
from discovery.base.credentials.renewal_scheduler import Renewer
from discovery.base.errors import NotApplied
from discovery.integrations.envoy.identity import audit
from discovery.security import ca, renew
from harness.api.server import serving
from harness.cluster import certificates
from harness.waiting import until

WEB = "/api/v1/namespaces/default/services/web/identity"
KEY, CSR = ca.new_request()
NO_RULE = "no rule to register exactly this service, and wildcards do not count"
PEM = serialization.Encoding.PEM


@pytest.fixture
def authority(tmp_path):
    root = certificates.Authority(tmp_path)
    files = root.files("n1")
    (tmp_path / "ca-key.pem").write_bytes(root.pair.key)
    request = Request(files.ca, str(tmp_path / "ca-key.pem"), (files.cert,), 30 * 86_400)
    renewer = Renewer(request, renew=lambda request: renew.renew(request, time.time()))
    return Authority(renewer, files.cert, SimpleNamespace(former_authorities=str))


@pytest.fixture
async def node(registry, authority):
    async with serving(registry, "register", authority=authority) as client:
        yield client


def bearer(registry, *rules, name="one"):
    text, token = tokens.generate(name, rules)
    registry.apply(PutToken(token))
    return {"Authorization": f"Bearer {text}"}


def leaf(response):
    assert response.status == 200, response.body
    return x509.load_pem_x509_certificate(response.json["certificate"].encode())


def lifetime_h(response):
    return round((leaf(response).not_valid_after_utc.timestamp() - time.time()) / 3600)


async def test_certificate_is_an_svid_for_the_key_of_the_request(node, registry, tmp_path):
    headers = bearer(registry, "register:default/web")
    response = await node.request("POST", WEB.replace("web", "WEB"), {"csr": CSR}, headers)
    certificate, body = leaf(response), response.json
    certificate.verify_directly_issued_by(x509.load_pem_x509_certificate(body["ca"].encode()))
    assert certificate.public_key() == serialization.load_pem_private_key(KEY.encode(), None).public_key()
    extension = certificate.extensions.get_extension_for_class
    assert body["id"] == "spiffe://discovery/ns/default/sa/web"
    assert [name.value for name in extension(x509.SubjectAlternativeName).value] == [
        body["id"],
        "web.default.svc.cluster.local",
    ]
    usage = extension(x509.KeyUsage)
    assert (usage.critical, usage.value.digital_signature, usage.value.key_cert_sign) == (True, True, False)
    assert not extension(x509.BasicConstraints).value.ca
    assert not certificate.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
    assert (lifetime_h(response), body["renew_after"], body["expires_after"]) == (72, 24 * 3600, 72 * 3600)
    assert (body["ca"], response.headers["Cache-Control"]) == ((tmp_path / "ca.pem").read_text(), "no-store")
    assert (await node.request("GET", WEB, headers=headers)).json == {"version": body["version"], "check_after": 10}


async def test_names_and_extensions_of_the_request_are_ignored(node, registry):
    request = x509.CertificateSigningRequestBuilder(x509.Name.from_rfc4514_string("CN=n1"))
    request = request.add_extension(x509.SubjectAlternativeName([x509.DNSName("n1")]), False)
    request = request.add_extension(x509.BasicConstraints(True, None), True)
    csr = request.sign(ec.generate_private_key(ec.SECP256R1()), hashes.SHA256()).public_bytes(PEM).decode()
    response = await node.request("POST", WEB, {"csr": csr}, bearer(registry, "operate"))
    (description,) = ca.describe(leaf(response).public_bytes(PEM))
    assert description.names == ("web.default.svc.cluster.local",)
    assert (description.subject, description.authority) == ("O=discovery", False)


async def test_only_a_rule_for_exactly_the_service_or_an_operator_gets_one(node, registry):
    allowed = ["register:default/web", "operate:default/web", "operate"]
    refused = [
        "read", "read:default/web", "register", "register:default", "register:default/*", "register:default/web*",
        "register:*/web", "operate:*", "operate:default", "register:default/api", "register:other/web",
        "register:default@east/web", "operate:key:*", "operate:alias:*",
    ]  # fmt: skip
    for number, rule in enumerate(allowed + refused):
        headers = bearer(registry, rule, name=f"t{number}")
        for method, body in (("POST", {"csr": CSR}), ("GET", None)):
            response = await node.request(method, WEB, body, headers)
            assert response.status == (200 if rule in allowed else 403), rule
            assert rule in allowed or "a token with the rule register:default/web" in str(response.body)


@pytest.mark.parametrize(("rule", "is_wildcard"), [("register:default/*", True), ("register:default/api", False)])
async def test_refusal_mentions_wildcards_only_if_one_covers_the_service(node, registry, rule, is_wildcard):
    response = await node.request("POST", WEB, {"csr": CSR}, bearer(registry, rule))
    assert ("wildcards do not count" in response.json["detail"]) == is_wildcard


async def test_anonymous_and_revoked_clients_are_refused(node, registry):
    headers = bearer(registry, "register:default/web")
    registry.apply(DropToken("one"))
    for sent in ({}, headers):
        response = await node.request("POST", WEB, {"csr": CSR}, sent)
        assert (response.status, "the rule register:default/web" in response.json["detail"]) == (401, True)


@pytest.mark.parametrize("namespace", ["system", "SYSTEM", "default@east"])
async def test_system_and_mirror_namespaces_have_no_identities(node, registry, namespace):
    headers = bearer(registry, "operate")
    response = await node.request("POST", WEB.replace("default", namespace), {"csr": CSR}, headers)
    assert (response.status, "--namespace" in response.json["detail"]) == (403, True)


async def test_token_of_an_edge_gets_none(node, registry):
    """An edge sends its own token for the holder of the local token on its host."""
    headers = bearer(registry, "operate")
    forwarded = {"X-Registry-Agent-Token": headers["Authorization"].split()[1]}
    for sent in (headers | forwarded, bearer(registry, "register:system/agents", "register:default/web", name="edge")):
        response = await node.remote("10.0.0.4").request("POST", WEB, {"csr": CSR}, sent)
        assert (response.status, "belongs to an edge" in response.json["detail"]) == (403, True)
    own = bearer(registry, "register:default/web", name="web")
    assert (await node.remote("10.0.0.4").request("POST", WEB, {"csr": CSR}, own | forwarded)).status == 200


async def test_cluster_without_tokens_or_ca_says_what_to_do(registry, authority):
    headers = bearer(registry, "operate")
    for anonymous, own, remedy in (("operate", authority, "--http-anonymous none"), ("none", None, "discovery init")):
        async with serving(registry, anonymous, authority=own) as client:
            response = await client.request("POST", WEB, {"csr": CSR}, headers)
            assert (response.status, remedy in response.json["detail"]) == (409, True)


async def test_bad_requests_are_refused_with_a_command(node, registry):
    headers, builder = bearer(registry, "operate"), x509.CertificateSigningRequestBuilder(x509.Name([]))
    der = x509.load_pem_x509_csr(CSR.encode()).public_bytes(serialization.Encoding.DER)
    damaged = x509.load_der_x509_csr(der[:-1] + bytes([der[-1] ^ 1]))
    other_keys = [
        (ed25519.Ed25519PrivateKey.generate(), None),
        (ec.generate_private_key(ec.SECP384R1()), hashes.SHA256()),
    ]
    requests = [damaged, *(builder.sign(*arguments) for arguments in other_keys)]
    for csr in ("", "é", KEY, CSR[:80] + CSR[90:], *(request.public_bytes(PEM).decode() for request in requests)):
        response = await node.request("POST", WEB, {"csr": csr}, headers)
        assert (response.status, "openssl req" in response.json["detail"]) == (400, True), csr


async def test_node_without_a_leader_signs_for_an_hour(node, registry, monkeypatch):
    registry.stale_ms = 60_000
    monkeypatch.setattr(registry, "has_leader", lambda: False)
    headers = bearer(registry, "register:default/web")
    for client in (node, node.remote("10.0.0.4")):
        response = await client.request("POST", WEB, {"csr": CSR}, headers)
        assert (lifetime_h(response), response.json["renew_after"]) == (1, 1200)


async def test_variable_shortens_the_lifetime(node, registry, monkeypatch):
    monkeypatch.setenv("DISCOVERY_TESTING_IDENTITY_S", "30")
    body = (await node.request("POST", WEB, {"csr": CSR}, bearer(registry, "operate"))).json
    assert (body["expires_after"], body["renew_after"], body["check_after"]) == (30, 10, 1)


async def test_one_token_cannot_use_up_the_signatures_of_others(registry, authority, monkeypatch):
    monkeypatch.setattr(limits, "IDENTITY_SIGNATURES_MAX", 2)
    busy, other = bearer(registry, "operate"), bearer(registry, "operate", name="other")
    async with serving(registry, "none", authority=authority) as client:
        for _ in range(1000):
            if (response := await client.request("POST", WEB, {"csr": CSR}, busy)).status != 200:
                break
        assert (response.status, response.headers["Retry-After"]) == (429, "1")
        assert "per token" in response.json["detail"]
        assert (await client.request("POST", WEB, {"csr": CSR}, other)).status == 200


@pytest.mark.parametrize("name", ["web.default.svc.cluster.local", "*.default.svc.cluster.local"])
async def test_service_with_the_name_of_a_node_gets_none(registry, authority, name):
    async with serving(registry, "none", authority=authority, certificate_names=lambda: [name]) as client:
        response = await client.request("POST", WEB, {"csr": CSR}, bearer(registry, "operate"))
        assert (response.status, "name of a node" in response.json["detail"]) == (409, True)


async def test_unusable_key_sends_the_client_to_another_node(node, registry, tmp_path):
    headers, key = bearer(registry, "operate"), tmp_path / "ca-key.pem"
    for damage in (lambda: key.write_bytes(ca.new_key()), lambda: key.write_text("junk"), key.unlink):
        damage()
        response = await node.request("POST", WEB, {"csr": CSR}, headers)
        assert (response.status, "another node" in response.json["detail"]) == (503, True)


def trail(registry):
    records = sorted(registry.store.audit.records(["identity"]), key=lambda record: record.id)
    return [(record.actor, record.action, record.name, record.detail) for record in records]


async def test_requests_of_many_clients_are_audited_in_one_write(registry, authority, monkeypatch):
    monkeypatch.setattr(audit, "INTERVAL_S", 3600)
    web, wide = bearer(registry, "register:default/web"), bearer(registry, "register", name="wide")
    async with serving(registry, "read", authority=authority) as client:
        for headers, csr in ((web, CSR), (wide, CSR), (web, CSR), ({}, CSR), (web, "")):
            await client.request("POST", WEB, {"csr": csr}, headers)
        await client.request("GET", WEB, headers=web)
        metrics = (await client.request("GET", "/metrics")).body.decode()
    assert registry.actors == ["n1"], "the node writes what is pending when it stops"
    assert trail(registry) == [
        ("127.0.0.1 one", "issued", "default/web", "valid for 72h; 2 times"),
        ("127.0.0.1 wide", "refused", "default/web", f"the token wide has {NO_RULE}"),
        ("127.0.0.1", "refused", "default/web", "the request has no token"),
        ("127.0.0.1 one", "refused", "default/web", "csr is not a certificate request in PEM format"),
    ]
    for outcome, count in (("issued", 2), ("refused", 3), ("failed", 0)):
        assert f'discovery_identity_requests_total{{outcome="{outcome}"}} {count}' in metrics


async def test_records_wait_for_a_quorum_and_refusals_do_not_displace_grants(node, registry, monkeypatch):
    monkeypatch.setattr(audit, "INTERVAL_S", 0.01)
    monkeypatch.setattr(audit, "DELAY_S_MAX", -1)
    monkeypatch.setitem(audit.PENDING_MAX, "refused", 2)
    headers, registry.failure = bearer(registry, "operate"), NotApplied("no leader")
    for number in range(5):
        await node.request("POST", WEB.replace("web", f"s{number}"), {"csr": CSR})
    assert (await node.request("POST", WEB, {"csr": CSR}, headers)).status == 200
    assert trail(registry) == []
    registry.failure = None
    records = await until(lambda: trail(registry))
    assert [record[1:3] for record in records] == [
        ("refused", "default/s0"), ("refused", "default/s1"), ("refused", "*"), ("issued", "default/web")
    ]  # fmt: skip
    assert "3 times" in records[2][3]
    assert "; requested at 20" in records[3][3]
