"""The files of this checkout, for tests that inspect the project itself."""

import ast
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).parents[3]


@cache
def product_files() -> list[Path]:
    """Return every module of the wheel, by its real path."""
    paths = (path for top in ("discovery", "dns", "api") for path in (ROOT / top).rglob("*.py"))
    return sorted({path.resolve() for path in paths})


@cache
def harness_files() -> list[Path]:
    """Return every module of the test harness."""
    return sorted((ROOT / "tests/harness").rglob("*.py"))


@cache
def suite_files() -> list[Path]:
    """Return every Python file below ``tests/`` that is not part of the harness."""
    return sorted(set((ROOT / "tests").rglob("*.py")) - set(harness_files()))


@cache
def pages() -> list[Path]:
    """Return every page of the manual."""
    return sorted([*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md")])


@cache
def text_of(path: Path) -> str:
    """Return the content of a file."""
    return path.read_text(encoding="utf-8")


def syntax_of(path: Path) -> ast.Module:
    """Return the syntax tree of a module. It is not cached: millions of nodes would slow every garbage collection."""
    return ast.parse(text_of(path), str(path))


def statements(node: ast.AST) -> Iterator[ast.AST]:
    """Yield the statements inside ``node`` at any depth. This is far quicker than ``ast.walk``."""
    for field in ("body", "orelse", "handlers", "finalbody", "cases"):
        for child in getattr(node, field, ()):
            yield child
            yield from statements(child)


def relative(path: Path) -> str:
    """Return the path relative to the checkout."""
    return str(path.relative_to(ROOT))


def module_name(path: Path) -> str:
    """Return the import name of a product or harness file, such as ``discovery.dns.worker`` for ``dns/worker.py``."""
    name = relative(path).removesuffix(".py").removesuffix("/__init__").replace("/", ".")
    return name.removeprefix("tests.") if name.startswith(("discovery", "tests.")) else f"discovery.{name}"
