"""Rules for the code that ruff, mypy and import-linter cannot check."""

import ast
import os
import re
from pathlib import Path

import pytest

from discovery import mounts
from discovery.cli import root
from harness.dev.tree import (
    ROOT,
    harness_files,
    module_name,
    pages,
    product_files,
    relative,
    statements,
    suite_files,
    syntax_of,
    text_of,
)

pytestmark = pytest.mark.quick

FUNCTION_LINES_MAX = 70

# The pattern, where it is banned, and what to write instead.
BANS = [
    (r"^\s*(?:import|from)\s+(?:pickle|marshal|shelve|dill|cloudpickle)\b", "code", "msgspec, which runs no code"),
    (r"\b(?:TODO|FIXME|XXX|HACK)\b", "code tests docs", "the missing code, or an issue"),
    (r"\btime\.sleep\((?:0\.[3-9]|[1-9])", "tests", "a wait for a condition (harness.waiting)"),
    (r"\basyncio\.get_event_loop\(", "code tests", "asyncio.get_running_loop()"),
    (r"\bdatetime\.(?:utcnow|now)\(\)", "code tests", "datetime.now(UTC)"),
    (r"\blogging\.(?:debug|info|warning|error|exception)\(", "code", "a call to the module's logger"),
    (r"^\s*print\(", "daemon", "a log message; stdout is reserved for the ready line"),
    (r"\b(?:eval|exec)\(", "code tests", "a parser"),
    (
        r"\bos\.fork\(|(?:import|from) multiprocessing\b",
        "code",
        "subprocess with `-m`; forking a process with threads can hang",
    ),
    (r"\bshell=True\b|\bos\.system\(", "code tests", "a list of arguments"),
    (r"\{error or ", "code", "`str(error) or`; an exception is always true"),
    (r"\bexcept:\s*$", "code tests", "the expected exception types"),
    (r"\bassert_called|\bMagicMock\b", "tests", "a small fake"),
    (r"^\s*(?:import|from)\s+(?:dns|api)\b", "code", "discovery.dns or discovery.api"),
    (r"\bip_address\([^)]*\)\.is_(?:private|global)\b", "code", "explicit networks; these vary by Python version"),
]
# The pattern of a mechanism, and the one module of the product that may contain it.
MECHANISMS = [
    (
        r"2(?:\.0)? ?\*\* ?(?:min\(|\(?self\.|\(?(?:fail|attempt|tries))|_s = min\(.*(?:2 \* [\w.]+_s\b|_s \* 2\b)",
        "base/retry/backoff.py",
    ),
    (r"os\.(?:replace|rename)\(|(?:temporary|partial)[\w.]*\.(?:replace|rename)\(", "base/system/atomic_file.py"),
    (r'f"\[\{[\w.]+\}\]:\{', "base/syntax/inputs.py"),
    (r"httpx2\.Client\(", "integrations/syncs/source_http.py"),
]


def code_files():
    return [*product_files(), *harness_files()]


def daemon_files():
    """Return the product's modules, except the command line and the module that prints the ready line."""
    printing = ("discovery/cli/", "discovery/supervisor/main.py")
    return [path for path in product_files() if not relative(path).startswith(printing)]


def other_tests():
    return [path for path in suite_files() if path != Path(__file__)]


@pytest.mark.parametrize(("pattern", "where", "instead"), BANS, ids=[ban[0][:40] for ban in BANS])
def test_banned_pattern_is_absent(pattern, where, instead):
    places = {"code": code_files, "daemon": daemon_files, "tests": other_tests, "docs": pages}
    # A pattern that starts with a literal is many times faster, so this one selects the files first.
    unanchored = re.compile(pattern.replace(r"\b", "").replace(r"^\s*", ""), re.M)
    matches = [
        f"{relative(path)}: {match[0].strip()}"
        for place in where.split()
        for path in places[place]()
        if unanchored.search(text_of(path))
        for match in re.finditer(pattern, text_of(path), re.M)
    ]
    assert not matches, f"write {instead} instead:\n" + "\n".join(matches)


@pytest.mark.parametrize(("pattern", "home"), MECHANISMS, ids=[home for _, home in MECHANISMS])
def test_mechanism_has_one_copy(pattern, home):
    copies = [relative(path) for path in product_files() if re.search(pattern, text_of(path))]
    assert copies == [f"discovery/{home}"], f"use discovery/{home} instead"


@pytest.mark.parametrize("name", ["dns", "api"])
def test_package_is_symlink_to_top_level_directory(name):
    link = ROOT / "discovery" / name
    assert link.is_symlink(), f"{link} is not a symbolic link; check out with core.symlinks=true, not from a zip file"
    assert link.readlink() == Path("..") / name


def test_functions_are_short():
    functions = [
        (f"{relative(path)}: {node.name}", node.end_lineno - node.lineno + 1)
        for path in code_files()
        for node in statements(syntax_of(path))
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    ]
    assert [(name, lines) for name, lines in functions if lines > FUNCTION_LINES_MAX] == []


def referenced_modules(path):
    """Return the dotted names that a file imports or mentions, for example as an argument of ``-m``."""
    text = text_of(path)
    names = set(re.findall(r"\b(?:discovery|harness)(?:\.\w+)+", text))
    for package, members in re.findall(r"from ([\w.]+) import (\([^)]*\)|.*)", text):
        names |= {f"{package}.{member}" for member in re.findall(r"\w+", members)}
    return names


def test_every_module_is_used():
    places = (place for place, _ in map(root.entry, root.group.commands))
    used = {f"discovery.{place.partition(':')[0]}" for place in places}
    used |= {f"discovery.integrations.{name}.{part}" for name, parts in mounts.INTEGRATIONS.items() for part in parts}
    for path in [*code_files(), *suite_files(), ROOT / "Makefile"]:
        used |= referenced_modules(path) - {module_name(path)}
    modules = {module_name(path) for path in code_files() if path.name not in ("__init__.py", "__main__.py")}
    assert modules - used == set()


@pytest.mark.parametrize(
    "script", [".ci/run", "tests/install-layers", "tests/install-packages", "tests/install-programs"]
)
def test_script_is_executable(script):
    assert os.access(ROOT / script, os.X_OK)
