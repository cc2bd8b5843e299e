"""The product uses no private name of aiohttp, so that it can allow a range of versions (decision 001)."""

import ast
import inspect
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web

from harness.dev.tree import product_files, relative, syntax_of, text_of

PUBLIC_MODULES = {"aiohttp", "aiohttp.abc", "aiohttp.hdrs", "aiohttp.http_exceptions", "aiohttp.web"}


def is_private(name: str) -> bool:
    return name.startswith("_") and not name.endswith("__")


def private_names(source: str) -> set[str]:
    """Return the private attributes and methods that occur in ``source``."""
    return set(filter(is_private, re.findall(r"(?:(?<=[\w)\]])\.|\bdef )(_\w*)", source)))


@cache
def aiohttp_private_names() -> set[str]:
    return set().union(*(private_names(path.read_text()) for path in Path(aiohttp.__file__).parent.glob("*.py"))) - {
        "_replace"  # the documented method of named tuples, which aiohttp calls too
    }


def inherited_private_names(class_: ast.ClassDef) -> set[str]:
    """Return the private names of the aiohttp classes that ``class_`` derives from."""
    names: set[str] = set()
    for base in class_.bases:
        name = ast.unparse(base).rpartition(".")[2]
        parent = getattr(web, name, None) or getattr(aiohttp, name, None)
        for ancestor in getattr(parent, "__mro__", ()):
            if ancestor.__module__.startswith("aiohttp"):
                names |= private_names(inspect.getsource(ancestor)) | set(filter(is_private, vars(ancestor)))
    return names


def violations(tree: ast.Module) -> Iterator[str]:
    """Yield private imports from aiohttp, and its private names used on other objects or in subclasses."""
    for node in ast.walk(tree):
        match node:
            case ast.Import():
                modules = [alias.name for alias in node.names if alias.name.startswith("aiohttp")]
                yield from set(modules) - PUBLIC_MODULES
            case ast.ImportFrom(module=str(module)) if module.startswith("aiohttp"):
                yield from {module} - PUBLIC_MODULES
                yield from (alias.name for alias in node.names if is_private(alias.name))
            case ast.Attribute() if is_private(node.attr) and ast.unparse(node.value) not in ("self", "cls"):
                if node.attr in aiohttp_private_names() or ast.unparse(node).startswith(("aiohttp.", "web.")):
                    yield node.attr
            case ast.ClassDef() if inherited := inherited_private_names(node):
                yield from private_names(ast.unparse(node)) & inherited


@pytest.mark.quick
def test_product_uses_no_private_name_of_aiohttp() -> None:
    """Checks all of ``api/``, where aiohttp's objects are passed around, and every other module that imports it."""
    paths = {relative(path): path for path in product_files()}
    importers = {name for name, path in paths.items() if re.search(r"(import|from) aiohttp", text_of(path))}
    checked = {name: syntax_of(path) for name, path in paths.items() if name.startswith("api/") or name in importers}
    assert "api/http/server.py" in checked
    found = [f"{name}: {violation}" for name in sorted(checked) for violation in violations(checked[name])]
    # The one exception of decision 1: no public name frees the errors of invalid packets.
    assert found == ["api/http/server.py: aiohttp.http", "api/http/server.py: _messages"]


@pytest.mark.parametrize(
    "source",
    [
        "import aiohttp.web_protocol",
        "from aiohttp.http_parser import HttpRequestParser",
        "from aiohttp.web import _run_app",
        "request._message",
        "class A(web.RequestHandler):\n def f(self): return self._messages",
        "class A(web.RequestHandler):\n async def _handle_request(self): ...",
        "class A(web.StreamResponse):\n def f(self): self._keep_alive = True",
    ],
)
def test_private_use_is_detected(source: str) -> None:
    assert list(violations(ast.parse(source)))
