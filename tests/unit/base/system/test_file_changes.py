"""When changed files are read again."""

import random

import pytest

from discovery.base.system.file_changes import EMPTIED_POLLS, SHRUNK_POLLS, ChangeDetector, Version, versions


def state(size, time=1):
    return {b"hosts": None if size is None else Version(size, 1, time, time)}


@pytest.mark.parametrize(
    ("size", "may_be_partial", "polls"),
    [
        (10, True, 1),
        (11, True, 1),
        (9, True, SHRUNK_POLLS),
        (None, True, SHRUNK_POLLS),
        (0, True, EMPTIED_POLLS),
        (0, False, 1),
    ],
)
def test_change_is_reported_once_after_it_has_settled(size, may_be_partial, polls):
    changes = ChangeDetector(state(10), may_be_partial=may_be_partial)
    assert not any(changes.poll(state(10)) for _ in range(50))
    assert [number for number in range(50) if changes.poll(state(size, 2))] == [polls]


def test_writer_that_pauses_briefly_is_read_only_when_it_has_finished():
    rng, changes, time = random.Random(1), ChangeDetector(state(100), may_be_partial=True), 1
    for _ in range(50):
        for size in (None, 0, *sorted(rng.sample(range(1, 100), 3))):
            time += 1
            pause = rng.randint(0, EMPTIED_POLLS if size == 0 else SHRUNK_POLLS)
            assert not any(changes.poll(state(size, time)) for _ in range(pause))
        assert [changes.poll(state(100, time)) for _ in range(3)] == [False, True, False]


def test_swapped_link_above_a_file_changes_its_version(tmp_path):
    for folder in ("old", "new"):
        (tmp_path / folder).mkdir()
        (tmp_path / folder / "hosts").write_text(folder)
        (tmp_path / f"..{folder}").symlink_to(folder)
    (tmp_path / "hosts").symlink_to("..old/hosts")
    before = versions([tmp_path / "hosts"])
    assert versions([tmp_path / "hosts"]) == before
    (tmp_path / "..new").replace(tmp_path / "..old")
    assert versions([tmp_path / "hosts"]) != before
