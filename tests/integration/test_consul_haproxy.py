"""HAProxy with the settings of Consul's tutorials, at a node and at an edge."""

import socket
import subprocess
from collections import Counter
from collections.abc import Callable
from pathlib import Path

import pytest

from harness.cluster.nodes import Node
from harness.waiting import eventually

pytestmark = pytest.mark.long

ADDRESSES = {f"127.0.3.{number}" for number in range(1, 91)}
CONFIG = """
global
    stats socket {folder}/admin level admin

defaults
    timeout connect 1s
    timeout client 30s
    timeout server 30s

resolvers consul
    nameserver consul 127.0.0.1:{port}
    accepted_payload_size 8192
    hold valid 5s

frontend web
    bind {folder}/web
    default_backend srv

backend srv
    server-template s 100 _web._tcp.service.consul resolvers consul resolve-prefer ipv4 init-addr none

backend a
    server-template s 100 web.service.consul:8080 resolvers consul resolve-prefer ipv4 init-addr none

backend main_zone
    server-template s 100 web.default.svc.cluster.local:8080 resolvers consul resolve-prefer ipv4 init-addr none
"""
BACKENDS = ("srv", "a", "main_zone")
QUERIES_OBSERVED = 45  # 15 rounds, in which each answer rotates


def command(folder: Path, text: str) -> list[str]:
    """Return the lines of HAProxy's response to a command."""
    with socket.socket(socket.AF_UNIX) as admin:
        admin.settimeout(30)
        admin.connect(str(folder / "admin"))
        admin.sendall(f"{text}\n".encode())
        return admin.makefile().read().strip().splitlines()


def servers_up(folder: Path) -> dict[str, set[str]]:
    """Return the addresses of the running servers of each backend."""
    rows = [line.split() for line in command(folder, "show servers state")[2:]]
    return {backend: {row[4] for row in rows if row[1] == backend and row[5] == "2"} for backend in BACKENDS}


def resolver_counts(folder: Path) -> Counter[str]:
    fields = [line.split() for line in command(folder, "show resolvers consul")]
    return Counter({field[0].rstrip(":"): int(field[1]) for field in fields if len(field) == 2 and field[1].isdigit()})


@pytest.fixture(scope="module")
def _web(node: Node) -> None:
    for address in ADDRESSES:
        service = {"Name": "web", "ID": f"web-{address}", "Address": address, "Port": 8080}
        assert node.request("PUT", "/v1/agent/service/register", service).status == 200


@pytest.mark.usefixtures("_web")
def test_haproxy_keeps_all_of_ninety_servers(
    agent: Node, tmp_path_factory: pytest.TempPathFactory, require_tool: Callable[[str, str], str]
) -> None:
    folder, expected = tmp_path_factory.mktemp("h"), dict.fromkeys(BACKENDS, ADDRESSES)  # a short path for sockets
    (folder / "haproxy.cfg").write_text(CONFIG.format(folder=folder, port=agent.dns_port))
    eventually(lambda: set(agent.query("web.service.consul.", tcp=True).addresses) == ADDRESSES)

    def has_kept_all_servers() -> bool:
        assert servers_up(folder) == expected
        return resolver_counts(folder)["sent"] >= sent + QUERIES_OBSERVED

    with subprocess.Popen([require_tool("haproxy", "haproxy"), "-db", "-f", folder / "haproxy.cfg"]) as haproxy:
        try:
            eventually(lambda: (folder / "admin").exists() and servers_up(folder) == expected, 30, "all servers")
            sent = resolver_counts(folder)["sent"]
            eventually(has_kept_all_servers, 90, "further queries")
            assert resolver_counts(folder)["truncated"] == 0
        finally:
            haproxy.kill()
