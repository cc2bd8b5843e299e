"""Atomic replacement of files."""

import os

import pytest

from discovery.base.system import atomic_file


def mode_of(path):
    return path.stat().st_mode & 0o777


def test_file_is_private_until_it_is_complete(tmp_path):
    path, temporary = tmp_path / "file", tmp_path / "left-by-crash"
    temporary.touch(0o644)

    def chunks():
        yield b"a"
        assert (mode_of(temporary), path.exists()) == (0o600, False)
        yield b"b"

    atomic_file.write(path, chunks(), 0o644, temporary=temporary)
    assert (path.read_bytes(), mode_of(path), os.listdir(tmp_path)) == (b"ab", 0o644, ["file"])


@pytest.mark.parametrize("call", ["fsync", "replace"])
def test_failed_write_changes_nothing(tmp_path, monkeypatch, call):
    def fail(*_):
        raise OSError("disk full")

    atomic_file.write(tmp_path / "file", b"old")
    monkeypatch.setattr(os, call, fail)
    with pytest.raises(OSError, match="disk full"):
        atomic_file.write(tmp_path / "file", b"new")
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == {"file": b"old"}


@pytest.mark.parametrize("durable", [True, False])
def test_durable_write_syncs_content_before_rename_and_directory_after(tmp_path, monkeypatch, durable):
    monkeypatch.chdir(tmp_path)
    synced = []
    monkeypatch.setattr(os, "fsync", lambda file: synced.append((os.path.isdir(file), os.path.exists("file"))))
    atomic_file.write("file", b"new", durable=durable)
    assert synced == ([(False, False), (True, True)] if durable else [])


def test_umask_decides_without_mode(tmp_path):
    (tmp_path / "plain").touch()
    atomic_file.write(tmp_path / "file", b"", mode=None)
    assert mode_of(tmp_path / "file") == mode_of(tmp_path / "plain")


def test_rewrite_keeps_link_and_mode(tmp_path):
    target, link = tmp_path / "target", tmp_path / "link"
    atomic_file.write(target, b"old", 0o640)
    link.symlink_to(target)
    atomic_file.rewrite(link, b"new")
    assert (link.is_symlink(), target.read_bytes(), mode_of(target)) == (True, b"new", 0o640)


def test_create_leaves_existing_file_alone(tmp_path):
    (tmp_path / "file").write_bytes(b"old")
    with pytest.raises(FileExistsError):
        atomic_file.create(tmp_path / "file", b"new")
    assert (tmp_path / "file").read_bytes() == b"old"
