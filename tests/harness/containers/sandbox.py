"""A sandbox for a container engine, with private mounts and network and a complete cleanup.

A :class:`Sandbox` is a mount namespace inside a new or existing network namespace (:mod:`harness.cluster.hosts`). Its
``/run`` is empty, which hides the sockets, locks and address allocations of the machine's own engines. Processes stay
in the test's PID namespace, so the pids that an engine reports are valid in the test.

A process belongs to the sandbox if it is in its mount namespace or in a cgroup named after it. :meth:`Sandbox.close`
kills these processes by pid, and the namespaces disappear with the last one.

Needs root, iproute2 and iptables. :func:`require_sandbox` skips the test if the kernel does not allow a sandbox.
"""

import contextlib
import itertools
import os
import shutil
import signal
import subprocess
import tempfile
import unittest
from collections.abc import Iterator, Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Final

from harness.cluster.processes import alive
from harness.cluster.requirements import require_root, require_tool
from harness.waiting import eventually

CGROUP_ROOT: Final = Path("/sys/fs/cgroup")
TIMEOUT_S: Final = 60.0
COMMAND_TIMEOUT_S: Final = 300.0  # a command may build an image
_numbers: Final = itertools.count()
_PROBE_SCRIPT: Final = "ip link add br0 type bridge && ip link add v0 type veth peer name v1 && iptables -t nat -S"
_SETUP_SCRIPT: Final = """
set -e
mount -t tmpfs tmpfs /run
mkdir -p /var/lib/cni && mount -t tmpfs tmpfs /var/lib/cni
ip link set lo up
echo ready
exec sleep infinity
"""


def require_sandbox() -> None:
    """Skip the test if root, a tool or a kernel feature that a sandbox needs is missing."""
    require_root()
    require_tool("ip", "iproute2")
    require_tool("iptables", "iptables")
    if reason := _unsupported_reason():
        raise unittest.SkipTest(f"needs namespaces, bridges, NAT and control groups: {reason}")


@cache
def _unsupported_reason() -> str:
    """Return the reason why this kernel does not allow a sandbox, or an empty string if it does."""
    if not cgroup_roots():
        return "no control groups for processes are mounted"
    command = ["unshare", "--mount", "--net", "sh", "-c", _PROBE_SCRIPT]
    process = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)  # noqa: S603
    return process.stderr.strip() or f"exit code {process.returncode}" if process.returncode else ""


def cgroup_roots() -> list[Path]:
    """Return the cgroup roots that accept processes: one for cgroup v2, or several for v1."""
    return [path.parent for path in (*CGROUP_ROOT.glob("cgroup.procs"), *CGROUP_ROOT.glob("*/cgroup.procs"))]


class Sandbox:
    """A sandbox. :func:`open_sandbox` creates and removes it.

    Attributes:
        name: unique on this machine; also the name of its containers' parent cgroup.
        folder: a temporary directory, with a path short enough for Unix sockets.
    """

    def __init__(self, network: str | None = None) -> None:
        self.name = f"discovery-{os.getpid()}-sandbox{next(_numbers)}"
        self.folder = Path(tempfile.mkdtemp(prefix="sbox-"))
        self._network = network
        self._holder: subprocess.Popen[str] | None = None
        self._started: list[subprocess.Popen[bytes]] = []

    def create(self) -> None:
        """Create the namespaces. Raises :class:`OSError` on failure."""
        enter = [] if self._network is None else ["nsenter", f"--net=/run/netns/{self._network}"]
        new_network = [] if self._network is not None else ["--net"]
        command = [*enter, "unshare", *new_network, "--mount", "--propagation", "private", "sh", "-c", _SETUP_SCRIPT]
        self._holder = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)  # noqa: S603
        assert self._holder.stdout is not None
        output = self._holder.stdout.readline()
        if output != "ready\n":
            raise OSError(f"cannot create the sandbox: {output}")

    @property
    def holder_pid(self) -> int:
        """The pid of the process that keeps the namespaces alive, for ``ip link set … netns PID``."""
        assert self._holder is not None, "the sandbox has not been created"
        return self._holder.pid

    @property
    def prefix(self) -> tuple[str, ...]:
        """The wrapper command that runs a program in the sandbox."""
        return "nsenter", f"--target={self.holder_pid}", "--mount", "--net", "--"

    def run(self, *command: str, text: str | None = None) -> str:
        """Run a command in the sandbox and return its output. Raises :class:`OSError` with the output if it fails."""
        return run_command(*self.prefix, *command, text=text)

    def start(
        self, command: Sequence[str], log: str, environment: Mapping[str, str] | None = None
    ) -> subprocess.Popen[bytes]:
        """Start a process in the sandbox. Its output is appended to the file ``log`` in :attr:`folder`."""
        with (self.folder / log).open("ab") as out:
            process = subprocess.Popen(  # noqa: S603
                [*self.prefix, *command],
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=out,
                env={**os.environ, **(environment or {})},
                start_new_session=True,
            )
        self._started.append(process)
        return process

    def processes(self) -> list[int]:
        """Return the pids of all processes in the sandbox and its containers, except the holder."""
        mount_namespace = os.stat(f"/proc/{self.holder_pid}/ns/mnt").st_ino
        pids = (int(entry.name) for entry in Path("/proc").iterdir() if entry.name.isdecimal())
        return [pid for pid in pids if pid != self.holder_pid and self._belongs(pid, mount_namespace) and alive(pid)]

    def _belongs(self, pid: int, mount_namespace: int) -> bool:
        with contextlib.suppress(OSError):
            if os.stat(f"/proc/{pid}/ns/mnt").st_ino == mount_namespace:
                return True
            return self.name in Path(f"/proc/{pid}/cgroup").read_text()
        return False

    def cgroups(self) -> list[Path]:
        """Return the cgroups of the sandbox's containers, innermost first."""
        paths = [path for root in cgroup_roots() for path in (root / self.name).glob("**/")]
        return sorted(paths, key=lambda path: -len(path.parts))

    def close(self) -> None:
        """Kill all processes and remove everything, even if :meth:`create` failed partway."""
        if self._holder is not None:
            self._thaw()
            eventually(self._kill_all, TIMEOUT_S, f"all processes in {self.name} to exit")
            self._holder.kill()
            self._holder.communicate()
        for process in self._started:
            process.wait()
        eventually(self._remove_cgroups, TIMEOUT_S, f"empty control groups of {self.name}")
        shutil.rmtree(self.folder, ignore_errors=True)

    def _thaw(self) -> None:
        """Thaw all cgroups. A process frozen by cgroup v1 does not die on SIGKILL."""
        for cgroup in self.cgroups():
            with contextlib.suppress(OSError):
                (cgroup / "freezer.state").write_text("THAWED")

    def _kill_all(self) -> bool:
        """Kill all processes, and return whether none was left. Engines go first, or they would restart containers."""
        pids = self.processes()
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        return not pids

    def _remove_cgroups(self) -> bool:
        for cgroup in self.cgroups():
            with contextlib.suppress(OSError):
                cgroup.rmdir()
        return not self.cgroups()


def run_command(*command: str, text: str | None = None) -> str:
    """Run a command and return its output. Raises :class:`OSError` with the output if it fails."""
    process = subprocess.run(  # noqa: S603
        command, input=text, capture_output=True, text=True, timeout=COMMAND_TIMEOUT_S, check=False
    )
    if process.returncode:
        raise OSError(
            f"{' '.join(command)}: exit code {process.returncode}: {process.stderr.strip()} {process.stdout.strip()}"
        )
    return process.stdout


@contextlib.contextmanager
def open_sandbox(network: str | None = None) -> Iterator[Sandbox]:
    """Yield a sandbox, and remove all of its state on exit.

    Args:
        network: the name of an existing network namespace (``ip netns``); None creates a private one.
    """
    require_sandbox()
    sandbox = Sandbox(network)
    try:
        sandbox.create()
        yield sandbox
    finally:
        sandbox.close()
