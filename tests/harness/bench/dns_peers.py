"""Run NSD, Knot, BIND, Unbound and dnsmasq on a generated zone for comparison, each with one serving thread."""

import os
import re
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final, NamedTuple

START_ATTEMPTS: Final = 5  # another process may take the free port before the server binds it
STOP_TIMEOUT_S: Final = 10.0


class Server(NamedTuple):
    """A DNS server on loopback: its port and the roots of its process trees."""

    name: str
    port: int
    pids: tuple[int, ...]


class ReferenceServer(NamedTuple):
    """The command and configuration of a third-party server.

    ``arguments`` and ``conf`` are format strings with the fields ``folder`` and ``port``.
    """

    name: str
    package: str
    program: str
    arguments: tuple[str, ...]
    conf: str

    def version(self) -> str:
        """Return the name and version, or a note that the server is not installed."""
        program = _find_program(self)
        if program is None:
            return f"{self.name} (not installed)"
        flag = {"Knot": "--version", "Unbound": "-V"}.get(self.name, "-v")
        result = subprocess.run([program, flag], capture_output=True, text=True)  # noqa: S603 -- from PEERS
        match = re.search(r"\d+(\.\d+)+", result.stdout + result.stderr)
        return f"{self.name} {match.group() if match else '(unknown version)'}"


REFERENCE_SERVERS: Final = (
    ReferenceServer(
        "NSD",
        "nsd",
        "nsd",
        ("-d", "-c", "{folder}/conf"),
        """server:
  ip-address: 127.0.0.1@{port}
  server-count: 1
  username: ""
  zonesdir: "{folder}"
  zonelistfile: "{folder}/zone.list"
  database: ""
  pidfile: "{folder}/pid"
  xfrdfile: "{folder}/xfrd"
  logfile: "{folder}/log"
  round-robin: yes
  minimal-responses: yes
  rrl-ratelimit: 0
remote-control:
  control-enable: no
zone:
  name: cluster.local
  zonefile: zone
""",
    ),
    ReferenceServer(
        "Knot",
        "knot",
        "knotd",
        ("-c", "{folder}/conf"),
        """server:
    rundir: "{folder}"
    listen: 127.0.0.1@{port}
    udp-workers: 1
    tcp-workers: 1
    background-workers: 1
    answer-rotation: on
database:
    storage: "{folder}"
log:
  - target: stderr
    any: error
zone:
  - domain: cluster.local
    storage: "{folder}"
    file: zone
""",
    ),
    ReferenceServer(
        "BIND",
        "bind9",
        "named",
        ("-f", "-n", "1", "-U", "1", "-c", "{folder}/conf"),
        """options {{
  directory "{folder}";
  listen-on port {port} {{ 127.0.0.1; }};
  listen-on-v6 {{ none; }};
  pid-file "{folder}/pid";
  session-keyfile "{folder}/session.key";
  managed-keys-directory "{folder}";
  recursion no;
  dnssec-validation no;
  minimal-responses yes;
  rrset-order {{ order cyclic; }};
  notify no;
}};
controls {{ }};
zone "cluster.local" {{ type primary; file "{folder}/zone"; }};
""",
    ),
)

RESOLVERS: Final = (
    ReferenceServer(
        "Unbound",
        "unbound",
        "unbound",
        ("-d", "-c", "{folder}/conf"),
        """server:
  interface: 127.0.0.1@{port}
  outgoing-interface: 127.0.0.1
  do-ip6: no
  do-not-query-localhost: no
  num-threads: 1
  username: ""
  chroot: ""
  directory: "{folder}"
  pidfile: "{folder}/pid"
  use-syslog: no
  module-config: "iterator"
  msg-cache-size: 64m
  rrset-cache-size: 64m
  rrset-roundrobin: yes
  minimal-responses: yes
  include: "{folder}/zone"
forward-zone:
  name: "."
  forward-addr: 127.0.0.1@%UPSTREAM%
""",
    ),
    ReferenceServer(
        "dnsmasq",
        "dnsmasq-base",
        "dnsmasq",
        ("--keep-in-foreground", "--conf-file={folder}/conf"),
        """port={port}
listen-address=127.0.0.1
bind-interfaces
user=root
pid-file=
log-facility=-
no-resolv
no-hosts
server=127.0.0.1#%UPSTREAM%
cache-size=10000
local=/cluster.local/
local-ttl=5
addn-hosts={folder}/zone
""",
    ),
)
"""Servers that have the zone as local data and forward other names. See :func:`forwarding_to`."""


def forwarding_to(resolver: ReferenceServer, upstream: int) -> ReferenceServer:
    """Configure one of :data:`RESOLVERS` to forward to the loopback port ``upstream``."""
    return resolver._replace(conf=resolver.conf.replace("%UPSTREAM%", str(upstream)))


_SECONDARIES: Final = {
    "NSD": """server:
  ip-address: 127.0.0.1@{port}
  server-count: 1
  username: ""
  zonesdir: "{folder}"
  zonelistfile: "{folder}/zone.list"
  xfrdir: "{folder}"
  xfrd-reload-timeout: 0
  database: ""
  pidfile: "{folder}/pid"
  xfrdfile: "{folder}/xfrd"
  logfile: "{folder}/log"
  verbosity: 2
remote-control:
  control-enable: no
key:
  name: %KEY%
  algorithm: %ALGORITHM%
  secret: "%SECRET%"
zone:
  name: cluster.local
  zonefile: secondary
  request-xfr: 127.0.0.1@%PRIMARY% %KEY%
  allow-notify: 127.0.0.1 NOKEY
  allow-notify: 127.0.0.1 %KEY%
  provide-xfr: 127.0.0.1 NOKEY
""",
    "Knot": """server:
    rundir: "{folder}"
    listen: 127.0.0.1@{port}
    udp-workers: 1
    tcp-workers: 1
    background-workers: 1
database:
    storage: "{folder}"
log:
  - target: "{folder}/log"
    any: info
key:
  - id: %KEY%
    algorithm: %ALGORITHM%
    secret: %SECRET%
remote:
  - id: primary
    address: 127.0.0.1@%PRIMARY%
    key: %KEY%
acl:
  - id: by-address
    address: 127.0.0.1
    action: [notify, transfer]
  - id: by-key
    key: %KEY%
    action: [notify, transfer]
zone:
  - domain: cluster.local
    storage: "{folder}"
    file: secondary
    master: primary
    acl: [by-address, by-key]
""",
}


def secondary(name: str, primary: int, key: tuple[str, str, str]) -> ReferenceServer:
    """Configure NSD or Knot as a secondary of the server on loopback port ``primary``.

    ``key`` is the TSIG key's name, algorithm and base64 secret.
    """
    (peer,) = (peer for peer in REFERENCE_SERVERS if peer.name == name)
    conf = _SECONDARIES[name]
    for placeholder, value in zip(("KEY", "ALGORITHM", "SECRET", "PRIMARY"), (*key, str(primary)), strict=True):
        conf = conf.replace(f"%{placeholder}%", value)
    return peer._replace(conf=conf)


@contextmanager
def running(peer: ReferenceServer, folder: Path, zone: str, check: Callable[[Server], None]) -> Iterator[Server | None]:
    """Run a server on the zone file text ``zone``. Yield ``None`` if it is not installed.

    Args:
        folder: a directory to create for its files.
        check: raises ``OSError`` while the server does not respond, and any other exception on a wrong response.

    Raises:
        RuntimeError: the server did not start.
    """
    program = _find_program(peer)
    if program is None:
        print(f"{peer.name} is not installed, skipping it (apt-get install {peer.package})", file=sys.stderr)
        yield None
        return
    folder.mkdir()
    (folder / "zone").write_text(zone)
    server, process = _start(peer, program, folder, check)
    try:
        yield server
    finally:
        process.send_signal(signal.SIGTERM)
        try:
            process.wait(STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            process.kill()


def _find_program(peer: ReferenceServer) -> str | None:
    return shutil.which(peer.program, path=f"{os.environ.get('PATH', '')}:/usr/sbin")


def _start(
    peer: ReferenceServer, program: str, folder: Path, check: Callable[[Server], None]
) -> tuple[Server, subprocess.Popen[bytes]]:
    for _ in range(START_ATTEMPTS):
        port = _free_port()
        (folder / "conf").write_text(peer.conf.format(folder=folder, port=port))
        arguments = [argument.format(folder=folder) for argument in peer.arguments]
        process = subprocess.Popen([program, *arguments], stderr=subprocess.DEVNULL)  # noqa: S603 -- from PEERS
        server = Server(peer.name, port, (process.pid,))
        if _wait_until_serving(server, process, check):
            return server, process
        process.kill()
        process.wait()
    raise RuntimeError(f"{peer.name} failed to start")


def _wait_until_serving(server: Server, process: subprocess.Popen[bytes], check: Callable[[Server], None]) -> bool:
    for _ in range(300):
        try:
            check(server)
        except OSError:
            try:
                process.wait(0.1)
            except subprocess.TimeoutExpired:
                continue
            return False
        return True
    return False


def _free_port() -> int:
    """Return a port that was just free for both UDP and TCP."""
    while True:
        with socket.socket() as stream, socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as datagrams:
            datagrams.bind(("127.0.0.1", 0))
            port: int = datagrams.getsockname()[1]
            try:
                stream.bind(("127.0.0.1", port))
            except OSError:
                continue
            return port
