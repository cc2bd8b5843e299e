"""Deleted keys come back, and files that were deleted on purpose do not."""

import contextlib

import pytest

from discovery.cluster.raft.storage.held_files import HeldFiles


@pytest.fixture
def held(tmp_path):
    for name in ("key", "journal"):
        (tmp_path / name).write_text(name)
    with contextlib.closing(HeldFiles(tmp_path, ["key", "never-written"], ["*"])) as files:
        assert files.damage() == ""
        yield files


def test_needed_file_is_held_until_it_is_put_back(held, tmp_path):
    (tmp_path / "key").unlink()
    (tmp_path / "journal").unlink()
    assert [held.damage() for _ in range(3)] == [f"{tmp_path}/key was deleted"] * 3
    held.restore()
    assert {file.name: file.read_text() for file in tmp_path.iterdir()} == {"key": "key", "journal": "journal"}
    assert held.damage() == ""


def test_renewed_file_comes_back_as_renewed(held, tmp_path):
    (tmp_path / "new").write_text("renewed")
    (tmp_path / "new").replace(tmp_path / "key")
    assert held.damage() == ""
    (tmp_path / "key").unlink()
    held.restore()
    assert (tmp_path / "key").read_text() == "renewed"


def test_file_that_the_daemon_deletes_stays_deleted(held, tmp_path):
    held.delete(tmp_path / "journal")
    held.restore()
    assert not (tmp_path / "journal").exists()


def test_other_file_that_a_command_deletes_is_no_damage(held, tmp_path):
    (tmp_path / "journal").unlink()
    assert [held.damage(), held.damage()] == ["", ""]
    held.restore()
    assert not (tmp_path / "journal").exists()
