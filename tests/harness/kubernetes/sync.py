"""Run ``discovery sync`` as a process."""

import os
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from harness.cluster.nodes import Node
from harness.cluster.requirements import PROGRAM
from harness.waiting import eventually

WAIT_S: Final = 60.0


def isolated_environment(home: Path) -> dict[str, str]:
    """Return the environment without the machine's kubeconfig, service account, etcd settings and proxies."""
    kept = {k: v for k, v in os.environ.items() if not (k.startswith(("KUBE", "ETCD")) or k.lower().endswith("_proxy"))}
    return {**kept, "HOME": str(home)}


class SyncProcess:
    """A running sync. Its stderr is appended to ``log``, and ``env`` is added to an isolated environment."""

    def __init__(
        self, log: Path, *options: str, env: Mapping[str, str] | None = None, kind: str = "kubernetes"
    ) -> None:
        self.log = log
        self._command = [str(PROGRAM), "sync", kind, *options]
        self._env = {**isolated_environment(log.parent), **(env or {})}
        self.start()

    def start(self) -> None:
        """Start the process, also after :meth:`kill`."""
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(self._command, stdin=subprocess.DEVNULL, stderr=log, env=self._env)  # noqa: S603

    def kill(self) -> None:
        """Kill the process if it is running."""
        self.process.kill()
        self.process.wait()

    def wait_for_log(self, text: str, timeout_s: float = WAIT_S) -> None:
        """Wait until the log contains ``text``."""
        try:
            eventually(lambda: text in self.log.read_text(), timeout_s, f"{text!r} in the log")
        except TimeoutError as error:
            raise TimeoutError(f"{error}\n{self.log.read_text()}") from None


def wait_for_dns(node: Node, name: str, *addresses: str, timeout_s: float = WAIT_S) -> None:
    """Wait until a name resolves to exactly these IPv4 addresses."""
    try:
        eventually(lambda: sorted(node.query(name).addresses) == sorted(addresses), timeout_s, f"{name} as {addresses}")
    except TimeoutError as error:
        raise TimeoutError(f"{error}; it resolves to {node.query(name).addresses}") from None
