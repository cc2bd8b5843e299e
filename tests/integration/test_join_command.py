"""``discovery init`` and ``discovery join`` on loopback: refusals, failures and repeats."""

import json
import os
import re
import signal
import socket
import subprocess
import time
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path

import msgspec
import pytest
from click.testing import Result

from discovery.base.access import join_token, trust
from discovery.cli.setup import runners
from discovery.client import known_cluster, profile
from discovery.security import ca
from harness.cluster.cli import run_cli
from harness.cluster.dns_query import query_dns
from harness.cluster.loopback_hosts import Host, succeeded
from harness.cluster.requirements import PROGRAM
from harness.cluster.setup_hosts import join_commands
from harness.waiting import eventually

DISCOVERY = str(PROGRAM)


@pytest.fixture(scope="module")
def first(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Host]:
    host = Host(tmp_path_factory.mktemp("first"), "first")
    try:
        succeeded(host.set_up("init", "--zone", "Example.Test"))
        yield host
    finally:
        host.kill()


@pytest.fixture
def new(tmp_path: Path) -> Iterator[Host]:
    host = Host(tmp_path, "new")
    yield host
    host.kill()


def assert_refused(host: Host, message: str, *arguments: str) -> None:
    result = host.run_here("join", *host.set_up_flags(*arguments), code=None)
    assert result.exit_code in (1, 2)
    assert message in result.stderr
    assert arguments[0] not in result.stderr
    assert not host.folder.exists()


def web_ttls(host: Host) -> list[int]:
    port = int(host.flags[host.flags.index("--dns-port") + 1])
    return [record.ttl for record in query_dns(("127.0.0.1", port), "web.default.svc.example.test").message.rr]


def altered(token: str, **fields: object) -> str:
    return join_token.encode(msgspec.structs.replace(join_token.decode(token), **fields))


def test_bad_tokens_are_refused_and_leave_no_files(first: Host, new: Host) -> None:
    expired, node, edge = first.token("--ttl", "1s"), first.token(), first.token("--edge")
    parsed, expires = join_token.decode(node), time.time() + 1
    other_ca = join_token.fingerprint(ca.new_authority("other", 1, time.time()).cert.decode())
    assert_refused(new, "not a join token", parsed.secret)
    assert_refused(new, "incomplete or was altered", node[:-9])
    assert_refused(new, "is for an edge", edge)
    assert_refused(new, "is for a node", node, "--edge")
    assert_refused(new, "edge", altered(edge, role="node"))
    assert_refused(new, "secret is wrong", altered(node, secret=parsed.secret[:-6] + "AAAAAA"))
    assert_refused(new, "CA is not the one in the join token", altered(node, fingerprint=other_ca))
    eventually(lambda: time.time() > expires)
    assert_refused(new, "expired at", expired)
    assert parsed.name in first.output("tokens", "list")
    first.output("tokens", "revoke", node)
    assert_refused(new, "was revoked", node)
    assert first.members() == ["first"]


def test_failed_join_says_what_to_do_and_changes_nothing(first: Host, new: Host) -> None:
    token = first.token()
    assert_refused(new, "first", token, "--id", "first")
    with socket.create_server(("127.0.0.1", new.http_port)):
        assert_refused(new, "or pass --http-port", token)
    assert first.members() == ["first"]
    assert "healthy" in first.output("status")


def test_invalid_setting_undoes_init(new: Host) -> None:
    result = new.set_up("init", "--zone", "not a zone")
    assert (result.returncode, "zone" in result.stderr, new.folder.exists()) == (1, True, False)


def test_token_lifetime_accepts_days(first: Host) -> None:
    first.output("tokens", "create", "month", "--allow", "read", "--ttl", "30d")
    (token,) = (row for row in json.loads(first.output("tokens", "list", "--json"))["tokens"] if row["name"] == "month")
    lifetime = datetime.fromisoformat(token["expires"]) - datetime.fromisoformat(token["created"])
    assert round(lifetime.total_seconds() / 3600) == 30 * 24


def test_repeated_init_keeps_everything_and_its_printed_commands_restart_the_node(first: Host) -> None:
    files = (first.layout.config, first.layout.ca_key, first.layout.key, first.layout.operator_token)
    before = [file.read_bytes() for file in files], runners.running_pid(first.layout)
    printed = succeeded(first.set_up("init"))
    assert ([file.read_bytes() for file in files], runners.running_pid(first.layout)) == before
    assert len(join_commands(printed)) == 2
    assert "already set up with another --id" in first.set_up("init", "--id", "other").stderr
    commands = dict(re.findall(r"^(stop|start) +(.*)$", printed, re.M))
    subprocess.run(["sh", "-c", commands["stop"]], check=True)
    eventually(lambda: not runners.running_pid(first.layout), what="the node's exit")
    subprocess.run(["sh", "-c", commands["start"]], check=True)
    eventually(lambda: first.run_here("status", code=None).exit_code == 0, what="the restarted node")


def test_edge_joins_from_a_pasted_command_and_resumes_from_a_variable(first: Host, new: Host) -> None:
    new.flags += ["--id", "worker", "--locality", "EU/b"]
    command = first.output("tokens", "join", "--edge")
    assert "ready as an edge" in succeeded(new.set_up("join", "-", "--edge", stdin=f"\ufeff  {command}\r\n"))
    assert 'zone = "example.test"' in new.layout.config.read_text()
    assert re.search(r"^worker .* eu/b$", first.output("members"), re.M)
    long_ttl = ("register", "web", "--id", "a", "--address", "10.0.0.1", "--dns-ttl", "4s")
    assert "the service's TTL of 1 s" in first.run_here(*long_ttl).stderr
    eventually(lambda: web_ttls(new) == [1], what="the short TTL at the edge")
    first.output("service", "set", "web", "--dns-ttl", "5s")
    eventually(lambda: web_ttls(new) == [4], what="the instance's TTL at the edge")
    new.kill()
    other = new.layout.config_dir / "other.toml"
    other.write_text('servers = ["https://127.0.0.1:1"]')
    resumed = new.set_up("join", "--edge", DISCOVERY_JOIN_TOKEN=command.split()[2], DISCOVERY_PROFILE=str(other))
    succeeded(resumed)
    assert f"{other} was in the way, and is now {other}.old.1" in resumed.stderr
    assert b"DISCOVERY_JOIN_TOKEN" not in Path(f"/proc/{runners.running_pid(new.layout)}/environ").read_bytes()
    assert "already set up as an edge" in new.set_up("join", first.token()).stderr


@pytest.mark.long
def test_interrupted_join_resumes_and_a_voter_needs_no_valid_token(first: Host, new: Host, tmp_path: Path) -> None:
    token, file = first.token(), tmp_path / "join.token"
    file.write_text(token)
    environment = {**os.environ, "DISCOVERY_PROFILE": ""}
    with subprocess.Popen([DISCOVERY, "join", token, *new.flags, *new.raft_flags], env=environment) as process:
        eventually(lambda: runners.running_pid(new.layout), 60, "the new node")
        process.kill()
    assert "ready as a voting node" in succeeded(new.set_up("join", "--token-file", str(file)))
    first.output("tokens", "revoke", token)
    new.kill()
    succeeded(new.set_up("join", token))
    assert new.members() == ["first", "new"]
    assert "another cluster" in new.set_up("join", altered(token, fingerprint="0" * 64)).stderr
    first.output("members", "remove", "new")


@pytest.mark.system
@pytest.mark.long
def test_ca_can_be_replaced_as_documented(new: Host, tmp_path: Path) -> None:
    succeeded(new.set_up("init"))
    layout, certs = new.layout, tmp_path / "certs"
    new.output("certs", "init", "--dir", str(certs))
    new.output("certs", "issue", "new", "--address", "127.0.0.1", "--dns-name", "localhost", "--dir", str(certs))
    authority = (certs / "ca.pem").read_text()
    for file in (layout.ca, layout.client_ca):
        file.write_text(file.read_text() + authority)
    for name, file in (("ca-key.pem", layout.ca_key), ("new.pem", layout.cert), ("new-key.pem", layout.key)):
        (certs / name).replace(file)
    pid = runners.running_pid(layout)
    assert pid
    os.kill(pid, signal.SIGHUP)
    for file in (layout.ca, layout.client_ca):
        file.write_text(authority)
    expected = join_token.fingerprint(authority)

    def has_new_ca() -> bool:  # until the reload ends, the node refuses, or still issues tokens for the old CA
        result = new.run_here("tokens", "join", "--json", code=None)
        return result.exit_code == 0 and join_token.decode(json.loads(result.stdout)["token"]).fingerprint == expected

    eventually(has_new_ca, what="a join token for the new CA")
    assert join_token.decode(new.token()).fingerprint == expected


def log_in(folder: Path, *arguments: str, code: int = 0, stdin: str | None = None, **variables: str) -> Result:
    return on_laptop(folder, "login", *arguments, code=code, stdin=stdin, **variables)


def on_laptop(folder: Path, *arguments: str, code: int = 0, stdin: str | None = None, **variables: str) -> Result:
    return run_cli(*arguments, code=code, input=stdin, env={"DISCOVERY_PROFILE": str(folder / "p.toml"), **variables})


def test_login_writes_a_profile_that_follows_the_cluster_and_keeps_edits(first: Host, tmp_path: Path) -> None:
    command = first.output("tokens", "create", "ci", "--allow", "register:default/web", "--ttl", "1h", "--login")
    assert "logged in as ci" in log_in(tmp_path, "-", stdin=f"\ufeff{command}\r\n").stdout
    file, ca_file, url = tmp_path / "p.toml", tmp_path / "p.ca.pem", f"https://127.0.0.1:{first.http_port}"
    assert (tmp_path / "p.token").stat().st_mode & 0o777 == 0o600
    on_laptop(tmp_path, "instances", "web", "--server", f"https://localhost:{first.http_port}")
    assert "403" in on_laptop(tmp_path, "tokens", "list", "--json", code=1).stderr

    own, former = (ca.new_authority(name, 1, time.time()).cert.decode() for name in ("own", "former"))
    ca_file.write_text(own + ca_file.read_text())
    known_cluster.update(ca_file, [url, "https://127.0.0.1:1"], trust.Bundle(first.layout.ca.read_text() + former))
    file.write_text(edited := file.read_text() + "# mine\n")
    on_laptop(tmp_path, "instances", "web")
    assert (profile.read(file).servers, ca_file.read_text()) == ((url,), own + first.layout.ca.read_text())

    command = first.output("tokens", "create", "alice", "--allow", "operate", "--login")
    log_in(tmp_path, DISCOVERY_LOGIN_TOKEN=command.split()[2])
    on_laptop(tmp_path, "tokens", "revoke", "ci")
    assert (file.read_text(), own in ca_file.read_text(), [*tmp_path.glob("*.old.*")]) == (edited, True, [])

    ca_file.write_text(own)
    assert "run `discovery login`" in on_laptop(tmp_path, "members", code=1).stderr
    command = json.loads(first.output("tokens", "rotate", "alice", "--overlap", "0", "--login", "--json"))["command"]
    assert "renamed" in log_in(tmp_path, command).stdout
    assert (tmp_path / "p.toml.old.1").read_text() == edited
    on_laptop(tmp_path, "members")


def test_bad_login_tokens_are_refused_and_leave_no_files(first: Host, new: Host, tmp_path: Path) -> None:
    token = first.output("tokens", "create", "gone", "--allow", "read", "--login").split()[2]
    first.output("tokens", "revoke", token)
    for text, code, message in (
        (token, 1, "the login token gone was revoked"),
        (altered(token, fingerprint="0" * 64), 1, "CA is not the one in the login token"),
        (token[:-9], 2, "login token is incomplete"),
        (first.token(), 2, "not a login token"),
        ("", 2, "must not be empty"),
    ):
        assert message in log_in(tmp_path, text, code=code).stderr
    assert_refused(new, "use this one with `discovery login`", token)
    assert not [*tmp_path.iterdir()]


@pytest.mark.long
def test_init_and_join_print_one_json_document(first: Host, new: Host) -> None:
    cluster = json.loads(first.set_up("init", "--json").stdout)
    edge = json.loads(new.set_up("join", cluster["join"]["edge"]["token"], "--edge", "--json").stdout)
    refused = new.set_up("join", "nonsense", "--json")

    assert cluster["role"] == "node"
    assert edge["api"] == f"http://127.0.0.1:{new.http_port}"
    assert refused.stdout == ""
    assert "error" in json.loads(refused.stderr)
