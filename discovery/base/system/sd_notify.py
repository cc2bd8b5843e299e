"""Notify a service manager such as systemd: sd_notify(3) and sd_watchdog_enabled(3).

Notifications are datagrams to the Unix socket in ``NOTIFY_SOCKET``; without it, nothing is sent. Sending never fails
and blocks only briefly, because a stuck service manager must not stop the daemon.
"""

import contextlib
import os
import socket
import time
from collections.abc import Mapping, Sequence
from typing import Final

SEND_TIMEOUT_S: Final = 0.2
EXTEND_TIMEOUT_S: Final = 60  # renewed long before it runs out


class Notifier:
    """Sends notifications to the service manager, if there is one.

    Attributes:
        watchdog_s: the time within which the manager expects each ping, or ``None`` if its watchdog is off.

    Args:
        env: contains ``NOTIFY_SOCKET``, ``WATCHDOG_USEC`` and ``WATCHDOG_PID``.
        pid: this process's id. A watchdog for another process is ignored.
    """

    def __init__(self, env: Mapping[str, str] = os.environ, pid: int | None = None) -> None:
        path = env.get("NOTIFY_SOCKET", "")
        self._address = "\0" + path[1:] if path.startswith("@") else path if path.startswith("/") else ""
        usec, watchdog_pid = env.get("WATCHDOG_USEC", ""), env.get("WATCHDOG_PID", "")
        is_ours = watchdog_pid in ("", str(os.getpid() if pid is None else pid))
        self.watchdog_s = int(usec) / 1e6 if self._address and is_ours and usec.isdecimal() and int(usec) else None

    @property
    def has_manager(self) -> bool:
        """Whether a service manager receives the notifications."""
        return bool(self._address)

    def send(self, *lines: str, fds: Sequence[int] = ()) -> None:
        """Send one notification, with any file descriptors."""
        if not self._address:
            return
        with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
            sock.settimeout(SEND_TIMEOUT_S)
            sock.connect(self._address)
            socket.send_fds(sock, ["\n".join(lines).encode()], fds)

    def starting(self, waits_for: str) -> None:
        """Report that start-up is in progress, and extend its timeout."""
        self.send(f"STATUS=waiting for {waits_for}", f"EXTEND_TIMEOUT_USEC={EXTEND_TIMEOUT_S * 1_000_000}")

    def ready(self, status: str) -> None:
        """Report readiness, at start-up and after an upgrade, which keeps the same process.

        PID 1 of a container omits MAINPID, because outside the container that number is another process.
        """
        pid = os.getpid()
        self.send("READY=1", *([f"MAINPID={pid}"] if pid != 1 else []), f"STATUS={status}")

    def reloading(self, status: str) -> None:
        """Report that an upgrade has started. :meth:`ready` reports its end."""
        self.send("RELOADING=1", f"MONOTONIC_USEC={time.monotonic_ns() // 1000}", f"STATUS={status}")

    def stopping(self) -> None:
        """Report that shutdown has started."""
        self.send("STOPPING=1", "STATUS=draining")

    def status(self, text: str) -> None:
        """Set the status line shown by ``systemctl status``."""
        self.send(f"STATUS={text}")

    def ping_watchdog(self) -> None:
        self.send("WATCHDOG=1")
