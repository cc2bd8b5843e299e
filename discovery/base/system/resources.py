"""Divide the process's limit of open files among its users, and tell a lack of local resources from other errors.

The shares leave room for Raft, the log and the listening sockets, however many clients connect.
"""

import contextlib
import errno
import logging
import os
import resource
import socket
import time
from collections.abc import Iterator
from typing import Final

from discovery.base import limits
from discovery.base.conditions import Condition

logger: Final = logging.getLogger(__name__)

HTTP_SHARE: Final = 1 / 2
WAITING_SHARE: Final = HTTP_SHARE * 3 / 4  # the other HTTP connections serve /healthz, heartbeats and writes
CLIENT_WAITING_SHARE: Final = WAITING_SHARE * 2 / 3
XDS_SHARE: Final = 1 / 4
PROBES_SHARE: Final = 1 / 16
HANDSHAKES_SHARE: Final = 1 / 16
LINGERING_SHARE: Final = 1 / 32
HOST_PROBES_SHARE: Final = 1 / 32
REPORT_S: Final = 30.0
"""How long a shortage remains a condition after it was last seen."""
REMEDY: Final = "raise LimitNOFILE (ulimit -n) to 65536 and restart, or free the host's memory, processes or ports"
PROCESSES_REMEDY: Final = (
    "it has reached a limit of processes: end some, or raise TasksMax of its unit (pids.max), "
    "LimitNPROC (ulimit -u) or kernel.pid_max"
)
_NO_THREAD: Final = "Cannot start a thread"
_SHORTAGES: Final = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM, errno.EAGAIN, errno.EADDRINUSE)
_reported_s: Final[dict[str, float]] = {}


class Shortage(Exception):
    """A lack of files, memory, processes or ports on this host. The attempt says nothing about its target."""


def share(maximum: int, fraction: float) -> int:
    """Return ``maximum``, or that fraction of the limit of open files if it is less."""
    return min(maximum, int(_file_limit() * fraction))


def is_used_up(count: int, maximum: int, fraction: float) -> bool:
    """Return whether ``count`` has reached :func:`share`, and report it if a higher file limit would help."""
    if count < share(maximum, fraction):
        return False
    if count < maximum:
        report("refuses clients because its limit of open files is too low")
    return True


def raise_if_shortage(error: BaseException, host: str = "") -> None:
    """Raise :class:`Shortage` if this host's lack of resources caused an error. ``host`` is a connection's target."""
    number = getattr(error, "errno", None)
    if number in _SHORTAGES:
        raise Shortage(os.strerror(number)) from None
    if isinstance(error, MemoryError) or number == socket.EAI_MEMORY:
        raise Shortage(os.strerror(errno.ENOMEM)) from None
    if isinstance(error, RuntimeError) and "start new thread" in str(error):
        raise Shortage(_NO_THREAD) from None
    if number == errno.EADDRNOTAVAIL and host and _has_source_address(host):
        raise Shortage("No local port is free") from None
    if isinstance(error, socket.gaierror):  # without files, the C library reports an unknown name
        require_spare_file()


@contextlib.contextmanager
def detecting_shortage() -> Iterator[None]:
    """Apply :func:`raise_if_shortage` to an error in the block."""
    try:
        yield
    except Exception as error:
        raise_if_shortage(error)
        raise


def require_spare_file() -> None:
    """Raise :class:`Shortage` unless a file can be opened. Call it after a library that hides such an error."""
    with contextlib.suppress(OSError), detecting_shortage():
        os.close(os.open(os.devnull, os.O_RDONLY))


def report(what: str) -> None:
    """Raise the condition ``files`` for a while. ``what`` is as in :class:`Condition`, and one of a few texts."""
    if what not in _reported_s:
        logger.warning("local resources are running short: this host %s", what)
    _reported_s[what] = time.monotonic()


def remedy_for(error: str, otherwise: str) -> str:
    """Return the remedy for a lack of local resources if the text of an error names one."""
    if _NO_THREAD in error or os.strerror(errno.EAGAIN) in error:
        return PROCESSES_REMEDY
    if any(os.strerror(number) in error for number in (errno.EMFILE, errno.ENFILE, errno.ENOMEM)):
        return REMEDY
    return otherwise


def report_low_limit() -> None:
    """Report a limit of open files that is too low for ordinary use."""
    if _file_limit() < limits.OPEN_FILES_MIN:
        report(f"may open only {_file_limit()} files, and needs at least {limits.OPEN_FILES_MIN}")


def conditions() -> Iterator[Condition]:
    """Yield a condition for a low limit of open files, and for each recent shortage."""
    report_low_limit()
    for what, at_s in list(_reported_s.items()):
        if time.monotonic() - at_s < REPORT_S:
            yield Condition("files", what, remedy_for(what, REMEDY))
        else:
            del _reported_s[what]


def _file_limit() -> int:
    return resource.getrlimit(resource.RLIMIT_NOFILE)[0]  # Linux allows no infinite one


def _has_source_address(host: str) -> bool:
    """Return whether this host has an address from which to reach a target. Connecting a UDP socket sends nothing."""
    try:
        for family, kind, _, _, address in socket.getaddrinfo(host, 9, type=socket.SOCK_DGRAM):
            with socket.socket(family, kind) as sock:
                sock.connect(address)
    except OSError:
        return False
    return True
