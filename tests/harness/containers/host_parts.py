"""The daemon and the container process of a machine, run beside its engine in the test's PID namespace.

A machine has a PID namespace of its own, in which its engine's pids mean nothing. On a real host they are valid.
"""

import contextlib
import os
import re
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from harness.cluster.engine_hosts import TIMEOUT_S, Host
from harness.cluster.processes import alive, children
from harness.containers.namespace_projects import container_process
from harness.waiting import eventually

_CONTAINER_PROCESS: Final = "discovery overlay run --config /etc/discovery/discovery.toml"


class Parts:
    """The two processes of a host that is set up. Their output goes to ``log``, on the disk of their data."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self.log = host.machine.folder / "lib/parts.log"
        [self._daemon_command] = re.findall(r"(?m)^start +setsid (.+) </dev/null", host.output)
        first_process = container_process(host)
        os.kill(first_process, signal.SIGTERM)
        pid = host.supervisor()
        host.run(f"kill {pid}; while [ -e /proc/{pid}/exe ]; do sleep 0.05; done")
        eventually(lambda: not alive(first_process), TIMEOUT_S, "the exit of the container process")
        self.daemon = self._start(self._daemon_command)
        self.container_process = self._start(_CONTAINER_PROCESS)

    def _start(self, command: str) -> subprocess.Popen[bytes]:
        machine = self._host.machine
        enter = ["nsenter", f"--target={machine.first_process()}", "--mount", "--net", "--uts"]
        arguments = [*enter, "unshare", "--mount", "--mount-proc", "sh", "-c", f"exec {command}"]
        with self.log.open("ab") as log:
            return subprocess.Popen(arguments, env=machine.environment, stdout=log, stderr=log)  # noqa: S603

    def children(self, module: str = "") -> list[int]:
        """Return the supervisor's children, or only those that run a module."""
        return [pid for pid in children(self.daemon.pid) if module in Path(f"/proc/{pid}/cmdline").read_text()]

    @contextlib.contextmanager
    def without_daemon(self) -> Iterator[None]:
        """Stop the daemon, and start it after the block."""
        _stop(self.daemon)
        try:
            yield
        finally:
            self.daemon = self._start(self._daemon_command)

    def close(self) -> None:
        """Stop both."""
        _stop(self.container_process)
        _stop(self.daemon)


def _stop(process: subprocess.Popen[bytes]) -> None:
    process.terminate()
    process.wait(TIMEOUT_S)
