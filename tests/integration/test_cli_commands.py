"""Registration, drains, service settings, and copying keys and backups, against a real node."""

import base64
import json
import socket
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from click.testing import Result

from discovery.base import limits
from discovery.cli.services import kv_file
from discovery.cli.services.defaults import default_id
from discovery.cli.services.kv_file import Entry
from discovery.client.http import API, Client
from harness.cluster.cli import run_cli
from harness.cluster.installations import Host
from harness.fakes import http_server
from harness.waiting import eventually

AGENT_ADDRESS = "127.0.0.9"
Cli = Callable[..., Result]

pytestmark = pytest.mark.serve("--agent-address", AGENT_ADDRESS, "--dns-txt-meta", "city,color")


@pytest.fixture
def url(node: Host) -> str:
    return node.url


@pytest.fixture
def cli(url: str) -> Cli:
    def invoke(line: str, code: int = 0, input: str | bytes | None = None) -> Result:
        return run_cli("--server", url, *line.split(), code=code, input=input)

    return invoke


def as_json(cli: Cli, line: str) -> Any:
    return json.loads(cli(f"{line} --json").stdout)


def column(cli: Cli, service: str, field: str) -> list[Any]:
    return [instance[field] for instance in as_json(cli, f"instances {service}")["instances"]]


def before_first_put(monkeypatch: pytest.MonkeyPatch, action: Callable[[], object]) -> None:
    """Let another client act between a command's read and its write."""
    write, pending = Client.write, [action]

    def racing_write(client: Client, method: str, path: str, body: object = None) -> Any:
        if method == "PUT" and pending:
            pending.pop()()
        return write(client, method, path, body)

    monkeypatch.setattr(Client, "write", racing_write)


def test_register_defaults_to_the_address_that_the_agent_advertises(cli: Cli) -> None:
    assert as_json(cli, "register own -p 80")["addresses"] == [AGENT_ADDRESS]


def test_register_keeps_another_address_that_has_the_default_id(cli: Cli) -> None:
    first = default_id([{"port": 80}])
    assert cli("register two -a 127.0.0.7 -p 80 --ttl 5m").stderr == ""
    assert "127.0.0.7 80 and was kept" in cli("register two -a 127.0.0.8 -p 80 --ttl 5m").stderr
    assert cli("register two -a 127.0.0.7 -p 80 --ttl 5m").stderr == ""
    assert sorted(column(cli, "two", "id")) == sorted([first, "127-0-0-8-80"])
    assert cli(f"deregister default/two/{first}").output == ""
    assert "nothing to deregister" in cli(f"deregister default/two/{first}").stderr
    assert cli("register two -a 127.0.0.8 -p 80 --ttl 5m").stderr == ""
    assert column(cli, "two", "id") == ["127-0-0-8-80"]


def test_register_says_what_it_replaced(cli: Cli) -> None:
    cli("register moved -a 192.0.2.7 --ttl 5m")
    assert "which was at 192.0.2.7" in cli("register moved -a 127.0.0.7 --ttl 5m").stderr
    assert "which was at 127.0.0.7" in cli(f"register moved -a 127.0.0.8 --id {default_id([])} --ttl 5m").stderr
    assert column(cli, "moved", "addresses") == [["127.0.0.8"]]


def test_register_keeps_a_concurrent_registration(cli: Cli, node: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    path = f"{API}namespaces/default/services/race/instances/{default_id([])}"
    with node.client() as other:
        before_first_put(monkeypatch, lambda: other.write("PUT", path, {"address": "127.0.0.7", "ttl": 300}))
        cli("register race -a 127.0.0.8 --ttl 5m")
    assert sorted(column(cli, "race", "addresses")) == [["127.0.0.7"], ["127.0.0.8"]]


def test_capped_dns_ttl_is_reported(cli: Cli) -> None:
    assert "the service's TTL of 1 s" in cli("register capped --dns-ttl 5").stderr
    assert "maximum of 5 s" in cli("service set capped --dns-ttl 60").stderr
    assert "maximum of 5 s" in cli("register capped --dns-ttl 1m").stderr
    assert cli("register capped --dns-ttl 5").stderr == ""


def test_agent_runs_the_checks_of_register(cli: Cli) -> None:
    flags = "--check-interval 1s --check-fall 1 --status not-ready"
    with socket.create_server((AGENT_ADDRESS, 0)) as listener, http_server.server() as web:
        port = listener.getsockname()[1]
        printed = cli(f"register checked -p db={port} --check-tcp db --check-http {web.url}/healthz {flags}").stdout
        assert f"tcp {AGENT_ADDRESS}:{port} every 1 s" in printed
        assert "permanent" in printed
        eventually(lambda: column(cli, "checked", "status") == ["ready"], 60, "the checks to pass")
    eventually(lambda: column(cli, "checked", "status") == ["not_ready"], 60, "a check to fail")


def test_run_checks_the_address_that_the_server_chose(cli: Cli, url: str) -> None:
    with socket.create_server((AGENT_ADDRESS, 0)) as listener:
        flags = f"--server {url} run prod/ran -p db={listener.getsockname()[1]} --check-tcp db -- cat"
        with subprocess.Popen([sys.executable, "-P", "-m", "discovery", *flags.split()], stdin=subprocess.PIPE):
            eventually(lambda: column(cli, "prod/ran", "status") == ["ready"], 60, "the check to pass")
            assert column(cli, "prod/ran", "addresses") == [[AGENT_ADDRESS]]


def test_resolve_accepts_short_names_and_keeps_text_as_text(cli: Cli) -> None:
    meta = "--meta city=Zürich --meta color=\x1b[31m"
    cli(f"register prod/short/s-0 -a 127.0.0.7 -p http=80 --ttl 5m {meta}")
    for name in ("short -n prod", "Short.prod", "short.prod.svc", "prod/short", "s-0.short.prod", "prod/short/s-0"):
        assert cli(f"resolve {name}").stdout.endswith("short.prod.svc.cluster.local. 1 IN A 127.0.0.7\n"), name
    assert " 80 s-0.short" in cli("resolve _http._tcp.short.prod SRV").stdout
    text = cli("resolve s-0._http._tcp.short.prod TXT").stdout
    assert '"city=Zürich"' in text
    assert '"color=\\027[31m"' in text
    assert "discovery explain short" in cli("resolve short", code=1).stderr


def test_drain_and_maintenance_each_end_only_their_own_status(cli: Cli) -> None:
    for name, flags in (("a", ""), ("b", ""), ("c", "--status not_ready")):
        cli(f"register ops --id {name} -a 127.0.1.{ord(name)} --ttl 5m {flags}")
    assert cli("drain default/ops/a").stdout == "default/ops/a: ready -> draining\n"
    cli("maintenance on --address 127.0.1.98")
    cli("resolve ops", code=1)
    cli("drain ops b")
    assert "discovery maintenance off default/ops/b" in cli("undrain ops --all").stdout
    assert column(cli, "ops", "status") == ["ready", "maintenance", "not_ready"]
    cli("drain ops a")
    cli("maintenance off ops --all")
    assert column(cli, "ops", "status") == ["draining", "ready", "not_ready"]
    assert "no instance default/ops/x" in cli("drain ops x", code=1).stderr
    assert "no instance matches" in cli("drain --address 127.0.1.98 -n other", code=1).stderr


def test_drain_skips_mirrored_instances(cli: Cli, node: Host) -> None:
    with node.client() as sync:
        for namespace, name in (("moving", "consul/old"), ("moving@east", "cluster/east")):
            body = {"address": "127.0.2.1", "ttl": 300, "mirror": {"sync": name}}
            assert sync.write("PUT", f"{API}namespaces/{namespace}/services/web/instances/copy", body).ok
    cli("register moving/web --id own -a 127.0.2.1 --ttl 5m")
    result = cli("drain --address 127.0.2.1")
    assert result.stdout == "moving/web/own: ready -> draining\n"
    assert ("consul/old" in result.stderr, "cluster/east" in result.stderr) == (True, False)
    assert "in the source" in cli("drain web copy -n moving@east", code=1).stderr
    assert column(cli, "moving/web", "status") == ["ready", "draining"]


def test_service_set_changes_only_the_given_settings(cli: Cli, node: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    with node.client() as other:
        path = f"{API}namespaces/prod/services/set"
        before_first_put(monkeypatch, lambda: other.write("PUT", path, {"default_ttl": 7}))
        cli("service set prod/set --type Virtual --virtual-ip 127.0.0.7 -p 53/UDP --min-healthy 0.5")
    before = as_json(cli, "service show prod/set")
    assert (before["default_ttl"], before["min_healthy"]) == (7, 0.5)
    after = as_json(cli, "service set set.prod --brake-timeout 1m30s --unset min-healthy")
    assert after == before | {"brake_timeout": 90, "min_healthy": None, "revision": after["revision"]}
    assert "412" in cli(f"service set prod/set --dns-ttl 1 --if-revision {before['revision']}", code=1).stderr
    assert "53/udp" in cli("service show set -n prod").stdout
    assert as_json(cli, "service set prod/set --unset all")["type"] == "headless"
    cli("register prod/set/a --ttl 5m")
    assert "--unset all" in cli("service delete prod/set", code=1).stderr
    cli("deregister prod/set/a")
    assert "deleted" in cli("service delete prod/set").stdout
    assert "nothing to delete" in cli("service delete prod/set").stderr


LARGEST = bytes(range(256)) * (limits.VALUE_BYTES_MAX // 256)


def test_native_keys_survive_import_and_export(cli: Cli, node: Host) -> None:
    entries = [Entry("n/large", LARGEST), Entry("n//ü %2F", b""), *(Entry(f"n/{n}", b"\xff\n") for n in range(300))]
    assert cli("kv import -", input=kv_file.dump(entries)).stdout == "imported 302 native keys\n"
    with node.client() as client:
        cli(f"kv put n/lock x --lease {client.write('POST', f'{API}leases', {'ttl': 300}).json()['id']}")
    result = cli("kv export n/")
    assert result.stdout == kv_file.dump(entries) + "\n"
    assert "left out 1 key with a lease" in result.stderr


def test_consul_keys_survive_import_and_export_with_their_flags(cli: Cli, node: Host) -> None:
    entries = [
        Entry("c/large", LARGEST, 1),
        Entry("c/a", b"\0\xff", 2**64 - 1),
        Entry("c/../100%", b""),
        Entry("c/", b""),
    ]
    cli("kv import --consul -", input=kv_file.dump(entries))
    [item] = node.request("GET", "/v1/kv/c/a").json()
    assert (base64.b64decode(item["Value"]), item["Flags"]) == (b"\0\xff", 2**64 - 1)
    assert cli("kv export --consul c/").stdout == kv_file.dump(entries) + "\n"
    assert cli("kv export --consul c/..").stdout == kv_file.dump(entries[2:3]) + "\n"
    result = cli("kv export")
    assert "consul/" not in result.stdout
    assert "left out 4 Consul keys" in result.stderr


def test_export_has_a_users_key_beside_the_own_ones(cli: Cli) -> None:
    cli("kv put consul/mine 3")
    exported = cli("kv export consul/").stdout
    assert exported == kv_file.dump([Entry("consul/mine", b"3")]) + "\n"
    assert "consul/mine" in cli("kv export").stdout

    cli("kv delete consul/mine")
    cli("kv import -", input=exported)

    assert cli("kv get consul/mine").stdout.strip() == "3"
    cli("kv delete consul/mine")


def test_export_has_one_revision_while_a_client_writes(cli: Cli, node: Host) -> None:
    cli("kv import -", input=kv_file.dump(Entry(f"w/m{n}", b"x" * 500) for n in range(3000)))
    exports: list[dict[str, str]] = []

    def write_pairs() -> None:
        with node.client() as client:
            while len(exports) < 5:
                value = base64.b64encode(str(client.get(f"{API}cluster").json()["revision"]).encode()).decode()
                puts = [{"put": {"key": key, "value_base64": value}} for key in ("w/a", "w/z")]
                assert client.write("POST", f"{API}txn", {"then": puts}).ok

    with ThreadPoolExecutor(1) as thread:
        writer = thread.submit(write_pairs)
        try:
            eventually(lambda: "w/a" in cli("kv list w/a").stdout, 60, "the first write")
            for _ in range(5):
                exports.append({item["key"]: item["value"] for item in json.loads(cli("kv export w/").stdout)})
        finally:
            exports += [{}] * (5 - len(exports))
        writer.result()
    assert [(len(keys), keys["w/a"] == keys["w/z"]) for keys in exports] == [(3002, True)] * 5


def test_backup_goes_through_stdout_and_stdin(cli: Cli, tmp_path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    cli("kv put saved -", input=b"\xff\n")
    saved = cli("snapshot save -")
    assert "checksum valid" in saved.stderr
    assert list(tmp_path.iterdir()) == []
    cli("kv del saved")
    assert "stdin: " in cli("snapshot restore - --force", code=1, input=saved.stdout_bytes[:-1]).stderr
    assert "checksum valid" in run_cli("snapshot", "inspect", "-", input=saved.stdout_bytes).stdout
    cli("snapshot restore - --force", input=saved.stdout_bytes)
    assert cli("kv get saved").stdout_bytes == b"\xff\n"
