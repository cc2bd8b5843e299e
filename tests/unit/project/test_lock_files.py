"""The lock files in ``requirements/``."""

from __future__ import annotations

import re

import pytest

from harness.dev.tree import ROOT

LOCKS = ROOT / "requirements"


def pins(name):
    return set(re.findall(r"^[\w-]+==\S+", (LOCKS / name).read_text(), re.M))


@pytest.mark.parametrize("name", sorted(path.name for path in LOCKS.glob("*.txt") if "conda" not in path.stem))
def test_lock_has_only_versions_and_hashes(name):
    lines = (LOCKS / name).read_text().splitlines()
    allowed = re.compile(r"[a-z0-9-]+==[^ ]+( ; [^\\]+)? \\|    --hash=sha256:[0-9a-f]{64}( \\)?")
    assert lines
    assert [line for line in lines if not allowed.fullmatch(line) or "//" in line or "@" in line] == []


def test_conda_packages_are_pinned():
    for name in ("conda.txt", "conda-slow.txt", "conda-helm.txt"):
        assert re.fullmatch(r"([a-z0-9-]+=[0-9.]+\n)+", (LOCKS / name).read_text())


@pytest.mark.parametrize("name", ["conda-python-amd64.txt", "conda-python-arm64.txt", "conda-python-previous.txt"])
def test_bundled_python_is_pinned_with_hashes(name):
    assert re.fullmatch(r"([\w-]+=[\w.]+=\w+ sha256:[0-9a-f]{64}\n)+", (LOCKS / name).read_text())


def test_runtime_versions_are_the_tested_versions():
    assert pins("run.txt") <= pins("dev.txt")


def test_oldest_lock_matches_lower_bound_of_aiohttp():
    [bound] = re.findall(r'"aiohttp>=([\d.]+)', (ROOT / "pyproject.toml").read_text())
    assert pins("oldest.txt") == {f"aiohttp=={bound}"}
