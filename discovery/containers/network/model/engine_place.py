"""Decide whether an engine's containers are on this host's bridges, so that its rules can reach them. No I/O.

Setup and the container process both ask here. A socket proxy hides who runs the engine, and a loopback port can also
lead to a rootless or remote one, so the engine's bridges are compared with those of the host.
"""

import contextlib
from collections.abc import Iterable, Iterator
from ipaddress import IPv4Address, IPv4Network
from typing import Final, NamedTuple
from urllib.parse import urlsplit

from discovery.base.reserved_keys.agents import is_loopback
from discovery.containers.model.container import EngineNetwork
from discovery.containers.network.model.host import HostState, bridge_to


class Place(NamedTuple):
    """Where an engine runs.

    Args:
        is_local: whether its containers get rules. The addresses of any others may belong to other containers here.
        doubt: why that is only a guess, or an empty string.
    """

    is_local: bool
    doubt: str = ""


LOCAL: Final = Place(is_local=True)
ELSEWHERE: Final = Place(is_local=False)
_ROOTLESS: Final = Place(
    is_local=False,
    doubt="its socket does not belong to root, like that of a rootless engine; if it is a proxy's, give it to root",
)
_NAMED: Final = Place(is_local=False, doubt="its URL has no IPv4 address; if it is on this host, use that address")
_NO_NETWORKS: Final = Place(is_local=True, doubt="it lists no bridge network; a socket proxy must allow /networks")
_MISSING_BRIDGES: Final = Place(is_local=True, doubt="this host lacks a bridge that the engine lists")


def judge(
    url: str, socket_owner: int | None, networks: Iterable[EngineNetwork], state: HostState, *, is_podman: bool
) -> Place:
    """Return where an engine runs. ``socket_owner`` is the user of its Unix socket, or ``None`` for TCP."""
    if socket_owner == 0:
        return LOCAL
    own = {subnet for bridge in state.bridges for subnet in bridge.subnets.values()}
    listed = set(_bridge_subnets(networks))
    has_none_here = bool(listed) and listed.isdisjoint(own)

    # Every Docker has the same default subnet, so a bridge alone proves nothing. The way to the engine must fit too.
    host = urlsplit(url).hostname or ""
    if socket_owner is not None:
        return ELSEWHERE if has_none_here else _ROOTLESS
    if not is_loopback(host) and not _is_ipv4(host):
        return ELSEWHERE if has_none_here else _NAMED
    if not (is_loopback(host) or state.link_with(host) or bridge_to(state.container_bridges(""), host)):
        return ELSEWHERE

    if not listed:
        return _NO_NETWORKS
    if is_podman:  # it has a bridge only while a container uses it
        return _MISSING_BRIDGES if has_none_here else LOCAL
    if has_none_here:
        return ELSEWHERE
    return LOCAL if listed <= own else _MISSING_BRIDGES


def _bridge_subnets(networks: Iterable[EngineNetwork]) -> Iterator[IPv4Network]:
    for network in networks:
        for subnet in network.subnets if network.driver == "bridge" else ():
            with contextlib.suppress(ValueError):  # IPv6, or none
                yield IPv4Network(subnet, strict=False)


def _is_ipv4(host: str) -> bool:
    try:
        IPv4Address(host)
    except ValueError:
        return False
    return True
