"""The firewall and dnsmasq examples of docs/deploy/hosts.md, run with the real programs."""

import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

from harness.cluster.dns_query import query_dns
from harness.containers.netns import NAMESERVER, container
from harness.waiting import eventually

PAGE = Path(__file__).parents[2] / "docs/deploy/hosts.md"
DNSMASQ = ("127.0.0.1", 53)
TIMEOUT_S = 60


LOCAL_CONNECT_SCRIPT = """
import socket
with socket.create_server(("127.0.0.1", 8500)), socket.create_connection(("127.0.0.1", 8500), 5):
    pass
"""


def test_documented_firewall_loads_and_allows_local_connections(
    require_tool: Callable[[str, str], str], require_root: Callable[[], None]
) -> None:
    require_root()
    rules = re.search(r"^```\n(table inet discovery.*?)^```$", PAGE.read_text(), re.M | re.S)
    assert rules
    ip, nft = require_tool("ip", "iproute2"), require_tool("nft", "nftables")
    script = f'{ip} link set lo up && {nft} --file - && exec "$0" -c "$1"'
    command = ["unshare", "--net", "sh", "-c", script, sys.executable, LOCAL_CONNECT_SCRIPT]
    result = subprocess.run(command, input=rules[1], capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    assert (result.returncode, result.stderr) == (0, "")


def test_documented_dnsmasq_configuration_resolves_zone(
    tmp_path: Path, require_tool: Callable[[str, str], str]
) -> None:
    """One of the three configured servers is the node, and the others are down."""
    program = require_tool("dnsmasq", "dnsmasq-base")
    block = re.search(r"^```\n(server=.*?)^```$", PAGE.read_text(), re.M | re.S)
    assert block
    file = tmp_path / "dnsmasq.conf"
    file.write_text(block[1].replace("10.0.0.1\n", "127.0.0.99\n").replace("10.0.0.2\n", f"{NAMESERVER}\n"))
    file.write_text(file.read_text().replace("10.0.0.0/8,127.0.0.99", f"10.0.0.0/8,{NAMESERVER}"))
    command = [program, "--keep-in-foreground", f"--conf-file={file}", "--no-resolv", "--no-hosts", "--user=root"]
    command += ["--bind-interfaces", f"--listen-address={DNSMASQ[0]}", "--pid-file"]

    def resolve(name: str, kind: str = "A") -> list[str]:
        with host.inside():
            return query_dns(DNSMASQ, name, kind).addresses

    with container(tmp_path) as host:
        host.register("web", "a", address="10.1.2.3", hostname="web-0")
        with host.running(*command, out=tmp_path / "dnsmasq.log"):
            eventually(lambda: resolve("web.default.svc.cluster.local.") == ["10.1.2.3"], TIMEOUT_S)
            assert resolve("3.2.1.10.in-addr.arpa.", "PTR") == ["web-0.web.default.svc.cluster.local."]
            host.request("DELETE", "namespaces/default/services/web/instances/a")
            assert resolve("web.default.svc.cluster.local.") == []
