"""Empty machines for ``discovery init`` and ``discovery join``.

Each has its own network, host name, processes, ``/etc``, ``/var/lib`` and home directory, so the commands run with
their defaults and change nothing outside. Needs root, iproute2, nftables and util-linux.
"""

import contextlib
import os
import shutil
import signal
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from harness.cluster.hosts import NETWORK, Hosts, run
from harness.cluster.processes import children
from harness.cluster.releases import install
from harness.cluster.requirements import PROGRAM, require_root, require_tool
from harness.cluster.switch import SwitchedHosts
from harness.waiting import eventually

TIMEOUT_S: Final = 200.0
_BOOT: Final = """
hostname "$1"
cp -a /etc "$2/etc"
rm -rf "$2/etc/discovery" "$2/etc/resolv.conf"
mount --bind "$2/etc" /etc
mount --bind "$2/lib" /var/lib
touch "$2/booted"
sleep infinity & wait
"""


class Machine:
    """A running machine. Its ``/etc``, ``/var/lib`` and home are ``etc``, ``lib`` and ``home`` in ``folder``."""

    def __init__(self, network: Hosts, number: int, name: str, folder: Path) -> None:
        self.network, self.number, self.name, self.folder = network, number, name, folder
        self.address = network.address(number)
        self.environment = {"PATH": f"{PROGRAM.parent}:{os.environ['PATH']}", "HOME": str(folder / "home")}
        self._started: list[subprocess.Popen[bytes]] = []
        for directory in ("lib", "home"):
            (folder / directory).mkdir(parents=True, exist_ok=True)  # a test may have mounted a disk there
        run(*network.prefix(number), "ip", "route", "add", "default", "via", f"{NETWORK}.254")
        unshare = ("unshare", "--uts", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc")
        boot = [*network.prefix(number), *unshare, "bash", "-ec", _BOOT, "boot", name, str(folder)]
        self._process = subprocess.Popen(boot, stdin=subprocess.DEVNULL)  # noqa: S603

    def first_process(self) -> int:
        """Return the process that adopts the machine's detached ones, by its number outside the machine."""
        eventually((self.folder / "booted").exists, TIMEOUT_S, f"the start of {self.name}")
        return children(self._process.pid)[0]

    def argv(self, command: str, as_user: bool = False) -> list[str]:
        """Return the arguments that run a shell command in the machine's home directory."""
        enter = ["nsenter", f"--target={self.first_process()}", "--mount", "--pid", "--net", "--uts"]
        user = ["unshare", "--map-user=1000", "--map-group=1000"] if as_user else []
        return [*enter, *user, "bash", "-c", f"cd; {command}"]

    def shell(self, command: str, *, as_user: bool = False) -> subprocess.CompletedProcess[str]:
        """Run a shell command as root, or with ``as_user`` as user 1000 without capabilities."""
        return subprocess.run(  # noqa: S603
            self.argv(command, as_user), env=self.environment, stdin=subprocess.DEVNULL,
            capture_output=True, text=True, timeout=TIMEOUT_S, check=False,
        )  # fmt: skip

    def start(self, command: str, log: str) -> subprocess.Popen[bytes]:
        """Start a shell command that runs until :meth:`power_off`. Its output goes to ``log`` in ``folder``."""
        with (self.folder / log).open("ab") as file:
            process = subprocess.Popen(  # noqa: S603
                self.argv(command), env=self.environment, stdin=subprocess.DEVNULL, stdout=file, stderr=file
            )
        self._started.append(process)
        return process

    def install(self, source: Path) -> None:
        """Make commands and new processes use the package in ``source``, as an installation with pip does."""
        (packages := self.folder / "packages").mkdir(exist_ok=True)
        install(source, packages)
        self.environment["PYTHONPATH"] = str(packages)

    def output(self, command: str, *, as_user: bool = False) -> str:
        """Run a shell command and return its stdout. Raises :class:`OSError` if it fails."""
        result = self.shell(command, as_user=as_user)
        if result.returncode:
            raise OSError(f"{self.name}: {command}: exit code {result.returncode}\n{result.stdout}{result.stderr}")
        return result.stdout

    def files(self) -> list[Path]:
        """Return everything in the places that a setup writes to."""
        patterns = ("etc/discovery", "etc/discovery/**/*", "lib/**/*", "home/**/*")
        return sorted(path for pattern in patterns for path in self.folder.glob(pattern))

    def power_off(self) -> None:
        """Kill all processes of the machine."""
        self._process.kill()
        for process in self._started:
            process.send_signal(signal.SIGCONT)  # nsenter stops itself when its child is frozen, and would not reap it
        for process in (self._process, *self._started):
            process.wait()


def join_commands(output: str) -> list[str]:
    """Return the ``discovery join`` commands in the output of ``discovery init``: for a node, then for an edge."""
    return [line.strip() for line in output.splitlines() if line.strip().startswith("discovery join ")]


@contextlib.contextmanager
def machines(folder: Path, names: Sequence[str], links: Sequence[str] = ()) -> Iterator[list[Machine]]:
    """Run one machine for each host name during the block. ``links`` are rules of :mod:`harness.cluster.switch`."""
    require_root()
    for tool, package in (("ip", "iproute2"), ("nft", "nftables"), ("unshare", "util-linux")):
        require_tool(tool, package)
    network = SwitchedHosts(len(names), links) if links else Hosts(len(names))
    with contextlib.ExitStack() as stack:
        stack.callback(network.remove)
        network.create()
        running = []
        for number, name in enumerate(names):
            stack.callback(shutil.rmtree, folder / str(number) / "etc", ignore_errors=True)
            running.append(Machine(network, number, name, folder / str(number)))
            stack.callback(running[-1].power_off)
        yield running
