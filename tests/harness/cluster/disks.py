"""File systems that a test can fill, throttle or copy. Mounting them needs root."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

from harness.cluster.hosts import run
from harness.cluster.requirements import require_root, require_tool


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


def fill_disk(folder: Path) -> Path:
    """Fill the file system of ``folder``. Removing the returned file frees the space."""
    filler = folder / "filler"
    with filler.open("wb", buffering=0) as file:
        for step in (64 * 1024, 4096):
            with contextlib.suppress(OSError):
                while file.write(bytes(step)) == step:
                    pass
    return filler
