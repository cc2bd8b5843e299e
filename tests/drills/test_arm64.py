"""The arm64 files of ``make dist``, under qemu-user. The emulator cannot show speed, memory ordering or page sizes."""

import re
import shlex
import subprocess
from pathlib import Path

import pytest

from harness.cluster.requirements import require, require_tool
from harness.cluster.setup_hosts import Machine, join_commands, machines
from harness.dev.tree import ROOT
from harness.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

TIMEOUT_S = 600  # emulation is slow
LIBRARIES = Path("/usr/aarch64-linux-gnu")
CPU = "cortex-a72"  # plain Armv8.0, so that a binary that needs later instructions fails
# The first 20 bytes of an ELF file: its magic number, 14 bytes that do not matter here, and EM_AARCH64.
ELF_MAGIC, AARCH64 = b"\x7fELF", b"\xb7\x00"
HEADER = ELF_MAGIC + bytes(14) + AARCH64
MASK = b"\xff" * 4 + bytes(14) + b"\xff" * 2
NAME = "web.default.svc.cluster.local"


class Emulator:
    """A user namespace on a machine, in which arm64 programs can start each other.

    It has its own binfmt_misc, so nothing changes outside. Kernels before 6.7 refuse that mount.
    """

    def __init__(self, machine: Machine, tree: Path) -> None:
        self._machine = machine
        self._variables = f"QEMU_CPU={CPU} QEMU_LD_PREFIX={LIBRARIES} PATH={tree}/bin:/usr/sbin:/usr/bin"
        qemu = require_tool("qemu-aarch64", "qemu-user")
        require((LIBRARIES / "lib/libstdc++.so.6").exists(), "the arm64 libraries: make arm64-tools")
        unshare = "unshare --user --map-root-user --mount"
        mount = "mount -t binfmt_misc binfmt_misc /proc/sys/fs/binfmt_misc"
        require(machine.shell(f"{unshare} {mount}").returncode == 0, "binfmt_misc in a user namespace: Linux 6.7")

        rule = f":arm64:M::{escaped(HEADER)}:{escaped(MASK)}:{qemu}:"
        script = f"{mount}; printf %s '{rule}' >/proc/sys/fs/binfmt_misc/register; echo $$ >emulator; sleep infinity"
        machine.start(f"{unshare} bash -ec {shlex.quote(script)}", "emulator.log")
        self._pid = eventually(lambda: machine.output("cat emulator").strip(), TIMEOUT_S, "the namespace")

    def output(self, command: str) -> str:
        enter = f"nsenter --target {self._pid} --user --preserve-credentials"
        argv = self._machine.argv(f"{enter} env {self._variables} bash -ec {shlex.quote(command)}")
        return subprocess.check_output(argv, env=self._machine.environment, text=True, timeout=TIMEOUT_S)


def escaped(data: bytes) -> str:
    return "".join(f"\\x{byte:02x}" for byte in data)


def artifact(pattern: str) -> Path:
    found = list((ROOT / "dist").glob(pattern))
    require(bool(found), "the arm64 build: make dist ARCHITECTURES='amd64 arm64'")
    return found[0]


def resolve(machine: Machine, options: str = "") -> list[str]:
    return machine.output(f"dig @127.0.0.1 -p 8600 {NAME} +short {options}").split()


@pytest.fixture(scope="module")
def tree(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The unpacked archive."""
    folder = tmp_path_factory.mktemp("archive")
    subprocess.run(["tar", "-xf", artifact("*-linux-aarch64.tar.gz"), "--strip-components=1", "-C", folder], check=True)
    return folder


def test_every_binary_is_for_arm64(tree: Path) -> None:
    headers = {path: path.read_bytes()[: len(HEADER)] for path in tree.rglob("*") if path.is_file()}
    binaries = [path for path, header in headers.items() if header.startswith(ELF_MAGIC)]

    assert tree / "bin/discovery" in binaries
    assert [path for path in binaries if not headers[path].endswith(AARCH64)] == []


def test_package_has_the_program_of_the_archive(tree: Path, tmp_path: Path) -> None:
    package = artifact("*_arm64.deb")
    subprocess.run(["dpkg-deb", "--extract", package, tmp_path], check=True)

    assert subprocess.check_output(["dpkg-deb", "--field", package, "Architecture"]) == b"arm64\n"
    for name in ("bin", "libexec", "versions"):
        assert subprocess.call(["diff", "-rq", tree / name, tmp_path / "opt/discovery/package" / name]) == 0


def test_compiled_libraries_load_with_the_bytecode_of_the_builder(tree: Path, tmp_path: Path) -> None:
    modules = "ctypes, decimal, pyexpat, zlib, cffi, re2, siphash24, uvloop, yaml._yaml, google._upb._message"
    with machines(tmp_path, ["n1"]) as (n1,):
        log = Emulator(n1, tree).output(f"{tree}/versions/*/bin/python -v -c 'import {modules}' 2>&1")

    assert set(re.findall(r"code object from \S+(\.pyc?)'?$", log, re.M)) == {".pyc"}


def test_secured_node_serves_an_instance_to_another_host_until_it_expires(tree: Path, tmp_path: Path) -> None:
    """The other host is an edge that runs natively, so the cluster mixes architectures."""
    require_tool("dig", "bind9-dnsutils")
    busybox = require_tool("busybox", "busybox-static")
    with machines(tmp_path, ["n1", "worker"]) as (n1, worker):
        arm = Emulator(n1, tree)
        _, join_edge = join_commands(arm.output(f"discovery init --wait {TIMEOUT_S}"))
        assert "aarch64-linux-gnu.so" in n1.output("cat /proc/$(cut -d ' ' -f 2 /var/lib/discovery/lock)/maps")
        worker.output(join_edge)

        curl = f"curl -s --noproxy '*' -o /dev/null -w '%{{http_code}}' https://{n1.address}:8500/api/v1/namespaces"
        assert worker.shell(curl).returncode == 60, "the certificate is from the cluster's own CA"
        assert worker.output(f"{curl} --cacert /etc/discovery/ca.pem") == "401"

        n1.output("mkdir site; echo web-0 >site/index.html")
        n1.start(f"{busybox} httpd -f -p 8080 -h site", "httpd.log")
        arm.output("discovery tokens create web --allow register:default/web >web.token")
        run = "discovery run web --id web-0 --port http=8080 --ttl 20 --token-file web.token -- sleep infinity"
        heartbeats = arm.output(f"{run} >run.log 2>&1 & echo $!")
        eventually(lambda: resolve(n1) == [n1.address], TIMEOUT_S, "the instance at the node")
        assert resolve(n1, "+tcp") == [n1.address]
        [address] = eventually(lambda: resolve(worker), TIMEOUT_S, "the instance at the edge")
        assert worker.output(f"curl -fsS --noproxy '*' http://{address}:8080/") == "web-0\n"

        # The port stays open and nothing deregisters the instance, so only the end of its lease can remove it.
        n1.output(f"kill -STOP {heartbeats}")
        eventually(lambda: resolve(n1) == [], TIMEOUT_S, "the expiry at the node")
        eventually(lambda: resolve(worker) == [], TIMEOUT_S, "the expiry at the edge")
        eventually(lambda: worker.output("discovery status"), TIMEOUT_S, "a healthy cluster")
