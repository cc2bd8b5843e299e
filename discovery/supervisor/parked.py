"""Keep the DNS ports open during ``systemctl restart``, so that queries wait for the next daemon instead of failing.

A stopping supervisor *parks* sockets in systemd's file descriptor store (sd_notify(3)), and the next one inherits them
(sd_listen_fds(3)). systemd closes them if the unit only stops. A socket that nobody reads swallows queries, so the
store is empty at all other times.
"""

import contextlib
import os
import socket
from collections.abc import MutableMapping, Sequence
from typing import Final

from discovery.base.system import socket_keeper
from discovery.base.system.sd_notify import Notifier

NAME: Final = "parked-dns"
FIRST_FD: Final = 3  # SD_LISTEN_FDS_START


def park(notifier: Notifier, listeners: Sequence[socket.socket]) -> None:
    """Give systemd each TCP listener, and a new UDP socket on its port. Call it just before the workers stop."""
    if not notifier.has_manager:
        return
    for listener in listeners:
        # The host may have lost the address.
        with contextlib.suppress(OSError), socket_keeper.bind_shared(*listener.getsockname()[:2]) as udp:
            notifier.send("FDSTORE=1", f"FDNAME={NAME}", fds=[listener.fileno(), udp.fileno()])


def empty_store() -> None:
    """Make systemd close its copies of the inherited sockets. The ports then close if this daemon fails to start."""
    if _descriptors(os.environ):
        Notifier().send("FDSTOREREMOVE=1", f"FDNAME={NAME}")


def inherit(env: MutableMapping[str, str] = os.environ) -> list[socket.socket]:
    """Return the sockets that the previous daemon has parked. Only the first call finds them, also after ``execve``."""
    sockets = [socket.socket(fileno=fd) for fd in _descriptors(env)]
    for sock in sockets:
        sock.set_inheritable(False)
        sock.setblocking(False)
    for variable in ("LISTEN_PID", "LISTEN_FDS", "LISTEN_FDNAMES"):
        env.pop(variable, None)
    return sockets


def _descriptors(env: MutableMapping[str, str]) -> list[int]:
    if env.get("LISTEN_PID") != str(os.getpid()):
        return []
    names = env.get("LISTEN_FDNAMES", "").split(":")
    return [fd for fd, name in enumerate(names, FIRST_FD) if name == NAME]
