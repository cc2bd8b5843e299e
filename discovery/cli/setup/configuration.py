"""The configuration file of a node or an edge. No I/O."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from ipaddress import ip_address
from typing import Final

import tomlkit

from discovery.base.config.addresses import parse_ip
from discovery.base.config.schema import Config, Dns
from discovery.base.syntax.inputs import join_host_port
from discovery.cli.setup import toml_edit
from discovery.cli.setup.layout import Layout

LOOPBACK: Final = "127.0.0.1"
HEADER: Final = (
    "# Written by discovery init or discovery join. You may edit it; see discovery manual --configuration.\n"
)
_LISTS: Final = ("http.listen", "dns.listen", "dns.tls_listen", "dns.https_listen", "xds.listen")
_OWN_ADDRESSES: Final = (
    *_LISTS, "http.advertise", "dns.advertise", "raft.listen", "raft.advertise", "agent.address",
    "containers.host_address", "containers.listen",
)  # fmt: skip
_ENDPOINT: Final = re.compile(r"(\w+://)?(?:\[(.*)\]|([^:/]*))(:\d+)?(/?)")
Value = str | int | list[str]


@dataclass(frozen=True)
class HostIdentity:
    """The identity and the ports of this host."""

    id: str
    address: str
    http_port: int
    dns_port: int
    raft_port: int
    dns_names: tuple[str, ...] = ()
    locality: str = ""

    @property
    def raft(self) -> str:
        return join_host_port(self.address, self.raft_port)

    @property
    def url(self) -> str:
        return f"https://{join_host_port(self.address, self.http_port)}"

    def listen_addresses(self, is_edge: bool) -> tuple[str, ...]:
        """Return the IP addresses for HTTP and DNS. They always include one on loopback, for local applications."""
        if ip_address(self.address).is_loopback:
            return (self.address,)
        return (LOOPBACK,) if is_edge else (self.address, LOOPBACK)


@dataclass(frozen=True)
class Member:
    """A node of the cluster."""

    id: str
    raft: str
    http: str = ""


@dataclass(frozen=True)
class Cluster:
    """The settings that all hosts share. ``members`` excludes this host, and an edge gets no ``ca_key``.

    ``secret`` is the cluster secret, if there is one. ``links`` are the certificates that follow a node's own,
    and ``former`` those of the CAs that were rotated out. The TTLs are optional.
    """

    ca: str
    zone: str
    datacenter: str
    members: tuple[Member, ...] = ()
    ca_key: str = ""
    cert_lifetime: float = 0.0
    anonymous: str = "none"
    token: str = ""
    secret: str = ""
    links: str = ""
    former: str = ""
    external_url: str = ""
    dns_ttl: int = Dns().ttl
    dns_service_ttl: int | None = None

    def __repr__(self) -> str:
        return f"Cluster({self.zone}, {self.members})"


def for_node(host: HostIdentity, cluster: Cluster, layout: Layout) -> str:
    """Return a node's configuration. Without members it bootstraps a cluster; with members it waits to be added."""
    peers = {member.id: member.raft for member in cluster.members}
    certificate = {"cert": str(layout.cert), "key": str(layout.key)}
    renewal: dict[str, Value] = {"ca_key": str(layout.ca_key), "cert_lifetime": f"{cluster.cert_lifetime:.0f}s"}
    http: dict[str, Value] = {"advertise": host.url, "anonymous": cluster.anonymous}
    if cluster.external_url:
        http["external_url"] = cluster.external_url
    if host.dns_names:
        http["hosts"] = list(host.dns_names)
    sections: dict[str, Mapping[str, Value]] = {
        "agent": _agent(host, address=""),
        "peers": {**peers, host.id: host.raft} if peers else {},
        "raft": {"listen": host.raft},
        "tls": {**certificate, "ca": str(layout.ca), **renewal},
        "http": {"listen": _listen(host, host.http_port, is_edge=False), **http, **certificate},
        "dns": {"listen": _listen(host, host.dns_port, is_edge=False), **_ttls(cluster)},
    }
    return _document(host, cluster, layout, sections)


def for_edge(
    host: HostIdentity,
    cluster: Cluster,
    layout: Layout,
    address: str,
    follow: Sequence[str],
    *,
    is_ephemeral: bool = False,
) -> str:
    """Return an edge's configuration. Unless ``address`` is an IP address, the edge finds its own at each start."""
    edge: dict[str, Value] = {"follow": list(follow), "token_file": str(layout.edge_token)}
    if is_ephemeral:
        edge["ephemeral"] = True
    sections: dict[str, Mapping[str, Value]] = {
        "edge": edge,
        "agent": _agent(host, address),
        "http": {"listen": _listen(host, host.http_port, is_edge=True)},
        "dns": {"listen": _listen(host, host.dns_port, is_edge=True), **_ttls(cluster)},
    }
    return _document(host, cluster, layout, sections)


def with_address(text: str, config: Config, old: str, new: str, peers: Mapping[str, str], selector: str = "") -> str:
    """Return a configuration in which this host has another IP address. Raises ValueError.

    Args:
        config: the values in ``text``.
        old: its current address; empty for an edge that has none.
        peers: Raft addresses of other members to set, by ID.
        selector: the interface or network of ``new``, which an edge stores instead, unless it serves DNS there.
    """
    leaves_loopback = bool(old) and ip_address(old).is_loopback and not ip_address(new).is_loopback

    def change(key: toml_edit.Key, value: str) -> list[str]:
        name = ".".join(key)
        moved = _moved(value, old, new)
        if name not in _OWN_ADDRESSES and key != ("peers", config.id):
            return [value]
        listed = getattr(getattr(config, key[0]), key[1]) if name in _LISTS else None
        if listed is None or moved == value:
            return [moved]
        if leaves_loopback:  # local applications keep their address, and an edge stays on loopback
            return [value] if config.edge.follow or moved in listed else [moved, value]
        return [] if moved in listed else [moved]

    text = toml_edit.map_strings(text, change)
    if config.edge.follow:
        listens_there = any(_moved(listen, old, new) != listen for listen in config.dns.listen) and not leaves_loopback
        text = toml_edit.put(text, "agent", "address", new if listens_there else selector or new)
    for id, raft in peers.items():
        text = toml_edit.put(text, "peers", id, raft)
    return text


def _moved(value: str, old: str, new: str) -> str:
    """Replace the IP address ``old`` in an address, an ``IP:PORT`` or a URL."""
    if _is_address(value, old):
        return new
    match = _ENDPOINT.fullmatch(value)
    if match is None or not _is_address(match[2] or match[3], old):
        return value
    return f"{match[1] or ''}{f'[{new}]' if ':' in new else new}{match[4] or ''}{match[5]}"


def _is_address(text: str, address: str) -> bool:
    return str(parse_ip(text)) == address


def _agent(host: HostIdentity, address: str) -> dict[str, Value]:
    values = {"address": address, "locality": host.locality}
    return {key: value for key, value in values.items() if value}


def _ttls(cluster: Cluster) -> dict[str, Value]:
    """Return the cluster's TTLs that differ from the built-in defaults."""
    ttls: dict[str, Value] = {}
    if cluster.dns_ttl != Dns().ttl:
        ttls["ttl"] = cluster.dns_ttl
    if cluster.dns_service_ttl is not None and cluster.dns_service_ttl != Dns().service_ttl:
        ttls["service_ttl"] = cluster.dns_service_ttl
    return ttls


def _listen(host: HostIdentity, port: int, is_edge: bool) -> list[str]:
    return [join_host_port(address, port) for address in host.listen_addresses(is_edge)]


def _document(host: HostIdentity, cluster: Cluster, layout: Layout, sections: Mapping[str, Mapping[str, Value]]) -> str:
    top = {"id": host.id, "data_dir": str(layout.data_dir), "zone": cluster.zone, "datacenter": cluster.datacenter}
    tables = {name: values for name, values in sections.items() if values}
    return HEADER + tomlkit.dumps(top | tables)
