"""This tree still has the interfaces of the last release, as ``tests/data/interfaces/`` lists them."""

import pkgutil
import re
from functools import cache

import pytest

from harness.cluster.releases import RELEASES
from harness.dev import interfaces
from harness.dev.tree import ROOT, text_of

pytestmark = pytest.mark.quick

SOURCES = {
    ("route",): interfaces.routes,
    ("request", "response"): interfaces.bodies,
    ("command",): interfaces.commands,
    ("option",): interfaces.configuration,
    ("label",): interfaces.labels,
    ("metric",): interfaces.metrics,
}
LAST = list(RELEASES)[-1]
REMOVED = {"request PUT /api/v1/agents/{}: network.container_services.has_volume"}
"""What this version has removed since then. The changelog gives the upgrade step for each."""
members = cache(interfaces.members)


def frozen(kinds):
    entries = {name: parts for name, parts in interfaces.frozen(LAST).items() if name.split()[0] in kinds}
    assert entries
    return entries


@pytest.mark.parametrize("kinds", SOURCES, ids="-".join)
def test_released_interfaces_still_exist(kinds):
    current = {name: set(parts) for name, parts in SOURCES[kinds]()}
    missing = []
    for name, parts in frozen(kinds).items():
        if name in REMOVED:
            assert name not in current
        elif name not in current:
            missing.append(name)
        elif lost := set(parts) - current[name]:
            missing.append(f"{name}: {' '.join(sorted(lost))}")
    assert set(missing) - REMOVED == set()


def split(words):
    """Return the names of the positional parameters, of all parameters, and of the required ones."""
    names = [word.removesuffix("=") for word in words[1:-1]]
    positional = names[: names.index("*")] if "*" in names else [name for name in names if name != "**"]
    return positional, set(names) - {"*"}, {word for word in words if word.isidentifier()}


def accepts_released_calls(name, released):
    """Return whether a Python name exists, and takes all arguments that it took with the released parameters."""
    module, _, path = name.removeprefix("python ").partition(":")
    top, _, member = path.partition(".")
    try:
        value = pkgutil.resolve_name(f"{module}:{top}")
        value = members(value)[member] if member else value
    except AttributeError, KeyError:
        return False
    if not released:
        return True
    current = interfaces.parameters(value)
    (old_positional, old_names, old_required), (positional, names, required) = split(released), split(current)
    is_prefix = positional[: len(old_positional)] == old_positional
    return bool(current) and is_prefix and old_names <= names and required <= old_required


def test_released_python_names_accept_the_same_calls():
    entries = frozen(["python"])
    assert {name: " ".join(words) for name, words in entries.items() if not accepts_released_calls(name, words)} == {}


@pytest.mark.parametrize(
    ("name", "released"),
    [
        ("Missing", ""),
        ("Store.missing", ""),
        ("Store.revision", "( self )"),
        ("Store.apply", "( self data meta )"),
        ("Store.apply", "( self meta command )"),
        ("Store.apply", "( self command )"),
        ("Store.apply", "( self command meta= )"),
        ("Store.apply", "( self command meta * fast= )"),
    ],
)
def test_incompatible_python_name_is_detected(name, released):
    assert accepts_released_calls("python discovery.cluster.store:Store.apply", ["(", "self", "command", "meta", ")"])
    assert not accepts_released_calls(f"python discovery.cluster.store:{name}", released.split())


@pytest.mark.parametrize("route", ["GET /api/v1/audit", "GET /v1/agent/self", "POST /v1/acl/login", "GET /eureka/apps"])
def test_next_release_freezes_the_routes_of_every_api(route):
    assert f"route {route}" in dict(interfaces.routes())


def test_contributing_page_lists_the_commit_of_each_release():
    rows = re.findall(r"^\| ([\d.]+) \| `(\w+)` \|", text_of(ROOT / "CONTRIBUTING.md"), re.M)
    assert dict(rows) == RELEASES


@pytest.mark.system
def test_list_is_that_of_the_real_release():
    """Deleting a line must not make a removal pass."""
    assert (interfaces.FOLDER / f"{LAST}.txt").read_text() == interfaces.record(LAST)
