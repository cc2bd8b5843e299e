"""``kv export`` and ``kv import``: the file format, validation and failures."""

import base64
import json
import random

import pytest

from discovery.api.schema.responses.watch import WatchLine
from discovery.base import limits
from discovery.cli.services import kv_file
from discovery.cli.services.kv_file import Entry
from harness.api.filled import filled


@pytest.mark.parametrize("seed", range(10))
def test_any_entries_survive_the_file_and_the_batches(seed: int) -> None:
    rng = random.Random(seed)
    entries = sorted(
        Entry(
            "".join(rng.choices('a/ü"\n%.\0😀', k=8)) + str(number),
            rng.randbytes(rng.choices([0, 9, 300_000], [50, 50, 1])[0]),
            rng.getrandbits(64),
        )
        for number in range(rng.randrange(400))
    )
    assert list(kv_file.Import(kv_file.dump(entries), "", consul=True)) == entries
    batches = list(kv_file.batches(entries))
    assert [entry for batch in batches for entry in batch] == entries
    for batch in batches:
        assert 1 <= len(batch) <= limits.TXN_OPS_MAX
        assert len(batch) == 1 or sum(len(entry.value) for entry in batch) <= kv_file.BATCH_BYTES_MAX


@pytest.mark.parametrize(
    ("last", "message"),
    [
        ("\n{", "line 2: invalid JSON"),
        ("7", "entry 301: must be an object"),
        ('{"key": "x", "value": "not base64!"}', "entry 301 ('x'): value must be a string in base64"),
        ('{"key": "x", "value": 7}', "value must be a string"),
        ('{"key": "x", "vaule": "b25l"}', "entry 301 ('x'): has no value, but the unknown field 'vaule'"),
        ('{"key": "x\\ud800"}', "key must be valid Unicode"),
        ('{"key": "x", "namespace": "team"}', "namespace must be default"),
        ('{"key": "x"},', "invalid JSON"),
        ('{"key": "x"} {"key": "y"}', "invalid JSON"),
        ('{"key": "x"}] [', "invalid JSON: Extra data"),
        pytest.param('{"key": "x", "y": ' + "[" * 1_000_000, "nested too deeply", id="deep"),
        ('{"key": "x", "flags": -1}', "flags must be an integer"),
        ('{"key": "x", "flags": 1}', "pass --consul"),
        ('{"key": "consul/kv/x"}', "belong to the Consul API"),
        ('{"key": "consul/session/x"}', "discovery's own keys"),
        ('{"key": "sync/cluster/east/stale"}', "must be a valid record"),
        ('{"key": "a/../b"}', "segment"),
        pytest.param(json.dumps({"key": "x", "value": "AAAA" * 200_000}), "must be at most", id="large"),
    ],
)
def test_import_writes_nothing_if_the_last_entry_is_invalid(cli, server, last: str, message: str) -> None:
    valid = "".join(f'{{"key": "k{number}"}},' for number in range(300))
    result = cli("kv", "import", "-", input=f"[{valid}{last}]".encode())
    assert (result.exit_code, server.requests) == (1, [])
    assert message in result.stderr


def test_import_refuses_a_file_in_windows_1252(cli, server) -> None:
    result = cli("kv", "import", "--overwrite", "-", input='[\n{"key": "ü/ansi", "value": "MQ=="}]'.encode("cp1252"))
    assert (result.exit_code, server.requests) == (1, [])
    assert ":2: must be UTF-8" in result.stderr


def test_import_accepts_a_windows_file_and_consuls_at_sign(cli, server, tmp_path) -> None:
    (tmp_path / "a.json").write_bytes(b'\xef\xbb\xbf [\r\n{"Key": "a", "Flags": 0, "Value": "/w=="}\r\n]\r\n')
    assert (
        cli("kv", "import", "--overwrite", f"@{tmp_path}/a.json", "--prefix", "p/").stdout == "imported 1 native key\n"
    )
    assert server.requests[0].json() == {"then": [{"put": {"key": "p/a", "value_base64": "/w=="}}]}


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be"])
def test_import_reads_utf16(cli, server, encoding: str) -> None:
    assert cli("kv", "import", "--overwrite", "-", input='\ufeff[\r\n{"key": "ü"}]\r\n'.encode(encoding)).exit_code == 0
    assert server.requests[0].json() == {"then": [{"put": {"key": "ü", "value_base64": ""}}]}


@pytest.mark.parametrize(
    ("data", "stored", "note"),
    [
        (b"null", [], ""),
        (b'[{"key": "a", "value": "MQ==", "X": {"y": [1e999]}}]', [Entry("a", b"1")], "unknown fields: 'x'"),
        (b'[{"Key": "a/", "Value": null, "LockIndex": 0, "Namespace": null}]', [Entry("a/", b"")], "'lockindex'"),
        (b'[{"key": "a", "Key": "b", "value": "MQ==", "value": null}]', [Entry("b", b"1")], ""),
        (b'[{"key": "a", "value": "MQ=="}, {"key": "a", "value": "Mg=="}]', [Entry("a", b"2")], "the last of several"),
        (b'[{"key": "a/", "flags": 3, "value": "M\\nR=\\r="}]', [Entry("a/", b"1", 3)], ""),
    ],
)
def test_import_stores_what_consul_stores(cli, server, data: bytes, stored: list[Entry], note: str) -> None:
    """The expected entries are those of `consul kv import` 1.7.3."""
    result = cli("kv", "import", "--overwrite", "--consul", "-", input=data)
    sent = [operation["KV"] for request in server.requests for operation in request.json()]
    assert [Entry(kv["Key"], base64.b64decode(kv["Value"]), kv["Flags"]) for kv in sent] == stored
    assert result.exit_code == 0
    assert note in result.stderr if note else not result.stderr


def test_native_import_notes_that_consul_clients_cannot_see_the_keys(cli, server) -> None:
    assert "pass --consul" in cli("kv", "import", "--overwrite", "-", input=b'[{"key": "a"}]').stderr


@pytest.mark.parametrize("limit", ["KEYS_MAX", "KEYS_BYTES_MAX"])
def test_import_refuses_more_than_a_cluster_holds(monkeypatch, limit: str) -> None:
    monkeypatch.setattr(limits, limit, 2)
    with pytest.raises(kv_file.InvalidExport, match=r"entry 3 .*: a cluster holds at most"):
        kv_file.Import(json.dumps([{"key": key} for key in "abc"]), "", consul=False)


@pytest.mark.parametrize(("letter", "value_bytes", "encoding"), [("ü", 0, "utf-8"), ("a", 261, "utf-16")])
def test_export_of_a_full_store_fits_the_limit_of_an_import(letter: str, value_bytes: int, encoding: str) -> None:
    entry_bytes = limits.KEYS_BYTES_MAX // limits.KEYS_MAX + 1
    key = letter * ((entry_bytes - value_bytes + 1) // len(letter.encode()))
    sample = kv_file.dump([Entry(key, bytes(value_bytes))] * 1000).replace("\n", "\r\n")
    assert len(sample.encode(encoding)) * limits.KEYS_MAX / 1000 < limits.KV_IMPORT_BYTES_MAX


def test_export_that_an_import_would_refuse_prints_no_keys(cli, server, monkeypatch) -> None:
    monkeypatch.setattr(limits, "KV_IMPORT_BYTES_MAX", 10)
    server.respond_with(watch({"kind": "put", "key": "a", "value_base64": ""}, {"kind": "synced"}))
    result = cli("kv", "export", "--stale")
    assert (result.exit_code, result.stdout) == (1, "")
    assert "one PREFIX at a time" in result.stderr


def test_failed_import_says_how_many_keys_were_written(cli, server) -> None:
    server.respond_with((200, {}), (403, {"detail": "not allowed"}))
    result = cli(
        "kv", "import", "--overwrite", "-", input=kv_file.dump(Entry(f"k{n}", b"") for n in range(300)).encode()
    )
    assert result.exit_code == 1
    assert "the first 128 of 300 keys were written" in result.stderr


def watch(*changes: dict[str, object]) -> tuple[int, bytes]:
    return 200, "".join(json.dumps(filled(WatchLine, {"lease": None, **change})) + "\n" for change in changes).encode()


def test_export_applies_the_changes_up_to_synced(cli, server) -> None:
    puts = [{"kind": "put", "key": key, "value_base64": "MQ=="} for key in "abc"]
    stream = watch(*puts[:2], {"kind": "delete", "key": "a"}, {"kind": "synced"}, puts[2])
    server.respond_with((200, {}), stream)
    assert json.loads(cli("kv", "export").stdout) == [{"key": "b", "flags": 0, "value": "MQ=="}]
    assert "consistency=strong" in server.requests[0].path


def test_export_leaves_out_the_own_keys_that_an_older_server_sends(cli, server) -> None:
    puts = [{"kind": "put", "key": key, "value_base64": ""} for key in ("sync/kubernetes-export/id", "sync/jobs")]
    server.respond_with((200, {}), watch(*puts, {"kind": "synced"}))
    assert [item["key"] for item in json.loads(cli("kv", "export").stdout)] == ["sync/jobs"]


def test_interrupted_export_prints_no_keys(cli, server) -> None:
    server.respond_with(watch({"kind": "put", "key": "a", "value_base64": ""}, {"kind": "end"}))
    result = cli("kv", "export", "--stale")
    assert (result.exit_code, result.stdout) == (1, "")
    assert "interrupted" in result.stderr
