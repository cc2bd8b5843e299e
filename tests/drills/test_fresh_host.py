"""The README's commands work for an ordinary user on Debian 12 and 13 with only what it lists.

The host has ``python3.15`` beside Debian's older ``python3``. It has no git and no network, so its installers read the
packages that ``tests/install-layers`` has fetched.
"""

import contextlib
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.cluster.debian_hosts import LAYERS, copy_source
from harness.cluster.requirements import require, require_root, require_tool
from harness.dev.tree import ROOT
from harness.guides import steps
from harness.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(3600)]

WHEELS = (LAYERS / "test-wheels").resolve()
DEBIAN_LAYERS = {"debian-12": ("readme-bookworm", "bookworm"), "debian-13": ("readme", "debian")}
# Runs as PID 1 of new namespaces. The shell stays, to reap orphans as an init does.
# Signals get their defaults, because a background job ignores SIGINT, and some tests send it.
INIT = f"""
ip link set lo up
hostname fresh
mount -t overlay overlay -o lowerdir="$1",upperdir=disk,workdir=work root
cd root
mount -t proc proc proc
mount -t sysfs -o ro sysfs sys
mount -t tmpfs -o mode=755 tmpfs dev
cp -a /dev/null /dev/zero /dev/full /dev/random /dev/urandom /dev/tty /dev/fd /dev/std* dev/
mkdir -m 1777 dev/pts dev/shm
ln -s pts/ptmx dev/ptmx
mount -t devpts -o newinstance,ptmxmode=0666 devpts dev/pts
mount --mkdir --bind -o ro {WHEELS} wheels
mkdir .old
pivot_root . .old
export PATH=/usr/sbin:/usr/bin
umount --lazy /.old
printf '127.0.0.1 localhost\\n::1 localhost\\n127.0.1.1 fresh\\n' >/etc/hosts
echo 'nameserver 127.0.0.1' >/etc/resolv.conf
useradd user
chown -R user: /home/user
cd /home/user/discovery
setpriv --reuid user --regid user --clear-groups --reset-env env --default-signal LANG=C.UTF-8 \\
    PIP_NO_INDEX=1 PIP_FIND_LINKS=/wheels UV_OFFLINE=1 UV_FIND_LINKS=/wheels sh -ec "$0"
exit
"""


@contextlib.contextmanager
def on_fresh_host(folder: Path, debian: str, command: str) -> Iterator[subprocess.Popen[bytes]]:
    """Start a shell command in a copy of the source, with its output in ``folder/log``. Erase the host afterwards."""
    require_root()
    require_tool("ip", "iproute2")
    layers = ("python", *DEBIAN_LAYERS[debian])
    for layer in (*layers, WHEELS.name):
        require((LAYERS / f"{layer}.done").exists(), f"the layer {layer}: make layer-{layer}")
    copy_source(folder / "disk/home/user/discovery")
    (folder / "work").mkdir()
    (folder / "root").mkdir()
    unshare = ["unshare", "--mount", "--net", "--uts", "--ipc", "--pid", "--fork", "--kill-child"]
    with (folder / "log").open("wb") as log:
        argv = [*unshare, "bash", "-ec", INIT, command, ":".join(str(LAYERS / layer) for layer in layers)]
        host = subprocess.Popen(argv, cwd=folder, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
    try:
        yield host
    finally:
        host.kill()
        host.wait()
        shutil.rmtree(folder / "disk", ignore_errors=True)


def assert_succeeds(folder: Path, debian: str, command: str) -> None:
    with on_fresh_host(folder, debian, command) as host:
        assert host.wait() == 0, (folder / "log").read_text()


@pytest.mark.parametrize("debian", DEBIAN_LAYERS)
def test_host_has_no_root_git_or_compiler(tmp_path, debian):
    assert_succeeds(tmp_path, debian, "id -un; for name in git cc uv make; do command -v $name || true; done")
    user, *programs = (tmp_path / "log").read_text().split()
    assert user == "user"
    assert [Path(program).name for program in programs] == ["make"]


@pytest.mark.parametrize("debian", DEBIAN_LAYERS)
def test_make_run_serves_the_example_of_the_readme(tmp_path, debian):
    log = tmp_path / "log"
    with on_fresh_host(tmp_path, debian, "make run") as host:
        eventually(lambda: "Press Ctrl-C" in log.read_text() or host.poll() is not None, 900, "the greeting")
        assert host.poll() is None, log.read_text()

        def in_second_terminal(command):
            enter = ["nsenter", f"--target={host.pid}", "--net", "--mount", "env", "-i", "sh", "-c"]
            return subprocess.check_output([*enter, command], text=True).splitlines()

        assert in_second_terminal("dig @127.0.0.1 -p 8600 hello.default.svc.cluster.local +short") == ["127.0.0.1"]
        for step in steps((ROOT / "README.md").read_text(), "discovery"):
            assert step.matches(in_second_terminal(step.command))


@pytest.mark.parametrize("debian", DEBIAN_LAYERS)
def test_make_test_passes(tmp_path, debian):
    assert_succeeds(tmp_path, debian, "make test")


def test_slow_tests_need_no_more_than_the_quick_ones(tmp_path):
    assert_succeeds(tmp_path, "debian-12", "make test-slow")
