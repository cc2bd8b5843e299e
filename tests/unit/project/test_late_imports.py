"""A daemon loads all our code while it starts.

Between ``pip install`` and ``discovery upgrade``, an old process runs beside the files of the new version. A lazy
import that it resolved then could fail, or load code that does not fit. ``tests/integration/test_replaced_code.py``
checks real processes, and this file checks the code that they do not reach.
"""

import ast
from functools import cache

import pytest

from discovery import mounts
from harness.dev.tree import module_name, product_files, syntax_of

pytestmark = pytest.mark.quick

FILES = {module_name(path): path for path in product_files()}


def mounted(*parts):
    return [module.__name__ for part in parts for module in mounts.load(part)]


# The modules that each process imports at once.
DAEMONS = {
    "supervisor": lambda: ["discovery.supervisor.main"],
    "node": lambda: ["discovery.daemon.node.main", *mounted("routes", "tasks", "names")],
    "edge": lambda: ["discovery.daemon.edge.main", *mounted("routes", "tasks", "names")],
    "DNS worker": lambda: ["discovery.dns.worker", *mounted("names")],
    "container tracker": lambda: ["discovery.containers.tracker.main"],
    "container network": lambda: ["discovery.containers.network.process.main"],
    "discovery run": lambda: ["discovery.cli.services.run"],
}
# The functions that may resolve a lazy import of our code, because they run only while their process starts.
AT_START_UP = {
    "discovery.supervisor.upgrade:is_preflight",
    "discovery.dns.worker:__init__",
    "discovery.dns.transport.encrypted:__init__",
    "discovery.integrations.dns_primary.names:start_primary",
    "discovery.integrations.dns_primary.names:zone_class",
    "discovery.integrations.dns_primary.primary:__init__",
    "discovery.cli.common.command:_report",  # a usage error
    "discovery.cli.common.options:_complete",
    "discovery.cli.common.options:_following",
    "discovery.cli.common.options:address",  # it parses an option
    *(f"{name}:load" for name in mounted("tasks")),
}


def uses(node, function=""):
    """Yield each name that is evaluated when the code runs, with its function. Annotations are not evaluated."""
    if isinstance(node, ast.Name):
        yield node.id, function
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
        function = function or node.name
    for field, value in ast.iter_fields(node):
        if field not in ("annotation", "returns") and not isinstance(node, ast.TypeAlias):
            for child in value if isinstance(value, list) else [value]:
                if isinstance(child, ast.AST):
                    yield from uses(child, function)


def imports_in(tree):
    """Return our modules that a module imports at once, and pairs of a function and a module that it loads late."""
    eager, lazy = set(), {}
    for statement in tree.body:
        if isinstance(statement, ast.ImportFrom) and statement.module in FILES:
            for alias in statement.names:
                submodule = f"{statement.module}.{alias.name}"
                module = submodule if submodule in FILES else statement.module
                if statement.is_lazy:
                    lazy[alias.asname or alias.name] = module
                else:
                    eager.add(module)
    late = {(function, lazy[name]) for name, function in uses(tree) if name in lazy} if lazy else set()
    return eager, late


@cache
def imports_of(module):
    return imports_in(syntax_of(FILES[module]))


def with_imports(modules):
    """Return modules, their packages, and all that they import at once."""
    found, waiting = set(), set(modules)
    while waiting:
        found |= waiting
        packages = {module.rpartition(".")[0] for module in waiting} - {""}
        waiting = packages.union(*(imports_of(module)[0] for module in waiting)) - found
    return found


def late_loads(modules):
    """Return the functions that load a module which the process may lack. What they load is examined too."""
    found = set()
    waiting = [with_imports(modules)]
    while waiting:
        loaded = waiting.pop()
        for module in loaded:
            for function, target in imports_of(module)[1]:
                if target not in loaded and (load := (f"{module}:{function}", target)) not in found:
                    found.add(load)
                    waiting.append(loaded | with_imports([target]))
    return {function for function, _ in found}


@pytest.mark.parametrize("daemon", DAEMONS)
def test_daemon_resolves_lazy_imports_only_while_it_starts(daemon):
    assert sorted(late_loads(DAEMONS[daemon]()) - AT_START_UP) == []


def test_lazy_import_is_late_only_where_it_is_evaluated():
    source = """
from discovery.base import limits
lazy from discovery.base import text
lazy from discovery.base.model import Instance

def show(instance: Instance) -> Instance:
    return text.printable(instance.id)
"""
    assert imports_in(ast.parse(source)) == ({"discovery.base.limits"}, {("show", "discovery.base.text")})
