"""The processes that ``discovery dev`` runs without a Procfile: three nodes on loopback and a sample service."""

import socket
import sys
from itertools import chain
from pathlib import Path
from typing import Final

HOST: Final = "127.0.0.1"
NODES: Final = ("n1", "n2", "n3")
HTTP_PORT, DNS_PORT, RAFT_PORT, SAMPLE_PORT = 8500, 8600, 8300, 8088
PORT_OFFSET_MAX: Final = 65_535 - DNS_PORT - len(NODES)
SAMPLE_PAGE: Final = "Hello from the sample service of `discovery dev`.\n"
_PROGRAM: Final = (sys.executable, "-P", "-m", "discovery")


def commands(data_dir: Path, port_offset: int) -> dict[str, list[str]]:
    """Return the command line of each process by name. They are the same as in the project's Procfile."""

    def address(port: int, number: int = 0) -> str:
        return f"{HOST}:{port + port_offset + number}"

    def node(number: int, id: str) -> list[str]:
        options = {
            "--id": id,
            "--data-dir": str(data_dir / id),
            "--http": address(HTTP_PORT, number),
            "--dns": address(DNS_PORT, number),
            "--raft": address(RAFT_PORT, number),
            "--dns-workers": "2",
        }
        return [*_PROGRAM, "serve", *chain(*options.items()), *peers]

    peers = [word for number, id in enumerate(NODES) for word in ("--peer", f"{id}={address(RAFT_PORT, number)}")]
    servers = [word for number in range(len(NODES)) for word in ("--server", f"http://{address(HTTP_PORT, number)}")]
    port = str(SAMPLE_PORT + port_offset)
    register = [*_PROGRAM, "run", "hello", "--address", HOST, "--port", f"http={port}", "--ttl", "3", *servers]
    sample = [sys.executable, "-P", "-m", "http.server", port, "--bind", HOST, "--directory", str(data_dir / "hello")]
    nodes = {id: node(number, id) for number, id in enumerate(NODES)}
    return nodes | {"hello": [*register, "--", *sample]}


def prepare(data_dir: Path) -> None:
    """Create the directory that the sample service publishes. Raises OSError."""
    (data_dir / "hello").mkdir(parents=True, exist_ok=True)
    (data_dir / "hello/index.html").write_text(SAMPLE_PAGE)


def ports(port_offset: int) -> list[int]:
    """Return every port that the processes listen on."""
    nodes = [port + number for port in (HTTP_PORT, DNS_PORT, RAFT_PORT) for number in range(len(NODES))]
    return [port + port_offset for port in (*nodes, SAMPLE_PORT)]


def is_free(port: int) -> bool:
    """Return whether a server can listen on a TCP port of :data:`HOST`."""
    try:
        socket.create_server((HOST, port)).close()
    except OSError:
        return False
    return True
