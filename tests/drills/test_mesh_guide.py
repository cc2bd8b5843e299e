"""The example of the mesh guide, as a newcomer runs it on an empty machine."""

from __future__ import annotations

from pathlib import Path

import pytest

from harness.cluster.requirements import require_client
from harness.cluster.setup_hosts import machines
from harness.guides import commands
from harness.waiting import eventually

GUIDE = (Path(__file__).parents[2] / "docs/guides/mesh.md").read_text()


@pytest.mark.long
def test_example_on_one_machine(tmp_path: Path) -> None:
    (tmp_path / "envoy").symlink_to(require_client("envoy"))
    with machines(tmp_path, ["laptop"]) as [host]:
        host.environment["PATH"] += f":{tmp_path}"
        for command, expected in (*commands(GUIDE, "Start two services"), *commands(GUIDE, "Allow the call")):
            if command.endswith("&"):
                host.start(command.removesuffix("&"), "runs.log")
            elif expected:
                eventually(lambda: host.output(command).splitlines() == expected, 60, command)  # noqa: B023
            else:
                host.output(command)
        assert "warning" not in (host.folder / "runs.log").read_text()
