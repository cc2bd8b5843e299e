"""Simulate hosts with network namespaces joined by a bridge, which a test can partition and heal.

The bridge has its own namespace, so the machine's links and firewall rules are not touched. Code that runs in
:meth:`Hosts.inside` is attached to the bridge and reaches every host, even during a partition. Needs root, ``ip``
(iproute2) and ``nft`` (nftables).
"""

import contextlib
import itertools
import os
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from harness.cluster.nodes import Cluster, Node

NETWORK: Final = "10.77.0"
SECRET: Final = "a secret of the test's cluster"  # noqa: S105
HTTP_PORT, DNS_PORT, RAFT_PORT = 8500, 8600, 8300
_TABLE: Final = "bridge cuts"
_numbers: Final = itertools.count()


class Hosts:
    """A network of hosts numbered from 0. Use :func:`hosts` to create and remove it."""

    def __init__(self, count: int) -> None:
        self.count = count
        name = f"discovery-{os.getpid()}-{next(_numbers)}"
        self.bridge = f"{name}-bridge"
        self.names = [f"{name}-{number}" for number in range(count)]

    def address(self, number: int) -> str:
        """Return the IPv4 address of a host."""
        return f"{NETWORK}.{number + 1}"

    def prefix(self, number: int) -> tuple[str, ...]:
        """Return the command prefix that runs a program on a host."""
        return "ip", "netns", "exec", self.names[number]

    def create(self) -> None:
        """Create the namespaces, links and bridge."""
        for name in (self.bridge, *self.names):
            run("ip", "netns", "add", name)
            run("ip", "-n", name, "link", "set", "lo", "up")
        # Without an address of its own, the gateway's would change when a host boots, and the others have cached it.
        run("ip", "-n", self.bridge, "link", "add", "br0", "address", "02:00:00:00:01:00", "type", "bridge")
        for number, name in enumerate(self.names):
            link = ("link", "add", f"v{number}", "type", "veth", "peer", "name", "eth0", "netns", name)
            run("ip", "-n", self.bridge, *link)
            run("ip", "-n", self.bridge, "link", "set", f"v{number}", "master", "br0", "up")
            run("ip", "-n", name, "address", "add", f"{self.address(number)}/24", "dev", "eth0")
            run("ip", "-n", name, "link", "set", "eth0", "up")
        run("ip", "-n", self.bridge, "address", "add", f"{NETWORK}.254/24", "dev", "br0")
        run("ip", "-n", self.bridge, "link", "set", "br0", "up")

    def remove(self) -> None:
        """Remove the namespaces, even if :meth:`create` failed halfway."""
        for name in (self.bridge, *self.names):
            if (Path("/run/netns") / name).exists():
                run("ip", "netns", "del", name)

    def inside(self) -> contextlib.AbstractContextManager[None]:
        """Run this thread, and the threads and processes it starts, in the bridge's namespace during the block."""
        return in_namespace(self.bridge)

    # Faults

    def cut(self, pairs: Sequence[tuple[int, int]]) -> None:
        """Drop packets from the first to the second host of each pair. This replaces all earlier rules."""
        self._set_rules(" ".join(f"iifname v{source} oifname v{target} drop;" for source, target in pairs))

    def isolate(self, number: int, *, receives: bool = False, sends: bool = False) -> None:
        """Partition a host from the others. Set ``receives`` or ``sends`` to keep one direction working."""
        others = [other for other in range(self.count) if other != number]
        outbound = [] if sends else [(number, other) for other in others]
        inbound = [] if receives else [(other, number) for other in others]
        self.cut([*outbound, *inbound])

    def heal(self) -> None:
        """Remove all partitions and packet loss."""
        self.cut([])

    def drop_packets(self, percent: int) -> None:
        """Drop a random ``percent`` of the packets between hosts until :meth:`heal` is called."""
        self._set_rules(f"numgen random mod 100 < {percent} drop;")

    def unplug(self, number: int) -> None:
        """Take a host's link down, so that it is unreachable from the bridge as well."""
        run("ip", "-n", self.bridge, "link", "set", f"v{number}", "down")

    def plug(self, number: int) -> None:
        """Bring a host's link up again."""
        run("ip", "-n", self.bridge, "link", "set", f"v{number}", "up")

    def reset_connections(self, number: int, port: int) -> None:
        """Reject every packet from or to a TCP port of a host with a reset."""
        table = f"chain input {{ type filter hook input priority 0; tcp dport {port} reject with tcp reset; "
        table += f"tcp sport {port} reject with tcp reset; }};"
        run(*self.prefix(number), "nft", "-f", "-", text=f"table inet resets {{ {table} }};\n")

    def stop_resets(self, number: int) -> None:
        """Undo :meth:`reset_connections`."""
        run(*self.prefix(number), "nft", "delete", "table", "inet", "resets")

    def set_mtu(self, number: int, size: int) -> None:
        """Set a host's MTU (normally 1500). Larger packets to it are dropped silently."""
        for name in self.names:  # otherwise segmentation offload passes oversized packets between namespaces
            run("ip", "-n", name, "link", "set", "eth0", "gso_max_segs", "1")
        run("ip", "-n", self.names[number], "link", "set", "eth0", "mtu", str(size))

    def narrow_udp_path(self, size: int) -> None:
        """Drop fragments and UDP packets above a size, without an ICMP error, until :meth:`heal` is called."""
        for name in self.names:  # otherwise segmentation offload passes oversized packets between namespaces
            run("ip", "-n", name, "link", "set", "eth0", "gso_max_segs", "1")
        drops = f"ip frag-off & 0x3fff != 0 drop; ip protocol udp ip length > {size} drop;"
        self._set_rules(drops, hook="prerouting priority -300")  # br_netfilter would reassemble the fragments

    def limit_bandwidth(self, number: int, rate: str) -> None:
        """Limit traffic to a host to ``rate`` in tc syntax, such as ``1mbit``. An empty string removes the limit."""
        qdisc = ("ip", "netns", "exec", self.bridge, "tc", "qdisc")
        if rate:
            shape = ("root", "tbf", "rate", rate, "burst", "16kb", "latency", "200ms")
            run(*qdisc, "replace", "dev", f"v{number}", *shape)
        else:
            run(*qdisc, "del", "dev", f"v{number}", "root")

    def _set_rules(self, rules: str, hook: str = "forward priority 0") -> None:
        chain = f"chain faults {{ type filter hook {hook}; {rules} }};"
        run(
            "ip", "netns", "exec", self.bridge, "nft", "-f", "-", text=f"{_CLEAR_TABLE} table {_TABLE} {{ {chain} }};\n"
        )


_CLEAR_TABLE: Final = f"table {_TABLE} {{ }}; delete table {_TABLE};"


def run(*argv: str, text: str | None = None) -> None:
    """Run a command. Raises :class:`OSError` with its stderr if it fails."""
    result = subprocess.run(argv, input=text, capture_output=True, text=True, check=False)  # noqa: S603
    if result.returncode:
        raise OSError(f"{' '.join(argv)}: {result.stderr.strip()}")


@contextlib.contextmanager
def in_namespace(name: str) -> Iterator[None]:
    """Run this thread, and the threads and processes it starts, in a network namespace during the block."""
    with open("/proc/thread-self/ns/net") as original, (Path("/run/netns") / name).open() as target:
        os.setns(target, os.CLONE_NEWNET)
        try:
            yield
        finally:
            os.setns(original, os.CLONE_NEWNET)


@contextlib.contextmanager
def hosts(count: int = 3) -> Iterator[Hosts]:
    """Create a network of ``count`` hosts for the duration of the block."""
    network = Hosts(count)
    try:
        network.create()
        yield network
    finally:
        network.remove()


def cluster_on(network: Hosts, folder: Path, size: int | None = None) -> Cluster:
    """Return an unstarted cluster with one node on each host, or on the first ``size``: n1 on host 0, and so on."""
    folder.mkdir(parents=True, exist_ok=True)
    secret = folder / "secret"
    secret.write_text(SECRET)
    secret.chmod(0o600)
    nodes = [
        Node(
            f"n{number + 1}",
            folder,
            HTTP_PORT,
            DNS_PORT,
            RAFT_PORT,
            options=("--raft-secret-file", str(secret), "--http-insecure"),
            prefix=network.prefix(number),
            host=network.address(number),
        )
        for number in range(size or network.count)
    ]
    return Cluster.of(nodes)
