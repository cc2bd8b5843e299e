"""How the supervisor starts its children: command lines, inherited sockets, addresses that became of the options.

:class:`NodeSettings` is what the node process is told, as JSON on its command line. It holds no secret: the file with
the cluster secret is named, not its content.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import secrets
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import msgspec

from discovery.config.schema import Config
from discovery.config.validation import is_loopback, is_wildcard, listen_address, read_secret
from discovery.containers.model.settings import Settings as AgentSettings
from discovery.security import tokens
from discovery.supervisor import sockets as listen
from discovery.system import liveness as pulse
from discovery.system import process

CommandLine = tuple[Sequence[str], Sequence[int]]
"""Module and arguments of a process, and the descriptors that it inherits."""

FEED_SOCKET: Final = "feed"
NODE_SLOT: Final = 0  # of the page of pulses; the workers' follow
_COOKIE_SECRET_BYTES: Final = 32


class NodeSettings(msgspec.Struct, frozen=True):
    """What a node process needs to begin.

    Args:
        http_url: under which others reach this node, ``http://HOST:PORT``.
        raft_address: that peers dial, ``HOST:PORT``.
        dns_address: of this name server, ``HOST:PORT``.
        http_fds: listening sockets of the HTTP API.
        raft_fd: listening socket for peers; -1: an edge has none.
        control_fd: socket to the supervisor.
        feed: path of the Unix socket that DNS workers connect to.
        dns: what the workers are told, see ``dns/zone/settings.py``.
        pulse: where it gives signs of life, see :mod:`discovery.system.liveness`.
        xds_fds: listening sockets for Envoys; none: xDS is off.
    """

    config: Config
    http_url: str
    raft_address: str
    dns_address: str
    http_fds: tuple[int, ...]
    raft_fd: int
    control_fd: int
    feed: str
    dns: dict[str, Any]
    pulse: str = ""
    xds_fds: tuple[int, ...] = ()


def dns_settings(config: Config, addresses: Sequence[str]) -> dict[str, Any]:
    """What a name server of ours is told besides its zone.

    Args:
        config: of the node.
        addresses: on which its DNS answers, ``HOST:PORT``; unless one is advertised, those that are no wildcard are
            the addresses of the apex name server.
    """
    own = [parts[0] for address in addresses if not is_wildcard(address) and (parts := listen_address(address))]
    return {
        "ttl": config.dns.ttl,
        "udp_max": config.dns.udp_max,
        "max_answers": config.dns.max_answers,
        "rate_limit": config.dns.rate_limit,
        "rate_slip": config.dns.rate_slip,
        "rate_exempt": list(config.dns.rate_exempt),
        "reverse_zones": list(config.dns.reverse_zones),
        "networks": config.networks,
        "forward": list(config.dns.forward),
        "forward_clients": list(config.dns.forward_clients),
        "ns_addresses": [config.dns.advertise] if config.dns.advertise else list(dict.fromkeys(own)),
        "consul_zone": config.dns.consul_zone,
        "tsig_keys": config.dns.tsig_keys,
        "notify": list(config.dns.notify),
        "update_keys": list(config.dns.update_keys),
        "tls_cert": config.http.cert,
        "tls_key": config.http.key,
        "node": config.id,
        "log_format": config.log.format,
        "log_level": config.log.level,
    }


def cookie_secret(config: Config) -> bytes:
    """The secret of DNS cookies: that of the cluster through a hash, so that all nodes know each other's cookies.

    Without one it is made up: only the workers of this node know theirs, and only until it starts again.
    """
    secret = None
    with contextlib.suppress(OSError, ValueError):  # said by whoever needs the secret itself
        secret = read_secret(config)
    if secret is None:
        return secrets.token_bytes(_COOKIE_SECRET_BYTES)
    return hashlib.blake2b(secret, digest_size=_COOKIE_SECRET_BYTES, person=b"dns cookies").digest()


def _memfd(data: bytes) -> int:
    """A descriptor to read ``data`` from, for children to inherit: unlike a command line nobody else can."""
    fd = os.memfd_create("dns-cookies")
    os.write(fd, data)
    return fd


def spawn(arguments: Sequence[str], fds: Sequence[int]) -> subprocess.Popen[bytes]:
    """Start one of our modules. Its stdout is our stderr: ours carries the ready line and nothing else.

    A session of its own keeps a terminal's Ctrl-C from reaching it: the supervisor decides the order of the end.
    Raises OSError.
    """
    parent = os.getpid()
    return subprocess.Popen(  # noqa: S603 -- our own interpreter and module
        [sys.executable, "-P", "-m", *arguments],
        stdin=subprocess.DEVNULL,
        stdout=2,
        pass_fds=fds,
        start_new_session=True,
        preexec_fn=lambda: process.die_with_parent(parent),
    )


class Launcher:
    """The command lines of the children of one supervisor."""

    def __init__(self, config: Config, sockets: listen.Sockets, directory: Path) -> None:
        self.config = config
        self.sockets = sockets
        self.directory = directory
        self._feed = str(directory / FEED_SOCKET)
        self._dns = [listen.bound_address(sock) for sock in sockets.dns]
        self._scheme = "https" if config.http.cert else "http"
        self.http_url = config.http.advertise or f"{self._scheme}://{listen.preferred_address(sockets.http)}"
        self.raft_address = config.raft.advertise or (listen.preferred_address(sockets.raft) if sockets.raft else "")
        self.dns_address = listen.preferred_address(sockets.dns)
        self._cookie_fd = _memfd(cookie_secret(config))
        self._liveness = pulse.LivenessTable()

    def settings(self) -> dict[str, Any]:
        """Of DNS and log, as they hold now."""
        return dns_settings(self.config, self._dns)

    def node(self, control_fd: int) -> CommandLine:
        """Module and arguments of the node process, and the descriptors it inherits."""
        settings = NodeSettings(
            config=self.config,
            http_url=self.http_url,
            raft_address=self.raft_address,
            dns_address=self.dns_address,
            http_fds=tuple(sock.fileno() for sock in self.sockets.http),
            raft_fd=self.sockets.raft[0].fileno() if self.sockets.raft else -1,
            control_fd=control_fd,
            feed=self._feed,
            dns=self.settings(),
            pulse=self._liveness_argument(NODE_SLOT),
            xds_fds=tuple(sock.fileno() for sock in self.sockets.xds),
        )
        module = "discovery.edge" if self.config.edge.follow else "discovery.node"
        raft = [sock.fileno() for sock in self.sockets.raft]
        arguments = (module, "--settings", msgspec.json.encode(settings).decode())
        return arguments, (*settings.http_fds, *settings.xds_fds, *raft, control_fd, self._liveness.fd)

    def worker(self, index: int, join: str) -> CommandLine:
        """Module and arguments of a DNS worker, and the descriptors it inherits.

        Args:
            index: of the worker, from 0.
            join: ``first`` for the first worker of a first start (SERVFAIL if the sync takes long), else ``synced``.
        """
        fds = tuple(sock.fileno() for sock in self.sockets.dns)
        settings = self.settings() | {"cookie_fd": self._cookie_fd}
        arguments = ["discovery.dns.worker", "--index", str(index), "--feed", self._feed, "--zone", self.config.zone]
        for address, fd in zip(self._dns, fds, strict=True):
            arguments += ["--listen", address, "--tcp-fd", str(fd)]
        encrypted = (("--tls-fd", self.sockets.dns_tls), ("--https-fd", self.sockets.dns_https))
        for option, listeners in encrypted:
            for listener in listeners:
                arguments += [option, str(listener.fileno())]
                fds += (listener.fileno(),)
        arguments += ["--settings", json.dumps(settings), "--join", join]
        arguments += ["--pulse", self._liveness_argument(NODE_SLOT + 1 + index)]
        return arguments, (*fds, self._cookie_fd, self._liveness.fd)

    def _liveness_argument(self, slot: int) -> str:
        """A new process begins at this slot."""
        self._liveness.clear(slot)
        return f"{self._liveness.fd}:{slot}"

    def silent_s(self, worker: int | None, now: float) -> float:
        """For how long a worker, or the node process (``None``), has given no sign of life at ``now`` (monotonic)."""
        return self._liveness.silent_s(NODE_SLOT if worker is None else NODE_SLOT + 1 + worker, now)

    def helpers(self) -> Mapping[str, CommandLine]:
        """What else runs beside node and workers, by name; each started anew with the line that holds then."""
        if not self.config.containers.engines:
            return {}
        settings = msgspec.json.encode(self.agent()).decode()
        return {"agent": (("discovery.containers", "--settings", settings), ())}

    def agent(self) -> AgentSettings:
        """What the agent for containers is told. It speaks to its own node alone, which is there when it is."""
        given = self.config.containers
        return AgentSettings(
            engines=given.engines,
            servers=(f"{self._scheme}://{listen.preferred_address(self.sockets.http)}",),
            token_file=str(Path(self.config.data_dir) / tokens.FILE) if self.config.http.anonymous != "operate" else "",
            host=given.host or self.config.id,
            host_address=given.host_address or self._external_address(),
            network=given.network,
            listen=given.listen,
            log_format=self.config.log.format,
            log_level=self.config.log.level,
        )

    def _external_address(self) -> str:
        """An address under which others reach this host, as far as the options say one."""
        named = (self.http_url.partition("://")[2], self.raft_address, self.dns_address)
        dialled = [parts[0] for text in named if (parts := listen_address(text)) and not is_loopback(text)]
        return next(iter([*([self.config.dns.advertise] if self.config.dns.advertise else []), *dialled]), "")

    def ready_line(self) -> str:
        """What ``serve`` prints once it serves (CONTRACT section 1)."""
        line = f"ready id={self.config.id} http={self.http_url} dns={self.dns_address}"
        line += "" if self.config.edge.follow else f" raft={self.raft_address}"
        others = {"dns-tls": self.sockets.dns_tls, "dns-https": self.sockets.dns_https, "xds": self.sockets.xds}
        return " ".join(
            [line, *(f"{name}={listen.preferred_address(group)}" for name, group in others.items() if group)]
        )
