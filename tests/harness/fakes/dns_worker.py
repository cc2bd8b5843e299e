"""Runs a real DNS worker process against a fake node, for tests and benchmarks."""

import json
import select
import signal
import socket
import ssl
import struct
import subprocess
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from types import TracebackType
from typing import Final

from discovery.base.credentials.server_tls import TlsFiles
from discovery.base.model import InstanceRecord, ServiceRecord
from discovery.cluster.feed import frames
from harness.cluster.nodes import free_port
from harness.cluster.requirements import PROGRAM_PYTHON
from harness.waiting import POLL_S

WAIT_S_MAX: Final = 10.0


class FeedNode:
    """A fake of the node's side of the feed. It accepts one worker and exchanges frames under the test's control."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        path.unlink(missing_ok=True)
        self._listener.bind(str(path))
        self._listener.listen(8)
        self._listener.settimeout(WAIT_S_MAX)
        self._sock: socket.socket | None = None
        self._splitter = frames.Splitter()
        self._frames: list[frames.FromWorker] = []

    def accept(self) -> frames.Hello:
        """Wait for a worker to connect, and return its Hello."""
        self.hang_up()
        self._sock, _ = self._listener.accept()
        self._sock.settimeout(WAIT_S_MAX)
        self._splitter = frames.Splitter()
        self._frames.clear()
        return self.receive(frames.Hello)

    def send(self, *items: frames.FromNode) -> None:
        """Send frames in a single write."""
        self.send_bytes(b"".join(map(frames.encode, items)))

    def send_bytes(self, data: bytes) -> None:
        """Send raw bytes."""
        assert self._sock is not None
        self._sock.sendall(data)

    def receive[Frame: frames.FromWorker](self, kind: type[Frame]) -> Frame:
        """Wait for the next frame of type ``kind``, discarding others."""
        assert self._sock is not None
        while True:
            while self._frames:
                frame = self._frames.pop(0)
                if isinstance(frame, kind):
                    return frame
            data = self._sock.recv(65536)
            if not data:
                raise ConnectionResetError("the worker closed the feed")
            self._frames += map(frames.decode_from_worker, self._splitter.push(data))

    def has_acknowledged(self, revision: int) -> bool:
        """Return whether the worker has acknowledged ``revision``. Does not block."""
        assert self._sock is not None
        while select.select([self._sock], [], [], 0)[0] and (data := self._sock.recv(65536)):
            self._frames += map(frames.decode_from_worker, self._splitter.push(data))
        return any(isinstance(frame, frames.Ack) and frame.revision >= revision for frame in self._frames)

    def discard_frames(self) -> None:
        """Discard the frames received so far."""
        self._frames.clear()

    def sync(
        self,
        instances: Sequence[InstanceRecord] = (),
        services: Sequence[ServiceRecord] = (),
        *,
        history: str = "h1",
        revision: int = 1,
        serial: int = 1,
    ) -> None:
        """Report a leader and send a full sync, then wait for the acknowledgment."""
        self.send(frames.State(leader=True, stale_ms=0))
        for frame in frames.full_copy(frames.Begin(history, revision, serial, frames.FORMAT), instances, services):
            self.send_bytes(frame)
        assert self.receive(frames.Ack).revision == revision

    def change(self, revision: int, *changes: frames.DnsChange, serial: int | None = None) -> None:
        """Send one revision and wait for the acknowledgment."""
        self.send(frames.Changes(revision, revision if serial is None else serial, changes))
        while self.receive(frames.Ack).revision < revision:
            pass

    def hang_up(self) -> None:
        """Close the connection, as if the node process had died."""
        if self._sock is not None:
            self._sock.close()
            self._sock = None

    def close(self) -> None:
        """Close the connection and stop listening."""
        self.hang_up()
        self._listener.close()
        self.path.unlink(missing_ok=True)


class DnsWorker:
    """``python -m discovery.dns.worker`` on a free loopback port, with an inherited TCP listener.

    Args:
        certificate: if set, the worker also serves DNS over TLS and HTTPS on separate ports.
    """

    def __init__(
        self,
        feed_path: Path,
        *,
        host: str = "127.0.0.1",
        zone: str = "cluster.local",
        settings: dict[str, object] | None = None,
        join: str = "first",
        index: int = 0,
        listener: socket.socket | None = None,
        certificate: TlsFiles | None = None,
        python: Path = PROGRAM_PYTHON,
    ) -> None:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        # Avoid ephemeral ports. While the UDP port is closed, a client could be assigned it and receive its own query.
        self.listener = listener or socket.create_server((host, free_port()), family=family, backlog=1024)
        self.host = host
        self.port: int = self.listener.getsockname()[1]
        listen = f"[{host}]:{self.port}" if ":" in host else f"{host}:{self.port}"
        fd = self.listener.fileno()
        arguments = ["--index", str(index), "--feed", str(feed_path), "--listen", listen, "--tcp-fd", str(fd)]
        self._encrypted = [socket.create_server((host, 0), family=family) for _ in range(2 if certificate else 0)]
        ports: list[int] = [sock.getsockname()[1] for sock in self._encrypted] or [0, 0]
        self.tls_port, self.https_port = ports
        fds = [fd, *(sock.fileno() for sock in self._encrypted)]
        if certificate is not None:
            settings = (settings or {}) | {"tls_cert": certificate.cert, "tls_key": certificate.key}
            arguments += ["--tls-fd", str(fds[1]), "--https-fd", str(fds[2])]
        arguments += ["--zone", zone, "--settings", json.dumps(settings or {}), "--join", join]
        command = [str(python), "-P", "-m", "discovery.dns.worker", *arguments]
        self.process = subprocess.Popen(command, pass_fds=fds, stderr=subprocess.PIPE)  # noqa: S603 -- runs our own module

    def __enter__(self) -> DnsWorker:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.stop()

    def stop(self, number: int = signal.SIGTERM) -> int:
        """Signal the worker, wait for it to exit, and return its exit code."""
        if self.process.poll() is None:
            self.process.send_signal(number)
        try:
            code = self.process.wait(WAIT_S_MAX)
        finally:
            if self.process.poll() is None:
                self.process.kill()
            if self.process.stderr is not None:
                self.process.stderr.close()
            for sock in (self.listener, *self._encrypted):
                sock.close()
        return code

    def query(self, packet: bytes, timeout_s: float = 5.0) -> bytes:
        """Send a query from a new UDP socket and return the response. Raise ``TimeoutError`` if none arrives."""
        with self.udp() as sock:
            sock.settimeout(timeout_s)
            sock.send(packet)
            return sock.recv(65535)

    def query_tcp(self, packet: bytes) -> bytes:
        """Send a query on a new TCP connection and return the response."""
        with self.tcp() as sock:
            sock.sendall(framed(packet))
            return read_framed(sock)

    def query_until(self, packet: bytes, accept: Callable[[bytes], bool]) -> bytes:
        """Repeat a query until ``accept`` returns true for the response, and return that response."""
        end = time.monotonic() + WAIT_S_MAX
        while True:
            try:
                reply = self.query(packet, timeout_s=0.1)
            except TimeoutError, ConnectionRefusedError:
                reply = b""
            if reply and accept(reply):
                return reply
            if time.monotonic() > end:
                raise TimeoutError(f"no acceptable response; the last was {reply.hex()}")
            time.sleep(POLL_S)

    def udp(self) -> socket.socket:
        """Return a UDP socket connected to the worker."""
        sock = socket.socket(self.listener.family, socket.SOCK_DGRAM)
        sock.connect((self.host, self.port))
        return sock

    def tcp(self) -> socket.socket:
        """Open a TCP connection to the worker."""
        sock = socket.create_connection((self.host, self.port), WAIT_S_MAX)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return sock


def framed(message: bytes) -> bytes:
    """Prefix a message with its length, for TCP (RFC 1035 section 4.2.2)."""
    return struct.pack("!H", len(message)) + message


def read_framed(sock: socket.socket) -> bytes:
    """Read the next DNS message from a TCP connection. Raise ``EOFError`` if the connection ends first."""
    return _read_exactly(sock, struct.unpack("!H", _read_exactly(sock, 2))[0])


def _read_exactly(sock: socket.socket, count: int) -> bytes:
    data = b""
    while len(data) < count:
        poll = select.poll()  # unlike select, poll supports descriptors above 1,023
        poll.register(sock, select.POLLIN)
        decrypted = isinstance(sock, ssl.SSLSocket) and sock.pending()  # poll cannot see data buffered in OpenSSL
        part = sock.recv(count - len(data)) if decrypted or poll.poll(1000 * WAIT_S_MAX) else b""
        if not part:
            raise EOFError(f"{len(data)} of {count} bytes")
        data += part
    return data
