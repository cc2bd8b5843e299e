"""A cluster as ``discovery dev`` starts it, which ``discovery drill`` can control without a plan file."""

import shlex
import subprocess
import sys
from pathlib import Path

from discovery.cli.drill.local_injector import ProcessTable
from harness.cluster.light_drill import drill_command
from harness.cluster.nodes import Cluster


class ProcfileCluster:
    """A Procfile runner with three nodes, which are its child processes."""

    def __init__(self, folder: Path) -> None:
        self.cluster = Cluster(folder / "data")
        procfile, output = folder / "Procfile", folder / "output"
        procfile.write_text("".join(f"{node.id}: {shlex.join(node.command())}\n" for node in self.cluster))
        with output.open("wb") as out:
            command = [sys.executable, "-P", "-m", "discovery", "dev", "--procfile", str(procfile)]
            self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=out, stderr=out)  # noqa: S603

    def drill(self, *arguments: str, light: bool = False) -> subprocess.Popen[str]:
        command = [*drill_command(light=light), *arguments, *(f"--server={url}" for url in self.cluster.urls)]
        return subprocess.Popen(  # noqa: S603
            command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
        )

    def supervisors(self) -> set[int]:
        return {ProcessTable().supervisor(node.id, node.url).pid for node in self.cluster}

    def healthy(self) -> bool:
        """Return whether every node is ready, has contact with all members, and reports the same leader."""
        views = [node.request("GET", "cluster").json() for node in self.cluster]
        ready = all(node.request("GET", "/readyz").status == 200 for node in self.cluster)
        alive = all(member["alive"] for view in views for member in view["members"])
        return ready and alive and len({view["leader"] for view in views}) == 1

    def close(self) -> None:
        self.process.terminate()
        self.process.wait(40)
