"""Checks of this host and its network, made before anything is written."""

import contextlib
import errno
import hashlib
import os
import socket
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import Final

from discovery.base.credentials import client_tls
from discovery.base.syntax import inputs
from discovery.cli.setup.configuration import HostIdentity, Member
from discovery.cli.setup.errors import FIREWALL_HINT, SetupError
from discovery.cli.setup.layout import Layout

CONNECT_TIMEOUT_S: Final = 3.0


@contextlib.contextmanager
def exclusive(layout: Layout) -> Iterator[None]:
    """Keep a second setup of the same directory from running. The lock is an abstract socket, which leaves no file."""
    digest = hashlib.sha256(os.fsencode(layout.config.resolve())).hexdigest()
    with socket.socket(socket.AF_UNIX) as lock:
        try:
            lock.bind(f"\0discovery-setup-{digest}")
        except OSError as error:
            raise SetupError(f"another command is setting up {layout.config_dir}", "wait until it ends") from error
        yield


def require_root(subject: str) -> None:
    """Raise SetupError unless this process runs as root, which it needs to change ``subject``."""
    if os.geteuid() != 0:
        raise SetupError(f"changing {subject} needs root", "run this with sudo")


def check_directories(layout: Layout, own: Collection[Path] = ()) -> None:
    """Check that this user can write both directories, and that the data directory holds no other daemon's state.

    Args:
        own: files that an interrupted run of the command may have left there.
    """
    for directory, flag in ((layout.config_dir, "--config-dir"), (layout.data_dir, "--data-dir")):
        existing = next(path for path in (directory, *directory.parents) if os.path.exists(path))
        if not existing.is_dir() or not os.access(existing, os.W_OK | os.X_OK):
            raise SetupError(f"cannot write to {directory}", f"run this as root, or pass another {flag}")
    if layout.data_dir in (layout.config_dir, *layout.config_dir.parents):
        raise SetupError("the configuration directory cannot be inside the data directory", "pass another --config-dir")
    harmless = {layout.tls_dir, layout.log, layout.backups, layout.data_dir / "lost+found", *own}
    if layout.data_dir.exists() and set(layout.data_dir.iterdir()) - harmless:
        raise SetupError(
            f"the data directory {layout.data_dir} is not empty, and {layout.config} does not exist",
            "move the directory aside, or pass another --data-dir",
        )


def check_ports(host: HostIdentity, is_edge: bool) -> None:
    """Check that the daemon can bind all its addresses at the same time."""
    listeners = [] if is_edge else [("--raft-port", host.address, host.raft_port, socket.SOCK_STREAM)]
    for address in host.listen_addresses(is_edge):
        listeners += [("--http-port", address, host.http_port, socket.SOCK_STREAM)]
        listeners += [("--dns-port", address, host.dns_port, kind) for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM)]
    _bind(listeners)


def check_free(address: str, dns_port: int, *tcp_ports: int) -> None:
    """Check that the daemon can bind these ports on another address."""
    streams = [("", address, port, socket.SOCK_STREAM) for port in (*tcp_ports, dns_port)]
    _bind([*streams, ("", address, dns_port, socket.SOCK_DGRAM)])


def _bind(listeners: Sequence[tuple[str, str, int, socket.SocketKind]]) -> None:
    """Bind each address, port and kind. The first item of a listener is the flag that sets its port, if any."""
    with contextlib.ExitStack() as stack:
        for flag, address, port, kind in listeners:
            try:
                sock = stack.enter_context(socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, kind))
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, kind == socket.SOCK_STREAM)
                sock.bind((address, port))
                if kind == socket.SOCK_STREAM:
                    sock.listen()
            except OSError as error:
                hints = {
                    errno.EADDRINUSE: f"stop the program that uses it (ss -lnp 'sport = :{port}')"
                    + (flag and f", or pass {flag}"),
                    errno.EACCES: "run this as root" + (flag and f", or pass a {flag} above 1023"),
                }
                hint = hints.get(error.errno or 0, "pass an address of this host with --address")
                message = f"cannot listen on {inputs.join_host_port(address, port)}: {error.strerror}"
                raise SetupError(message, hint) from error


def check_raft_ports(members: Sequence[Member]) -> None:
    """Check that this host reaches the Raft ports of a majority of the members. The others may be down."""
    failures = []
    for member in members:
        try:
            socket.create_connection(inputs.host_port(member.raft), CONNECT_TIMEOUT_S).close()
        except OSError as error:
            failures.append(f"{member.id} at {member.raft} ({client_tls.describe_error(error)})")
    if 2 * len(failures) >= len(members) > 0:
        raise SetupError(
            f"cannot reach the Raft port of {', '.join(failures)}",
            f"allow TCP connections to that port between all nodes, then run this command again. {FIREWALL_HINT}",
        )
