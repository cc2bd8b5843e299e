"""Unset shell variables and unanswered writes, on a cluster from ``init`` and ``join``."""

import json
import shlex
import signal
import stat
import subprocess
import sys
from pathlib import Path

import pytest

from harness.cluster.cli import run_cli
from harness.cluster.nodes import Node, free_port
from harness.cluster.requirements import PROGRAM
from harness.cluster.secured import SecuredCluster
from harness.waiting import eventually


def keys(*options: str) -> list[str]:
    return [item["key"] for item in json.loads(run_cli("kv", "list", "--strong", "--json", *options).stdout)["items"]]


@pytest.mark.parametrize("arguments", ["stage/ --prefix", "stage/ --prefix --consul", "--all --json"])
def test_script_deletes_several_keys_only_with_yes(agent: Node, arguments: str) -> None:
    """``stage/`` is what an unset variable leaves of ``stage/$NAME``."""
    run_cli("kv", "put", "stage/prod/color", "blue")
    run_cli("kv", "put", "--consul", "stage/prod/color", "blue")
    before = keys()

    refusal = run_cli("kv", "delete", *arguments.split(), code=1, input="y\n")

    assert "stage/prod/color" in refusal.stderr
    assert "--yes" in refusal.stderr
    assert keys() == before
    run_cli("kv", "delete", "--all", "--yes")


def test_json_holds_no_control_or_direction_character(agent: Node) -> None:
    text = "é\x9b31m\u202eevil\U000e0041"
    run_cli("register", "marks", "--id", "a", "--address", "10.0.0.5", "--ttl", "none", "--meta", f"note={text}")

    printed = run_cli("instances", "marks", "--json").stdout
    with subprocess.Popen([PROGRAM, "watch", "marks", "--json"], stdout=subprocess.PIPE, text=True) as watch:
        try:
            watched = next(line for line in watch.stdout if "evil" in line)
        finally:
            watch.terminate()

    assert printed.strip().isprintable()
    assert watched.strip().isprintable()
    assert json.loads(printed)["instances"][0]["meta"]["note"] == text
    assert json.loads(watched)["instance"]["meta"]["note"] == text


def test_only_all_deletes_all_keys(agent: Node) -> None:
    run_cli("kv", "put", "config/color", "blue")
    run_cli("kv", "put", "/etcd/style", "1")
    run_cli("kv", "put", "--consul", "terraform/prod", "state")
    before = keys()
    for arguments in ("'' --prefix", "'' --prefix --yes", "/ --prefix -y", "--prefix", "'' --prefix --consul"):
        assert "--all" in run_cli("kv", "delete", *shlex.split(arguments), code=2).stderr
    run_cli("kv", "delete", "", "--prefix", "--all", code=2)
    run_cli("kv", "delete", "config/", "--prefix", "--all", code=2)
    assert keys() == before

    assert run_cli("kv", "delete", "/", "--prefix", "--all", "--yes").stdout.startswith("deleted 1,")
    assert run_cli("kv", "delete", "--all", "--consul", "--yes").stdout.startswith("deleted 1,")
    assert "config/color" in keys()
    run_cli("kv", "delete", "--all", "--yes")
    assert keys() == []


def test_unset_variable_replaces_no_value_and_chooses_no_cluster(node: Node) -> None:
    run_cli("kv", "put", "db/password", "old")
    assert "must not be empty" in run_cli("kv", "put", "db/password", "", code=2).stderr
    refused = run_cli("kv", "put", "db/password", "staging", env={"DISCOVERY_SERVER": ""}, code=2)
    assert "DISCOVERY_SERVER is empty" in refused.stderr
    assert run_cli("kv", "get", "db/password").stdout.strip() == "old"

    run_cli("kv", "put", "db/password", "--file", "/dev/null")
    assert run_cli("kv", "get", "db/password").stdout.strip() == ""


@pytest.mark.parametrize("prefix", ["", "/"])
def test_native_api_deletes_all_keys_only_on_request(agent: Node, prefix: str) -> None:
    run_cli("kv", "put", "/a", "1")
    refusal = agent.request("DELETE", f"kv/{prefix}?prefix=true")
    assert refusal.status == 400
    assert b"all=true" in refusal.body
    delete = {"key": prefix, "prefix": True}
    assert agent.request("POST", "txn", {"then": [{"delete": delete}]}).status == 400
    assert "/a" in keys()

    assert agent.request("POST", "txn", {"then": [{"delete": delete | {"all": True}}]}).status == 200
    assert "/a" not in keys()


def test_consul_api_deletes_its_whole_tree_as_consul_does(node: Node) -> None:
    run_cli("kv", "put", "--consul", "a", "1")
    assert node.request("DELETE", "/v1/kv/?recurse").status == 200
    assert keys("--consul") == []


@pytest.mark.parametrize(
    "command",
    [
        "drain --address 127.0.9.1 --namespace ''",
        "drain wide '' --all",
        "maintenance on wide '' --address 127.0.9.1",
        "register wide --id '' --address 127.0.9.1 --port 80",
        "deregister wide wide-0 --server ''",
        "deregister wide wide-0 -n ''",
        "kv import - --prefix ''",
        "settings --edge-keys --server ''",
    ],
)
def test_unset_variable_changes_nothing(node: Node, command: str) -> None:
    run_cli("register", "wide", "--id", "wide-0", "--address", "127.0.9.1", "--ttl", "none")
    run_cli("kv", "put", "wide", "production")
    export = json.dumps([{"key": "wide", "flags": 0, "value": "c3RhZ2luZw=="}])

    assert "must not be empty" in run_cli(*shlex.split(command), input=export, code=2).stderr
    assert node.query("wide.default").addresses == ["127.0.9.1"]
    assert run_cli("kv", "get", "wide").stdout == "production"


def test_write_that_times_out_has_an_unknown_outcome(secured: SecuredCluster) -> None:
    """The edge forwards the write to the paused node. The command's last attempt does not even connect."""
    servers = f"{secured.edge.url},127.0.0.1:{free_port()}"
    environment = secured.environment(secured.edge)
    run_cli("kv", "put", "late", "old", env=environment)
    secured.node.signal_processes(signal.SIGSTOP)
    try:
        failure = run_cli("kv", "put", "late", "new", "--timeout", "1", "--server", servers, env=environment, code=1)
    finally:
        secured.node.signal_processes(signal.SIGCONT)
    assert "its outcome is unknown" in failure.stderr
    assert "`discovery kv list --strong`" in failure.stderr
    eventually(lambda: run_cli("kv", "get", "late").stdout == "new")


def test_write_that_reaches_no_server_says_so(node: Node) -> None:
    failure = run_cli("kv", "put", "never", "1", "--server", f"127.0.0.1:{free_port()}", code=1)
    assert "the write was not sent" in failure.stderr
    assert "unknown" not in failure.stderr


def test_short_prefix_takes_no_other_keys_along(agent: Node) -> None:
    for key in ("app/a", "app2/b", "config/x"):
        run_cli("kv", "put", key, "1")
    run_cli("kv", "put", "--consul", "terraform/prod", "state")
    before = keys()
    assert "Consul" in run_cli("kv", "delete", "con", "--prefix", "--yes", code=2).stderr
    assert agent.request("DELETE", "kv/con?prefix=true").status == 400
    assert "app2/b" in run_cli("kv", "delete", "app", "--prefix", code=1).stderr
    assert keys() == before
    assert run_cli("kv", "delete", "app", "--prefix", "--yes").stdout.startswith("deleted 2,")


@pytest.mark.parametrize("space", [(), ("--consul",)], ids=["native", "consul"])
def test_import_replaces_a_value_only_on_request(agent: Node, space: tuple[str, ...]) -> None:
    for key in ("copy/a", "copy/b"):
        run_cli("kv", "put", key, "old", *space)
    export = run_cli("kv", "export", "copy/", *space).stdout
    run_cli("kv", "delete", "copy/a", *space)
    run_cli("kv", "put", "copy/b", "new", *space)

    refusal = run_cli("kv", "import", "-", *space, input=export, code=1).stderr
    assert "'copy/b'" in refusal
    assert "--overwrite" in refusal
    assert "copy/a" not in keys(*space)
    assert run_cli("kv", "get", "copy/b", *space).stdout == "new"

    run_cli("kv", "import", "-", "--overwrite", *space, input=export)
    assert run_cli("kv", "get", "copy/b", *space).stdout == "old"
    run_cli("kv", "import", "-", *space, input=export)


def test_sync_copies_all_keys_only_on_request() -> None:
    for prefix in ("", "/"):
        assert "--all-keys" in run_cli("sync", "consul", "--kv", prefix, code=2).stderr


def test_import_compares_large_values_with_the_token_of_a_writer(node: Node) -> None:
    names = [f"large/{number}" for number in range(12)]
    for name in names:
        run_cli("kv", "put", name, "x" * 500_000)
    writer = {"DISCOVERY_TOKEN": node.create_token("importer", "register:key:large/*")}
    export = json.dumps([{"key": name} for name in names])
    assert "12 keys" in run_cli("kv", "import", "-", input=export, env=writer, code=1).stderr


def test_redirected_token_is_hidden_from_other_users(node: Node, tmp_path: Path) -> None:
    file = tmp_path / "web.token"
    file.touch()
    file.chmod(0o644)
    with file.open("w") as stdout:
        command = [sys.executable, "-m", "discovery", "tokens", "create", "web", "--allow", "read"]
        subprocess.run(command, stdout=stdout, check=True, timeout=60)
    assert file.read_text()
    assert stat.S_IMODE(file.stat().st_mode) == 0o640


def test_path_without_its_last_name_deletes_nothing(node: Node) -> None:
    run_cli("register", "kept", "--id", "kept-0", "--address", "127.0.9.2", "--ttl", "none")
    service = "namespaces/default/services/kept"
    for path in (f"{service}/instances/", f"{service}/instances/kept-0?lease=", "leases/", "tokens/", "kv/"):
        assert node.request("DELETE", path).status in (400, 404, 405), path
    assert node.query("kept.default").addresses == ["127.0.9.2"]
