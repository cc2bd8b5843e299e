"""Read the sockets of any process's network namespace from ``/proc``. This needs no privilege.

sock_diag(7) is faster, but only shows the caller's own namespace. All functions raise OSError.
"""

import contextlib
import io
import ipaddress
import itertools
import os
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

_LISTENING: Final = b"0A"
_UNCONNECTED: Final = b"07"  # of UDP
_CONNECTED: Final = (b"01", b"08")  # established, and closed by a caller that has given up
_LOCAL, _REMOTE, _STATE, _QUEUES, _INODE = 1, 2, 3, 4, 9  # the columns of /proc/net/tcp
_SUMMARY_BYTES_MAX: Final = 16_384
_READ_BYTES: Final = 2048  # the kernel prepares a page for each read, so only the last read returns less than this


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
    _, _, used, _ = _read_summary(f"/proc/{pid}/net/sockstat").split(maxsplit=3)  # it starts with "sockets: used 12"
    return int(used)


def count_in_table(directory: str, table: str) -> int | None:
    """Return the number of sockets in ``tcp``, ``tcp6``, ``udp`` or ``udp6``, if the kernel says. This is cheap too."""
    summary = "sockstat6" if table.endswith("6") else "sockstat"
    with contextlib.suppress(FileNotFoundError):
        _, found, rest = _read_summary(f"{directory}/net/{summary}").partition(f"{table.upper()}: inuse ".encode())
        if found:
            return int(rest.split()[0])
    return None


def established(pid: int) -> int:
    """Return the number of TCP connections. This is cheap too."""
    lines = _read_summary(f"/proc/{pid}/net/snmp").splitlines()
    names, values = (line.split() for line in lines if line.startswith(b"Tcp:"))
    return int(values[names.index(b"CurrEstab")])


def listeners(directory: str = "/proc") -> Iterator[Listener]:
    """Yield the listening sockets of this namespace, or of the process with the directory ``/proc/PID``.

    This takes about a millisecond for each IP version in use, because the kernel searches the whole host's table.
    """
    for table in ("tcp", "tcp6"):
        # The listening sockets come first.
        yield from map(_listener, itertools.takewhile(lambda row: row[_STATE] == _LISTENING, _rows(directory, table)))


def has_udp_listener(directory: str) -> bool:
    """Return whether a UDP socket takes datagrams from other namespaces. That of an unconnected client does too."""
    rows = itertools.chain(_rows(directory, "udp"), _rows(directory, "udp6"))
    return any(row[_STATE] == _UNCONNECTED and not _listener(row).is_loopback for row in rows)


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


def _read_summary(path: str) -> bytes:
    """Return a file that the kernel writes in one piece. A file object would cost more than the read itself."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        return os.read(descriptor, _SUMMARY_BYTES_MAX)
    finally:
        os.close(descriptor)


def _rows(directory: str, table: str) -> Iterator[list[bytes]]:
    if count_in_table(directory, table) == 0:  # the search would take just as long
        return
    # The table is missing if the process has exited, or the kernel has no IPv6.
    with contextlib.suppress(FileNotFoundError), open(f"{directory}/net/{table}", "rb", buffering=0) as file:
        yield from map(bytes.split, itertools.islice(_lines(file), 1, None))  # the first line is the header


def _lines(file: io.FileIO) -> Iterator[bytes]:
    """Yield the lines of a table. A buffered file would read once more at the end, which repeats the whole search."""
    rest = b""
    while True:
        data = file.read(_READ_BYTES)
        *lines, rest = (rest + data).split(b"\n")
        yield from lines
        if len(data) < _READ_BYTES:
            return


def _listener(row: list[bytes]) -> Listener:
    address, _, port = row[_LOCAL].partition(b":")
    _, _, queued = row[_QUEUES].partition(b":")
    return Listener(_parse_address(address), int(port, 16), int(queued, 16), int(row[_INODE]))


def _parse_address(address: bytes) -> ipaddress.IPv4Address | ipaddress.IPv6Address:
    """Parse an address that is printed as 32-bit words in the host's byte order."""
    words = [int(address[start : start + 8], 16) for start in range(0, len(address), 8)]
    return ipaddress.ip_address(struct.pack(f"={len(words)}I", *words))
