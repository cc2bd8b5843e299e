"""Login rules and ``allow_from`` that protect nothing, on clusters made by ``init`` and ``join``."""

import json
import re
import shlex
from contextlib import closing

import pytest

from harness.cluster.cli import run_cli
from harness.cluster.installations import Host
from harness.cluster.releases import source_of
from harness.dev.tree import ROOT
from harness.jwts import AUDIENCE, ISSUER, Signer
from harness.waiting import eventually

SIGNER = Signer()


@pytest.fixture
def keys(tmp_path):
    (file := tmp_path / "jwks.json").write_text(SIGNER.jwks)
    return str(file)


def trust(name, keys, *rules):
    allow = [f"--allow={rule}" for rule in rules]
    return "issuers", "add", name, "--issuer", ISSUER, "--audience", AUDIENCE, "--keys", keys, *allow


def log_in(host, token=None, **claims):
    return host.request("POST", "login", {"jwt": SIGNER.sign(**claims), "token": token}, token="")


def problems(*flags):
    findings = json.loads(run_cli("status", "--json", *flags, code=None).stdout)["findings"]
    return [finding for finding in findings if finding["kind"] == "problem"]


def test_login_rule_for_every_jwt_needs_a_condition_that_says_so(agent, keys):
    for rule in ("register:default", f"register:default if iss={ISSUER} and aud={AUDIENCE}"):
        assert "sub=*" in run_cli(*trust("ci", keys, "read:{sub}", rule), code=1).stderr
        assert log_in(agent, repository="stranger/project").status == 401

    record = {"name": "ci", "issuer": ISSUER, "audience": AUDIENCE, "allow": ["read"], "ttl_ms": 60_000}
    assert "discovery issuers" in run_cli("kv", "put", "consul/issuer/ci", json.dumps(record), code=1).stderr

    run_cli(*trust("ci", keys, "register:default if sub=*"))
    assert log_in(agent).json()["allow"] == ["register:default"]
    run_cli("issuers", "remove", "ci")


def test_allow_from_needs_a_sidecar_and_status_names_instances_without_one(agent, secured):
    name = f"billing-{agent.id}"
    allow = ("service", "set", name, "--allow-from", "web")
    path = f"namespaces/default/services/{name}"
    secured.node.register(name, "plain", "10.0.0.7", ports={"http": 80}, ttl=None)
    assert "discovery run --mesh" in run_cli(*allow, code=1).stderr
    assert secured.node.request("GET", path).json()["allow_from"] == []

    secured.node.register(name, "meshed", "10.0.0.8", ports={"mesh-http": 21000}, ttl=None)
    assert "without a sidecar: plain" in run_cli(*allow).stderr
    run_cli("deregister", name, "plain")
    assert problems() == []

    secured.node.register(name, "late", "10.0.0.9", ports={"http": 80}, ttl=None)
    [problem] = problems()
    assert f"allow_from does not protect: default/{name} (late)" in problem["what"]
    assert problem["node"] == ""
    run_cli("service", "set", name, "--unset", "allow-from")
    assert problems() == []


@pytest.mark.system  # it needs the git history
def test_stored_login_rule_without_a_condition_admits_nobody(tmp_path, keys):
    # No later release stores such a rule.
    with closing(Host("n1", tmp_path).install(source_of("0.11.0"))) as node:
        node.set_up("init")
        token_file = node.home / "operator.token"
        node.token = token_file.read_text().strip()
        flags = [f"--server={node.url}", f"--token-file={token_file}", f"--ca-file={node.home / 'ca.pem'}"]
        node.run(*trust("ci", keys, "register:default", "read:{team}"), "--ttl=2h", *flags)
        token = log_in(node).json()["token"]

        node.close()
        node.install(ROOT).start().wait_ready()
        assert "register:default" in run_cli("issuers", "list", *flags).stdout
        assert log_in(node).status == 403
        assert log_in(node, token).status == 403
        assert log_in(node, team="shop").json()["allow"] == ["read:shop"]
        [problem] = problems(*flags)

        [command] = re.findall(r"`discovery (issuers add ci .*?)`", problem["remedy"])
        run_cli(*shlex.split(command.replace("FILE", keys).replace("CLAIM=VALUE", "sub=*")), *flags)
        eventually(lambda: problems(*flags) == [])
        [issuer] = node.request("GET", "issuers").json()["issuers"]
        assert issuer["allow"] == ["register:default if sub=*", "read:{team}"]
        assert issuer["ttl"] == 7200
        assert log_in(node, token).json()["allow"] == ["register:default"]
