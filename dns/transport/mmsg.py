"""Batched UDP I/O with libc's ``recvmmsg`` and ``sendmmsg``, called through ctypes.

The buffer layout (a 64-byte ``mmsghdr`` and a 16-byte ``iovec``) is that of 64-bit glibc and musl. It is checked
against the ctypes declarations and then tested on a loopback socket. If either fails, :func:`is_supported` returns
false and the caller uses plain socket calls.

Each datagram of a batch has a fixed-size buffer in one memory map. A response overwrites its query, and reuses the
query's ID, address and control message. Buffer addresses are computed once, so every buffer must live as long as its
:class:`Buffers`.
"""

import contextlib
import ctypes
import functools
import mmap
import select
import socket
import struct
import sys
from collections.abc import Iterator
from typing import Any, Final

from discovery.base import limits

BUFFER_COUNT: Final = 64  # larger batches are no faster and would delay registry changes
BUFFER_BYTES: Final = limits.DNS_UDP_BYTES_MAX
VIEW_OFFSETS: Final = (0, 2, 12)
CONTROL_BYTES: Final = 64  # enough for one IP_PKTINFO (32) or IPV6_PKTINFO (40)
_NAME_BYTES: Final = {socket.AF_INET: 16, socket.AF_INET6: 28}  # struct sockaddr_in, sockaddr_in6
_NAME_STRIDE: Final = 32
_ADDRESS: Final = {socket.AF_INET: (4, 8), socket.AF_INET6: (8, 24)}  # start and end of the IP address in the sockaddr
_PROBE_WAIT_MS: Final = 200
_CONTROL: Final = struct.Struct("@Nii")  # struct cmsghdr: length, level, type; each padded to 8 bytes
_PORT: Final = struct.Struct("!H")


class _Iovec(ctypes.Structure):
    """``struct iovec``."""

    _fields_ = (("iov_base", ctypes.c_void_p), ("iov_len", ctypes.c_size_t))


class _Msghdr(ctypes.Structure):
    """``struct msghdr``."""

    _fields_ = (
        ("msg_name", ctypes.c_void_p),
        ("msg_namelen", ctypes.c_uint32),
        ("msg_iov", ctypes.c_void_p),
        ("msg_iovlen", ctypes.c_size_t),
        ("msg_control", ctypes.c_void_p),
        ("msg_controllen", ctypes.c_size_t),
        ("msg_flags", ctypes.c_int),
    )


class _Mmsghdr(ctypes.Structure):
    """``struct mmsghdr``."""

    _fields_ = (("msg_hdr", _Msghdr), ("msg_len", ctypes.c_uint))


# The sizes and offsets that the strided views below rely on, as (actual, expected) bytes.
_LAYOUT: Final = {
    "iovec": (ctypes.sizeof(_Iovec), 16),
    "iov_len": (_Iovec.iov_len.offset, 8),
    "mmsghdr": (ctypes.sizeof(_Mmsghdr), 64),
    "msg_namelen": (_Msghdr.msg_namelen.offset, 8),
    "msg_controllen": (_Msghdr.msg_controllen.offset, 40),
    "msg_flags": (_Msghdr.msg_flags.offset, 48),
    "msg_len": (_Mmsghdr.msg_len.offset, 56),
}


class Unsupported(OSError):
    """Batched I/O is not available on this machine. Use plain socket calls instead."""


class _Libc:
    """libc's ``recvmmsg`` and ``sendmmsg``, with their argument types declared."""

    def __init__(self) -> None:
        try:
            libc = ctypes.CDLL(None)
            self.recvmmsg, self.sendmmsg = libc.recvmmsg, libc.sendmmsg
        except (OSError, AttributeError) as error:
            raise Unsupported(f"no recvmmsg or sendmmsg in libc: {error}") from None
        self.recvmmsg.argtypes = [ctypes.c_int, ctypes.c_void_p, ctypes.c_uint, ctypes.c_int, ctypes.c_void_p]
        self.sendmmsg.argtypes = [ctypes.c_int, ctypes.c_void_p, ctypes.c_uint, ctypes.c_int]


_libc: Final = functools.cache(_Libc)


def check_layout() -> None:
    """Raise :class:`Unsupported` if the C structures do not have the expected layout."""
    mismatches = [
        f"{field} {actual}, not {expected}" for field, (actual, expected) in _LAYOUT.items() if actual != expected
    ]
    if mismatches:
        raise Unsupported(f"unexpected struct layout: {', '.join(mismatches)}")


def buffer_views(memory: mmap.mmap, offset: int) -> list[Any]:
    """Return a view of each buffer from ``offset`` on. Assigning bytes to its ``raw`` overwrites the start of a view.

    That takes a third of the time of assigning to a slice of ``memory``. The views are ctypes arrays of
    characters. Their slices are bytes, although the type stubs say lists.
    """
    array = ctypes.c_char * (BUFFER_BYTES - offset)
    return [array.from_buffer(memory, start) for start in range(offset, len(memory), BUFFER_BYTES)]


class Buffers:
    """The buffers for one batch of datagrams on one socket, with methods to receive and send the batch.

    Args:
        sock: a non-blocking UDP socket.
        control: whether to receive control messages (IP_PKTINFO) and send them back.

    Attributes:
        memory: the datagrams. Buffer ``n`` starts at ``starts[n] - 2``, so ``starts`` point just after the message ID.
        datagrams, bodies, questions: :func:`buffer_views` from the start, after the ID, and after the DNS header.
        sizes: the size of each datagram from the last :meth:`receive`.
        lengths: the bytes to send from each buffer, or 0 for none. Set them before :meth:`send`.
        lost: responses that the kernel did not accept.
        address_bytes: the size of a client address, 4 or 16.

    Raises:
        Unsupported: see :func:`check_layout`.
    """

    def __init__(self, sock: socket.socket, *, control: bool) -> None:
        check_layout()
        libc = _libc()
        self.lost = 0
        self.sizes: list[int] = []
        self.memory = mmap.mmap(-1, BUFFER_COUNT * BUFFER_BYTES)
        self.starts = [index * BUFFER_BYTES + 2 for index in range(BUFFER_COUNT)]
        self.datagrams, self.bodies, self.questions = (buffer_views(self.memory, offset) for offset in VIEW_OFFSETS)
        self._fd = sock.fileno()
        self._recvmmsg, self._sendmmsg = libc.recvmmsg, libc.sendmmsg
        self._control = control
        self._lay_out(_NAME_BYTES[socket.AddressFamily(sock.family)])
        start, end = _ADDRESS[socket.AddressFamily(sock.family)]
        self.address_bytes = end - start
        self._clients = [self._addresses[index * _NAME_STRIDE :][start:end] for index in range(BUFFER_COUNT)]
        layout = f"{start}x{end - start}s{_NAME_STRIDE - end}x"
        self._read_clients = [struct.Struct(layout * count).unpack_from for count in range(BUFFER_COUNT + 1)]
        words = self._addresses.cast("I") if self.address_bytes == 4 else self._addresses.cast("Q")
        self._prefixes = words[start // words.itemsize :: _NAME_STRIDE // words.itemsize]

    def _lay_out(self, name_bytes: int) -> None:
        """Build the header arrays for receiving and for sending.

        Both use the same data, address and control buffers.
        """
        self._pinned: list[ctypes.c_char] = []  # an exported buffer cannot be closed or moved
        base = self._address(self.memory)
        self._names = ctypes.create_string_buffer(BUFFER_COUNT * _NAME_STRIDE)
        self._addresses = memoryview(self._names).cast("B")
        self._controls = ctypes.create_string_buffer(BUFFER_COUNT * CONTROL_BYTES)
        self._received, self._sent = bytearray(BUFFER_COUNT * 64), bytearray(BUFFER_COUNT * 64)
        self._receive_iovecs, self._send_iovecs = bytearray(BUFFER_COUNT * 16), bytearray(BUFFER_COUNT * 16)
        for headers, vectors in ((self._received, self._receive_iovecs), (self._sent, self._send_iovecs)):
            rows, parts = (_Mmsghdr * BUFFER_COUNT).from_buffer(headers), (_Iovec * BUFFER_COUNT).from_buffer(vectors)
            vectors_at = self._address(vectors)
            for index in range(BUFFER_COUNT):
                parts[index].iov_base, parts[index].iov_len = base + index * BUFFER_BYTES, BUFFER_BYTES
                row = rows[index].msg_hdr
                row.msg_name = ctypes.addressof(self._names) + index * _NAME_STRIDE
                row.msg_namelen = name_bytes
                row.msg_iov, row.msg_iovlen = vectors_at + index * 16, 1
                if self._control:
                    row.msg_control = ctypes.addressof(self._controls) + index * CONTROL_BYTES
                    row.msg_controllen = CONTROL_BYTES
        self._receive_at, sent_at = self._address(self._received), self._address(self._sent)
        self._send_at = [sent_at + index * 64 for index in range(BUFFER_COUNT)]
        self._create_views()

    def _address(self, buffer: mmap.mmap | bytearray) -> int:
        self._pinned.append(ctypes.c_char.from_buffer(buffer))
        return ctypes.addressof(self._pinned[-1])

    def _create_views(self) -> None:
        """Create strided views of single fields. An access takes 2 to 15 ns, compared with 100 ns through ctypes."""
        words, longs = memoryview(self._received).cast("I"), memoryview(self._received).cast("Q")
        self._msg_lens, self._flags, self._namelens = words[14::16], words[12::16], words[2::16]
        self._controllens = longs[5::8]
        self._controllens_sent = memoryview(self._sent).cast("Q")[5::8]
        self._namelens_full = memoryview(self._namelens.tobytes()).cast("I")
        self._controllens_full = memoryview(self._controllens.tobytes()).cast("Q")
        self.lengths = memoryview(self._send_iovecs).cast("Q")[1::2]

    def receive(self) -> int:
        """Receive up to :data:`BUFFER_COUNT` datagrams and return their count. Never raises or blocks."""
        self._namelens[:] = self._namelens_full  # the kernel overwrites these lengths
        if self._control:
            self._controllens[:] = self._controllens_full
        count: int = self._recvmmsg(self._fd, self._receive_at, BUFFER_COUNT, socket.MSG_DONTWAIT, None)
        if count <= 0:  # EAGAIN, or an error caused by an earlier response
            return 0
        self.sizes = self._msg_lens[:count].tolist()
        return count

    def address_prefixes(self, count: int) -> list[int]:
        """Return the first 4 (IPv4) or 8 (IPv6) bytes of the first ``count`` source addresses.

        They are integers in native byte order. This is several times cheaper per address than :meth:`client`.
        """
        prefixes: list[int] = self._prefixes[:count].tolist()
        return prefixes

    def clients(self, count: int) -> tuple[bytes, ...]:
        """Return :meth:`client` for the first ``count`` buffers, in a single call."""
        return self._read_clients[count](self._addresses)

    def client(self, index: int) -> bytes:
        """Return the datagram's source address, 4 or 16 bytes."""
        return self._clients[index].tobytes()

    def is_truncated(self, index: int) -> bool:
        """Return whether the datagram was longer than a buffer. Its prefix may look valid but must not be used."""
        return bool(self._flags[index] & socket.MSG_TRUNC)

    def sender(self, index: int) -> tuple[bytes, bytes]:
        """Return the raw socket address and control messages of a datagram."""
        name, control = index * _NAME_STRIDE, index * CONTROL_BYTES
        control_bytes = self._controllens[index] if self._control else 0
        return self._names.raw[name : name + self._namelens[index]], self._controls.raw[
            control : control + control_bytes
        ]

    def send(self, count: int, *, gaps: bool) -> None:
        """Send the responses in the first ``count`` buffers. Set ``gaps`` if any length is 0. Never raises."""
        if self._control:
            self._controllens_sent[:count] = self._controllens[:count]
        if not gaps:
            self._send_run(0, count)
            return
        first = 0
        for index, length in enumerate(self.lengths[:count].tolist()):
            if not length:
                self._send_run(first, index)
                first = index + 1
        self._send_run(first, count)

    def _send_run(self, first: int, end: int) -> None:
        """Send a range of buffers. Skip a message at which the kernel stops (port 0, EPERM, ENOBUFS, EAGAIN)."""
        while first < end:
            sent: int = self._sendmmsg(self._fd, self._send_at[first], end - first, socket.MSG_DONTWAIT)
            if sent <= 0:
                self.lost += 1
                sent = 1
            first += sent


@functools.cache
def is_supported() -> bool:
    """Return whether batched I/O works on this machine. It is tested once, on a loopback socket."""
    with contextlib.suppress(OSError):
        return _self_test()
    return False


def _self_test() -> bool:
    """Receive two normal datagrams and an oversized one, then send the two back with the second shortened."""
    with (
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as server,
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client,
    ):
        server.bind(("127.0.0.1", 0))
        client.settimeout(_PROBE_WAIT_MS / 1000)
        buffers = Buffers(server, control=False)
        for datagram in (b"first", b"x" * (BUFFER_BYTES + 1), b"second"):
            client.sendto(datagram, server.getsockname())
        poll = select.poll()
        poll.register(server, select.POLLIN)
        poll.poll(_PROBE_WAIT_MS)
        if buffers.receive() != 3 or buffers.sizes != [5, BUFFER_BYTES, 6]:
            return False
        if [buffers.is_truncated(index) for index in range(3)] != [False, True, False]:
            return False
        for index, length in enumerate((5, 0, 3)):
            buffers.lengths[index] = length
        buffers.send(3, gaps=True)
        return [client.recv(100), client.recv(100)] == [b"first", b"sec"] and not buffers.lost


def decode_sender(address: bytes, control: bytes) -> Any:
    """Return the destination for a response to a datagram, in the form that Python sockets use.

    Args:
        address: a ``sockaddr_in`` or ``sockaddr_in6``.
        control: the control messages, which may be empty.

    Returns:
        ``(host, port, ...)``, or a pair of the control messages and that tuple if there are any.
    """
    port = _PORT.unpack_from(address, 2)[0]
    sender: tuple[Any, ...]
    if int.from_bytes(address[:2], sys.byteorder) == socket.AF_INET:
        sender = (socket.inet_ntop(socket.AF_INET, address[4:8]), port)
    else:
        scope = int.from_bytes(address[24:28], sys.byteorder)
        sender = (socket.inet_ntop(socket.AF_INET6, address[8:24]), port, 0, scope)
    messages = list(_control_messages(control))
    return (messages, sender) if messages else sender


def _control_messages(control: bytes) -> Iterator[tuple[int, int, bytes]]:
    offset = 0
    while offset + _CONTROL.size <= len(control):
        length, level, kind = _CONTROL.unpack_from(control, offset)
        if length < _CONTROL.size:
            break
        yield level, kind, control[offset + _CONTROL.size : offset + length]
        offset += (length + 7) & ~7
