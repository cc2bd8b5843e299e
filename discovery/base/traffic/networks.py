"""Client networks: find the network of a source address, and the addresses that its clients get. No I/O.

A network is a named set of CIDR ranges. The ranges are configured per node, because 172.17.0.0/16 is a different
network on every host. Instance addresses refer to networks by name.

A *subnet* is a network of one host's containers. It needs no configuration, because its name contains its range.
"""

import contextlib
import ipaddress
import zlib
from collections.abc import Iterable, Mapping
from typing import Final

from discovery.base import limits
from discovery.base.model import Instance

_SUBNET_PREFIX: Final = "subnet-"
_MAPPED: Final = bytes(10) + b"\xff\xff"  # the prefix of IPv4-mapped addresses (RFC 4291 section 2.5.5.2)
_Table = list[tuple[int, dict[int, str]]]  # (host bits, network by prefix), longest prefix first
_Range = ipaddress.IPv4Network | ipaddress.IPv6Network


def subnet_name(host: str, cidr: _Range) -> str:
    """Return the name of a host's subnet, such as ``subnet-0a1b2c3d-172-18-0-0-16``."""
    text = f"{cidr.network_address}-{cidr.prefixlen}".replace(".", "-").replace(":", "-")
    return _host_prefix(host) + text


def _host_prefix(host: str) -> str:
    return f"{_SUBNET_PREFIX}{zlib.crc32(host.encode()):08x}-"


def _subnet_range(host: str, name: str) -> _Range | None:
    """Return the range in the name of a host's subnet, or ``None`` for any other name."""
    if name.startswith(prefix := _host_prefix(host)):
        address, _, length = name.removeprefix(prefix).rpartition("-")
        for separator in ".:":
            with contextlib.suppress(ValueError):
                return ipaddress.ip_network(f"{address.replace('-', separator)}/{length}")
    return None


class Networks:
    """Finds the network of an address.

    Args:
        ranges: the CIDR ranges of each network. No range may appear in two networks.
        host: the host whose subnets are learned, or empty to learn none.
        subnets: those that were learned, the oldest first.
    """

    def __init__(
        self, ranges: Mapping[str, Iterable[str]], host: str = "", subnets: Iterable[tuple[str, _Range]] = ()
    ) -> None:
        self._ranges, self._host, self._subnets = ranges, host, dict(subnets)
        self.names: Final = (*ranges, *self._subnets)
        self._configured = [
            (name, ipaddress.ip_network(text, strict=False)) for name in ranges for text in ranges[name]
        ]
        by_size: dict[int, dict[int, dict[int, str]]] = {4: {}, 16: {}}
        for network, cidr in (*self._configured, *self._subnets.items()):
            host_bits = cidr.max_prefixlen - cidr.prefixlen
            values = by_size[cidr.max_prefixlen // 8].setdefault(host_bits, {})
            values[int(cidr.network_address) >> host_bits] = network
        self._tables: dict[int, _Table] = {size: sorted(tables.items()) for size, tables in by_size.items()}

    def with_subnets_of(self, spec: Instance) -> Networks:
        """Return these networks and this host's subnets that an instance is on. Return ``self`` if none is new.

        A subnet replaces the earlier ones that it overlaps, and is ignored if it overlaps a configured range.
        """
        result = self
        for name in filter(None, spec.networks) if self._host else ():
            cidr = None if name in result.names else _subnet_range(self._host, name)
            if cidr and not any(cidr.overlaps(other) for _, other in self._configured):
                kept = [(known, other) for known, other in result._subnets.items() if not cidr.overlaps(other)]
                result = Networks(self._ranges, self._host, [*kept, (name, cidr)][-limits.SUBNETS_MAX :])
        return result

    def match(self, client: bytes) -> str | None:
        """Return the client's network by longest prefix match, or ``None``.

        Args:
            client: an address of 4 or 16 bytes, or ``b""`` if it is unknown.
        """
        if client.startswith(_MAPPED) and len(client) == 16:
            client = client[len(_MAPPED) :]
        value = int.from_bytes(client, "big")
        for host_bits, values in self._tables.get(len(client), ()):
            network = values.get(value >> host_bits)
            if network is not None:
                return network
        return None


def visible_addresses(network: str | None, spec: Instance) -> tuple[str, ...]:
    """Return an instance's addresses for clients on ``network``, in their registered order.

    For each address family, these are the addresses on that network or on no particular network. If there are none, all
    addresses of the family are used, so a client never loses a family. If nothing is filtered out, the result is the
    ``spec.addresses`` object itself.

    A client on no known network has ``None``, and gets all addresses. But a client on none of an instance's subnets
    counts as one on its first, because the others are rarely routed.
    """
    if not spec.networks:
        return spec.addresses
    if (first := spec.networks[0]) and first.startswith(_SUBNET_PREFIX) and network not in spec.networks:
        network = first
    if network is None:
        return spec.addresses
    reachable = [address_network is None or address_network == network for address_network in spec.networks]
    families = {":" in address for address, is_reachable in zip(spec.addresses, reachable, strict=True) if is_reachable}
    visible = [
        candidate
        for candidate, is_reachable in zip(spec.addresses, reachable, strict=True)
        if is_reachable or (":" in candidate) not in families
    ]
    return spec.addresses if len(visible) == len(reachable) else tuple(visible)


def routed_addresses(spec: Instance) -> tuple[str, ...]:
    """Return an instance's addresses for a client whose network is not known."""
    return visible_addresses(None, spec)
