"""A small CNI runtime for tests: runs the plugins of a list one after the other, as the CNI specification has it.

It needs the plugins ``bridge`` and ``host-local`` (Debian package containernetworking-plugins) and puts ours, started
from this tree, beside them.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from harness.cluster.requirements import require_tool

PLUGINS: Final = Path("/usr/lib/cni")


class PluginFailed(Exception):
    """A plugin ended with an error, which is the text."""


def plugin_folder(folder: Path) -> Path:
    """A folder with our plugin, to stand in ``CNI_PATH`` before the others."""
    require_tool(str(PLUGINS / "bridge"), "containernetworking-plugins")
    folder.mkdir(parents=True, exist_ok=True)
    program = folder / "discovery-cni"
    tree = f"export PYTHONPATH={os.environ['PYTHONPATH']}\n" if "PYTHONPATH" in os.environ else ""
    program.write_text(f"#!/bin/sh\n{tree}exec {sys.executable} -P -m discovery.cli.cni\n")
    program.chmod(0o755)
    return folder


class PluginChain:
    """A network: a bridge with addresses by host-local, and our plugin behind it.

    Args:
        prefix: stands before every plugin, to run it on a host.
        folder: for our plugin and the address book.
        version: of the specification.
        ours: keys of our plugin's configuration.
    """

    def __init__(self, prefix: Sequence[str], folder: Path, version: str, subnet: str, **ours: Any) -> None:
        self._prefix = list(prefix)
        self._path = f"{plugin_folder(folder / 'plugins')}:{PLUGINS}"
        self._common = {"cniVersion": version, "name": "pods"}
        ipam = {"type": "host-local", "ranges": [[{"subnet": subnet}]], "dataDir": str(folder / "addresses")}
        bridge = {"type": "bridge", "bridge": "pods0", "isGateway": True, "ipam": ipam}
        self.plugins: list[dict[str, Any]] = [bridge, {"type": "discovery-cni", **ours}]
        self.results: list[Any] = []

    def add(self, id: str, netns: str, args: str = "") -> Any:
        """ADD: the last result; those of all plugins stay in :attr:`results`. Raises :class:`PluginFailed`."""
        self.results = []
        for plugin in self.plugins:
            previous = {"prevResult": self.results[-1]} if self.results else {}
            self.results.append(self._run("ADD", plugin | previous, id, netns, args))
        return self.results[-1]

    def check(self, id: str, netns: str, result: Any, args: str = "") -> None:
        """CHECK. Raises :class:`PluginFailed`."""
        for plugin in self.plugins:
            self._run("CHECK", plugin | {"prevResult": result}, id, netns, args)

    def delete(self, id: str, netns: str, args: str = "") -> None:
        """DEL, the last plugin first. Raises :class:`PluginFailed`."""
        for plugin in reversed(self.plugins):
            self._run("DEL", plugin, id, netns, args)

    def _run(self, command: str, config: dict[str, Any], id: str, netns: str, args: str) -> Any:
        program = next(path for folder in self._path.split(":") if (path := Path(folder) / config["type"]).exists())
        environment = {"CNI_COMMAND": command, "CNI_CONTAINERID": id, "CNI_NETNS": netns, "CNI_IFNAME": "eth0"}
        environment |= {"CNI_PATH": self._path, "CNI_ARGS": args, "PATH": os.environ["PATH"]}
        done = subprocess.run(  # noqa: S603
            [*self._prefix, str(program)], input=json.dumps(self._common | config), env=environment,
            capture_output=True, text=True, timeout=60, check=False,
        )  # fmt: skip
        if done.returncode:
            raise PluginFailed(f"{config['type']} {command}: {done.stdout} {done.stderr}")
        return json.loads(done.stdout) if done.stdout.strip() else None
