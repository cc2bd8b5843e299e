"""Run an earlier release from the git history, as the baseline of a benchmark or the start of an upgrade."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path
from typing import Any, Final

from harness.cluster.nodes import Node
from harness.dev.tree import ROOT

RELEASE: Final = "54fe0b1"  # 0.1.0


def check_out(commit: str, folder: Path) -> Path:
    """Check out a commit of this repository into a new directory, and return the directory."""
    subprocess.run(["git", "clone", "--quiet", "--no-checkout", str(ROOT), str(folder)], check=True)  # noqa: S603, S607
    subprocess.run(["git", "-C", str(folder), "checkout", "--quiet", commit], check=True)  # noqa: S603, S607
    return folder


def install(source: Path, site: Path) -> None:
    """Replace the package in ``site`` with that of a checkout, as pip does, while the daemon runs from it."""
    shutil.rmtree(site, ignore_errors=True)
    shutil.copytree(source / "discovery", site / "discovery", ignore=shutil.ignore_patterns("__pycache__"))


def previous_release(folder: Path, commit: str = RELEASE, **settings: Any) -> Node:
    """Return a node, not yet started, that runs an earlier release from ``folder / "site"``."""
    install(check_out(commit, folder / "release"), folder / "site")
    return Node("n1", folder / "old", prefix=("env", f"PYTHONPATH={folder / 'site'}"), **settings)
