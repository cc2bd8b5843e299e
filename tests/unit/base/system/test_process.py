"""Process facilities: the platform check, the parent-death signal, the private directory and the file limit."""

import os
import resource
import select
import stat
import subprocess
import sys
from pathlib import Path

import pytest

from discovery.base.errors import ConfigError
from discovery.base.system import private_directory, process, syscalls


@pytest.mark.parametrize("release", ["5.3.18-generic", "4.19.0"])
def test_old_kernel_is_rejected(release: str) -> None:
    with pytest.raises(ConfigError, match=f"this kernel is {release}"):
        process.check_kernel(release)


@pytest.mark.parametrize("release", ["5.4", "5.10.0-28-amd64", "6.18.44", "unreadable"])
def test_linux_5_4_or_newer_is_accepted(release: str) -> None:
    process.check_kernel(release)


PARENT = """
import os, subprocess, sys
from discovery.base.system import private_directory, process
parent = os.getpid()
child = subprocess.Popen(["sleep", "600"], stdout=2, preexec_fn=lambda: process.die_with_parent(parent))
print(child.pid, flush=True)
sys.stdin.read()
"""


def test_child_dies_when_its_parent_is_killed() -> None:
    with subprocess.Popen(
        [sys.executable, "-P", "-c", PARENT], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as parent:
        assert parent.stdout is not None
        child = int(parent.stdout.readline())
        watch = syscalls.pidfd_open(child)
        parent.kill()
    assert select.select([watch], [], [], 5.0)[0] == [watch]  # readable once the process has ended
    os.close(watch)


def test_private_directory_has_mode_0700_and_is_removed(tmp_path: Path) -> None:
    directory = private_directory.create(str(tmp_path))
    assert stat.S_IMODE(Path(directory.path).stat().st_mode) == 0o700
    (Path(directory.path) / "feed").touch()
    directory.remove()
    assert list(tmp_path.iterdir()) == []


def test_private_directory_path_fits_a_unix_socket(tmp_path: Path) -> None:
    deep = tmp_path / ("d" * 100)
    deep.mkdir()
    directory = private_directory.create(str(deep))
    assert len(os.fsencode(Path(directory.path) / "feed")) <= 107
    directory.remove()


def test_leftover_directory_is_removed_but_a_locked_one_is_not(tmp_path: Path) -> None:
    leftover = tmp_path / f"{private_directory.DIRECTORY_PREFIX}leftover"
    leftover.mkdir()
    locked = private_directory.create(str(tmp_path))
    for old in (leftover, Path(locked.path)):
        os.utime(old, (0, 0))
    other = private_directory.create(str(tmp_path))
    assert set(tmp_path.iterdir()) == {Path(locked.path), Path(other.path)}
    locked.remove()
    other.remove()


def test_new_directory_is_not_treated_as_a_leftover(tmp_path: Path) -> None:
    fresh = tmp_path / f"{private_directory.DIRECTORY_PREFIX}fresh"
    fresh.mkdir()
    private_directory.create(str(tmp_path)).remove()
    assert fresh.exists()


def test_file_limit_is_raised_to_the_hard_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[tuple[int, int]] = []
    monkeypatch.setattr(resource, "getrlimit", lambda _: (1024, 4096))
    monkeypatch.setattr(resource, "setrlimit", lambda _, limits: calls.append(limits))
    assert process.raise_file_limit() == 4096
    assert calls == [(4096, 4096)]
