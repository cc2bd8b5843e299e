"""Run a real systemd as PID 1 of new namespaces, with our units installed as in docs/deploy/systemd.md.

It gets a copy of ``/etc`` and its own ``/run``, ``/var/lib``, ``/opt``, processes, network and cgroups, so the
machine's services are neither started nor changed. ``/opt/discovery`` runs this checkout with the tests' Python. Needs
root and the Debian package systemd.

It starts in a second, but runs none of the boot units. :mod:`harness.cluster.debian_hosts` boots whole systems.
"""

import contextlib
import os
import shutil
import subprocess
import sys
import sysconfig
import unittest
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

from harness.cluster.hosts import in_namespace
from harness.cluster.processes import children
from harness.cluster.requirements import require_root, require_tool
from harness.containers.sandbox import cgroup_roots
from harness.waiting import eventually

ROOT: Final = Path(__file__).parents[3]
UNITS: Final = ROOT / "deploy/systemd"
SYSTEMD: Final = "/lib/systemd/systemd"
TIMEOUT_S: Final = 60.0
_BOOT: Final = """
set -e
for group in {groups}; do mkdir -p $group/{name}; echo $$ >$group/{name}/cgroup.procs; done
exec unshare --pid --mount --uts --ipc --net --cgroup --fork --mount-proc --kill-child sh -e {folder}/setup
"""
_SETUP: Final = """
mount --make-rprivate /
# Mount the cgroups again: systemd would otherwise change the machine's mounts and use its root cgroups.
while read -r source target kind options rest; do
    case $kind in cgroup*) echo "$target $kind $options" ;; esac
done </proc/mounts >{folder}/hierarchies
mount -t tmpfs tmpfs /sys/fs/cgroup
while read -r target kind options; do
    mkdir -p $target
    case $kind in
        cgroup) mount -t cgroup -o "${{options#rw,*relatime,}}" cgroup $target ;;
        cgroup2) mount -t cgroup2 cgroup2 $target ;;
    esac
done <{folder}/hierarchies
cp -a /etc {folder}/etc
mount --bind {folder}/etc /etc
# Fill the new /opt before it hides the machine's, which can hold the tests' Python.
opt={folder}/opt
mount --mkdir -t tmpfs tmpfs $opt
mkdir -p $opt/tree $opt/packages $opt/python $opt/discovery/bin
cp -rL {root}/discovery $opt/tree && chmod -R a+rX $opt/tree
mount --bind {packages} $opt/packages
mount --bind {prefix} $opt/python
mount --move $opt /opt
for target in /run /var/lib /var/log; do mount -t tmpfs tmpfs $target; done
mkdir /run/lock
printf '#!/bin/sh\\nexec /opt/python/bin/{python} -P -m discovery "$@"\\n' >/opt/discovery/bin/discovery
chmod +x /opt/discovery/bin/discovery
rm -rf /etc/systemd/system && mkdir /etc/systemd/system
cp {units}/*.service /etc/systemd/system
# Mask the boot units: they would empty /tmp, which this namespace shares with the machine.
for unit in sysinit.target basic.target systemd-tmpfiles-setup.service systemd-tmpfiles-clean.timer; do
    ln -s /dev/null /etc/systemd/system/$unit
done
cp -r {folder}/units/. /etc/systemd/system
systemd-sysusers {units}/discovery.sysusers
groupadd --force --system docker
systemd-tmpfiles --create {units}/discovery.tmpfiles
cp -r {folder}/configuration/. /etc/discovery
ip link set lo up
export container=docker
exec {systemd} --system --unit=test.target --log-target=console
"""
_DROP_IN: Final = """[Unit]
DefaultDependencies=no
[Service]
Environment=PYTHONPATH=/opt/tree:/opt/packages LD_LIBRARY_PATH=/opt/python/lib
StandardOutput=append:{folder}/output
StandardError=append:{folder}/output
"""
_TARGET: Final = "[Unit]\nDescription=Tests\nDefaultDependencies=no\n"


class Systemd:
    """A running systemd. Use :func:`running_systemd` to start and stop it."""

    def __init__(self, folder: Path, process: subprocess.Popen[bytes]) -> None:
        self.folder, self._process = folder, process

    @property
    def pid(self) -> int:
        """The process ID of systemd outside its namespace."""
        return eventually(lambda: children(self._process.pid), TIMEOUT_S, f"systemd; {self.log()}")[0]

    def log(self) -> str:
        """Return the output of systemd and its services."""
        return "".join(
            path.read_text(errors="replace") for path in (self.folder / "log", self.folder / "output") if path.exists()
        )

    def argv(self, *argv: str) -> list[str]:
        """Return the arguments that run a command in systemd's namespaces."""
        return [
            *("env", "-u", "STATE_DIRECTORY"),  # it has its own /etc and /var/lib, so the defaults apply
            "nsenter",
            f"--target={self.pid}",
            "--mount",
            "--pid",
            "--net",
            "--uts",
            "--ipc",
            "--cgroup",
            "--",
            *argv,
        ]

    def run(self, *argv: str) -> str:
        """Run a command in systemd's namespaces and return its stdout. Raises :class:`OSError` if it fails."""
        result = subprocess.run(self.argv(*argv), capture_output=True, text=True, timeout=TIMEOUT_S, check=False)  # noqa: S603
        if result.returncode:
            raise OSError(f"{' '.join(argv)}: {result.stderr}{result.stdout}\n{self.log()}")
        return result.stdout

    def show(self, name: str, unit: str = "discovery.service") -> str:
        """Return a property of a unit."""
        return self.run("systemctl", "show", "--value", "--property", name, unit).strip()

    def inside(self) -> contextlib.AbstractContextManager[None]:
        """Run this thread, and the sockets it creates, in systemd's network namespace during the block."""
        return in_namespace(f"/proc/{self.pid}/ns/net")


def require_systemd() -> None:
    """Skip the test if systemd cannot be started."""
    require_root()
    require_tool("ip", "iproute2")
    require_tool("unshare", "util-linux")
    if not Path(SYSTEMD).exists():
        raise unittest.SkipTest("needs systemd: apt-get install systemd")


@contextlib.contextmanager
def running_systemd(folder: Path, configuration: Mapping[str, str], service: str = "") -> Iterator[Systemd]:
    """Run systemd for the duration of the block. It does not start any service on its own.

    Args:
        folder: the directory for its files.
        configuration: the contents of the files in ``/etc/discovery``, by name.
        service: additional lines for the ``[Service]`` section of the node's unit.
    """
    require_systemd()
    name = f"discovery-{os.getpid()}-systemd"
    drop_in = _DROP_IN.format(folder=folder)
    units = {f"{unit.name}.d/test.conf": drop_in for unit in UNITS.glob("*.service")}
    units["discovery.service.d/test.conf"] += service
    _write(folder / "units", {"test.target": _TARGET, **units})
    _write(folder / "configuration", configuration)
    hierarchies = [str(root) for root in cgroup_roots() if root.name != "cpuset"]
    fields = {"folder": folder, "root": ROOT, "units": UNITS, "systemd": SYSTEMD, "prefix": sys.base_prefix}
    fields |= {
        "packages": sysconfig.get_path("purelib"),
        "python": f"python{sys.version_info[0]}.{sys.version_info[1]}",
    }
    (folder / "setup").write_text(_SETUP.format(**fields))
    script = _BOOT.format(groups=" ".join(hierarchies), name=name, folder=folder)
    with (folder / "log").open("wb") as log:
        process = subprocess.Popen(["sh", "-c", script], stdin=subprocess.DEVNULL, stdout=log, stderr=log)  # noqa: S603, S607
    try:
        systemd = Systemd(folder, process)
        eventually(lambda: systemd.run("systemctl", "is-active", "test.target"), TIMEOUT_S, "systemd")
        yield systemd
    finally:
        process.kill()
        process.wait()
        eventually(lambda: remove_cgroups(name), TIMEOUT_S, "empty control groups")
        shutil.rmtree(folder / "etc", ignore_errors=True)


def _write(folder: Path, files: Mapping[str, str]) -> None:
    folder.mkdir()
    for name, text in files.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(text)


def remove_cgroups(name: str) -> bool:
    """Remove the empty cgroups below ``name`` in every hierarchy, and return whether none is left."""
    cgroups = [path for root in cgroup_roots() for path in (root / name).glob("**/")]
    for cgroup in sorted(cgroups, key=lambda path: -len(path.parts)):
        with contextlib.suppress(OSError):
            cgroup.rmdir()
    return not [root for root in cgroup_roots() if (root / name).exists()]
