"""Stand-ins for containers: network namespaces on the bridges of a host, whose servers answer with their name."""

import contextlib
import itertools
import select
import socket
import threading
from pathlib import Path
from typing import Final

from harness.cluster.hosts import in_namespace, run

PORTS: Final = (80, 81)
REFUSED, DROPPED = "refused", "dropped"
TIMEOUT_S: Final = 10.0
SILENCE_S: Final = 0.2  # the kernel forwards a packet before the call that sends it returns
_numbers: Final = itertools.count()


class Namespace:
    """A network namespace that answers with ``name`` on ``PORTS``, over TCP and UDP, until ``stack`` closes.

    Attributes:
        datagrams: all that it has received.
    """

    def __init__(self, stack: contextlib.ExitStack, namespace: str, name: str) -> None:
        self.namespace, self.name = namespace, name
        self.datagrams: list[bytes] = []
        self._stack = stack
        self._stopped = threading.Event()
        listeners = [self._listen(kind, port) for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM) for port in PORTS]
        thread = threading.Thread(target=self._serve, args=(listeners,))
        thread.start()
        stack.callback(thread.join)
        stack.callback(self._stopped.set)

    def inside(self) -> contextlib.AbstractContextManager[None]:
        """Run this thread in the namespace during the block."""
        return in_namespace(self.namespace)

    def shell(self, script: str) -> None:
        run("nsenter", f"--net=/run/netns/{self.namespace}", "sh", "-ec", script)

    def set_sysctl(self, name: str, value: int) -> None:
        """Set a value below ``/proc/sys/net``."""
        with self.inside():
            Path("/proc/sys/net", name).write_text(str(value))

    def open_socket(self, kind: socket.SocketKind) -> socket.socket:
        with self.inside():
            return self._stack.enter_context(socket.socket(socket.AF_INET, kind))

    def keep(self, sock: socket.socket) -> socket.socket:
        """Close a socket together with the namespace."""
        return self._stack.enter_context(sock)

    def _listen(self, kind: socket.SocketKind, port: int) -> socket.socket:
        listener = self.open_socket(kind)
        listener.bind(("", port))
        if kind == socket.SOCK_STREAM:
            listener.listen()
        return listener

    def _serve(self, listeners: list[socket.socket]) -> None:
        while not self._stopped.is_set():
            for listener in select.select(listeners, [], [], 0.02)[0]:
                with contextlib.suppress(OSError):
                    self._answer(listener)

    def _answer(self, listener: socket.socket) -> None:
        if listener.type == socket.SOCK_STREAM:
            with listener.accept()[0] as connection:
                connection.sendall(self.name.encode())
        else:
            data, sender = listener.recvfrom(65535)
            self.datagrams.append(data)
            listener.sendto(self.name.encode().ljust(len(data)), sender)

    def call(self, address: str, port: int = 80, timeout_s: float = TIMEOUT_S) -> str:
        """Return who answers over TCP, or ``REFUSED`` or ``DROPPED``."""
        with self.open_socket(socket.SOCK_STREAM) as sock:
            return exchange(sock, address, port, b"", timeout_s)

    def send(self, address: str, port: int = 80, size: int = 1) -> str:
        """Return who answers one datagram. The answer is at least as large."""
        with self.open_socket(socket.SOCK_DGRAM) as sock:
            return exchange(sock, address, port, bytes(size))

    def add_bridge(self, name: str, subnet: str) -> None:
        """Add a bridge with the address ``subnet``.1."""
        mac = "02:42:00:00:00:01"  # without one of its own, it would change with the ports
        self.shell(f"ip link add {name} address {mac} up type bridge; ip address add {subnet}.1/24 dev {name}")

    def start(self, name: str, bridge: str, address: str) -> Namespace:
        """Start a container on a bridge of this host."""
        namespace = f"{self.namespace}-{next(_numbers)}"
        run("ip", "netns", "add", namespace)
        self._stack.callback(run, "ip", "netns", "del", namespace)
        container = Namespace(self._stack, namespace, name)
        self.connect(container, bridge, address)
        container.shell(f"ip route add default via {address.rpartition('.')[0]}.1")
        return container

    def connect(self, container: Namespace, bridge: str, address: str) -> None:
        """Give a container an interface with the name of a bridge. As in Docker, its MAC follows from its address."""
        mac = "02:42:" + socket.inet_aton(address).hex(":")
        peer = f"peer name {bridge} address {mac} netns {container.namespace}"
        self.shell(f"ip link add veth{next(_numbers)} up master {bridge} type veth {peer}")
        container.shell(f"ip address add {address}/24 dev {bridge}; ip link set {bridge} up")


def exchange(sock: socket.socket, address: str, port: int, data: bytes, timeout_s: float = TIMEOUT_S) -> str:
    """Connect a socket, send any data, and return the answer, or ``REFUSED`` or ``DROPPED``."""
    sock.settimeout(timeout_s)
    try:
        sock.connect((address, port))
        if data:
            sock.send(data)
        return sock.recv(65535).decode().strip()
    except ConnectionRefusedError, PermissionError:
        return REFUSED
    except TimeoutError:
        return DROPPED
