"""The exported Python names keep their methods, fields and parameters.

``exported_names.txt`` was generated from commits 54fe0b1 and b3d46da. It omits ``limits.WOKEN_ANSWERS_MAX``, which was
removed between them. Lines may be added, but not changed or removed. Each line is ``module:name`` or
``module:Class.member``, followed by the parameters of a function or constructor, or the fields of a Struct.
"""

from __future__ import annotations

import importlib
import inspect
import re
from pathlib import Path

LINES = Path(__file__).with_name("exported_names.txt").read_text().splitlines()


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


def test_removed_name_or_renamed_parameter_is_detected() -> None:
    assert not is_compatible("discovery.store:Store.missing")
    assert not is_compatible("discovery.store:Missing.apply")
    assert not is_compatible("discovery.store:Store.apply(data, meta)")
    assert not is_compatible("discovery.store:Store.apply(command)")
