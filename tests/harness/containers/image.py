"""An offline base image for building the node's Dockerfile with a real engine.

The base image contains the interpreter that runs the tests, its standard library and shared libraries, pip, and a
busybox shell. ``/wheels`` holds the output of ``make wheels``, and ``/etc/pip.conf`` restricts pip to it. The
Dockerfile can therefore be built unmodified. Like the official image, it has no bytecode for the standard library.
"""

import hashlib
import io
import re
import subprocess
import sys
import sysconfig
import tarfile
import unittest
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

from harness.cluster.requirements import require_tool

ROOT: Final = Path(__file__).parents[3]
WHEELS: Final = ROOT / ".wheels"
BASE: Final = "python:3.15-slim"  # the default of the Dockerfile, which therefore needs no build argument
VERSION: Final = f"python{sys.version_info[0]}.{sys.version_info[1]}"
EXCLUDED: Final = {
    *("test", "tests", "idlelib", "tkinter", "turtledemo", "lib2to3", "ensurepip", "site-packages", "dist-packages"),
    *("EXTERNALLY-MANAGED", "sitecustomize.py"),  # Debian's additions
}
NATIVE: Final = ("uvloop", "cryptography", "msgspec", "aiohttp")
APPLETS: Final = ("sh", "mkdir", "chown", "chmod", "cat", "ls", "rm", "id", "env", "true")
PIP_CONF: Final = "[global]\nno-index = true\nfind-links = /wheels\n"
_LIBRARY: Final = re.compile(r"(?:=> )?(/\S+) \(0x")


def require_wheels() -> Path:
    """Return the directory of ``make wheels``. Skip the test if it is missing or does not match the lock files."""
    locks = b"".join((ROOT / "requirements" / name).read_bytes() for name in ("run.txt", "image.txt"))
    if not (WHEELS / f".fetched-{hashlib.sha256(locks).hexdigest()[:16]}").exists():
        raise unittest.SkipTest("needs make wheels")
    return WHEELS


def base_image(wheels: Path | None = None) -> bytes:
    """Return the root file system of the base image as a tar archive, by default with the wheels of ``make wheels``."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as tar:
        for name, mode in (("tmp", 0o1777), ("root", 0o700), ("proc", 0o555), ("sys", 0o555), ("dev", 0o755)):
            _add_entry(tar, name, tarfile.DIRTYPE, mode=mode)
        _add_entry(tar, "etc/passwd", data=b"root:x:0:0:root:/root:/bin/sh\nnode:x:65532:65532::/:/bin/sh\n")
        _add_entry(tar, "etc/pip.conf", data=PIP_CONF.encode())
        tar.add(require_tool("busybox", "busybox-static"), "bin/busybox")
        for applet in APPLETS:
            _add_entry(tar, f"bin/{applet}", tarfile.SYMTYPE, link="busybox")
        _add_python(tar)
        for wheel in sorted((wheels or require_wheels()).glob("[!.]*")):
            tar.add(wheel, f"wheels/{wheel.name}")
    return buffer.getvalue()


def _add_python(tar: tarfile.TarFile) -> None:
    """Add the interpreter, standard library and pip under ``/usr/local``, and the shared libraries they need."""
    program, library = Path(sys.executable).resolve(), Path(sysconfig.get_path("stdlib"))
    home = f"usr/local/lib/{VERSION}"
    tar.add(program, f"usr/local/bin/{VERSION}")
    for name in ("python3", "python"):
        _add_entry(tar, f"usr/local/bin/{name}", tarfile.SYMTYPE, link=VERSION)
    for entry in _stdlib_entries(library):
        tar.add(entry, f"{home}/{entry.name}", filter=_without_tests_and_bytecode)
    tar.add(Path(sysconfig.get_path("purelib")) / "pip", f"{home}/site-packages/pip")
    _add_entry(tar, f"{home}/dist-packages", tarfile.SYMTYPE, link="site-packages")  # where Debian's Python looks
    extensions = [path for name in NATIVE for path in (Path(sysconfig.get_path("platlib")) / name).rglob("*.so")]
    modules = [
        program,
        *extensions,
        *(path for path in (library / "lib-dynload").glob("*.so") if "tkinter" not in path.name),
    ]
    # A Python with its own libraries reaches one by several paths, and an archive must have each name only once.
    by_name = {path.name: path for path in sorted(_libraries(modules))}
    for path in by_name.values():
        loader = path.name.startswith("ld-linux")
        tar.add(path.resolve(), str(path).lstrip("/") if loader else f"lib/{_triplet()}/{path.name}")


def _stdlib_entries(library: Path) -> Iterator[Path]:
    for entry in sorted(library.iterdir()):
        if entry.name not in EXCLUDED and not entry.name.startswith("config-"):
            yield entry


def _without_tests_and_bytecode(entry: tarfile.TarInfo) -> tarfile.TarInfo | None:
    entry.uid = entry.gid = 0
    return None if {"test", "tests", "__pycache__"} & set(entry.name.split("/")) else entry


def _triplet() -> str:
    return str(sysconfig.get_config_var("MULTIARCH") or "x86_64-linux-gnu")


def _libraries(programs: Iterable[Path]) -> set[Path]:
    """Return the shared libraries that the programs load on this machine."""
    command = ["ldd", *map(str, programs)]
    process = subprocess.run(command, capture_output=True, text=True, check=False)  # noqa: S603 -- ldd exits with 1 for static programs
    return {Path(library) for library in _LIBRARY.findall(process.stdout) if not library.startswith(str(ROOT))}


def _add_entry(
    tar: tarfile.TarFile, name: str, kind: bytes = tarfile.REGTYPE, mode: int = 0o755, data: bytes = b"", link: str = ""
) -> None:
    entry = tarfile.TarInfo(name)
    entry.type, entry.mode, entry.size, entry.linkname = kind, mode, len(data), link
    tar.addfile(entry, io.BytesIO(data))
