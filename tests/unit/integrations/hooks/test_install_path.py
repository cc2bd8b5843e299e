"""Hook files, units and the manual name the programs where the documented installation puts them."""

import re
import tomllib
from pathlib import Path

from harness.dev.tree import ROOT, pages, relative, text_of

PROGRAM = re.compile(r"(?<![\w./~-])(?:/[\w.-]+)*/s?bin/discovery(?:-[a-z]+)?(?![\w/-])")


def installed_programs() -> set[str]:
    """Return the paths that the installation creates."""
    [prefix] = re.findall(r"^python3\.\d+ -m venv (/\S+)$", text_of(ROOT / "docs/install.md"), re.M)
    return {f"{prefix}/bin/{name}" for name in tomllib.loads(text_of(ROOT / "pyproject.toml"))["project"]["scripts"]}


def shipped_files() -> list[Path]:
    folders = [path for folder in ("deploy", "docs/examples") for path in (ROOT / folder).rglob("*")]
    files = [*pages(), *folders, *(ROOT / "discovery").rglob("*.service"), ROOT / "compose.yaml"]
    return [path for path in files if path.is_file()]


def test_every_program_path_is_one_that_the_installation_creates() -> None:
    uses = {
        (relative(path), program)
        for path in shipped_files()
        for program in PROGRAM.findall(path.read_text(errors="replace"))
        if path.name not in ("CHANGELOG.md", "upgrade.md")  # these may name a path to replace
    }
    installed = installed_programs()
    link = ("docs/install.md", "/usr/local/bin/discovery")  # for shells only; uninstalling removes it
    assert {(name, program) for name, program in uses if program not in installed} == {link}
    assert {program for name, program in uses if name == "docs/guides/hooks.md"} == installed
    assert "deploy/systemd/discovery-attend.service" in {name for name, _ in uses}
