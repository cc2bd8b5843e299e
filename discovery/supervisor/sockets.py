"""The listening sockets that the supervisor holds for its lifetime, and errors with remedies if binding fails.

TCP listeners are bound here and inherited by the children. UDP sockets belong to the workers, which share their port
with SO_REUSEPORT. That option would also let an unrelated daemon share the port and take half of the queries, so each
UDP address is probed once *without* it. After that, the TCP listener, also bound without SO_REUSEPORT, keeps a second
DNS server from starting on the port.
"""

import contextlib
import errno
import logging
import socket
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final, Literal

import msgspec

from discovery.base.config.addresses import WILDCARDS, listen_address
from discovery.base.config.schema import BY_KEY, Config, value_of, with_value
from discovery.base.errors import ConfigError
from discovery.base.syntax import inputs

logger: Final = logging.getLogger(__name__)

BACKLOG: Final = 1024
RETRY_S: Final = 2.0  # allows the children of a just-killed supervisor to release the port
RETRY_INTERVAL_S: Final = 0.05
PORT_SEARCHES_MAX: Final = 16
Transport = Literal["TCP", "UDP"]
_KEYS: Final = {  # the configuration key of each group of sockets
    "http": "http.listen", "dns": "dns.listen", "raft": "raft.listen", "xds": "xds.listen",
    "dns_tls": "dns.tls_listen", "dns_https": "dns.https_listen",
}  # fmt: skip


class Sockets(msgspec.Struct):
    """The listening sockets of a node, grouped by protocol."""

    http: list[socket.socket] = []
    dns: list[socket.socket] = []
    raft: list[socket.socket] = []
    xds: list[socket.socket] = []
    dns_tls: list[socket.socket] = []
    dns_https: list[socket.socket] = []

    def all(self) -> Iterator[socket.socket]:
        for group in msgspec.structs.asdict(self).values():
            yield from group

    def descriptors(self) -> dict[str, tuple[int, ...]]:
        """Return the file descriptors of each group, as :func:`adopt` expects them."""
        return {name: tuple(sock.fileno() for sock in group) for name, group in msgspec.structs.asdict(self).items()}

    def addresses(self) -> dict[str, tuple[str, ...]]:
        """Return the addresses of each group, as ``HOST:PORT``."""
        return {name: tuple(map(bound_address, group)) for name, group in msgspec.structs.asdict(self).items()}

    def close(self) -> None:
        for sock in self.all():
            sock.close()


def adopt(descriptors: Mapping[str, Sequence[int]], config: Config) -> Sockets:
    """Take over the listeners after a re-execution.

    Optional groups that the previous version did not have are opened now. If that fails, the other listeners keep
    working.
    """
    sockets = Sockets(**{name: [socket.socket(fileno=fd) for fd in fds] for name, fds in descriptors.items()})
    for sock in sockets.all():
        sock.set_inheritable(False)
        sock.setblocking(False)
    for group, key, addresses in _optional_groups(sockets, config):
        if not group:
            try:
                group += [_listen_tcp(key, address) for address in addresses]
            except ConfigError as error:
                logger.error("cannot open a new listener, skipping it until the next restart: %s", error.detail)
    return sockets


def _optional_groups(sockets: Sockets, config: Config) -> tuple[tuple[list[socket.socket], str, Sequence[str]], ...]:
    """Return the groups that may be empty, each with its configuration key and addresses."""
    return (
        (sockets.xds, "xds.listen", config.xds.listen),
        (sockets.dns_tls, "dns.tls_listen", config.dns.tls_listen),
        (sockets.dns_https, "dns.https_listen", config.dns.https_listen),
    )


def effective_config(bound: Mapping[str, Sequence[str]], config: Config) -> Config:
    """Return ``config`` with the listen addresses that are actually bound. Changed ones need a restart.

    Args:
        bound: the result of :meth:`Sockets.addresses`.
        config: the configuration as loaded.
    """
    for name, addresses in bound.items():
        configured = value_of(config, _KEYS[name])
        is_single = isinstance(configured, str)
        if (addresses or not is_single) and not _addresses_match((configured,) if is_single else configured, addresses):
            logger.info("restart required for %s; keeping the current address", _KEYS[name])
            config = with_value(config, _KEYS[name], addresses[0] if is_single else tuple(addresses))
    return config


def _addresses_match(configured: Sequence[str], bound: Sequence[str]) -> bool:
    """Return whether the ``bound`` addresses match the ``configured`` ones. Port 0 matches any port."""
    pairs = [
        (listen_address(expected), listen_address(actual)) for expected, actual in zip(configured, bound, strict=False)
    ]
    return len(configured) == len(bound) and all(
        expected and actual and expected[0] == actual[0] and expected[1] in (0, actual[1]) for expected, actual in pairs
    )


def keep_configured(parked: Sequence[socket.socket], config: Config) -> list[socket.socket]:
    """Return the parked sockets (:mod:`.parked`) of the addresses in ``dns.listen``, and close the others.

    An address needs both its TCP listener and its UDP socket. A full store may have taken only one.
    """
    kept = []
    for address in config.dns.listen:
        found = {sock.type: sock for sock in parked if _is_bound_to(sock, address)}
        if found.keys() == {socket.SOCK_STREAM, socket.SOCK_DGRAM}:
            kept += list(found.values())
    for sock in parked:
        if sock not in kept:
            sock.close()
    return kept


def _is_bound_to(sock: socket.socket, address: str) -> bool:
    return _parse_address(bound_address(sock)) == _parse_address(address)


def open_sockets(config: Config, parked: Sequence[socket.socket] = ()) -> Sockets:
    """Bind all listeners and probe the DNS ports, except those that have a listener in ``parked``.

    Raises:
        ConfigError: a port is in use or privileged, or the address is not local. The message names the option.
    """
    sockets = Sockets()
    with contextlib.ExitStack() as undo:
        undo.callback(sockets.close)
        sockets.http += [_listen_tcp("http.listen", address) for address in config.http.listen]
        sockets.dns += [_listen_dns(address, parked) for address in config.dns.listen]
        if not config.edge.follow:
            sockets.raft.append(_listen_tcp("raft.listen", config.raft.listen))
        for group, key, addresses in _optional_groups(sockets, config):
            group += [_listen_tcp(key, address) for address in addresses]
        undo.pop_all()
    return sockets


def bound_address(sock: socket.socket) -> str:
    """Return a listener's actual address, ``HOST:PORT``. It differs from the configured one if that has port 0."""
    host, port = sock.getsockname()[:2]
    return inputs.join_host_port(host, port)


def dialable(address: str) -> str:
    """Return an address that a local client can connect to, with loopback in place of a wildcard."""
    host, port = listen_address(address) or ("", 0)
    return inputs.join_host_port({"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host), port)  # noqa: S104 -- only compared, never bound


def preferred_address(sockets: list[socket.socket]) -> str:
    """Return the first non-wildcard address, or else the first address in its dialable form."""
    addresses = [bound_address(sock) for sock in sockets]
    fixed = [address for address in addresses if (listen_address(address) or ("",))[0] not in WILDCARDS]
    return dialable((fixed or addresses)[0])


def _listen_dns(address: str, parked: Sequence[socket.socket]) -> socket.socket:
    """Return the TCP listener for a DNS address, after checking that its UDP port is free too."""
    for sock in parked:
        if sock.type == socket.SOCK_STREAM and _is_bound_to(sock, address):
            return sock
    host, port = _parse_address(address)
    retry_s = RETRY_S if port else 0.0
    for _ in range(1 if port else PORT_SEARCHES_MAX):
        listener = _listen_tcp("dns.listen", address)
        try:
            _bind("dns.listen", "UDP", inputs.join_host_port(host, listener.getsockname()[1]), retry_s).close()
        except ConfigError:
            listener.close()
            if port:
                raise
        else:
            return listener
    raise ConfigError(f"{_option('dns.listen')}: no port is free for both UDP and TCP on {host}")


def _listen_tcp(key: str, address: str) -> socket.socket:
    return _bind(key, "TCP", address, RETRY_S)


def _bind(key: str, transport: Transport, address: str, retry_s: float) -> socket.socket:
    """Return a bound socket, retrying for up to ``retry_s`` seconds while the port is in use. Raises ConfigError."""
    deadline = time.monotonic() + retry_s
    waited = False
    while True:
        try:
            return _open(transport, *_parse_address(address))
        except OSError as error:
            if error.errno != errno.EADDRINUSE or time.monotonic() >= deadline:
                raise ConfigError(_bind_error_text(key, transport, address, error)) from error
        if not waited:
            logger.info("%s port %s is in use; waiting in case a previous node is exiting", transport, address)
            waited = True
        time.sleep(RETRY_INTERVAL_S)


def _open(transport: Transport, host: str, port: int) -> socket.socket:
    """Bind a socket without SO_REUSEPORT. A TCP socket also listens."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    sock = socket.socket(family, socket.SOCK_STREAM if transport == "TCP" else socket.SOCK_DGRAM)
    try:
        if family == socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        if transport == "TCP":  # ignores TIME_WAIT, but still excludes a second listener
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.bind((host, port))
        if transport == "TCP":
            sock.listen(BACKLOG)
        sock.setblocking(False)
    except OSError:
        sock.close()
        raise
    return sock


def _bind_error_text(key: str, transport: str, address: str, error: OSError) -> str:
    """Describe a bind error with the option that sets the address and a remedy."""
    port = _parse_address(address)[1]
    reasons = {
        errno.EADDRINUSE: f"{transport} port {port} is in use by another process"
        f" (ss -lnp 'sport = :{port}' shows which)",
        errno.EACCES: f"{transport} port {port} is privileged: give the process"
        " CAP_NET_BIND_SERVICE, or lower net.ipv4.ip_unprivileged_port_start"
        f" ({_unprivileged_start()}), or choose a higher port",
        errno.EADDRNOTAVAIL: "no interface of this host has that address",
    }
    reason = reasons.get(error.errno or 0, f"cannot listen: {error.strerror}")
    return f"{_option(key)}: {address}: {reason}"


def _option(key: str) -> str:
    return f"{BY_KEY[key].flag} (key {key})"


def _unprivileged_start() -> str:
    try:
        return "now " + Path("/proc/sys/net/ipv4/ip_unprivileged_port_start").read_text().strip()
    except OSError:
        return "1024 unless set"


def _parse_address(address: str) -> tuple[str, int]:
    parts = listen_address(address)
    assert parts is not None, address  # the configuration has been validated
    return parts
