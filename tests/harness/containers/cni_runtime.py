"""A minimal CNI runtime for tests that runs a plugin list in order, as the CNI specification describes.

It needs the ``bridge`` and ``host-local`` plugins (Debian package containernetworking-plugins), and runs
``discovery-cni`` from this source tree.
"""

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
    """A plugin failed. The message contains its output."""


def plugin_folder(folder: Path) -> Path:
    """Create a directory with a ``discovery-cni`` wrapper script, to put first in ``CNI_PATH``.

    The script appends the plugin's stderr to the file ``stderr`` in that directory.
    """
    require_tool(str(PLUGINS / "bridge"), "containernetworking-plugins")
    folder.mkdir(parents=True, exist_ok=True)
    program = folder / "discovery-cni"
    names = ("PYTHONPATH", "DISCOVERY_PROFILE")
    exports = "".join(f"export {name}={os.environ[name]}\n" for name in names if name in os.environ)
    program.write_text(
        f"#!/bin/sh\n{exports}exec {sys.executable} -P -m discovery.integrations.hooks.cni 2>>{folder}/stderr\n"
    )
    program.chmod(0o755)
    return folder


class PluginChain:
    """A CNI network: the bridge plugin with host-local addresses, followed by ``discovery-cni``.

    Args:
        prefix: a wrapper command that runs each plugin on a test host.
        folder: the directory for the wrapper script and the address allocations.
        version: the CNI specification version.
        settings: the configuration of ``discovery-cni``.

    Debian's bridge plugin predates version 1.1.0. It runs with 1.0.0 instead, and receives neither STATUS nor GC.
    """

    def __init__(self, prefix: Sequence[str], folder: Path, version: str, subnet: str, **settings: Any) -> None:
        self._prefix = list(prefix)
        self._path = f"{plugin_folder(folder / 'plugins')}:{PLUGINS}"
        self._common = {"cniVersion": version, "name": "pods"}
        ipam = {"type": "host-local", "ranges": [[{"subnet": subnet}]], "dataDir": str(folder / "addresses")}
        bridge = {"type": "bridge", "bridge": "pods0", "isGateway": True, "ipam": ipam}
        bridge["cniVersion"] = min(version, "1.0.0")
        self.plugins: list[dict[str, Any]] = [bridge, {"type": "discovery-cni", **settings}]
        self.results: list[Any] = []

    def add(self, id: str, netns: str, args: str = "") -> Any:
        """Run ADD and return the last result. :attr:`results` has all of them. Raises :class:`PluginFailed`."""
        self.results = []
        for plugin in self.plugins:
            previous = {"prevResult": self.results[-1]} if self.results else {}
            self.results.append(self._run("ADD", plugin | previous, id, netns, args))
        return self.results[-1]

    def check(self, id: str, netns: str, result: Any, args: str = "") -> None:
        """Run CHECK. Raises :class:`PluginFailed`."""
        for plugin in self.plugins:
            previous = result | {"cniVersion": (self._common | plugin)["cniVersion"]}
            self._run("CHECK", plugin | {"prevResult": previous}, id, netns, args)

    def delete(self, id: str, netns: str, args: str = "") -> None:
        """Run DEL in reverse plugin order. Raises :class:`PluginFailed`."""
        for plugin in reversed(self.plugins):
            self._run("DEL", plugin, id, netns, args)

    def status(self) -> None:
        """Run STATUS. Raises :class:`PluginFailed`."""
        self._run("STATUS", self.plugins[-1], "", "", "")

    def collect_garbage(self, *valid_ids: str) -> None:
        """Run GC. Raises :class:`PluginFailed`."""
        valid = [{"containerID": id, "ifname": "eth0"} for id in valid_ids]
        self._run("GC", self.plugins[-1] | {"cni.dev/valid-attachments": valid}, "", "", "")

    def _run(self, command: str, config: dict[str, Any], id: str, netns: str, args: str) -> Any:
        program = next(path for folder in self._path.split(":") if (path := Path(folder) / config["type"]).exists())
        environment = {"CNI_COMMAND": command, "CNI_PATH": self._path, "PATH": os.environ["PATH"]}
        if id:
            environment |= {"CNI_CONTAINERID": id, "CNI_NETNS": netns, "CNI_IFNAME": "eth0", "CNI_ARGS": args}
        process = subprocess.run(  # noqa: S603
            [*self._prefix, str(program)], input=json.dumps(self._common | config), env=environment,
            capture_output=True, text=True, timeout=60, check=False,
        )  # fmt: skip
        if process.returncode:
            raise PluginFailed(f"{config['type']} {command}: {process.stdout} {process.stderr}")
        return json.loads(process.stdout) if process.stdout.strip() else None
