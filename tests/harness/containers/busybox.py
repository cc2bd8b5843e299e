"""A minimal image built from Debian's busybox package, as a directory or a tar archive. Nothing is downloaded."""

import io
import shutil
import tarfile
from functools import cache
from pathlib import Path
from typing import Final

from harness.cluster.requirements import require_tool

APPLETS: Final = (
    *("sh", "sleep", "cat", "echo", "true", "false", "test", "ls", "mkdir", "touch", "rm", "kill", "ps", "env", "ip"),
    *("httpd", "wget", "nslookup", "hostname", "tail", "dd", "head", "grep", "seq", "nc", "id"),
)
SLEEP_COMMAND: Final = ("sh", "-c", "trap exit TERM; sleep 1000000 & wait")
_ETC: Final = {"passwd": "root:x:0:0:root:/:/bin/sh\n", "group": "root:x:0:\n", "hosts": "127.0.0.1 localhost\n"}


def httpd_command(port: int, folder: str = "/etc") -> tuple[str, ...]:
    """Return the command of a small web server that exits on SIGTERM even as PID 1."""
    return "sh", "-c", f"trap exit TERM; httpd -f -p {port} -h {folder} & wait"


def make_rootfs(folder: Path) -> Path:
    """Create a container root file system in ``folder`` unless it exists, and return the folder."""
    if (folder / "bin/busybox").exists():
        return folder
    program = require_tool("busybox", "busybox-static")
    for name in ("bin", "dev", "etc", "proc", "sys", "tmp", "www"):
        (folder / name).mkdir(parents=True, exist_ok=True)
    shutil.copy(program, folder / "bin/busybox")
    for name in APPLETS:
        (folder / "bin" / name).symlink_to("busybox")
    for name, text in _ETC.items():
        (folder / "etc" / name).write_text(text)
    return folder


@cache
def archive() -> bytes:
    """Return the root file system as a tar archive."""
    program = Path(require_tool("busybox", "busybox-static")).read_bytes()
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as tar:
        for name in ("bin", "dev", "etc", "proc", "sys", "tmp", "www"):
            _add(tar, name, tarfile.DIRTYPE)
        _add(tar, "bin/busybox", tarfile.REGTYPE, program)
        for name in APPLETS:
            _add(tar, f"bin/{name}", tarfile.SYMTYPE, link="busybox")
        for name, text in _ETC.items():
            _add(tar, f"etc/{name}", tarfile.REGTYPE, text.encode())
    return buffer.getvalue()


def _add(tar: tarfile.TarFile, name: str, kind: bytes, data: bytes = b"", link: str = "") -> None:
    entry = tarfile.TarInfo(name)
    entry.type, entry.mode, entry.size, entry.linkname = kind, 0o755, len(data), link
    tar.addfile(entry, io.BytesIO(data))
