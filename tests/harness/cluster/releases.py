"""Run the previous release from the git history, as the start of an upgrade or the baseline of a benchmark."""

import subprocess
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from discovery import __version__
from harness.cluster.build import cache
from harness.cluster.nodes import Node
from harness.cluster.requirements import PIP_PROGRAM, require
from harness.dev.tree import ROOT

RELEASES: Final = {
    "0.1.0": "54fe0b124b16964212045399cfd2209a837bd27c",
    "0.7.0": "bfb8c97817afe9aeb379fe0e3de3995dd2006d99",
    "0.8.0": "432e9e083fdcb9c4355360d20b719902f9ec4eb7",
    "0.9.0": "e4b065cfe820fe5953abe3772e98363d9e806f2c",
    "0.10.0": "5856d8c926ac0e9cfe172fc0ada9fd356e4e4597",
    "0.11.0": "4be8610407273eb6e0a36db85ee78ecc700a37e8",
    "0.12.0": "fc8ab9beb67c7087d1fbe02e543be65bcf54df15",
}
PREVIOUS: Final = next(version for version in reversed(RELEASES) if version != __version__)
"""The only release that tests run beside this tree. Of older ones, they have only the data."""


def source_of(version: str) -> Path:
    """Return a directory with a release. It is unpacked once, and keeps its bytecode between runs."""
    commit = RELEASES[version]
    target = cache() / f"release-{version}-{commit}"
    if not target.exists():
        command = ["git", "-C", str(ROOT), "archive", commit, "discovery", "dns", "api"]
        archive = subprocess.run(command, capture_output=True, check=False)  # noqa: S603
        require(archive.returncode == 0, f"the git history: {archive.stderr.decode().strip()}")
        with tempfile.TemporaryDirectory(dir=cache()) as folder:
            (unpacked := Path(folder, "source")).mkdir()
            subprocess.run(["tar", "-xC", str(unpacked)], input=archive.stdout, check=True)  # noqa: S603, S607
            with suppress(OSError):  # another process was faster
                unpacked.rename(target)
    return target


def install(source: Path, folder: Path) -> None:
    """Install a release or this tree in ``folder``.

    As with pip, running processes see the new files under the old paths.
    """
    link = folder / "new"
    link.symlink_to(source / "discovery")
    link.replace(folder / "discovery")


def running_from(folder: Path) -> tuple[str, ...]:
    """Return the prefix that makes a command use the package in ``folder``. The packaged build ignores it."""
    return "env", f"PYTHONPATH={folder}"


def previous_release(folder: Path, **settings: Any) -> Node:
    """Return a node of the previous release that is not yet started."""
    return Node("n1", folder / "old", prefix=running_from(source_of(PREVIOUS)), program=PIP_PROGRAM, **settings)
