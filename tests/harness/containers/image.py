"""The image of a node, built by the real engine without any network: its base is this machine's own Python.

The base holds the interpreter that runs the tests, its standard library, the shared libraries of both, pip, a busybox
for a shell, and in ``/wheels`` what ``make wheels`` fetched, which ``/etc/pip.conf`` makes the only place that pip
looks in. So the Dockerfile is built as it stands, in some ten seconds.
"""

from __future__ import annotations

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
BASE: Final = "python-here:1"
VERSION: Final = f"python{sys.version_info[0]}.{sys.version_info[1]}"
EXCLUDED: Final = frozenset(
    ("test", "tests", "idlelib", "tkinter", "turtledemo", "lib2to3", "ensurepip", "site-packages", "dist-packages")
)
NATIVE: Final = ("uvloop", "cryptography", "msgspec", "aiohttp")
APPLETS: Final = ("sh", "mkdir", "chown", "chmod", "cat", "ls", "rm", "id", "env", "true")
PIP_CONF: Final = "[global]\nno-index = true\nfind-links = /wheels\n"
_LIBRARY: Final = re.compile(r"(?:=> )?(/\S+) \(0x")


def require_wheels() -> Path:
    """The folder of ``make wheels``; skip the test when it is not there, or of another lock."""
    locks = b"".join((ROOT / "requirements" / name).read_bytes() for name in ("run.txt", "image.txt"))
    if not (WHEELS / f".fetched-{hashlib.sha256(locks).hexdigest()[:16]}").exists():
        raise unittest.SkipTest("needs make wheels")
    return WHEELS


def base_image() -> bytes:
    """The root file system of the base, as a tar."""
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
        for wheel in sorted(require_wheels().glob("[!.]*")):
            tar.add(wheel, f"wheels/{wheel.name}")
    return buffer.getvalue()


def _add_python(tar: tarfile.TarFile) -> None:
    """Interpreter, standard library (compiled) and pip, below ``/usr/local``; shared libraries where ld looks."""
    program, library = Path(sys.executable).resolve(), Path(sysconfig.get_path("stdlib"))
    home = f"usr/local/lib/{VERSION}"
    tar.add(program, f"usr/local/bin/{VERSION}")
    for name in ("python3", "python"):
        _add_entry(tar, f"usr/local/bin/{name}", tarfile.SYMTYPE, link=VERSION)
    for place in _stdlib_entries(library):
        tar.add(place, f"{home}/{place.name}", filter=_without_tests)
    tar.add(Path(sysconfig.get_path("purelib")) / "pip", f"{home}/site-packages/pip")
    ours = [path for name in NATIVE for path in (Path(sysconfig.get_path("platlib")) / name).rglob("*.so")]
    modules = [program, *ours, *(path for path in (library / "lib-dynload").glob("*.so") if "tkinter" not in path.name)]
    for path in sorted(_libraries(modules)):
        loader = path.name.startswith("ld-linux")
        tar.add(path.resolve(), str(path).lstrip("/") if loader else f"lib/{_triplet()}/{path.name}")


def _stdlib_entries(library: Path) -> Iterator[Path]:
    for place in sorted(library.iterdir()):
        if place.name not in EXCLUDED and not place.name.startswith("config-"):
            yield place


def _without_tests(entry: tarfile.TarInfo) -> tarfile.TarInfo | None:
    entry.uid = entry.gid = 0
    left_out = {"test", "tests"} & set(entry.name.split("/")) or ".opt-" in entry.name
    return None if left_out else entry


def _triplet() -> str:
    return str(sysconfig.get_config_var("MULTIARCH") or "x86_64-linux-gnu")


def _libraries(programs: Iterable[Path]) -> set[Path]:
    """What the dynamic linker finds for them here."""
    line = ["ldd", *map(str, programs)]
    done = subprocess.run(line, capture_output=True, text=True, check=False)  # noqa: S603 -- says 1 for what is static
    return {Path(found) for found in _LIBRARY.findall(done.stdout) if not found.startswith(str(ROOT))}


def _add_entry(
    tar: tarfile.TarFile, name: str, kind: bytes = tarfile.REGTYPE, mode: int = 0o755, data: bytes = b"", link: str = ""
) -> None:
    entry = tarfile.TarInfo(name)
    entry.type, entry.mode, entry.size, entry.linkname = kind, mode, len(data), link
    tar.addfile(entry, io.BytesIO(data))
