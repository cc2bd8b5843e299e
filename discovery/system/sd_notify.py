"""Word to the service manager that started us, systemd for instance: sd_notify(3), sd_watchdog_enabled(3).

A few datagrams of text to a Unix socket that the environment names; without one nobody is told. It never fails, and
never waits long: a manager that does not read must not stop the daemon.
"""

from __future__ import annotations

import contextlib
import os
import socket
import time
from collections.abc import Mapping
from typing import Final

SEND_TIMEOUT_S: Final = 0.2
EXTEND_TIMEOUT_S: Final = 60  # asked for again long before it is over


class Notifier:
    """The manager, if there is one.

    Attributes:
        watchdog_s: within which it wants to be told that all is well, again and again; ``None``: it does not watch.

    Args:
        env: holds ``NOTIFY_SOCKET``, ``WATCHDOG_USEC`` and ``WATCHDOG_PID``.
        pid: this process; a watchdog for another one is not ours.
    """

    def __init__(self, env: Mapping[str, str] = os.environ, pid: int | None = None) -> None:
        named = env.get("NOTIFY_SOCKET", "")
        self._address = "\0" + named[1:] if named.startswith("@") else named if named.startswith("/") else ""
        usec, whose = env.get("WATCHDOG_USEC", ""), env.get("WATCHDOG_PID", "")
        ours = whose in ("", str(os.getpid() if pid is None else pid))
        self.watchdog_s = int(usec) / 1e6 if self._address and ours and usec.isdecimal() and int(usec) else None

    def _send(self, *lines: str) -> None:
        if not self._address:
            return
        with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
            sock.settimeout(SEND_TIMEOUT_S)
            sock.sendto("\n".join(lines).encode(), self._address)

    def starting(self, waits_for: str) -> None:
        """Not ready yet, and at work: a start has all the time it needs as long as this is said."""
        self._send(f"STATUS=waiting for {waits_for}", f"EXTEND_TIMEOUT_USEC={EXTEND_TIMEOUT_S * 1_000_000}")

    def ready(self, status: str) -> None:
        """It serves; also after a change of version, during which the process stays the same.

        The first process of a container has a number that means another one to a manager outside.
        """
        pid = os.getpid()
        self._send("READY=1", *([f"MAINPID={pid}"] if pid != 1 else []), f"STATUS={status}")

    def reloading(self, status: str) -> None:
        """It changes to another version; :meth:`ready` ends that."""
        self._send("RELOADING=1", f"MONOTONIC_USEC={time.monotonic_ns() // 1000}", f"STATUS={status}")

    def stopping(self) -> None:
        """It drains."""
        self._send("STOPPING=1", "STATUS=draining")

    def status(self, text: str) -> None:
        """A line for people."""
        self._send(f"STATUS={text}")

    def ping_watchdog(self) -> None:
        """Feed the watchdog."""
        self._send("WATCHDOG=1")
