"""Read the TCP sockets of any process's network namespace from ``/proc``. This needs no privilege.

sock_diag(7) is faster, but only shows the caller's own namespace. All functions raise OSError.
"""

import contextlib
import ipaddress
import os
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

_LISTENING: Final = b"0A"
_CONNECTED: Final = (b"01", b"08")  # established, and closed by a caller that has given up
_LOCAL, _REMOTE, _STATE, _QUEUES, _INODE = 1, 2, 3, 4, 9  # the columns of /proc/net/tcp


class Listener(NamedTuple):
    """A listening socket, with the number of connections that no process has accepted yet."""

    address: ipaddress.IPv4Address | ipaddress.IPv6Address
    port: int
    queued: int
    inode: int

    @property
    def is_loopback(self) -> bool:
        """Whether only this network namespace can connect to it."""
        return (getattr(self.address, "ipv4_mapped", None) or self.address).is_loopback


def count(pid: int) -> int:
    """Return the number of sockets of all kinds, including connections that wait to be accepted. This is cheap."""
    with open(f"/proc/{pid}/net/sockstat", "rb", buffering=0) as file:
        _, _, used = file.read(64).split()[:3]  # the first line is "sockets: used 12"
    return int(used)


def established(pid: int) -> int:
    """Return the number of TCP connections. This is cheap too."""
    with open(f"/proc/{pid}/net/snmp", "rb") as file:
        names, values = (line.split() for line in file if line.startswith(b"Tcp:"))
    return int(values[names.index(b"CurrEstab")])


def listeners(directory: str = "/proc") -> Iterator[Listener]:
    """Yield the listening sockets of this namespace, or of the process with the directory ``/proc/PID``.

    This takes milliseconds, because the kernel searches the whole host's table.
    """
    for table in ("tcp", "tcp6"):
        for row in _rows(directory, table):
            if row[_STATE] != _LISTENING:  # the listening sockets come first
                break
            address, _, port = row[_LOCAL].partition(b":")
            _, _, queued = row[_QUEUES].partition(b":")
            yield Listener(_parse_address(address), int(port, 16), int(queued, 16), int(row[_INODE]))


def held_by(pid: int | str) -> set[int]:
    """Return the inodes of the sockets that a process has open. Those of another user's process are hidden."""
    inodes = set()
    for fd in os.listdir(f"/proc/{pid}/fd"):
        with contextlib.suppress(OSError):  # it was closed meanwhile
            kind, _, inode = os.readlink(f"/proc/{pid}/fd/{fd}").partition(":[")
            if kind == "socket":
                inodes.add(int(inode.removesuffix("]")))
    return inodes


def held_by_tree(pid: int | str) -> set[int]:
    """Return those of a process and its descendants. This skips the ones that it cannot read, and never raises."""
    inodes: set[int] = set()
    with contextlib.suppress(OSError):
        inodes |= held_by(pid)
    for path in Path(f"/proc/{pid}/task").glob("*/children"):
        with contextlib.suppress(OSError):
            inodes = inodes.union(*map(held_by_tree, path.read_text().split()))
    return inodes


def waiting(pid: int, port: int) -> set[bytes]:
    """Return an ID for each connection in the accept queues of a port."""
    suffix = b":%04X" % port
    found = set()
    for table in ("tcp", "tcp6"):
        for row in _rows(f"/proc/{pid}", table):
            is_unaccepted = row[_STATE] in _CONNECTED and row[_INODE] == b"0"  # accepting gives a connection a file
            if is_unaccepted and row[_LOCAL].endswith(suffix):
                found.add(row[_LOCAL] + row[_REMOTE])
    return found


def _rows(directory: str, table: str) -> Iterator[list[bytes]]:
    # The table is missing if the process has exited, or the kernel has no IPv6.
    with contextlib.suppress(FileNotFoundError), open(f"{directory}/net/{table}", "rb") as file:
        file.readline()  # the header
        yield from map(bytes.split, file)


def _parse_address(address: bytes) -> ipaddress.IPv4Address | ipaddress.IPv6Address:
    """Parse an address that is printed as 32-bit words in the host's byte order."""
    words = [int(address[start : start + 8], 16) for start in range(0, len(address), 8)]
    return ipaddress.ip_address(struct.pack(f"={len(words)}I", *words))
