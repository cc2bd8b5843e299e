"""Build the command lines of the supervisor's children, with their inherited sockets and effective addresses.

The node process receives :class:`NodeSettings` as JSON on its command line, so the settings contain the paths of
secrets but never their values. During an upgrade, a supervisor may start children of another version: module names,
arguments and field names must stay compatible.
"""

import contextlib
import json
import os
import socket
import subprocess
import sys
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

import msgspec

from discovery.base.config.addresses import is_wildcard, listen_address
from discovery.base.config.schema import AUTO, Config
from discovery.base.errors import ConfigError
from discovery.base.system import atomic_file, liveness, process, standby, syscalls
from discovery.base.system.disk_thread import DiskThread
from discovery.containers.model.settings import ChildSettings
from discovery.supervisor.sockets import Sockets, bound_address, preferred_address

CommandLine = tuple[Sequence[str], Sequence[int]]
"""The module and arguments of a process, and the file descriptors that it inherits."""
Versions = dict[bytes, tuple[int, ...] | None]
"""The :class:`~discovery.base.system.file_changes.Version` of each file. The supervisor only passes them on."""

SAVE_WAIT_S: Final = 5.0  # after that a reload fails, so a disk that is only slow must make it
FEED_SOCKET: Final = "feed"
TRACKER_SOCKET: Final = "news"  # the path of the directory leaves room for a socket name of four letters
STATIC_FILE: Final = "static-records"
VERSIONS_FILE: Final = "static-versions"
NODE_POSITION: Final = 0  # in the liveness table; the workers use the following positions
EXPLICIT_DNS_SETTINGS: Final = ("node", "consul_auto", "max_answers", "service_ttl")
"""The settings that are passed even at their default, because a worker's own defaults may differ."""


class NodeSettings(msgspec.Struct, frozen=True):
    """The start-up settings of a node or edge process.

    Args:
        http_url: the advertised URL, ``http://HOST:PORT``.
        raft_address: the advertised Raft address, ``HOST:PORT``.
        dns_address: the address of this name server, ``HOST:PORT``.
        http_fds: the listening sockets of the HTTP API.
        raft_fd: the listening socket for peers; -1 on an edge.
        control_fd: the control channel to the supervisor.
        feed: the path of the Unix socket over which DNS workers receive changes.
        dns: the workers' settings; see :mod:`discovery.dns.zone.settings`.
        liveness_stamp: ``FD:POSITION``; see :mod:`discovery.base.system.liveness`.
        xds_fds: the listening sockets for xDS; empty if it is disabled.
        config_file: the path of the configuration file, if there is one.
        versions_file: says which hosts and zone files to watch; see :meth:`Launcher.save_versions`.
        tracker_socket: the path at which to receive the container tracker's reports; empty without a tracker.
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
    liveness_stamp: str = msgspec.field(default="", name="pulse")
    xds_fds: tuple[int, ...] = ()
    config_file: bytes | None = None
    versions_file: str = ""
    tracker_socket: str = ""


def _encode(settings: NodeSettings) -> str:
    """Encode the settings without default options: the previous release rejects new ones, and ``ps`` stays short."""
    document = msgspec.to_builtins(settings)
    config = _changes(document["config"], msgspec.to_builtins(Config()))
    # Commands of every release read these two from the command line; see upgrade_status.find.
    config["data_dir"] = settings.config.data_dir
    config["http"] = config.get("http", {}) | {"listen": settings.config.http.listen}
    return msgspec.json.encode(document | {"config": config, "dns": _brief(settings.dns)}).decode()


def _changes(values: Mapping[str, Any], defaults: Mapping[str, Any]) -> dict[str, Any]:
    changed = {key: value for key, value in values.items() if value != defaults.get(key)}
    return {
        key: _changes(value, defaults[key]) if isinstance(defaults.get(key), dict) else value
        for key, value in changed.items()
    }


def _brief(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return DNS settings without those that a worker has by default."""
    defaults = dns_settings(Config(), ())
    return {
        key: value for key, value in settings.items() if value != defaults.get(key, "") or key in EXPLICIT_DNS_SETTINGS
    }


def dns_settings(config: Config, addresses: Sequence[str]) -> dict[str, Any]:
    """Return the settings of the DNS server, except for its zone.

    Args:
        config: the node's configuration.
        addresses: the DNS listen addresses, ``HOST:PORT``. Unless an address is advertised, those that are not
            wildcards become the addresses of the zone's name server.
    """
    own = [parts[0] for address in addresses if not is_wildcard(address) and (parts := listen_address(address))]
    return {
        "ttl": config.dns.ttl,
        "service_ttl": config.dns.service_ttl,
        "max_stale": config.dns.max_stale,
        "udp_max": config.dns.udp_max,
        "max_answers": config.dns.max_answers,
        "rate_limit": config.dns.rate_limit,
        "rate_slip": config.dns.rate_slip,
        "rate_exempt": list(config.dns.rate_exempt),
        "reverse_zones": list(config.dns.reverse_zones),
        "networks": config.networks,
        "subnets_host": (config.containers.host or config.id) if config.containers.engines else "",
        "forward": list(config.dns.forward),
        "forward_clients": list(config.dns.forward_clients),
        "ns_addresses": [config.dns.advertise] if config.dns.advertise else list(dict.fromkeys(own)),
        "consul_zone": "" if config.dns.consul_zone == AUTO else config.dns.consul_zone,
        "consul_auto": config.dns.consul_zone == AUTO,
        "only_passing": config.dns.only_passing,
        "filter_aaaa": config.dns.filter_aaaa,
        "clients": list(config.dns.clients),
        "txt_meta": config.dns.txt_meta,
        "query_log": config.dns.query_log,
        "datacenter": config.datacenter,
        "extra_zones": list(config.dns.extra_zones),
        "tsig_keys": config.dns.tsig_keys,
        "notify": list(config.dns.notify),
        "update_keys": list(config.dns.update_keys),
        "tls_cert": config.http.cert,
        "tls_key": config.http.key,
        "node": config.id,
        "locality": config.agent.locality,
        "log_format": config.log.format,
        "log_level": config.log.level,
    }


def _memfd(data: bytes) -> int:
    """Return a descriptor from which children can read ``data``.

    Unlike a command line, it is hidden from other users.
    """
    fd = syscalls.memfd_create("dns-cookies")
    os.write(fd, data)
    return fd


def spawn(arguments: Sequence[str], fds: Sequence[int], standby_fd: int | None = None) -> subprocess.Popen[bytes]:
    """Start a module of this package. Raises OSError.

    Its stdout goes to stderr, because the supervisor's stdout carries only the ready line. It runs in its own session,
    so that Ctrl-C reaches only the supervisor, which controls the shutdown order. With ``standby_fd``, it only loads
    and then waits (:mod:`discovery.base.system.standby`).
    """
    parent = os.getpid()
    environment = dict(os.environ)
    if standby_fd is not None:
        environment[standby.VARIABLE] = str(standby_fd)
        fds = (*fds, standby_fd)
    return subprocess.Popen(  # noqa: S603 -- this interpreter and a fixed module
        [sys.executable, "-P", "-m", *arguments],
        stdin=subprocess.DEVNULL,
        stdout=2,
        pass_fds=fds,
        env=environment,
        start_new_session=True,
        preexec_fn=lambda: process.die_with_parent(parent),
    )


class Launcher:
    """Builds the command lines of one supervisor's children."""

    def __init__(
        self, config: Config, sockets: Sockets, directory: Path, cookie_secret: bytes, config_file: bytes | None = None
    ) -> None:
        self.config = config
        self._config_file = config_file
        self.sockets = sockets
        self.parked_udp: list[socket.socket] = []  # the queries of a restart wait in them for the first worker
        self.directory = directory
        self._feed = str(directory / FEED_SOCKET)
        self._dns = [bound_address(sock) for sock in sockets.dns]
        self._scheme = "https" if config.http.cert else "http"
        self.http_url = config.http.advertise or f"{self._scheme}://{preferred_address(sockets.http)}"
        self.raft_address = config.raft.advertise or (preferred_address(sockets.raft) if sockets.raft else "")
        self.dns_address = preferred_address(sockets.dns)
        self._cookie_fd = _memfd(cookie_secret)
        self.liveness = liveness.LivenessTable()
        self._static_file = directory / STATIC_FILE
        self._snapshot = b""
        self._disk = DiskThread("static records")
        self._in_doubt: set[Path] = set()  # the files whose last save timed out
        self.versions: Versions = {}

    def save_static_records(self, snapshot: bytes) -> bool:
        """Save the static records for the children. Return whether they have changed. Raises ConfigError."""
        has_changed = snapshot != self._snapshot or (bool(snapshot) and not self._is_saved(self._static_file))
        if snapshot and has_changed:
            self._save(self._static_file, snapshot, self._snapshot)
        self._snapshot = snapshot
        return has_changed

    def save_versions(self, versions: Versions) -> None:
        """Save the versions of the hosts and zone files that were last read, valid or not. Raises ConfigError."""
        path = self.directory / VERSIONS_FILE
        if versions or self.versions or path in self._in_doubt:
            self._save(path, msgspec.msgpack.encode(versions), msgspec.msgpack.encode(self.versions))
        self.versions = versions

    def _is_saved(self, path: Path) -> bool:
        return path not in self._in_doubt and os.path.exists(path)

    def _save(self, path: Path, content: bytes, previous: bytes) -> None:
        """Replace a file that need not survive a reboot. Raises ConfigError."""
        write = partial(atomic_file.write, path, mode=None, temporary=path.with_suffix(".new"), durable=False)
        try:
            self._disk.run(partial(write, content), SAVE_WAIT_S)
        except OSError as error:
            if isinstance(error, TimeoutError):
                # The rejected content still lands once the disk is back, so the previous one follows it. A later job
                # may displace that one, so the next save writes in any case.
                self._in_doubt.add(path)
                with contextlib.suppress(OSError):
                    self._disk.run(partial(write, previous))
            raise ConfigError(f"cannot save the static DNS records: {error}") from error
        self._in_doubt.discard(path)

    def settings(self) -> dict[str, Any]:
        """Return the current DNS and log settings."""
        return dns_settings(self.config, self._dns) | {"static_file": str(self._static_file) if self._snapshot else ""}

    def node(self, control_fd: int) -> CommandLine:
        """Return the command line of the node or edge process."""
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
            liveness_stamp=self._liveness_argument(NODE_POSITION),
            xds_fds=tuple(sock.fileno() for sock in self.sockets.xds),
            config_file=self._config_file,
            versions_file=str(self.directory / VERSIONS_FILE),
            tracker_socket=str(self.directory / TRACKER_SOCKET) if self.config.containers.engines else "",
        )
        module = "discovery.edge" if self.config.edge.follow else "discovery.node"
        raft = [sock.fileno() for sock in self.sockets.raft]
        arguments = (module, "--settings", _encode(settings))
        return arguments, (*settings.http_fds, *settings.xds_fds, *raft, control_fd, self.liveness.fd)

    def worker(self, index: int, join: str, keeper_fd: int | None = None) -> CommandLine:
        """Return the command line of a DNS worker.

        Args:
            index: the worker's number, starting at 0.
            join: when to bind the port. ``synced`` waits until the worker has received the state. ``first`` is for the
                first worker at start-up, which binds early and answers SERVFAIL if the state is slow to arrive.
            keeper_fd: the channel that keeps the UDP sockets of a lone worker open.
        """
        fds = tuple(sock.fileno() for sock in self.sockets.dns)
        settings = _brief(self.settings()) | {"cookie_fd": self._cookie_fd}
        if keeper_fd is not None:
            settings["keeper_fd"] = keeper_fd
        parked_fds = tuple(sock.fileno() for sock in self.parked_udp)
        if parked_fds:
            settings["parked_fds"] = parked_fds
        arguments = ["discovery.dns.worker", "--index", str(index), "--feed", self._feed, "--zone", self.config.zone]
        for address, fd in zip(self._dns, fds, strict=True):
            arguments += ["--listen", address, "--tcp-fd", str(fd)]
        encrypted = (("--tls-fd", self.sockets.dns_tls), ("--https-fd", self.sockets.dns_https))
        for option, listeners in encrypted:
            for listener in listeners:
                arguments += [option, str(listener.fileno())]
                fds += (listener.fileno(),)
        arguments += ["--settings", json.dumps(settings), "--join", join]
        arguments += ["--pulse", self._liveness_argument(NODE_POSITION + 1 + index)]  # FD:POSITION
        if keeper_fd is not None:
            fds += (keeper_fd,)
        return arguments, (*fds, *parked_fds, self._cookie_fd, self.liveness.fd)

    def _liveness_argument(self, position: int) -> str:
        """Clear a liveness timestamp for a new process, and return the argument that identifies it."""
        self.liveness.clear(position)
        return f"{self.liveness.fd}:{position}"

    def silent_s(self, position: int, now: float) -> float:
        """Return the seconds since the process at a position of the liveness table last reported liveness."""
        return self.liveness.silent_s(position, now)

    def helpers(self) -> Mapping[str, CommandLine]:
        """Return the command lines of the helper processes by name, built from the current configuration."""
        containers, log = self.config.containers, self.config.log
        if not containers.engines or containers.overlay:  # the overlay's process needs privileges, so it is no child
            return {}
        settings = ChildSettings(str(self.directory / TRACKER_SOCKET), log.format, log.level)
        return {"agent": (("discovery.containers", "--settings", msgspec.json.encode(settings).decode()), ())}

    def ready_line(self) -> str:
        """Return the line that ``serve`` prints when it is ready. Other programs parse it."""
        line = f"ready id={self.config.id} http={self.http_url} dns={self.dns_address}"
        line += "" if self.config.edge.follow else f" raft={self.raft_address}"
        others = {"dns-tls": self.sockets.dns_tls, "dns-https": self.sockets.dns_https, "xds": self.sockets.xds}
        return " ".join([line, *(f"{name}={preferred_address(group)}" for name, group in others.items() if group)])
