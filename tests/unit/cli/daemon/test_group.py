"""The command group that a supervisor runs in place of the complete one."""

from __future__ import annotations

import subprocess
import sys

import pytest
from click.testing import CliRunner

from discovery.cli import root
from discovery.cli.daemon.group import group_of


@pytest.mark.parametrize("command", ["serve", "edge"])
@pytest.mark.parametrize("argument", ["-h", "--no-such-option"])
def test_help_and_usage_errors_equal_those_of_the_complete_group(command, argument):
    ours, complete = (
        CliRunner().invoke(top, [command, argument], prog_name="discovery") for top in (group_of(command), root.group)
    )
    assert (ours.exit_code, ours.output) == (complete.exit_code, complete.output)


@pytest.mark.parametrize("command", ["serve", "edge"])
def test_supervisor_does_not_import_the_other_commands(command):
    code = "import sys; from discovery.cli import main\ntry: main()\nexcept SystemExit: print(*sys.modules)"
    arguments = [sys.executable, "-P", "-c", code, command, "--dns-workers", "0"]
    result = subprocess.run(arguments, capture_output=True, text=True, timeout=60, check=True)
    assert "--dns-workers" in result.stderr
    loaded = set(result.stdout.split())
    assert not {"discovery.cli.root", "discovery.store", "asyncio"} & loaded
    assert command == "edge" or "discovery.client" not in loaded
