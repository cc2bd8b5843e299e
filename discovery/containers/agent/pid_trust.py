"""Decide whether the pids that an engine reports name the same processes in this PID namespace.

They do not if the agent or the engine runs in a container or virtual machine of its own. Such a pid is missing here, or
belongs to an unrelated process. Only positive evidence counts, because a socket can be a relay to any engine.
"""

from __future__ import annotations

import os
import socket
import struct
from pathlib import Path
from typing import Final

_PEER: Final = struct.Struct("3i")  # struct ucred
_ENGINE_PROGRAMS: Final = frozenset({"dockerd", "podman"})


def is_in_container_cgroup(pid: int, id: str) -> bool:
    """Return whether the process ``pid`` is in a control group that is named after the container ``id``."""
    try:
        return _proc_is_ours() and id.encode(errors="replace") in Path(f"/proc/{pid}/cgroup").read_bytes()
    except OSError:
        return False


def is_local_engine(path: str) -> bool:
    """Return whether an engine in exactly this PID namespace listens on a Unix socket itself.

    This covers engines that use no control groups, and those whose containers have all lost their processes.
    """
    try:
        with socket.socket(socket.AF_UNIX) as sock:
            sock.setblocking(False)
            sock.connect(path)
            pid = _PEER.unpack(sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER.size))[0]
        lines = Path(f"/proc/{pid}/status").read_text(errors="replace").splitlines()
        status = {name: value.split() for name, _, value in (line.partition(":") for line in lines)}
        # NSpid has one entry for each PID namespace from ours down to the process's own (proc(5)).
        return _proc_is_ours() and " ".join(status["Name"]) in _ENGINE_PROGRAMS and status["NSpid"] == [str(pid)]
    except (OSError, KeyError):
        return False


def _proc_is_ours() -> bool:
    """Return whether ``/proc`` was mounted for this PID namespace. Raises OSError."""
    return Path("/proc/self").readlink().name == str(os.getpid())
