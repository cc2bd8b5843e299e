"""The exported Python names keep their methods, fields and parameters.

``exported_names.txt`` lists the names of every release. Each line is ``module:name`` or ``module:Class.member``,
followed by the parameters of a function or constructor, or the fields of a Struct. The list is checked against the
releases in the git history, so deleting a line does not make a removal pass.
"""

from __future__ import annotations

import ast
import importlib
import inspect
import re
import subprocess
from pathlib import Path

import pytest

from harness.dev.tree import ROOT

LINES = Path(__file__).with_name("exported_names.txt").read_text().splitlines()
RELEASES = {"0.1.0": "54fe0b1", "0.7.0": "bfb8c978"}
MODULES = ("model", "command", "errors", "limits", "client", "api", "raft", "store", "registry")


def released_source(commit: str, module: str) -> str:
    """Return the source of a module at a commit, or an empty string."""
    for path in (f"discovery/{module}.py", f"discovery/{module}/__init__.py", f"{module}/__init__.py"):
        shown = subprocess.run(["git", "show", f"{commit}:{path}"], cwd=ROOT, capture_output=True, check=False)
        if shown.returncode == 0:
            return shown.stdout.decode()
    return ""


def exported_names(source: str) -> set[str]:
    """Return a module's ``__all__``, or else the public names that it defines."""
    names = set()
    for node in ast.parse(source).body:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            names.add(node.name)
        elif isinstance(node, ast.Assign | ast.AnnAssign):
            name = ast.unparse(node.targets[0] if isinstance(node, ast.Assign) else node.target)
            if name == "__all__":
                return set(ast.literal_eval(node.value))
            names.add(name)
    return {name for name in names if name[0].isalpha()}


def assigns_attribute(cls: type, name: str) -> bool:
    return re.search(rf"\bself\.{name}\b[^=\n]* = ", inspect.getsource(cls)) is not None


def is_compatible(line: str) -> bool:
    """Return whether the name exists, and its parameters start with the frozen ones and need no others."""
    path, has_parameters, parameters = line.removesuffix(")").partition("(")
    module, _, name = path.partition(":")
    parent = target = importlib.import_module(module)
    for part in name.split("."):
        parent, target = target, getattr(target, part, KeyError)
    if target is KeyError:
        return inspect.isclass(parent) and parent is not KeyError and assigns_attribute(parent, name.split(".")[-1])
    if not has_parameters:
        return True
    frozen = parameters.replace(",", " ").split()
    current = [parameter for parameter in inspect.signature(target).parameters.values() if parameter.name != "self"]
    return [parameter.name for parameter in current[: len(frozen)]] == frozen and all(
        parameter.default is not parameter.empty for parameter in current[len(frozen) :]
    )


def test_exported_names_and_parameters_still_exist() -> None:
    assert len(LINES) > 400
    assert [line for line in LINES if not is_compatible(line)] == []


@pytest.mark.parametrize("commit", RELEASES.values(), ids=RELEASES)
def test_list_has_every_name_that_a_release_exported(commit: str) -> None:
    if not released_source(commit, "limits"):
        pytest.skip("needs the git history")
    names = {
        f"discovery.{module}:{name}" for module in MODULES for name in exported_names(released_source(commit, module))
    }
    assert names - {line.partition("(")[0] for line in LINES} == set()


def test_removed_name_or_renamed_parameter_is_detected() -> None:
    assert not is_compatible("discovery.store:Store.missing")
    assert not is_compatible("discovery.store:Missing.apply")
    assert not is_compatible("discovery.store:Store.apply(data, meta)")
    assert not is_compatible("discovery.store:Store.apply(command)")
