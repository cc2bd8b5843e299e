"""The top-level command group imports only the command that runs."""

import os
import subprocess
import sys

import pytest

from discovery.cli import root
from discovery.cli.common.mounted import MountedCommand

LOCATIONS = {name: root.entry(name)[0] for name in root.group.commands}
SUMMARIES = {name: root.entry(name)[1] for name in root.group.commands}


def run(*arguments, **environment):
    """Run the command line in a new process, and return its standard error and the modules that it imported."""
    code = "import sys; from discovery.cli import main\ntry: main()\nexcept SystemExit: print(*sys.modules)"
    command = [sys.executable, "-P", "-c", code, *arguments]
    result = subprocess.run(
        command, capture_output=True, text=True, timeout=60, check=True, env=os.environ | environment
    )
    return result.stderr, set(result.stdout.split())


def module_of(name):
    return "discovery." + LOCATIONS[name].partition(":")[0]


def test_each_command_is_listed_under_its_own_name():
    assert [command.name for command in root.group.commands.values()] == list(LOCATIONS)


@pytest.mark.parametrize("name", SUMMARIES)
def test_listed_summary_is_that_of_the_command(name):
    assert SUMMARIES[name] == root.group.commands[name].get_short_help_str(sys.maxsize)


def test_help_imports_no_command():
    _, loaded = run("--help")

    assert "discovery.cli.root" in loaded
    assert not loaded & set(map(module_of, LOCATIONS))


def test_completion_of_a_name_imports_no_command():
    _, words = run(_DISCOVERY_COMPLETE="bash_complete", COMP_WORDS="discovery s", COMP_CWORD="1")

    assert "plain,serve" in words
    assert not words & set(map(module_of, LOCATIONS))


def test_instances_does_not_import_slow_modules_that_it_seldom_needs():
    _, loaded = run("instances", "--help")

    assert module_of("instances") in loaded
    assert not loaded & {"discovery.cli.explain.collect", "ctypes", "logging", "tempfile", "typing_extensions"}


@pytest.mark.parametrize("name", ["status", "instances", "serve", "init"])
def test_core_command_loads_no_integration(name):
    _, loaded = run(name, "--help")

    assert module_of(name) in loaded
    assert "discovery.integrations" not in loaded


def test_mounted_command_is_listed_under_its_heading(monkeypatch):
    mounted = [
        MountedCommand("first", "", "", heading="Daemon", before="serve"),
        MountedCommand("last", "", "", heading="Daemon", before="removed"),
    ]
    monkeypatch.setattr(root, "_mounted", lambda: {command.name: command for command in mounted})

    assert root.group.command_sections()["Daemon"] == ["first", "serve", "edge", "health", "last"]


def test_command_runs_with_garbage_collection():
    """``discovery run`` and the syncs would otherwise grow for as long as they run."""
    code = "import gc; from discovery.cli import main\ntry: main()\nfinally: print(gc.isenabled())"

    output = subprocess.check_output([sys.executable, "-P", "-c", code, "version"], text=True, timeout=60)

    assert output.split()[-1] == "True"


IMPORT_EACH_FIRST = """
import importlib, sys
for module in sys.argv[1:]:
    importlib.import_module(module)
    for name in [name for name in sys.modules if name.partition(".")[0] == "discovery"]:
        del sys.modules[name]
"""


def test_every_command_module_can_be_imported_first():
    """An import cycle can stay hidden as long as another command is imported before."""
    modules = sorted(set(map(module_of, LOCATIONS)))
    result = subprocess.run([sys.executable, "-P", "-c", IMPORT_EACH_FIRST, *modules], capture_output=True, check=False)
    assert (result.returncode, result.stderr) == (0, b"")


@pytest.mark.parametrize("name", ["serve", "edge", "health", "heartbeat"])
def test_command_does_not_import_the_other_commands(name):
    """A supervisor keeps its modules in memory, and health checks and heartbeats start every few seconds."""
    error, loaded = run(name, "--no-such-option")
    assert "--no-such-option" in error
    needed = ["edge", "serve"] if name == "edge" else [name]  # an edge shares the options of a node
    assert loaded & set(map(module_of, LOCATIONS)) == set(map(module_of, needed))
    assert not {"discovery.cluster.store", "asyncio"} & loaded
    assert name != "serve" or "discovery.client" not in loaded
