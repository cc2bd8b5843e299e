"""The operator's part of the guide to logins, on three nodes and an edge from ``init`` and ``join``."""

import contextlib
import shlex
import ssl

import pytest

from harness.cluster import certificates
from harness.cluster.cli import run_cli
from harness.cluster.secured import secured_cluster
from harness.fakes import http_server
from harness.guides import Page
from harness.jwts import Signer
from harness.waiting import eventually

pytestmark = pytest.mark.long
GUIDE = Page("guides/login.md")
SIGNER = Signer("RS256")
POD = {
    "iss": "https://kubernetes.default.svc.cluster.local",
    "sub": "system:serviceaccount:shop:web",
    "kubernetes.io": {"namespace": "shop", "serviceaccount": {"name": "web"}},
}
JOB = {"iss": "https://token.actions.githubusercontent.com", "repository": "acme/shop"}


@pytest.fixture(scope="module")
def mesh(tmp_path_factory):
    with secured_cluster(tmp_path_factory.mktemp("login"), size=3) as cluster:
        yield cluster


def log_in(host, jwt):
    return host.request("POST", "login", {"jwt": jwt}, token="")


def register(host, token, service="web"):
    path = f"namespaces/shop/services/{service}/instances/{host.id}"
    return host.request("PUT", path, {"address": "10.0.0.7"}, token=token).status


def read(host, token):
    return host.request("GET", "namespaces/shop/services/web/instances", token=token).status


def follow_example(folder):
    _, add, listing = GUIDE.steps("Trust an issuer")  # the first step gets the keys from Kubernetes
    (folder / "jwks.json").write_text(SIGNER.jwks)
    with contextlib.chdir(folder):
        run_cli(*shlex.split(add.command)[1:])
    return run_cli(*shlex.split(listing.command)[1:]).stdout


@contextlib.contextmanager
def key_server(folder, signer):
    """Serve a JWKS over HTTPS on loopback, and yield its URL. Its CA is ``ca.pem`` in the folder."""
    files = certificates.Authority(folder).files("keys", "127.0.0.1")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files.cert, files.key)
    with http_server.server(context) as server:
        server.respond_with((200, signer.jwks.encode()))
        yield server.url


def test_token_from_an_edge_works_everywhere_until_its_issuer_is_removed(mesh, tmp_path):
    assert POD["iss"] in follow_example(tmp_path)
    hosts, jwt = (mesh.edge, *mesh.nodes), SIGNER.sign(**POD)
    token = log_in(mesh.edge, jwt).json()["token"]
    assert [register(host, token) for host in hosts] == [201] * 4
    assert [read(host, token) for host in hosts] == [200] * 4
    assert register(mesh.edge, token, "db") == 403
    assert POD["sub"] in run_cli("audit", "--kind", "identity").stdout

    assert "tokens revoked: 1" in run_cli("issuers", "remove", "k8s").stdout
    eventually(lambda: {read(host, token) for host in hosts} == {401})
    assert log_in(mesh.edge, jwt).status == 401
    logs = "".join(host.log() for host in hosts)
    assert jwt.rpartition(".")[2] not in logs
    assert token.partition(".")[2] not in logs


def test_consul_client_logs_in_and_out_at_an_edge(mesh, tmp_path):
    follow_example(tmp_path)
    body = {"AuthMethod": "k8s", "BearerToken": SIGNER.sign(**POD)}
    token = mesh.edge.request("POST", "/v1/acl/login", body, token="").json()["SecretID"]
    assert mesh.edge.request("GET", "/v1/acl/token/self?stale", token=token).json()["AuthMethod"] == "k8s"
    assert b"not implemented" in mesh.edge.request("GET", "/v1/acl/tokens", token=token).body
    assert mesh.edge.request("POST", "/v1/acl/logout", token=token).status == 200
    assert read(mesh.edge, token) == 401


def test_edge_relays_the_refusal_of_a_bad_jwt(mesh, tmp_path):
    follow_example(tmp_path)
    assert log_in(mesh.edge, SIGNER.sign(**POD, exp=1)).status == 401
    assert log_in(mesh.edge, SIGNER.sign(**POD).rpartition(".")[0] + ".").status == 401
    assert log_in(mesh.edge, Signer("RS256").sign(**POD)).status == 401
    assert log_in(mesh.edge, SIGNER.sign(**POD, aud="vault")).status == 401
    assert log_in(mesh.edge, SIGNER.sign(**POD, padding="x" * 20_000)).status == 413


def test_fetched_keys_outlast_an_outage_of_the_issuer_and_a_restart(mesh, tmp_path):
    [add] = GUIDE.steps("Rules")
    arguments = shlex.split(add.command)[1:]
    with key_server(tmp_path, SIGNER) as url:
        arguments[arguments.index("--keys-url") + 1] = url
        run_cli(*arguments, "--keys-ca", str(tmp_path / "ca.pem"))
    node = mesh.nodes[1]
    node.kill()
    node.restart()
    assert log_in(node, SIGNER.sign(**JOB)).json()["allow"] == ["register:preview"]
    assert log_in(node, SIGNER.sign(**JOB | {"repository": "acme/other"})).status == 403
    eventually(lambda: "cannot fetch the keys of the issuer github" in run_cli("status", code=None).output)

    run_cli("issuers", "remove", "github")
    eventually(lambda: "cannot fetch" not in run_cli("status", code=None).output, 60)
