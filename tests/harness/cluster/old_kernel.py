"""Run a command on Debian 11's Linux 5.10 under QEMU, with that release's nftables, iproute2 and iptables.

All other files are the machine's own, which the guest mounts read-only over 9p. Its changes stay in its own memory.
The guest has no network device. QEMU emulates its processor, so the machine needs no KVM.
"""

import platform
import re
import shlex
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from harness.cluster.requirements import CLIENTS, require, require_tool
from harness.dev.tree import ROOT

DEBIAN_11: Final = CLIENTS / "debian-11"
_PROGRAMS: Final = {
    "ip": "bin/ip",
    "bridge": "sbin/bridge",
    "tc": "sbin/tc",
    "nft": "usr/sbin/nft",
    "iptables": "usr/sbin/iptables-nft",
}
_MODULES_FOR_9P: Final = ("virtio_pci", "9pnet_virtio", "9p")
_EXIT_CODE: Final = re.compile(r"^the command exited with code (\d+)$", re.MULTILINE)
# The machine's C library is newer, so each program runs with the loader and the libraries of its own release.
_WRAPPER: Final = """#!/bin/sh
export XTABLES_LIBDIR={root}/usr/lib/x86_64-linux-gnu/xtables
exec {root}/lib/x86_64-linux-gnu/ld-linux-x86-64.so.2 \\
    --library-path {root}/lib/x86_64-linux-gnu:{root}/usr/lib/x86_64-linux-gnu {root}/{program} "$@"
"""
# The kernel loads further modules on demand, with /sbin/modprobe of this initial file system.
_INIT: Final = """#!/bin/busybox sh
set -e
/bin/busybox mkdir /proc /sbin /shared /changes /machine
/bin/busybox mount -t proc proc /proc
/bin/busybox --install -s /sbin
modprobe -a {modules}
mount -t 9p -o ro,trans=virtio,cache=loose,msize=512000 machine /shared
mount --bind /shared{root}/lib/modules /lib/modules
# Unlike 9p, an overlay remembers which files are missing, so programs start faster.
mount -t tmpfs tmpfs /changes
mkdir /changes/upper /changes/work
mount -t overlay -o lowerdir=/shared,upperdir=/changes/upper,workdir=/changes/work overlay /machine
modprobe br_netfilter  # as Docker does
mount -t proc proc /machine/proc
mount -t sysfs sysfs /machine/sys
mount -t devtmpfs devtmpfs /machine/dev
ln -s /proc/self/fd/0 /machine/dev/stdin
mount -t tmpfs tmpfs /machine/run
cp -r /wrappers /machine/run/
set +e
chroot /machine /usr/bin/env -i --chdir={directory} TMPDIR=/run PATH=/run/wrappers:/usr/sbin:/usr/bin {command}
echo "the command exited with code $?"
poweroff -f
"""


def run_on_old_kernel(folder: Path, command: Sequence[str], timeout_s: float) -> subprocess.CompletedProcess[str]:
    """Boot a guest, run a command as root in the working tree, and return its exit code and the console's output.

    Args:
        folder: an empty directory. Its file ``console`` shows the progress.

    Raises:
        OSError: the guest stopped before the command had ended.
    """
    require(platform.machine() == "x86_64", "an x86-64 machine, whose programs the guest can run")
    require((DEBIAN_11 / "done").exists(), "the kernel of Debian 11: make test-long PARTS=oldest")
    qemu = require_tool("qemu-system-x86_64", "qemu-system-x86")
    [kernel] = DEBIAN_11.glob("boot/vmlinuz-*")
    console = folder / "console"
    options = {
        "-accel": "tcg",
        "-cpu": "Nehalem",  # on later models, Linux copies memory with instructions that QEMU emulates slowly
        "-m": "1G",
        "-nic": "none",
        "-display": "none",
        "-serial": f"file:{console}",
        "-virtfs": "local,path=/,mount_tag=machine,readonly=on,security_model=none,multidevs=remap",
        "-kernel": str(kernel),
        "-initrd": str(_build_initramfs(folder, command)),
        "-append": "console=ttyS0 quiet panic=-1 mitigations=off init_on_alloc=0",
    }
    argv = [qemu, "-nodefaults", "-no-reboot"]
    for name, value in options.items():
        argv += [name, value]
    subprocess.run(argv, stdin=subprocess.DEVNULL, timeout=timeout_s, check=True)  # noqa: S603

    output = console.read_text(errors="replace")
    exit_code = _EXIT_CODE.search(output)
    if exit_code is None:
        raise OSError(f"the guest stopped before its command had ended:\n{output}")
    return subprocess.CompletedProcess(command, int(exit_code[1]), output)


def _build_initramfs(folder: Path, command: Sequence[str]) -> Path:
    """Write the archive from which the guest boots, and return its path."""
    tree = folder / "initramfs"
    root = shlex.quote(str(DEBIAN_11.resolve()))
    init = _INIT.format(
        modules=" ".join(_MODULES_FOR_9P), root=root, directory=shlex.quote(str(ROOT)), command=shlex.join(command)
    )
    _write_script(tree / "init", init)
    for name, program in _PROGRAMS.items():
        _write_script(tree / "wrappers" / name, _WRAPPER.format(root=root, program=program))
    for file in (DEBIAN_11 / "bin/busybox", *_module_files(_MODULES_FOR_9P)):
        copy = tree / file.relative_to(DEBIAN_11)
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(file, copy)

    archive = folder / "initramfs.cpio"
    subprocess.run(["/bin/sh", "-ec", 'find . | bin/busybox cpio -o -H newc >"$0"', archive], cwd=tree, check=True)  # noqa: S603
    return archive


def _write_script(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(0o755)


def _module_files(names: Sequence[str]) -> set[Path]:
    """Return the files that modprobe needs to load some modules."""
    [index] = DEBIAN_11.glob("lib/modules/*/modules.dep")
    files = {index}
    for line in index.read_text().splitlines():
        module, _, dependencies = line.partition(":")
        if Path(module).stem in names:
            files.update(index.parent / path for path in (module, *dependencies.split()))
    return files
