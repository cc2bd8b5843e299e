"""What a container's host reports about it in the metadata of its instances. It is a stored format. No I/O."""

from collections.abc import Iterable, Mapping
from typing import Final, Literal

from discovery.base.traffic import reach

UNMAPPED: Final = "container.unmapped"
"""The key of the reason why a container on a host with the overlay has no cluster address."""
DNS_FLAW: Final = "container.dns"
"""The key of the reason why a container's own options keep it from resolving names through its host."""
LISTENING: Final = "container.listening"
"""The key of the TCP ports at which a container accepts connections, such as ``80/tcp,443/tcp``, or ``none``."""

Unmapped = Literal[
    "label_overlay", "label_address", "host_network", "internal", "no_ipv4", "spanning_network", "full", "no_rules"
]
"""The values of :data:`UNMAPPED`.

- ``label_overlay``, ``label_address``: it has the label ``discovery.overlay=false`` or ``discovery.address``.
- ``host_network``: it shares its host's network.
- ``internal``: it is registered only on internal networks.
- ``no_ipv4``: it is registered without an IPv4 address.
- ``spanning_network``: it is registered on a network that is no bridge of its host alone.
- ``full``: its host's block has no free address, or the host cannot save the assignment.
- ``no_rules``: its host could not install the rules. A condition of that host says why.
"""


def listening_text(ports: Iterable[int]) -> str:
    """Return the value of :data:`LISTENING`. It is empty if the ports do not fit, so that they count as unknown."""
    texts = [f"{port}/tcp" for port in sorted(ports)]
    if len(texts) > reach.CLUSTER_PORTS_MAX:
        return ""
    return ",".join(texts) or "none"


def listening_numbers(meta: Mapping[str, str]) -> list[int]:
    """Return the numbers of the TCP ports at which a container is known to accept connections."""
    return [int(port.removesuffix("/tcp")) for port in listening_ports(meta) or () if port.endswith("/tcp")]


def listening_ports(meta: Mapping[str, str]) -> frozenset[str] | None:
    """Return the ports at which a container accepts connections, or ``None`` if its host has not said."""
    if LISTENING not in meta:
        return None
    return frozenset(filter(reach.is_port, meta[LISTENING].split(",")))
