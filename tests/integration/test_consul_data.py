"""Moving the keys and ACL tokens of a real Consul."""

import base64
import contextlib
import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import quote

import pytest

from harness.cluster.nodes import Node, running_cluster
from harness.consul.server import MANAGEMENT_TOKEN, Consul, running_consul
from harness.waiting import eventually

pytestmark = pytest.mark.system
WAIT_S = 60.0


class Sides:
    """A Consul server and a node, both of which require tokens."""

    def __init__(self, consul: Consul, node: Node) -> None:
        self.consul, self.node = consul, node
        self.operator = (node.data / "operator-token").read_text().strip()

    def request(self, side: Node, method: str, path: str, body: object = None):
        token = self.operator if side is self.node else MANAGEMENT_TOKEN
        return side.request(method, path, body, headers={"X-Consul-Token": token, "Authorization": f"Bearer {token}"})

    def put(self, side: Node, key: str, value: bytes, query: str = "") -> None:
        assert self.request(side, "PUT", f"/v1/kv/{quote(key)}?{query}", value).json() is True

    def tree(self, side: Node, prefix: str) -> dict[str, tuple[bytes, int]]:
        response = self.request(side, "GET", f"/v1/kv/{prefix}?recurse")
        entries = response.json() if response.status == 200 else []
        return {item["Key"]: (base64.b64decode(item["Value"] or ""), item["Flags"]) for item in entries}

    def start(self, *arguments: str, token: str = "", consul_token: str = MANAGEMENT_TOKEN) -> subprocess.Popen[str]:
        command = [sys.executable, "-m", "discovery", "sync", *arguments]
        command += ["--source", self.consul.url, "--server", self.node.url]
        environment = {"DISCOVERY_TOKEN": token or self.operator, "CONSUL_HTTP_TOKEN": consul_token}
        return subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)

    def run(self, *arguments: str, **tokens: str) -> tuple[int, str, str]:
        process = self.start(*arguments, **tokens)
        output = process.communicate(timeout=WAIT_S)
        return process.returncode, *output

    @contextlib.contextmanager
    def running(self, *arguments: str) -> Iterator[None]:
        process = self.start("consul", *arguments)
        try:
            yield
        finally:
            process.kill()
            print(*process.communicate())


@pytest.fixture(scope="module")
def sides(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Sides]:
    folder = tmp_path_factory.mktemp("consul-data")
    with (
        running_cluster(folder, 1, options=["--http-anonymous", "none"]) as cluster,
        running_consul(folder, acl=True) as consul,
    ):
        yield Sides(consul, next(iter(cluster)))


def test_once_copies_values_and_flags_but_no_locks(sides: Sides) -> None:
    consul, node = sides.consul, sides.node
    for start in range(0, 256, 64):
        operations = [{"KV": {"Verb": "set", "Key": f"a/{n}", "Value": "eA=="}} for n in range(start, start + 64)]
        consul.call("PUT", "/v1/txn", operations)
    values = {"a/100% é?#": b"\0\n\xff", "a/folder/": b"", "a/large": b"x" * 512 * 1024, f"a/{'k' * 1000}": b"long"}
    for key, value in values.items():
        sides.put(consul, key, value, f"flags={2**64 - 1}")
    sides.put(consul, "other", b"x")
    expected = sides.tree(consul, "a/")
    sides.put(consul, "a/lock", b"x", f"acquire={consul.call('PUT', '/v1/session/create', {})['ID']}")
    rules = [
        "register:default",
        "register:key:sync/consul/a/*",
        "register:key:consul/kv/a/*",
        "register:key:sync-kv/a/*",
    ]
    token = sides.request(node, "POST", "/api/v1/tokens", {"name": "a", "allow": rules}).json()["token"]

    status, planned, log = sides.run("consul", "--name", "a", "--kv", "a/", "--dry-run")
    assert (status, planned.count("put-key"), sides.tree(node, "")) == (0, len(expected), {}), log
    status, _, log = sides.run("consul", "--name", "a", "--kv", "a/", "--once", token=token)
    assert status == 0, log
    assert sides.tree(node, "") == expected


def test_both_directions_continue_after_kill_and_overwrite_no_change(sides: Sides) -> None:
    consul, node = sides.consul, sides.node
    options = ("--name", "b", "--kv", "b/", "--direction", "both")

    def await_both(**values: bytes) -> None:
        expected = {f"b/{name}": (value, 0) for name, value in values.items()}
        eventually(lambda: sides.tree(consul, "b/") == expected == sides.tree(node, "b/"), WAIT_S, str(values))

    with sides.running(*options):
        sides.put(consul, "b/x", b"1")
        sides.put(node, "b/y", b"1")
        await_both(x=b"1", y=b"1")
        sides.put(node, "b/x", b"2")
        sides.put(node, "b/z", b"1")
        sides.request(consul, "DELETE", "/v1/kv/b/y")
        await_both(x=b"2", z=b"1")
        eventually(lambda: len(sides.request(node, "GET", "/api/v1/kv/sync-kv/b/?prefix=true").json()["items"]) == 2)
    sides.put(consul, "b/x", b"consul")
    sides.put(node, "b/x", b"local")
    sides.request(node, "DELETE", "/v1/kv/b/z")
    status, _, log = sides.run("consul", *options, "--once")
    assert (status, "key b/x was changed on both sides" in log) == (1, True), log
    assert (sides.tree(consul, "b/"), sides.tree(node, "b/")) == ({"b/x": (b"consul", 0)}, {"b/x": (b"local", 0)})


@pytest.mark.long
def test_values_that_are_too_large_for_a_transaction_reach_consul(sides: Sides) -> None:
    options = ("consul", "--name", "large", "--kv", "large/", "--direction", "both", "--once")
    for fill in (b"\xff", b"\0"):  # created, and then replaced
        for size in (383 * 1024, 384 * 1024, 512 * 1024):
            sides.put(sides.node, f"large/{size} %?#.tfstate", fill * size, f"flags={2**64 - 1}")
        status, _, log = sides.run(*options)
        assert status == 0, log
        assert len(copied := sides.tree(sides.consul, "large/")) == 3
        assert copied == sides.tree(sides.node, "large/")
    assert sides.run(*options[:-1], "--dry-run")[:2] == (0, "")

    sides.put(sides.node, "large/a//b", b"x" * 512 * 1024)  # Consul would redirect its URL to another key
    status, _, log = sides.run(*options)
    assert (status, "key large/a//b is not copied" in log) == (1, True), log
    assert sides.tree(sides.consul, "large/") == copied


def test_imported_tokens_keep_their_secrets_and_permissions(sides: Sides, tmp_path: Path) -> None:
    consul, node = sides.consul, sides.node
    web = consul.create_acl_token(
        'key_prefix "web/" { policy = "write" }', Description="Web \x1b[2J", ExpirationTTL="1h"
    )
    role = consul.call("PUT", "/v1/acl/role", {"Name": "api", "ServiceIdentities": [{"ServiceName": "api"}]})
    api = consul.call("PUT", "/v1/acl/token", {"Roles": [{"ID": role["ID"]}]})
    limited = consul.create_acl_token('key_prefix "" { policy = "write" }\nkey "secret" { policy = "deny" }')

    def status(token: dict[str, str], path: str, body: object) -> int:
        return node.request("PUT", path, body, headers={"X-Consul-Token": token["SecretID"]}).status

    def results(*options: str, **tokens: str) -> dict[str, str]:
        _, out, log = sides.run("consul-tokens", "--json", *options, **tokens)
        assert not any(token["SecretID"] in out + log for token in (web, api, limited))
        return {item["accessor"]: item["result"] for item in json.loads(out)["tokens"]}

    assert set(results(consul_token=consul.create_acl_token('acl = "read"')["SecretID"]).values()) == {"failed"}
    assert results("--dry-run")[web["AccessorID"]] == "planned"
    assert status(web, "/v1/kv/web/a", b"1") == 403
    imported = results()
    assert [imported[token["AccessorID"]] for token in (web, api, limited)] == ["imported", "imported", "skipped"]
    assert results()[web["AccessorID"]] == "exists"
    assert [status(web, f"/v1/kv/{key}", b"1") for key in ("web/a", "db/a")] == [200, 403]
    assert [status(api, "/v1/agent/service/register", {"Name": name}) for name in ("api", "db")] == [200, 403]
    tokens = {token["name"]: token for token in sides.request(node, "GET", "/api/v1/tokens").json()["tokens"]}
    assert tokens[f"consul-web-2j-{web['AccessorID'][-8:]}"]["expires"] is not None

    (tmp_path / "secret").write_text(limited["SecretID"] + "\r\n")
    command = [
        "tokens",
        "create",
        "limited",
        "--allow",
        "register:key:consul/kv/x",
        "--secret-file",
        tmp_path / "secret",
    ]
    environment = {"DISCOVERY_TOKEN": sides.operator, "DISCOVERY_SERVER": node.url}
    printed = subprocess.check_output([sys.executable, "-m", "discovery", *command], env=environment, text=True)
    assert printed == "imported token limited\n"
    assert status(limited, "/v1/kv/x", b"1") == 200


@pytest.mark.long
def test_keys_that_no_url_can_name_are_copied_and_deleted(sides: Sides) -> None:
    consul, node = sides.consul, sides.node
    options = ("consul", "--name", "d", "--kv", "d/", "--once")
    keys = ["d/a//b", "d/a/../x", "d/./x", "d/x"]
    consul.call("PUT", "/v1/txn", [{"KV": {"Verb": "set", "Key": key, "Value": "eA=="}} for key in keys])
    assert (sides.run(*options)[0], set(sides.tree(node, "d/"))) == (0, set(keys))
    consul.call("PUT", "/v1/txn", [{"KV": {"Verb": "delete", "Key": key}} for key in keys[:-1]])
    status, _, log = sides.run(*options)
    assert (status, list(sides.tree(node, "d/"))) == (0, ["d/x"]), log


@pytest.mark.long
def test_restoring_consul_loses_no_later_write(sides: Sides) -> None:
    consul, node = sides.consul, sides.node
    options = ("consul", "--name", "e", "--kv", "e/", "--direction", "to-consul", "--once")
    sides.put(consul, "e/changed", b"old")
    sides.put(node, "e/changed", b"old")
    assert sides.run(*options)[0] == 0
    snapshot = sides.request(consul, "GET", "/v1/snapshot").body
    written = {"e/changed": (b"new", 0), "e/created": (b"new", 0)}
    for key in written:
        sides.put(node, key, b"new")
    assert (sides.run(*options)[0], sides.tree(consul, "e/")) == (0, written)
    assert sides.request(consul, "PUT", "/v1/snapshot", snapshot).status == 200
    for _ in range(2):
        sides.put(consul, "elsewhere", b"")  # Consul's index is ahead again
        status, _, log = sides.run("consul", "--name", "e", "--kv", "e/", "--once")
        assert (status, "key e/created is kept" in log, sides.tree(node, "e/")) == (1, True, written), log


@pytest.mark.long
def test_keys_that_acls_hide_or_consul_loses_are_kept(sides: Sides) -> None:
    consul, node = sides.consul, sides.node
    options = ("consul", "--name", "c", "--kv", "c/", "--once")
    sides.put(consul, "c/hidden", b"1")
    assert sides.run(*options)[0] == 0
    index = consul.call("GET", "/v1/kv/c/hidden")[0]["ModifyIndex"]
    rules = "".join(f'{resource}_prefix "" {{ policy = "read" }}\n' for resource in ("key", "service", "node"))
    narrow = consul.create_acl_token(rules + 'key "c/hidden" { policy = "deny" }')
    status, _, log = sides.run(*options, consul_token=narrow["SecretID"])
    assert (status, "key c/hidden is not copied" in log) == (1, True), log
    consul.kill()
    consul.wipe()
    consul.start().wait_ready()
    status, _, log = sides.run(*options)
    assert (status, "key c/hidden is kept" in log) == (1, True), log
    for number in range(index):  # until the new cluster's index is ahead
        sides.put(consul, "elsewhere", b"%d" % number)
    assert sides.run(*options)[0] == 1
    assert sides.tree(node, "c/") == {"c/hidden": (b"1", 0)}
