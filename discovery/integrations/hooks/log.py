"""Log messages of the OCI hook and the CNI plugin. Logging never blocks or raises, because a container is waiting.

Most runtimes discard the stderr of a program that succeeds, so a failure also goes to the system log.
"""

import os
import select
import socket
import sys
from contextlib import suppress
from typing import Final

from discovery.base.text import printable

SYSLOG_PATH: Final = "/dev/log"
LINE_BYTES_MAX: Final = 2048  # less than PIPE_BUF, so a write to a writable pipe does not block
_DAEMON_WARNING: Final = 3 * 8 + 4  # facility and severity (RFC 3164, section 4.1.1)


def _encode(text: str) -> bytes:
    return printable(text[:LINE_BYTES_MAX]).encode()[:LINE_BYTES_MAX].decode(errors="ignore").encode()


def info(program: str, text: str) -> None:
    """Write a message to stderr, or drop it if stderr is closed or full.

    It bypasses :data:`sys.stderr`, because Python exits with 120 if it cannot flush that buffer.
    """
    with suppress(OSError):
        if sys.__stderr__ is not None and select.select([], [2], [], 0)[1]:
            os.write(2, _encode(f"{program}: {text}") + b"\n")


def failure(program: str, text: str) -> None:
    """Write a message to stderr and to the system log."""
    info(program, text)
    with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
        sock.setblocking(False)  # syslog(3) would block while the log daemon is stuck
        sock.sendto(_encode(f"<{_DAEMON_WARNING}>{program.replace(' ', '-')}[{os.getpid()}]: {text}"), SYSLOG_PATH)
