"""A room for a container engine: mounts and a network of its own, and the certainty that nothing of it stays behind.

A :class:`Sandbox` is a mount namespace (with an empty ``/run``: sockets, locks and address books of the machine's own
engines are out of reach) in a network namespace, new or given (:mod:`harness.cluster.hosts`). Processes stay in the
PID namespace of the test, so that a pid that an engine tells is the pid that everybody sees. Who belongs to the room
is known by his mount namespace, and containers by their control group, which bears the room's name: :meth:`Sandbox.close`
kills them all, by pid; mounts and network go with the last of them.

Needs root, iproute2 and iptables; :func:`require_sandbox` skips the test, with the reason, where the kernel refuses.
"""

from __future__ import annotations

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

from harness.cluster.nodes import eventually
from harness.cluster.processes import alive
from harness.cluster.requirements import require_root, require_tool

CGROUP_ROOT: Final = Path("/sys/fs/cgroup")
TIMEOUT_S: Final = 60.0
_numbers: Final = itertools.count()
_PROBE_SCRIPT: Final = "ip link add br0 type bridge && ip link add v0 type veth peer name v1 && iptables -t nat -S"
_SETUP_SCRIPT: Final = """
set -e
mount -t tmpfs tmpfs /run
mkdir -p /var/lib/cni && mount -t tmpfs tmpfs /var/lib/cni
ip link set lo up
echo furnished
exec sleep infinity
"""


def require_sandbox() -> None:
    """Skip the test where no room can be made: without root, the tools, or what the kernel must allow."""
    require_root()
    require_tool("ip", "iproute2")
    require_tool("iptables", "iptables")
    if refusal := _unsupported_reason():
        raise unittest.SkipTest(f"needs namespaces, bridges, NAT and control groups: {refusal}")


@cache
def _unsupported_reason() -> str:
    """Why this kernel does not let us make a room; empty when it does."""
    if not cgroup_roots():
        return "no control groups for processes are mounted"
    line = ["unshare", "--mount", "--net", "sh", "-c", _PROBE_SCRIPT]
    done = subprocess.run(line, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)  # noqa: S603
    return done.stderr.strip() or f"exit code {done.returncode}" if done.returncode else ""


def cgroup_roots() -> list[Path]:
    """The roots of the control groups that processes can be put into: one of version 2, or some of version 1."""
    return [path.parent for path in (*CGROUP_ROOT.glob("cgroup.procs"), *CGROUP_ROOT.glob("*/cgroup.procs"))]


class Sandbox:
    """One room; :func:`open_sandbox` makes and removes it.

    Attributes:
        name: unique on this machine; the control group of its containers is called so.
        folder: for its files; removed at the end. Short, so that sockets in it can be bound.
    """

    def __init__(self, network: str | None = None) -> None:
        self.name = f"discovery-{os.getpid()}-room{next(_numbers)}"
        self.folder = Path(tempfile.mkdtemp(prefix="room-"))
        self._network = network
        self._holder: subprocess.Popen[str] | None = None
        self._started: list[subprocess.Popen[bytes]] = []

    def create(self) -> None:
        """Make the namespaces. Raises :class:`OSError` when that fails."""
        enter = [] if self._network is None else ["nsenter", f"--net=/run/netns/{self._network}"]
        fresh = [] if self._network is not None else ["--net"]
        line = [*enter, "unshare", *fresh, "--mount", "--propagation", "private", "sh", "-c", _SETUP_SCRIPT]
        self._holder = subprocess.Popen(line, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)  # noqa: S603
        assert self._holder.stdout is not None
        said = self._holder.stdout.readline()
        if said != "furnished\n":
            raise OSError(f"no room can be made: {said}")

    @property
    def holder_pid(self) -> int:
        """Process id of who keeps the namespaces: ``ip link set … netns PID`` takes it."""
        assert self._holder is not None, "not made"
        return self._holder.pid

    @property
    def prefix(self) -> tuple[str, ...]:
        """What stands before a command to run it in the room."""
        return "nsenter", f"--target={self.holder_pid}", "--mount", "--net", "--"

    def run(self, *line: str, text: str | None = None) -> str:
        """Run a command in the room; what it printed. Raises :class:`OSError` with what it said when it fails."""
        return run_command(*self.prefix, *line, text=text)

    def start(
        self, line: Sequence[str], log: str, environment: Mapping[str, str] | None = None
    ) -> subprocess.Popen[bytes]:
        """Start a process in the room; what it says goes, appended, to the file ``log`` of :attr:`folder`."""
        with (self.folder / log).open("ab") as out:
            process = subprocess.Popen(  # noqa: S603
                [*self.prefix, *line],
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=out,
                env={**os.environ, **(environment or {})},
                start_new_session=True,
            )
        self._started.append(process)
        return process

    def processes(self) -> list[int]:
        """Everybody alive in the room and its containers, the holder excepted."""
        home = os.stat(f"/proc/{self.holder_pid}/ns/mnt").st_ino
        pids = (int(entry.name) for entry in Path("/proc").iterdir() if entry.name.isdecimal())
        return [pid for pid in pids if pid != self.holder_pid and self._belongs(pid, home) and alive(pid)]

    def _belongs(self, pid: int, home: int) -> bool:
        with contextlib.suppress(OSError):
            if os.stat(f"/proc/{pid}/ns/mnt").st_ino == home:
                return True
            return self.name in Path(f"/proc/{pid}/cgroup").read_text()
        return False

    def cgroups(self) -> list[Path]:
        """The control groups of the room's containers, innermost first."""
        found = [path for root in cgroup_roots() for path in (root / self.name).glob("**/")]
        return sorted(found, key=lambda path: -len(path.parts))

    def close(self) -> None:
        """Kill everybody and remove everything, as far as :meth:`create` came and whatever happened since."""
        if self._holder is not None:
            self._thaw()
            eventually(self._kill_all, TIMEOUT_S, f"the death of everybody in {self.name}")
            self._holder.kill()
            self._holder.communicate()
        for process in self._started:
            process.wait()
        eventually(self._remove_cgroups, TIMEOUT_S, f"empty control groups of {self.name}")
        shutil.rmtree(self.folder, ignore_errors=True)

    def _thaw(self) -> None:
        """Who is frozen by version 1 of control groups does not even die."""
        for place in self.cgroups():
            with contextlib.suppress(OSError):
                (place / "freezer.state").write_text("THAWED")

    def _kill_all(self) -> bool:
        """Engines first: they would start again what dies under them."""
        living = self.processes()
        for pid in living:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        return not living

    def _remove_cgroups(self) -> bool:
        for place in self.cgroups():
            with contextlib.suppress(OSError):
                place.rmdir()
        return not self.cgroups()


def run_command(*line: str, text: str | None = None) -> str:
    """Run a command; what it printed. Raises :class:`OSError` with what it said when it fails."""
    done = subprocess.run(  # noqa: S603
        line, input=text, capture_output=True, text=True, timeout=TIMEOUT_S, check=False
    )
    if done.returncode:
        raise OSError(f"{' '.join(line)}: exit code {done.returncode}: {done.stderr.strip()} {done.stdout.strip()}")
    return done.stdout


@contextlib.contextmanager
def open_sandbox(network: str | None = None) -> Iterator[Sandbox]:
    """A room that leaves nothing behind.

    Args:
        network: name of a network namespace (``ip netns``) that it lies in; None: a new one of its own.
    """
    require_sandbox()
    made = Sandbox(network)
    try:
        made.create()
        yield made
    finally:
        made.close()
