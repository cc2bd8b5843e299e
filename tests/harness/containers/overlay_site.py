"""Hosts in network namespaces with the overlay's rules, a firewall like Docker's, and stand-ins for containers."""

import contextlib
import json
import subprocess
from collections.abc import Callable, Iterator
from typing import Any

from msgspec.structs import replace

from discovery.base.reserved_keys.overlay_blocks import OverlayHost
from discovery.containers.network.kernel import control
from discovery.containers.network.model.host import HostState
from discovery.containers.network.model.plan import KernelPlan, Tunnel
from discovery.containers.network.model.targets import Attachment, Target
from harness.cluster.hosts import Hosts, hosts
from harness.containers.bridges import Namespace

RANGE = "10.210.0.0/16"
WEB = "10.210.0.2"
ENGINE_FIREWALL = """
iptables -P FORWARD DROP
iptables -A FORWARD -i br+ -o eth0 -j ACCEPT
iptables -t nat -A POSTROUTING -s 172.16.0.0/12 -o eth0 -j MASQUERADE
"""


def target(address: str = "172.17.0.2", **fields: Any) -> Target:
    """Return a target on br0 with port 80 open."""
    return replace(Target((Attachment("br0", address),), {(80, "tcp"): address, (80, "udp"): address}), **fields)


class Host(Namespace):
    """A host with the bridges br0 and br1. Its number decides its block."""

    def __init__(self, stack: contextlib.ExitStack, network: Hosts, number: int) -> None:
        super().__init__(stack, network.names[number], f"host{number}")
        self.member = OverlayHost(self.name, network.address(number), f"10.210.{number}.0/24")
        self.plan = KernelPlan(Tunnel(RANGE, self.member))
        self.kernel = control.Kernel()
        self.set_sysctl("ipv4/ip_forward", 1)
        self.add_bridge("br0", "172.17.0")
        self.add_bridge("br1", "172.18.0")
        self.shell(ENGINE_FIREWALL)

    def apply(self, **fields: Any) -> None:
        self.plan = replace(self.plan, **fields)
        with self.inside():
            self.kernel.apply(self.plan, control.observe())

    def observe(self) -> HostState:
        with self.inside():
            return control.observe()

    def poll(self) -> bool:
        with self.inside():
            return self.kernel.poll()

    def set_peers(self, *peers: Host, underlay: str = "eth0") -> None:
        members = tuple(peer.member for peer in peers)
        self.apply(tunnel=Tunnel(RANGE, self.member, members, underlay=underlay))

    def output(self, command: str) -> str:
        with self.inside():
            return subprocess.check_output(command.split(), text=True)  # noqa: S603

    def tunnel_packets(self) -> Any:
        return json.loads(self.output("ip -json -stats link show discovery0"))[0]["stats64"]["rx"]["packets"]


class Site:
    """`web` on the host `here` has the address WEB. `remote` on the host `there` has the same bridge address."""

    def __init__(self, stack: contextlib.ExitStack) -> None:
        self.stack = stack
        self.network = stack.enter_context(hosts(3))
        self.here = Host(stack, self.network, 0)
        self.there = Host(stack, self.network, 1)
        self.web = self.here.start("web", "br0", "172.17.0.2")
        self.remote = self.there.start("remote", "br0", "172.17.0.2")
        self.here.plan = replace(self.here.plan, targets={WEB: target()})
        self.here.set_peers(self.there)
        self.there.set_peers(self.here)

    def outsider(self) -> Host:
        return Host(self.stack, self.network, 2)


@contextlib.contextmanager
def overlay_site(require_tool: Callable[[str, str], object]) -> Iterator[Site]:
    for tool, package in (("ip", "iproute2"), ("nft", "nftables"), ("iptables", "iptables")):
        require_tool(tool, package)
    with contextlib.ExitStack() as stack:
        yield Site(stack)
