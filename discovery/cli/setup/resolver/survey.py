"""Read the state of this host's resolver."""

import socket
from ipaddress import ip_address
from pathlib import Path
from typing import Final

from discovery.base.system import host, user_files
from discovery.cli.setup import programs, resolver
from discovery.cli.setup.resolver import bus, decision, network_manager, networkd
from discovery.cli.setup.resolver.decision import Link, Resolver, Setting

UNIT: Final = "systemd-resolved.service"
DROP_IN: Final = Path(resolver.DROP_IN)
_SERVICE: Final = "org.freedesktop.resolve1"
_MANAGER: Final = bus.BusObject(_SERVICE, "/org/freedesktop/resolve1", f"{_SERVICE}.Manager")
_GLOBAL_INDEXES: Final = (0, 1)  # a global server on loopback has the index of lo
_DNS_SCOPE: Final = 0x1  # the link is up, and has a name server


def read_setting() -> Setting:
    """Return the setting in the drop-in. Raises InvalidFile."""
    return Setting.parse(user_files.read_text(DROP_IN)) if DROP_IN.exists() else Setting()


def read() -> Resolver:
    """Return the state of the resolver. Raises SetupError or InvalidFile."""
    setting = read_setting()
    if not programs.succeeds("systemctl", "is-active", UNIT):
        return Resolver(setting, is_running=False)
    servers, domains = _MANAGER.get("DNSEx", "Domains")
    global_servers = tuple(
        decision.server_text(str(ip_address(bytes(address))), port or decision.DNS_PORT)
        for index, _, address, port, _ in servers
        if index in _GLOBAL_INDEXES
    )
    global_domains = tuple(_domain(name, routes) for index, name, routes in domains if index in _GLOBAL_INDEXES)
    indexes = {index for index, *_ in (*servers, *domains) if index not in _GLOBAL_INDEXES}
    links = tuple(_link(index, name) for index, name in socket.if_nameindex() if index in indexes)
    is_used = host.name_servers()[:1] == [decision.STUB]
    return Resolver(setting, True, is_used, global_servers, global_domains, links)


def _link(index: int, name: str) -> Link:
    [path] = _MANAGER.call("GetLink", "i", str(index))
    link = bus.BusObject(_SERVICE, path, f"{_SERVICE}.Link")
    domains, scopes, is_default_route = link.get("Domains", "ScopesMask", "DefaultRoute")
    source = networkd.source_of(index) or network_manager.source_of(name)
    return Link(name, tuple(_domain(*each) for each in domains), bool(scopes & _DNS_SCOPE), is_default_route, source)


def _domain(name: str, only_routes: bool) -> str:
    return f"~{name}" if only_routes else name
