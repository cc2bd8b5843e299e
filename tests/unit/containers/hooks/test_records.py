"""The files between hooks and attendant: one writer each, nothing half written, nothing odd believed."""

from __future__ import annotations

import json
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from discovery.containers.hooks import notify, records
from discovery.containers.hooks.records import InvalidRecord, Record, RecordDirectory, record_key

WEB = Record("web-0", {"discovery.service": "web"}, ["http://n1"], pid=42, began=7)


@pytest.fixture
def folder() -> Iterator[RecordDirectory]:
    with tempfile.TemporaryDirectory() as path:  # short: a socket is bound in it
        yield RecordDirectory(f"{path}/run/discovery")


def test_what_was_told_is_read_again(folder: RecordDirectory) -> None:
    folder.write("oci-a", WEB)
    assert folder.read("oci-a") == WEB
    assert list(folder.keys()) == ["oci-a"]


def test_who_was_never_told_has_no_record(folder: RecordDirectory) -> None:
    assert folder.read("oci-a") is None
    assert not folder.mark_gone("oci-a")
    assert not folder.is_gone("oci-a")
    folder.remove("oci-a")


def test_a_container_that_is_told_anew_is_not_gone(folder: RecordDirectory) -> None:
    folder.write("oci-a", WEB)
    assert folder.mark_gone("oci-a")
    assert folder.is_gone("oci-a")
    folder.write("oci-a", WEB)
    assert not folder.is_gone("oci-a")


def test_forgetting_leaves_nothing(folder: RecordDirectory) -> None:
    folder.write("oci-a", WEB)
    folder.mark_gone("oci-a")
    folder.write_leases("oci-a", {"/p": "00aa"}, WEB.began)
    folder.write_message("oci-a", "registered")
    assert (folder.read_leases("oci-a"), folder.read_message("oci-a")) == ({"/p": "00aa"}, "registered")
    folder.remove("oci-a")
    assert os.listdir(folder.path) == []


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
def test_a_file_that_is_no_record_is_refused(folder: RecordDirectory, fields: dict[str, object]) -> None:
    folder.write("oci-a", WEB)
    path = Path(folder.file("oci-a.json"))
    path.write_text(json.dumps(json.loads(path.read_text()) | fields))
    with pytest.raises(InvalidRecord, match="oci-a"):
        folder.read("oci-a")


@pytest.mark.parametrize("text", ["", "{", "[]", "null", "\xff"])
def test_neither_is_rubbish(folder: RecordDirectory, text: str) -> None:
    Path(folder.file("oci-a.json")).write_text(text)
    with pytest.raises(InvalidRecord):
        folder.read("oci-a")


@pytest.mark.parametrize("name", ["../../etc/passwd", "a/b", "a b", "ü", "x" * 500])
def test_no_id_leads_out_of_the_folder(name: str) -> None:
    key = record_key("cni", name, "eth0")
    assert os.path.basename(key) == key
    assert len(key) <= records.KEY_CHARS_MAX


def test_long_ids_with_the_same_beginning_stay_apart() -> None:
    assert record_key("cni", "x" * 500, "eth0") != record_key("cni", "x" * 500, "eth1")


def test_one_attends_and_pokes_arrive(folder: RecordDirectory) -> None:
    assert not folder.notify("oci-a")
    lock = folder.lock()
    assert lock is not None
    assert folder.lock() is None
    with folder.listen() as sock:
        assert folder.notify("oci-a")
        assert sock.recv(100) == b"oci-a"
    assert not folder.notify("oci-a")  # the socket of a dead one is no attendant
    os.close(lock)


def test_a_poke_never_waits_for_an_attendant_that_hangs(folder: RecordDirectory) -> None:
    with folder.listen():
        assert all(folder.notify("oci-a") for _ in range(5000))


def test_telling_starts_an_attendant_only_when_there_is_none(
    folder: RecordDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    started: list[str] = []
    monkeypatch.setattr(notify, "start_agent", lambda folder: started.append(folder.path))
    notify.report_started(folder, "oci-a", WEB)
    assert started == [folder.path]
    with folder.listen():
        notify.report_started(folder, "oci-a", WEB)
        assert notify.report_stopped(folder, "oci-a")
        assert not notify.report_stopped(folder, "oci-b")
    assert started == [folder.path]


def test_a_path_too_long_for_a_socket_is_refused_at_once(tmp_path: Path) -> None:
    with pytest.raises(OSError, match="too long"):
        RecordDirectory(f"{tmp_path}/{'x' * 100}")


def test_the_variable_names_the_folder(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(records.DIRECTORY_ENV, "/some/where")
    assert records.default_directory() == "/some/where"


def test_who_is_not_root_has_records_of_his_own_or_is_told_what_to_set(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.delenv(records.DIRECTORY_ENV, raising=False)
    monkeypatch.setenv("XDG_RUNTIME_DIR", "/run/user/1000")
    assert records.default_directory() == "/run/user/1000/discovery"
    monkeypatch.delenv("XDG_RUNTIME_DIR")
    with pytest.raises(FileNotFoundError, match="XDG_RUNTIME_DIR"):
        records.default_directory()
