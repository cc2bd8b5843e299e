"""A real systemd as the first process of namespaces of its own, with our units as docs/deploy/systemd.md installs them.

Its ``/etc`` is a copy, ``/run``, ``/var/lib`` and ``/opt`` are its own, its processes, network and control groups too:
nothing of the machine's own services is started or touched. ``/opt/discovery`` runs this tree with the tests' Python.
Needs root and Debian's package systemd.
"""

from __future__ import annotations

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
from harness.cluster.nodes import eventually
from harness.cluster.processes import children
from harness.cluster.requirements import require_root, require_tool
from harness.containers.sandbox import cgroup_roots

ROOT: Final = Path(__file__).parents[3]
UNITS: Final = ROOT / "deploy/systemd"
SYSTEMD: Final = "/lib/systemd/systemd"
TIMEOUT_S: Final = 60.0
_BOOT: Final = """
set -e
for group in {groups}; do mkdir -p $group/{name}; echo $$ >$group/{name}/cgroup.procs; done
exec unshare --pid --mount --uts --ipc --net --cgroup --fork --mount-proc --kill-child sh -e {folder}/furnish
"""
_SETUP: Final = """
mount --make-rprivate /
# Its own view of the control groups: of the machine's, systemd would change the mount and use the roots.
while read -r source place kind options rest; do
    case $kind in cgroup*) echo "$place $kind $options" ;; esac
done </proc/mounts >{folder}/hierarchies
mount -t tmpfs tmpfs /sys/fs/cgroup
while read -r place kind options; do
    mkdir -p $place
    case $kind in
        cgroup) mount -t cgroup -o "${{options#rw,*relatime,}}" cgroup $place ;;
        cgroup2) mount -t cgroup2 cgroup2 $place ;;
    esac
done <{folder}/hierarchies
cp -a /etc {folder}/etc
mount --bind {folder}/etc /etc
for place in /run /var/lib /var/log /opt; do mount -t tmpfs tmpfs $place; done
mkdir -p /run/lock /opt/tree /opt/packages /opt/python /opt/discovery/bin
cp -rL {root}/discovery /opt/tree && chmod -R a+rX /opt/tree
mount --bind {packages} /opt/packages
mount --bind {prefix} /opt/python
printf '#!/bin/sh\\nexec /opt/python/bin/{python} -P -m discovery "$@"\\n' >/opt/discovery/bin/discovery
chmod +x /opt/discovery/bin/discovery
rm -rf /etc/systemd/system && mkdir /etc/systemd/system
cp {units}/*.service /etc/systemd/system
# What belongs to the start of a machine must not run here: it would empty the /tmp that this namespace shares.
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
StandardOutput=append:{folder}/said
StandardError=append:{folder}/said
"""
_TARGET: Final = "[Unit]\nDescription=Tests\nDefaultDependencies=no\n"


class Systemd:
    """The running systemd; :func:`running_systemd` makes and removes it."""

    def __init__(self, folder: Path, process: subprocess.Popen[bytes]) -> None:
        self.folder, self._process = folder, process

    @property
    def pid(self) -> int:
        """Of systemd, as everybody else sees it."""
        return eventually(lambda: children(self._process.pid), TIMEOUT_S, f"systemd; {self.log()}")[0]

    def log(self) -> str:
        """What systemd and the services said."""
        return "".join(
            path.read_text(errors="replace") for path in (self.folder / "log", self.folder / "said") if path.exists()
        )

    def run(self, *line: str) -> str:
        """Run a command there; what it printed. Raises :class:`OSError` with what it said when it fails."""
        place = ["nsenter", f"--target={self.pid}", "--mount", "--pid", "--net", "--uts", "--ipc", "--cgroup", "--"]
        done = subprocess.run([*place, *line], capture_output=True, text=True, timeout=TIMEOUT_S, check=False)  # noqa: S603
        if done.returncode:
            raise OSError(f"{' '.join(line)}: {done.stderr}{done.stdout}\n{self.log()}")
        return done.stdout

    def show(self, name: str, unit: str = "discovery.service") -> str:
        """A property of a unit."""
        return self.run("systemctl", "show", "--value", "--property", name, unit).strip()

    def inside(self) -> contextlib.AbstractContextManager[None]:
        """Let this thread, and sockets that it makes, stand in its network meanwhile."""
        return in_namespace(f"/proc/{self.pid}/ns/net")


def require_systemd() -> None:
    """Skip the test where no systemd can be started."""
    require_root()
    require_tool("ip", "iproute2")
    require_tool("unshare", "util-linux")
    if not Path(SYSTEMD).exists():
        raise unittest.SkipTest("needs systemd: apt-get install systemd")


@contextlib.contextmanager
def running_systemd(folder: Path, configuration: Mapping[str, str], service: str = "") -> Iterator[Systemd]:
    """A systemd that leaves nothing behind. It starts nothing by itself.

    Args:
        folder: for its files.
        configuration: files of ``/etc/discovery`` by name.
        service: further lines for the section ``[Service]`` of the node's unit.
    """
    require_systemd()
    name = f"discovery-{os.getpid()}-systemd"
    drop_in = _DROP_IN.format(folder=folder)
    units = {f"{unit.name}.d/test.conf": drop_in for unit in UNITS.glob("*.service")}
    units["discovery.service.d/test.conf"] += service
    _write(folder / "units", {"test.target": _TARGET, **units})
    _write(folder / "configuration", configuration)
    hierarchies = [str(root) for root in cgroup_roots() if root.name != "cpuset"]
    words = {"folder": folder, "root": ROOT, "units": UNITS, "systemd": SYSTEMD, "prefix": sys.base_prefix}
    words |= {"packages": sysconfig.get_path("purelib"), "python": f"python{sys.version_info[0]}.{sys.version_info[1]}"}
    (folder / "furnish").write_text(_SETUP.format(**words))
    script = _BOOT.format(groups=" ".join(hierarchies), name=name, folder=folder)
    with (folder / "log").open("wb") as log:
        process = subprocess.Popen(["sh", "-c", script], stdin=subprocess.DEVNULL, stdout=log, stderr=log)  # noqa: S603, S607
    try:
        found = Systemd(folder, process)
        eventually(lambda: found.run("systemctl", "is-active", "test.target"), TIMEOUT_S, "systemd")
        yield found
    finally:
        process.kill()
        process.wait()
        eventually(lambda: _remove_cgroups(name), TIMEOUT_S, "empty control groups")
        shutil.rmtree(folder / "etc", ignore_errors=True)


def _write(folder: Path, files: Mapping[str, str]) -> None:
    folder.mkdir()
    for name, text in files.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(text)


def _remove_cgroups(name: str) -> bool:
    places = [path for root in cgroup_roots() for path in (root / name).glob("**/")]
    for place in sorted(places, key=lambda path: -len(path.parts)):
        with contextlib.suppress(OSError):
            place.rmdir()
    return not [root for root in cgroup_roots() if (root / name).exists()]
