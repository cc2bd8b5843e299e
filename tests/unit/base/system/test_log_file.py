"""``discovery.log`` is rotated in place, so that every process keeps writing to it."""

import os
import stat

import pytest

from discovery.base import limits
from discovery.base.system import log_file


@pytest.fixture
def descriptor(tmp_path, monkeypatch):
    """The daemon's output, redirected without O_APPEND."""
    monkeypatch.setattr(limits, "LOG_FILE_BYTES", 100)
    with (tmp_path / log_file.NAME).open("wb") as file:
        yield file.fileno()


def lines(numbers):
    return b"".join(b"line %04d\n" % number for number in numbers)


def contents(folder):
    return [path.read_bytes() for path in sorted(folder.iterdir())]


def test_full_log_replaces_the_previous_one_and_writing_continues(tmp_path, descriptor):
    for number in range(25):
        os.write(descriptor, lines([number]))
        log_file.rotate_if_full(tmp_path, descriptor)
    assert contents(tmp_path) == [lines(range(20, 25)), lines(range(10, 20))]
    assert stat.S_IMODE((tmp_path / log_file.PREVIOUS_NAME).stat().st_mode) == 0o600


def test_only_the_last_whole_lines_of_an_oversized_log_are_kept(tmp_path, descriptor):
    os.write(descriptor, lines(range(1000)) + b"end\n")
    log_file.rotate_if_full(tmp_path, descriptor)
    assert contents(tmp_path) == [b"", lines(range(981, 1000)) + b"end\n"]


def test_output_to_another_file_is_left_alone(tmp_path, descriptor):
    os.write(descriptor, lines(range(20)))
    (tmp_path / log_file.NAME).rename(tmp_path / "other.log")
    log_file.rotate_if_full(tmp_path, descriptor)
    (tmp_path / log_file.NAME).write_bytes(lines(range(30)))
    log_file.rotate_if_full(tmp_path, descriptor)
    assert contents(tmp_path) == [lines(range(30)), lines(range(20))]


def test_log_stays_bounded_if_it_cannot_be_copied(tmp_path, descriptor, caplog):
    (tmp_path / log_file.PREVIOUS_NAME).mkdir()
    os.write(descriptor, lines(range(20)))
    log_file.rotate_if_full(tmp_path, descriptor)
    assert os.fstat(descriptor).st_size == 0
    assert caplog.messages == ["cannot keep the previous log file"]
