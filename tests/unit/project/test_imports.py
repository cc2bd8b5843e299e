"""What each long-running process imports. Imports are most of its memory and of its start-up time.

The counted modules are ours and those that ours import by name. They depend neither on the version of Python nor on
those of the libraries. After an intended rise, run this file as a script to record them again.
"""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import pytest

from discovery.supervisor import STARTUP_VARIABLE

RECORD = Path(__file__).parents[2] / "data/imports.json"
TOLERANCE = 0.03  # of the recorded count, and at least two modules

PROBE = """
import builtins, json, runpy, sys
named, original = set(), builtins.__import__

def recording(name, globals=None, *rest, **options):
    if ((globals or {}).get("__package__") or "").partition(".")[0] == "discovery":
        named.add(name.partition(".")[0])
    return original(name, globals, *rest, **options)

builtins.__import__ = recording
del sys.argv[0]
try:
    runpy.run_module(sys.argv[0], run_name="__main__")
except (SystemExit, OSError):
    print(json.dumps([sorted(named), [name for name, module in sys.modules.items() if module]]))
"""


class Process(NamedTuple):
    """A command line that exits after its imports, and the packages that it must not load, even indirectly."""

    arguments: str
    forbidden: str
    environment: tuple[tuple[str, str], ...] = ()


SERVER = (
    "pysyncobj prometheus_client discovery.api.http discovery.api.request "
    "discovery.cluster.raft discovery.cluster.registry discovery.cluster.store"
)
EVENT_LOOP = "aiohttp asyncio uvloop"
PROCESSES = {
    "supervisor": Process(
        "discovery",
        f"{SERVER} {EVENT_LOOP} click dnslib hashlib ssl discovery.base.config.validation discovery.daemon",
        ((STARTUP_VARIABLE, "999"),),  # a closed descriptor
    ),
    "node": Process("discovery.node --help", "click cryptography h2"),
    "edge": Process(
        "discovery.edge --help",
        "click cryptography dnslib h2 pysyncobj discovery.base.config.validation discovery.cluster.raft.driver "
        "discovery.cluster.registry.service",
    ),
    "DNS worker": Process(
        "discovery.dns.worker --help",
        f"{SERVER} {EVENT_LOOP} click dnslib ssl discovery.dns.forward "
        "discovery.integrations.dns_primary.primary discovery.integrations.dns_primary.handler "
        "discovery.integrations.dns_primary.journal discovery.cluster.feed.server",
    ),
    "container tracker": Process("discovery.containers --help", "click cryptography pysyncobj discovery.api"),
    "discovery run": Process("discovery run --help", f"{SERVER} cryptography"),
}


def imports_of(process, **environment):
    """Return the counted modules of a process, and all that it has loaded."""
    command = [sys.executable, "-P", "-c", PROBE, *process.arguments.split()]
    environment = os.environ | dict(process.environment) | environment
    result = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=120, check=False)
    assert result.returncode == 0, result.stderr
    named, loaded = json.loads(result.stdout.splitlines()[-1])
    return {*named, *(name for name in loaded if name.startswith("discovery."))}, set(loaded)


def rise(counted, recorded):
    """Describe a clear rise: several more modules, or one more library. Return an empty string if there is none."""
    new = sorted(counted - recorded)
    has_library = any(name.partition(".")[0] not in {"discovery", *sys.stdlib_module_names} for name in new)
    if not has_library and len(counted) <= len(recorded) + max(2, TOLERANCE * len(recorded)):
        return ""
    return f"imports {len(counted)} modules instead of {len(recorded)}; new are {', '.join(new)}"


@pytest.mark.quick
@pytest.mark.parametrize("name", PROCESSES)
def test_process_imports_no_more_than_recorded(name):
    counted, loaded = imports_of(PROCESSES[name])
    problem = rise(counted, set(json.loads(RECORD.read_text())[name]))
    assert not problem, f"{name} {problem}. If it needs them, run `python tests/unit/project/test_imports.py`"
    assert sorted(loaded & set(PROCESSES[name].forbidden.split())) == []


@pytest.mark.parametrize("planted", ["discovery.base.config.validation", "yaml"])
def test_planted_import_is_named(planted, tmp_path):
    (tmp_path / "discovery").mkdir()
    root = sys.modules["discovery"]
    source = f"{Path(root.__file__).read_text()}\n__path__ = {root.__path__!r}\nimport {planted}\n"
    (tmp_path / "discovery/__init__.py").write_text(source)
    before, _ = imports_of(PROCESSES["supervisor"])
    after, _ = imports_of(PROCESSES["supervisor"], PYTHONPATH=str(tmp_path))
    assert planted in rise(after, before)


if __name__ == "__main__":
    modules = {name: sorted(imports_of(process)[0]) for name, process in PROCESSES.items()}
    RECORD.write_text(json.dumps(modules, indent=1) + "\n")
