"""Hosts for ``discovery init`` and ``discovery join`` that share the loopback address, and need no root."""

import json
import os
import signal
import subprocess
from pathlib import Path

from click.testing import Result

from discovery.cli.setup import runners
from discovery.cli.setup.layout import Layout
from harness.cluster.cli import run_cli
from harness.cluster.nodes import free_port
from harness.cluster.requirements import PROGRAM
from harness.waiting import eventually


class Host:
    """A pair of directories and a set of ports."""

    def __init__(self, folder: Path, id: str) -> None:
        self.folder = folder / "host"
        self.layout = Layout(self.folder / "config", self.folder / "data")
        self.http_port = free_port()
        self.flags = ["--id", id, "--address", "127.0.0.1", "--http-port", str(self.http_port)]
        self.flags += ["--dns-port", str(free_port()), "--wait", "60"]
        self.flags += ["--config-dir", str(self.layout.config_dir), "--data-dir", str(self.layout.data_dir)]
        self.raft_flags = ["--raft-port", str(free_port())]

    def run(self, *arguments: str, stdin: str = "", **variables: str) -> subprocess.CompletedProcess[str]:
        environment = {**os.environ, "DISCOVERY_PROFILE": str(self.layout.config_dir / "client.toml"), **variables}
        return subprocess.run(  # noqa: S603
            [PROGRAM, *arguments],
            env=environment,
            input=stdin,
            capture_output=True,
            text=True,
            timeout=200,
            check=False,
        )

    def run_here(self, *arguments: str, code: int | None = 0) -> Result:
        """Run a command that starts no daemon in this process."""
        return run_cli(*arguments, code=code, env={"DISCOVERY_PROFILE": str(self.layout.config_dir / "client.toml")})

    def output(self, *arguments: str) -> str:
        return self.run_here(*arguments).stdout

    def set_up_flags(self, *arguments: str) -> list[str]:
        return [*self.flags, *([] if "--edge" in arguments else self.raft_flags), *arguments]

    def set_up(
        self, command: str, *arguments: str, stdin: str = "", **variables: str
    ) -> subprocess.CompletedProcess[str]:
        return self.run(command, *self.set_up_flags(*arguments), stdin=stdin, **variables)

    def token(self, *flags: str) -> str:
        return str(json.loads(self.output("tokens", "join", "--json", *flags))["token"])

    def members(self) -> list[str]:
        return sorted(member["id"] for member in json.loads(self.output("members", "--json"))["members"])

    def kill(self) -> None:
        if pid := runners.running_pid(self.layout):
            os.kill(pid, signal.SIGKILL)
            eventually(lambda: not runners.running_pid(self.layout), what="the daemon's exit")


def succeeded(result: subprocess.CompletedProcess[str]) -> str:
    assert result.returncode == 0, result.stderr
    return result.stdout
