"""Decide whether a running container resolves names through its host's daemon. No I/O.

The full evidence is the container's own ``resolv.conf``, because an engine's setting applies only to later containers.
Only root can read that file, so the tracker goes by the container's options.
"""

import re
from collections.abc import Iterable, Iterator, Set
from typing import Final, Literal

from discovery.base.conditions import Condition
from discovery.base.naming.private_names import SHORT_NAMES_DOMAIN
from discovery.base.syntax import resolv_conf
from discovery.base.traffic.reach import is_within
from discovery.containers.model.container import Container, EngineNetwork, Inspected
from discovery.containers.model.project_names import is_on_network_with_names
from discovery.containers.model.releases import Feature, Release

Flaw = Literal["servers", "search", "connected", "port", "network"]
CONDITION: Final = "container_dns"
NAMES_SHOWN_MAX: Final = 5
OWN_SERVER_REMEDY: Final = (
    "give each another name server with `dns:` in Compose or --dns, which then knows no service of the cluster. "
    "Podman still asks the host first, so there also mount an /etc/resolv.conf with only that server"
)
_DNS_PORT: Final = 53
_LAN_DRIVERS: Final = ("macvlan", "ipvlan")  # the kernel passes no packet between these and their parent interface
_DOCKER_UPSTREAMS: Final = re.compile(r"(?m)^# ExtServers: \[(.*)\]$")  # since Docker 26
_APPLY: Final = (
    "unless that is intended, run `discovery setup-engine` on that host if you have not, and create them again "
    "without `dns:`, `dns_search:` or --dns (docs/guides/containers.md)"
)
_TEXTS: Final[dict[Flaw, tuple[str, str]]] = {
    "servers": ("do not use its name server, so they may not resolve services", _APPLY),
    "search": (
        f"lack the search domain {SHORT_NAMES_DOMAIN}, so short names can fail or reach the wrong container",
        _APPLY,
    ),
    "connected": (
        "joined a network while running, so Podman sends some of their queries to the host's resolver",
        "run `podman restart NAME` for each",
    ),
    "network": (
        "are on a macvlan, ipvlan or IPv6-only network, so they may not reach its name server",
        OWN_SERVER_REMEDY,
    ),
    "port": (
        "cannot start, because they publish port 53 where its name server listens",
        "give the host a second address, and publish the port only there, as with -p ADDRESS:53:53/udp "
        "(docs/troubleshooting.md, A container cannot publish port 53)",
    ),
}


def needs_names(container: Container) -> bool:
    """Return whether a container may call services."""
    is_client = not (container.infra or container.runs_discovery)
    return container.alive and is_client and container.network_mode != "none"


def keeps_network_resolver(container: Container, release: Release) -> bool:
    """Return whether a container would lose the names of its network by using the daemon, and thus rightly does not."""
    must_choose = is_on_network_with_names(container) and not release.supports(Feature.DNS_SETTING)
    return must_choose and not container.name_servers


def unreachable_kind(network: EngineNetwork, release: Release) -> str:
    """Return why the containers of a network may not reach their host's name server, or an empty string."""
    if network.is_internal:  # they resolve no outside name anyway
        return ""
    if network.driver in _LAN_DRIVERS:
        return network.driver
    is_ipv6_only = bool(network.subnets) and all(":" in subnet for subnet in network.subnets)
    # Docker forwards queries from the container's namespace, and Podman from the host's.
    return "IPv6 only" if is_ipv6_only and release.product == "Docker" else ""


def is_cut_off(inspected: Inspected, release: Release, host_address: str) -> bool:
    """Return whether a container's networks may keep it from reaching a name server at its host's address."""
    usable = []
    for attached in inspected.container.networks:
        network = inspected.network(attached.name)
        if network is not None and network.is_internal:
            continue
        kind = unreachable_kind(network, release) if network else ""
        has_route_to_host = attached.subnet is not None and is_within(host_address, (str(attached.subnet),))
        if kind in _LAN_DRIVERS and has_route_to_host and release.product == "Docker":
            return True  # that route wins over the default route of a bridge
        usable.append(not kind)
    return bool(usable) and not any(usable)


def flaw_of_options(container: Container, release: Release, own: Set[str]) -> Flaw | None:
    """Return what is wrong with a container's ``--dns`` and ``--dns-search``, whatever the engine's setting is."""
    if container.name_servers:
        first = container.name_servers[0]
        if first not in own and not _is_relay(container, first):
            return "servers"
    has_own_list = bool(container.search_domains) and release.supports(Feature.SEARCH_OPTION_REPLACES)
    domains = {domain.lower().removesuffix(".") for domain in container.search_domains}
    if has_own_list and SHORT_NAMES_DOMAIN not in domains and container.network_mode != "host":
        return "search"
    return None


def wants_dns_port(container: Container, own: Set[str]) -> bool:
    """Return whether a container publishes port 53 on one of the daemon's addresses, or on all."""
    bindings = (binding for each in container.requested.values() for binding in each)
    return any(each.host_port == _DNS_PORT and each.host_ip in {"", "0.0.0.0", *own} for each in bindings)  # noqa: S104


def flaw(container: Container, text: str, own: Set[str]) -> Flaw | None:
    """Return what is wrong with a container's ``resolv.conf``. ``own`` has the daemon's addresses with port 53."""
    conf = resolv_conf.parse(text, {})
    servers = _final_servers(container, conf.nameservers, text, own)
    has_domain = SHORT_NAMES_DOMAIN in conf.search
    # Only the first server counts: its NXDOMAIN ends a lookup, so the others are asked only while it is down.
    direct = [server for server in servers if server in own or not _is_relay(container, server)]
    if not direct or direct[0] not in own:
        # Behind a relay whose upstreams are unknown, only the search list shows whether the setting is in effect.
        is_relayed = bool(servers) and not direct
        searches_cluster = has_domain or any("svc" in domain.split(".") for domain in conf.search)
        if not (is_relayed and searches_cluster):
            return "servers"
    if has_domain or container.network_mode == "host":  # the host's network has no project names to protect
        return None
    return "search"


def _final_servers(container: Container, listed: tuple[str, ...], text: str, own: Set[str]) -> tuple[str, ...]:
    """Return the upstreams of the engine's resolver if a container uses that and they are known, or else ``listed``."""
    if match := _DOCKER_UPSTREAMS.search(text):
        return tuple(word.removeprefix("host(").removesuffix(")") for word in match[1].split())
    if own.isdisjoint(listed) and any(_is_relay(container, server) for server in listed):
        return container.name_servers or listed
    return listed


def _is_relay(container: Container, server: str) -> bool:
    """Return whether a server is Docker's resolver or a host's stub, on loopback, or Podman's, on a gateway."""
    return server.startswith("127.") or server == "::1" or server in container.gateways


def conditions(flaws: Iterable[tuple[str, Flaw]]) -> Iterator[Condition]:
    """Yield advice for each kind of flaw, given the containers' names. A container may not need the cluster."""
    by_flaw: dict[Flaw, list[str]] = {}
    for name, kind in sorted(flaws):
        by_flaw.setdefault(kind, []).append(name)
    for kind, names in by_flaw.items():
        effect, remedy = _TEXTS[kind]
        what = f"has containers that {effect}: {', '.join(names[:NAMES_SHOWN_MAX])}"
        if len(names) > NAMES_SHOWN_MAX:
            what += f" and {len(names) - NAMES_SHOWN_MAX:,} more"
        yield Condition(CONDITION, what, remedy, "advice")
