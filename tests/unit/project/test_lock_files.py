"""The lock files in ``requirements/``."""

import re
import tomllib

import pytest
from packaging.requirements import Requirement
from packaging.version import Version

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


@pytest.mark.parametrize("name", ["conda-python-amd64.txt", "conda-python-arm64.txt"])
def test_bundled_python_is_pinned_with_hashes(name):
    assert re.fullmatch(r"([\w-]+=[\w.]+=\w+ sha256:[0-9a-f]{64}\n)+", (LOCKS / name).read_text())


def test_runtime_versions_are_the_tested_versions():
    assert pins("run.txt") <= pins("dev.txt")


def declared_dependencies():
    """Return the dependencies of the server and of the client: to build them, to run them, and for their extras."""
    lines = []
    for file in ("pyproject.toml", "packaging/client/pyproject.toml"):
        settings = tomllib.loads((ROOT / file).read_text())
        lines += settings["build-system"]["requires"]
        lines += settings["project"]["dependencies"]
        for extra in settings["project"]["optional-dependencies"].values():
            lines += extra
    return [Requirement(line) for line in lines]


def versions(lines):
    """Return each name with its version, given lines such as ``click==8.4``."""
    return {(name, Version(version)) for name, _, version in (line.partition("==") for line in lines)}


def test_group_oldest_and_its_lock_pin_every_lower_bound():
    bounds = set()
    for dependency in declared_dependencies():
        by_operator = {clause.operator: Version(clause.version) for clause in dependency.specifier}
        if "==" not in by_operator:
            assert ">=" in by_operator, f"{dependency.name} needs a lower bound"
            bounds.add((dependency.name, by_operator[">="]))
    group = tomllib.loads((ROOT / "pyproject.toml").read_text())["dependency-groups"]["oldest"]
    assert versions(group) == bounds, "update the group `oldest` in pyproject.toml"
    assert bounds <= versions(pins("oldest.txt")), "run `make lock`"


def test_tested_versions_are_within_the_bounds():
    tested = dict(versions(pins("dev.txt")))
    assert [str(each) for each in declared_dependencies() if tested[each.name] not in each.specifier] == []
