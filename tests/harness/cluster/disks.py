"""File systems that a test can fill, freeze, throttle or copy. Mounting them needs root."""

import contextlib
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from harness.cluster.hosts import run
from harness.cluster.requirements import require_root, require_tool

_LOOP_MAJOR: Final = 7
_FREEZE: Final = 'trap "" INT TERM HUP PIPE; "$0" --freeze "$1" || exit; echo; read -r _; "$0" --unfreeze "$1"'


@contextlib.contextmanager
def mounted(mount_point: Path, *arguments: str) -> Iterator[Path]:
    """Create a directory, and run ``mount ARGUMENTS`` on it for the duration of the block."""
    require_root()
    mount_point.mkdir(parents=True)
    run("mount", *arguments, str(mount_point))
    try:
        yield mount_point
    finally:
        run("umount", "--lazy", str(mount_point))


def ram_disk(mount_point: Path, megabytes: int, *options: str) -> contextlib.AbstractContextManager[Path]:
    """Mount a tmpfs for the duration of the block."""
    return mounted(mount_point, "-t", "tmpfs", "-o", ",".join([f"size={megabytes}m", *options]), "tmpfs")


def make_ext4_image(image: Path, megabytes: int) -> None:
    """Write an empty ext4 file system to a file."""
    with image.open("wb") as file:
        file.truncate(megabytes * 2**20)
    run(require_tool("mkfs.ext4", "e2fsprogs"), "-q", "-F", str(image))


def ext4_disk(mount_point: Path, megabytes: int = 256) -> contextlib.AbstractContextManager[Path]:
    """Mount a new disk image, which lies beside the mount point, for the duration of the block."""
    image = mount_point.with_suffix(".img")
    make_ext4_image(image, megabytes)
    return mounted(mount_point, "-o", "loop", str(image))


@contextlib.contextmanager
def frozen_disk(mount_point: Path) -> Iterator[None]:
    """Make every write to an :func:`ext4_disk` wait, as for the snapshot of a VM. Reads still work.

    Nothing can kill a process that waits, so a shell thaws the disk as soon as this process ends, in whatever way.
    """
    assert mount_point.is_mount(), "fsfreeze would freeze the file system around it"
    assert os.major(mount_point.stat().st_dev) == _LOOP_MAJOR, "freeze only a disk image of the test"
    command = ["sh", "-c", _FREEZE, require_tool("fsfreeze", "util-linux"), str(mount_point)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True) as shell:  # noqa: S603
        assert shell.stdout is not None
        assert shell.stdout.readline(), "fsfreeze has failed"
        yield


def fill_disk(folder: Path) -> Path:
    """Fill the file system of ``folder``. Removing the returned file frees the space."""
    filler = folder / "filler"
    with filler.open("wb", buffering=0) as file:
        for step in (64 * 1024, 4096):
            with contextlib.suppress(OSError):
                while file.write(bytes(step)) == step:
                    pass
    return filler
