"""Deleted keys come back, and files that were deleted on purpose do not."""

import contextlib
import os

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


PEM = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n"


def renew(held, path, text):
    path.write_text(text)
    assert held.damage() == ""


@pytest.mark.parametrize(("whole", "size"), [("token\n", 0), ("token\n", 3), (PEM, 0), (PEM, 33), (PEM * 2, 70)])
def test_truncated_file_comes_back(held, tmp_path, whole, size):
    renew(held, tmp_path / "key", whole)
    os.truncate(tmp_path / "key", size)
    assert held.damage() == f"{tmp_path}/key was truncated"
    held.restore()
    assert (tmp_path / "key").read_text() == whole


@pytest.mark.parametrize("junk", ["", "\n", "junk"])
def test_file_that_cannot_load_is_never_written_back(held, tmp_path, junk):
    renew(held, tmp_path / "key", PEM)
    (tmp_path / "key").write_text(junk)
    held.damage()
    (tmp_path / "key").unlink()
    held.restore()
    assert (tmp_path / "key").read_text() == PEM


def test_bundle_may_lose_its_last_certificate(held, tmp_path):
    renew(held, tmp_path / "key", PEM * 2)
    renew(held, tmp_path / "key", PEM)
    (tmp_path / "key").unlink()
    held.restore()
    assert (tmp_path / "key").read_text() == PEM


def test_file_that_was_put_right_meanwhile_stays(held, tmp_path):
    (tmp_path / "key").write_text("")
    held.damage()
    (tmp_path / "key").write_text("renewed")
    held.restore()
    assert (tmp_path / "key").read_text() == "renewed"
