"""The rule ``read`` covers no keys, and tokens of the previous release keep theirs, on clusters made by ``init``."""

import json
import re
from contextlib import ExitStack, closing
from unittest.mock import Mock

import pytest

from discovery.base.feature_levels import FLOOR
from discovery.cli.setup.chart import credentials
from harness.cluster.cli import run_cli
from harness.cluster.installations import EdgeHost, Host
from harness.cluster.releases import PREVIOUS, source_of
from harness.cluster.secured import secured_cluster
from harness.cluster.setup_hosts import join_commands
from harness.dev.tree import ROOT
from harness.jwts import AUDIENCE, ISSUER, Signer
from harness.waiting import eventually

WAIT_S = 60
SIGNER = Signer()
KEYS = ("kv/terraform", "/v1/kv/terraform?raw")


def write_keys(node):
    for path in KEYS:
        assert node.request("PUT", path.removesuffix("?raw"), b"password").status == 200


def reads_keys(host, token):
    return [host.request("GET", path, token=token).body == b"password" for path in KEYS]


def feed_status(host, token):
    return host.request("GET", "feed", token=token, headers={"X-Registry-Level": str(FLOOR)}).status


def trust(node, name, *rules):
    issuer = {"issuer": ISSUER, "audience": AUDIENCE, "allow": rules, "keys": SIGNER.jwks}
    assert node.request("PUT", f"issuers/{name}", issuer).status in (200, 201)


def log_in(node):
    return node.request("POST", "login", {"jwt": SIGNER.sign()}, token="").json()


def advice(*flags):
    findings = json.loads(run_cli("status", "--json", *flags, code=None).stdout)["findings"]
    return [finding for finding in findings if "every key" in finding["what"]]


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """A cluster that lets anybody read services, with an edge that inherits this and holds the keys."""
    with secured_cluster(tmp_path_factory.mktemp("keys"), options=["--http-anonymous", "read-services"]) as cluster:
        write_keys(cluster.node)
        run_cli("settings", "--edge-keys")
        cluster.edge = cluster.join(options=["--http-anonymous", "inherit"])
        yield cluster


@pytest.mark.parametrize("role", ["node", "edge"])
def test_anonymous_value_without_keys(site, role):
    host = getattr(site, role)
    assert host.request("GET", "/v1/catalog/services", token="").status == 200
    assert reads_keys(host, "") == [False, False]
    assert host.request("GET", "/v1/session/list", token="").status == 403
    assert feed_status(host, "") == 403


@pytest.mark.parametrize("role", ["node", "edge"])
def test_refusal_names_the_rule_that_gives_a_token_its_keys(site, role):
    host = getattr(site, role)
    token = run_cli("tokens", "create", role, "--allow", "read").stdout.strip()
    assert feed_status(host, token) == 403
    refusals = [host.request("GET", path, token=token).body.decode() for path in KEYS]
    assert all("read covers no keys" in refusal for refusal in refusals)

    needed = [re.search(r"needs the rule (\S+),", refusal)[1] for refusal in refusals]
    run_cli("tokens", "change", role, *(f"--allow={rule}" for rule in needed))
    eventually(lambda: reads_keys(host, token) == [True, True], WAIT_S, "the keys")
    assert "allow read -> " in run_cli("audit", "--kind", "token").stdout
    assert advice() == []


def test_token_of_an_edge_reads_the_keys_that_the_edge_holds(site):
    token = (site.edge.home / "edge.token").read_text().strip()
    assert reads_keys(site.node, token) == [True, True]
    assert feed_status(site.edge, token) == 200
    assert "rules are fixed" in run_cli("tokens", "change", "joined-edge-e1", "--allow", "read", code=1).stderr


def test_chart_narrows_its_token_without_a_new_secret(site, monkeypatch):
    monkeypatch.setattr(credentials, "Client", lambda servers, token: site.node.client(token))
    secret = Mock(text=site.node.create_token("chart-metrics", "read"))
    with site.node.client() as client:
        credentials._update_token(client, "chart-metrics", secret, ["read:*"])
    assert site.node.request("GET", "whoami", token=secret.text).json()["allow"] == ["read:*"]
    secret.write.assert_not_called()


@pytest.mark.system  # it needs the git history
def test_tokens_and_login_rules_of_the_previous_release_keep_their_keys(tmp_path):
    with ExitStack() as stack:
        node = stack.enter_context(closing(Host("n1", tmp_path).install(source_of(PREVIOUS))))
        edge = stack.enter_context(closing(EdgeHost("e1", tmp_path).install(source_of(PREVIOUS))))
        edge.set_up(*join_commands(node.set_up("init"))[1].split()[1:])
        token_file = node.home / "operator.token"
        node.token = token_file.read_text().strip()
        flags = [f"--server={node.url}", f"--token-file={token_file}", f"--ca-file={node.home / 'ca.pem'}"]
        write_keys(node)
        assert node.request("PUT", "settings", {"edge_keys": True}).status == 200
        old = node.create_token("prometheus", "read")
        trust(node, "ci", "read if sub=*")
        backup = node.request("GET", "snapshot").body
        assert feed_status(node, old) == 200

        node.close()
        node.install(ROOT).start().wait_ready()
        assert reads_keys(node, old) == [True, True]
        assert node.request("GET", "whoami", token=old).json()["allow"] == ["read", "read:key:*"]
        assert feed_status(node, old) == 200  # it may be the token of an edge that is no agent
        trust(node, "ci", "read if sub=*")  # as for a rotation of the issuer's keys
        assert reads_keys(node, log_in(node)["token"]) == [True, True]
        login, token = sorted(finding["what"] for finding in advice(*flags))[::-1]
        assert token.endswith(": prometheus")
        assert "(issuer ci)" in login

        # The edge still runs the previous release, and has the keys.
        new = node.create_token("new", "read")
        eventually(lambda: edge.request("GET", "instances", token=new).status == 200, WAIT_S, "the token at the edge")
        eventually(lambda: reads_keys(edge, old) == [True, True], WAIT_S, "the keys at the edge")
        assert reads_keys(edge, new) == [False, False]
        assert feed_status(edge, new) == 403

        run_cli("tokens", "change", "prometheus", "--allow", "read:*", *flags)
        trust(node, "ci", "read:* if sub=*")
        assert reads_keys(node, old) == [False, False]
        assert feed_status(node, old) == 403
        assert reads_keys(node, log_in(node)["token"]) == [False, False]
        eventually(lambda: advice(*flags) == [], WAIT_S, "the end of the advice")

    (file := tmp_path / "backup").write_bytes(backup)
    with secured_cluster(tmp_path / "rebuilt") as rebuilt:
        run_cli("snapshot", "restore", str(file))
        assert reads_keys(rebuilt.node, old) == [True, True]
        assert log_in(rebuilt.node)["allow"] == ["read", "read:key:*"]
