"""Find out whether a connection to Docker's socket would make systemd start Docker."""

import asyncio
import os
from typing import Final

DOCKER_SOCKET: Final = "/run/docker.sock"
_STOPPED: Final = frozenset({b"inactive", b"deactivating", b"failed"})


async def would_start_docker(path: str) -> bool:
    """Return whether systemd listens on a socket for a Docker that is stopped, or is stopping.

    Docker's pid file cannot tell: it remains while Docker stops its containers and no longer accepts connections.
    """
    if os.path.realpath(path) != DOCKER_SOCKET:  # noqa: ASYNC240 -- /run is in memory
        return False
    try:
        systemctl = await asyncio.create_subprocess_exec(
            *("systemctl", "is-active", "docker.socket", "docker.service"),
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.DEVNULL,
        )
    except OSError:  # the host has no systemd, or this process runs in a container
        return False
    output, _ = await systemctl.communicate()
    socket_state, _, service_state = output.strip().partition(b"\n")
    return socket_state == b"active" and service_state in _STOPPED
