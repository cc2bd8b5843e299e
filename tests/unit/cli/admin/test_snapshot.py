"""``discovery snapshot``: a saved file is complete and valid, or else it is not written and the error says why."""

import contextlib
import errno
import gzip
import http.client
import json
import os
from pathlib import Path
from typing import Any

import pytest

from discovery.api.schema.responses.snapshot import Restored, RestoredBackup
from discovery.base import limits
from discovery.base.command import Meta, Put, StartHistory, encode
from discovery.cli.admin.snapshot import save
from discovery.cluster.store import Store
from discovery.cluster.store.snapshot import backup
from harness.api import cluster_views as views

Cli = Any
RESTORED = views.as_json(Restored(10 + 2**30, "h2", "h0", RestoredBackup(10, "h1", "zone", {}), tokens_to_review=[]))


@pytest.fixture(scope="module")
def data() -> bytes:
    """A backup of a few keys."""
    store = Store()
    commands = [StartHistory("h1"), *(Put(f"k{number}", b"x" * 50_000) for number in range(10))]
    for index, command in enumerate(commands):
        store.apply(encode(command), Meta(index, 1, 1_700_000_000_000))
    snapshot = store.snapshot()
    head = backup.header(snapshot, version="1.0", node="n1", zone="cluster.local", time_ms=1_700_000_000_000)
    return b"".join(backup.write(snapshot, head))


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return tmp_path / "all.snapshot"


def test_save_uses_a_strong_read_and_writes_a_private_file(cli: Cli, server: Any, data: bytes, file: Path) -> None:
    server.respond_with((200, data))
    result = cli("snapshot", "save", str(file))
    assert result.exit_code == 0, result.output
    assert server.requests[0].path == "/api/v1/snapshot?consistency=strong"
    assert file.read_bytes() == data
    assert file.stat().st_mode & 0o777 == 0o600
    assert os.listdir(file.parent) == [file.name]
    assert "revision    10" in result.output
    assert "checksum valid" in result.output


def test_save_to_a_redirected_stdout_hides_the_file(server: Any, data: bytes, file: Path) -> None:
    server.respond_with((200, data))
    with file.open("w") as out, contextlib.redirect_stdout(out):
        file.chmod(0o644)
        save.main(["-", "--server", server.url], standalone_mode=False)
    assert file.read_bytes() == data
    assert file.stat().st_mode & 0o777 == 0o640


def test_save_stale_does_not_use_a_strong_read(cli: Cli, server: Any, data: bytes, file: Path) -> None:
    server.respond_with((200, data))
    assert cli("snapshot", "save", str(file), "--stale").exit_code == 0
    assert server.requests[0].path == "/api/v1/snapshot"


def test_save_replaces_a_file_only_with_a_valid_snapshot(cli: Cli, server: Any, data: bytes, file: Path) -> None:
    file.write_bytes(backup.MAGIC + b"the last good one")
    for damaged in (data[:-1], data[:-1] + bytes([data[-1] ^ 1]), b"<html>"):
        server.respond_with((200, damaged))
        result = cli("snapshot", "save", str(file))
        assert result.exit_code == 1
        assert "snapshot" in result.output
        assert file.read_bytes() == backup.MAGIC + b"the last good one"
        assert os.listdir(file.parent) == [file.name]
    server.respond_with((200, data))
    assert cli("snapshot", "save", str(file)).exit_code == 0
    assert file.read_bytes() == data


def other_backup(data: bytes, old: bytes, new: bytes) -> bytes:
    """Return a file with another header. A save reads no further."""
    assert old in data
    return data.replace(old, new, 1)


@pytest.mark.parametrize(
    ("change", "note"),
    [
        (lambda data: other_backup(data, b'"revision":10', b'"revision":11'), "had the newer revision 11"),
        (lambda data: other_backup(data, b'"history":"h1"', b'"history":"h0"'), "had another history"),
        (lambda data: other_backup(data, b'"keys":10', b'"keys":10,"tokens":1'), "may have had later changes"),
        (lambda data: other_backup(data, b"snapshot 2", b"snapshot 3"), "cannot read"),
        (gzip.compress, "was compressed"),
    ],
    ids=["revision", "history", "token", "format", "gzip"],
)
def test_save_keeps_a_file_that_may_have_more(
    cli: Cli, server: Any, data: bytes, file: Path, change: Any, note: str
) -> None:
    earlier = change(data)
    file.write_bytes(earlier)
    server.respond_with((200, data))
    result = cli("snapshot", "save", str(file), "--stale")
    assert note in result.stderr
    assert file.read_bytes() == data
    assert Path(f"{file}.old.1").read_bytes() == earlier


@pytest.mark.parametrize("revision", [b"9", b"10"])
def test_save_replaces_a_file_that_is_not_newer(
    cli: Cli, server: Any, data: bytes, file: Path, revision: bytes
) -> None:
    file.write_bytes(other_backup(data, b'"revision":10', b'"revision":' + revision))
    server.respond_with((200, data))
    assert cli("snapshot", "save", str(file), "--stale").exit_code == 0
    assert os.listdir(file.parent) == [file.name]


def test_save_keeps_a_newer_file_that_appears_during_the_download(
    cli: Cli, server: Any, data: bytes, file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    newer = other_backup(data, b'"revision":10', b'"revision":11')
    monkeypatch.setattr(os, "fsync", lambda _: file.exists() or file.write_bytes(newer))
    server.respond_with((200, data))
    assert cli("snapshot", "save", str(file)).exit_code == 0
    assert Path(f"{file}.old.1").read_bytes() == newer


def test_save_refuses_a_compressed_file_that_is_no_backup(cli: Cli, file: Path) -> None:
    file.write_bytes(gzip.compress(b"a dump of a database"))
    assert "is not a backup" in cli("snapshot", "save", str(file)).stderr


def test_save_without_quorum_suggests_stale_and_leaves_no_file(cli: Cli, server: Any, file: Path) -> None:
    server.respond_with((503, {"detail": "no leader is known"}))
    result = cli("snapshot", "save", str(file))
    assert (result.exit_code, os.listdir(file.parent)) == (1, [])
    assert "no leader is known (503" in result.output
    assert "hint: without a quorum, pass --stale" in result.stderr
    assert "--stale" not in cli("snapshot", "save", str(file), "--stale").stderr
    server.respond_with((403, {"detail": "no permission"}))
    assert "--stale" not in cli("snapshot", "save", str(file)).stderr


def test_save_fails_over_to_the_next_server(cli: Cli, server: Any, second_server: Any, data: bytes, file: Path) -> None:
    server.respond_with((503, {"detail": "starting"}))
    second_server.respond_with((200, data))
    servers = ("--server", server.url, "--server", second_server.url)
    assert cli("snapshot", "save", str(file), *servers).exit_code == 0
    assert file.read_bytes() == data


def test_save_reports_a_full_local_disk_as_a_file_error(
    cli: Cli, server: Any, data: bytes, file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(_: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "fsync", full)
    server.respond_with((200, data))
    result = cli("snapshot", "save", str(file))
    assert result.exit_code == 1
    assert "all.snapshot: No space left on device" in result.output
    assert os.listdir(file.parent) == []


def test_concurrent_saves_to_one_name_do_not_interfere(
    cli: Cli, server: Any, data: bytes, file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The second save starts, and fails midway, after the first has written its file but before it renames it."""
    sync, synced = os.fsync, []

    def meanwhile(descriptor: int) -> None:
        sync(descriptor)
        synced.append(descriptor)
        if len(synced) == 1:
            server.respond_with((200, data[:1000]))
            assert cli("snapshot", "save", str(file)).exit_code == 1

    monkeypatch.setattr(os, "fsync", meanwhile)
    server.respond_with((200, data))
    result = cli("snapshot", "save", str(file))
    assert result.exit_code == 0, result.output
    assert file.read_bytes() == data
    assert os.listdir(file.parent) == [file.name]


def test_save_reports_a_missing_directory(cli: Cli, server: Any, data: bytes, tmp_path: Path) -> None:
    server.respond_with((200, data))
    result = cli("snapshot", "save", str(tmp_path / "none" / "x"))
    assert result.exit_code == 1
    assert "No such file or directory" in result.output


def test_inspect_prints_the_header_without_a_request(cli: Cli, server: Any, data: bytes, file: Path) -> None:
    file.write_bytes(data)
    result = cli("snapshot", "inspect", str(file))
    assert result.exit_code == 0
    for text in ("history     h1", "zone        cluster.local", "keys        10", "taken       2023-11-14T22:13:20Z"):
        assert text in result.output
    body = json.loads(cli("snapshot", "inspect", str(file), "--json").output)
    assert (body["format"], body["bytes"], body["revision"], body["counts"]["keys"]) == (2, len(data), 10, 10)
    assert server.requests == []


@pytest.mark.parametrize(
    ("corrupt", "text"),
    [
        (lambda data: b"", "ends after 0 bytes"),
        (lambda data: data[:-40], "ends after"),
        (lambda data: data[:1000] + b"?" + data[1001:], "is damaged"),
        (lambda data: data.replace(b"\n", b"\r\n"), "line endings were converted"),
        (lambda data: b"\x7fELF" + data, "not a discovery snapshot"),
        (lambda data: data.replace(b"snapshot 2", b"snapshot 3", 1), "format 3, this version reads 1 and 2"),
    ],
)
@pytest.mark.parametrize("command", ["inspect", "restore"])
def test_corrupt_file_is_rejected_before_any_request(
    cli: Cli, server: Any, data: bytes, file: Path, command: str, corrupt: Any, text: str
) -> None:
    file.write_bytes(corrupt(data))
    result = cli("snapshot", command, str(file))
    assert result.exit_code == 1
    assert result.output.startswith(f"error: {file}: ")
    assert text in result.output
    assert server.requests == []


@pytest.mark.parametrize("command", ["inspect", "restore"])
def test_missing_file_is_named(cli: Cli, file: Path, command: str) -> None:
    result = cli("snapshot", command, str(file))
    assert (result.exit_code, result.output) == (1, f"error: {file}: No such file or directory\n")


def test_restore_uploads_the_file_unchanged(cli: Cli, server: Any, data: bytes, file: Path) -> None:
    file.write_bytes(data)
    server.respond_with((200, RESTORED))
    result = cli("snapshot", "restore", str(file))
    assert result.exit_code == 0, result.output
    request = server.requests[0]
    assert (request.method, request.path, request.body) == ("PUT", "/api/v1/snapshot", data)
    assert request.headers["Content-Type"] == "application/octet-stream"
    assert request.headers["Idempotency-Key"]
    assert "revision 1073741834 of history h2" in result.output


def test_restore_uploads_a_compressed_file_as_any_release_takes_it(
    cli: Cli, server: Any, data: bytes, file: Path
) -> None:
    file.write_bytes(gzip.compress(data))
    server.respond_with((200, RESTORED))
    assert cli("snapshot", "restore", str(file)).exit_code == 0
    assert server.requests[0].body == data


def test_restore_fails_over_with_the_full_file_if_nothing_was_applied(
    cli: Cli, server: Any, second_server: Any, data: bytes, file: Path
) -> None:
    file.write_bytes(data)
    server.respond_with((503, {"type": "/problems/not-applied", "detail": "no leader"}))
    second_server.respond_with((200, RESTORED))
    servers = ["--server", server.url, "--server", second_server.url]
    result = cli("snapshot", "restore", str(file), "--json", *servers)
    assert json.loads(result.output)["undo_command"].split() == ["discovery", "snapshot", "undo", "h0", *servers]
    assert second_server.requests[0].body == data


@pytest.mark.parametrize("fault", ["504", "timeout"])
def test_restore_is_not_sent_again_after_an_unknown_outcome(
    cli: Cli, server: Any, second_server: Any, data: bytes, file: Path, fault: str
) -> None:
    file.write_bytes(data)
    server.respond_with((504, {"detail": "lost"}))
    second_server.respond_with((200, RESTORED))
    flags = ["--server", server.url, "--server", second_server.url]
    with server.gate if fault == "timeout" else contextlib.nullcontext():
        result = cli("snapshot", "restore", str(file), *flags, *(["--timeout", "0.2"] if fault == "timeout" else []))
    assert result.exit_code == 1
    assert "outcome is unknown" in result.output
    assert "snapshot undo" in result.output
    assert second_server.requests == []


def test_restore_waits_as_long_as_the_server(
    cli: Cli, server: Any, data: bytes, file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    timeouts_s = []
    getresponse = http.client.HTTPConnection.getresponse

    def watched(connection: http.client.HTTPConnection) -> Any:
        timeouts_s.append(connection.sock.gettimeout())
        return getresponse(connection)

    monkeypatch.setattr(http.client.HTTPConnection, "getresponse", watched)
    file.write_bytes(data)
    server.respond_with((200, RESTORED))
    assert cli("snapshot", "restore", str(file)).exit_code == 0
    assert min(timeouts_s) > limits.HTTP_RESTORE_S_MAX


def test_restore_into_a_non_empty_cluster_prints_the_server_error(
    cli: Cli, server: Any, data: bytes, file: Path
) -> None:
    file.write_bytes(data)
    server.respond_with((409, {"detail": "the cluster is not empty, it holds 1 key(s)"}))
    result = cli("snapshot", "restore", str(file))
    assert result.exit_code == 1
    assert "not empty, it holds 1 key(s) (409" in result.output


def test_restore_prints_no_undo_command_without_a_history(cli: Cli, server: Any, data: bytes, file: Path) -> None:
    file.write_bytes(data)
    server.respond_with((200, RESTORED | {"undo": ""}))
    result = cli("snapshot", "restore", str(file), "--json")
    assert json.loads(result.output)["undo_command"] is None
