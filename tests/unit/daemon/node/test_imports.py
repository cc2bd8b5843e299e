"""Long-running processes import their modules at start-up.

Between ``pip install`` and ``discovery upgrade``, an old process runs with the files of the new version. A late import
could then fail or load incompatible code.
"""

import ast
from pathlib import Path

import pytest

from harness.dev.tree import statements, syntax_of

PACKAGE = Path(__file__).parents[4] / "discovery"
AT_START_UP = {
    "discovery.integrations.envoy.xds.server",
    "discovery.integrations.envoy.edge",
}  # imported by the constructors
AT_START_UP |= {"discovery.containers.lock", "discovery.containers.model.overlay_files"}  # by an upgraded supervisor
# Only applications load these, when they set up a library that may not be installed otherwise.
OPTIONAL = {"discovery.client.adapters.for_httpx", "discovery.client.adapters.for_requests"}


@pytest.mark.parametrize("name", ["node", "edge", "frontend", "supervisor", "config", "security", "system", "client"])
def test_no_function_imports_a_discovery_module(name: str) -> None:
    late_imports = {
        f"{node.module}.{alias.name}" if isinstance(node, ast.ImportFrom) else alias.name
        for path in (PACKAGE / name).glob("*.py")
        for function in statements(syntax_of(path))
        if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef)
        for node in statements(function)
        if isinstance(node, ast.Import | ast.ImportFrom)
        for alias in node.names
    }
    assert {module for module in late_imports if module.startswith("discovery")} <= AT_START_UP | OPTIONAL
