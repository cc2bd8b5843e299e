"""The record directory shared by the hooks and the attendant."""

import errno
import json
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from discovery.integrations.hooks import notify, records
from discovery.integrations.hooks.records import InvalidRecord, Record, RecordDirectory, record_key

WEB = Record("web-0", {"discovery.service": "web"}, ["http://n1"], pid=42, began=7)


@pytest.fixture
def directory() -> Iterator[RecordDirectory]:
    with tempfile.TemporaryDirectory() as path:  # short, because a Unix socket is bound in it
        yield RecordDirectory(f"{path}/run/discovery")


def test_record_round_trips(directory: RecordDirectory) -> None:
    directory.write("oci-a", WEB)
    assert directory.read("oci-a") == WEB
    assert list(directory.keys()) == ["oci-a"]


def test_unknown_key_has_no_record(directory: RecordDirectory) -> None:
    assert directory.read("oci-a") is None
    assert not directory.mark_gone("oci-a")
    assert not directory.is_gone("oci-a")
    directory.remove("oci-a")


def test_write_clears_gone_marker(directory: RecordDirectory) -> None:
    directory.write("oci-a", WEB)
    assert directory.mark_gone("oci-a")
    assert directory.is_gone("oci-a")
    directory.write("oci-a", WEB)
    assert not directory.is_gone("oci-a")


def test_lock_is_taken_on_a_full_disk(directory: RecordDirectory, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(_fd: int, _data: bytes) -> int:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with monkeypatch.context() as patch:
        patch.setattr(os, "write", full)
        lock = directory.lock()
    assert lock is not None
    assert directory.lock() is None
    os.close(lock)


def test_remove_deletes_all_files(directory: RecordDirectory) -> None:
    directory.write("oci-a", WEB)
    directory.mark_gone("oci-a")
    directory.write_leases("oci-a", {"/p": "00aa"}, WEB.began)
    directory.write_message("oci-a", "registered")
    assert (directory.read_leases("oci-a"), directory.read_message("oci-a")) == ({"/p": "00aa"}, "registered")
    directory.remove("oci-a")
    assert os.listdir(directory.path) == []


@pytest.mark.parametrize(
    "fields",
    [
        {"id": 3},
        {"labels": []},
        {"labels": {"a": 1}},
        {"servers": [1]},
        {"pid": "1"},
        {"netns": "/run/netns/a"},
        {"space": [1, 2]},
        {"more": 1},
    ],
)
def test_record_with_invalid_field_is_rejected(directory: RecordDirectory, fields: dict[str, object]) -> None:
    directory.write("oci-a", WEB)
    path = Path(directory.file("oci-a.json"))
    path.write_text(json.dumps(json.loads(path.read_text()) | fields))
    with pytest.raises(InvalidRecord, match="oci-a"):
        directory.read("oci-a")


@pytest.mark.parametrize("text", ["", "{", "[]", "null", "\xff"])
def test_malformed_record_is_rejected(directory: RecordDirectory, text: str) -> None:
    Path(directory.file("oci-a.json")).write_text(text)
    with pytest.raises(InvalidRecord):
        directory.read("oci-a")


@pytest.mark.parametrize("name", ["../../etc/passwd", "a/b", "a b", "ü", "x" * 500])
def test_key_cannot_escape_directory(name: str) -> None:
    key = record_key("cni", name, "eth0")
    assert os.path.basename(key) == key
    assert len(key) <= records.KEY_CHARS_MAX


def test_long_ids_with_common_prefix_get_distinct_keys() -> None:
    assert record_key("cni", "x" * 500, "eth0") != record_key("cni", "x" * 500, "eth1")


def test_lock_is_exclusive_and_notifications_arrive(directory: RecordDirectory) -> None:
    assert not directory.notify("oci-a")
    lock = directory.lock()
    assert lock is not None
    assert directory.lock() is None
    with directory.listen() as sock:
        assert directory.notify("oci-a")
        assert sock.recv(100) == b"oci-a"
    assert not directory.notify("oci-a")  # a stale socket file does not count as an attendant
    os.close(lock)


def test_notify_does_not_block_when_agent_hangs(directory: RecordDirectory) -> None:
    with directory.listen():
        assert all(directory.notify("oci-a") for _ in range(5000))


def test_attendant_is_started_only_when_none_is_listening(
    directory: RecordDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    started: list[str] = []
    monkeypatch.setattr(notify, "start_attendant", lambda directory: started.append(directory.path))
    notify.report_started(directory, "oci-a", WEB)
    assert started == [directory.path]
    with directory.listen():
        notify.report_started(directory, "oci-a", WEB)
        assert notify.report_stopped(directory, "oci-a")
        assert not notify.report_stopped(directory, "oci-b")
    assert started == [directory.path]


def test_path_too_long_for_socket_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(OSError, match="too long"):
        RecordDirectory(f"{tmp_path}/{'x' * 100}")


def test_environment_variable_sets_directory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(records.DIRECTORY_ENV, "/some/where")
    assert records.default_directory() == "/some/where"


def test_non_root_user_needs_xdg_runtime_dir(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.delenv(records.DIRECTORY_ENV, raising=False)
    monkeypatch.setenv("XDG_RUNTIME_DIR", "/run/user/1000")
    assert records.default_directory() == "/run/user/1000/discovery"
    monkeypatch.delenv("XDG_RUNTIME_DIR")
    with pytest.raises(FileNotFoundError, match="XDG_RUNTIME_DIR"):
        records.default_directory()
