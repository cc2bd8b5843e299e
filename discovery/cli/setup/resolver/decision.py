"""Decide what ``setup-resolver`` changes on a host, and what its ``--undo`` takes back. No I/O.

The daemon becomes the global name server of systemd-resolved. Global servers also get every name that no link claims,
and the daemon would forward those back. The usual links therefore get the routing domain ``~.``, which claims them.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from ipaddress import ip_address
from typing import Final

from discovery.base.naming.private_names import SHORT_NAMES_DOMAIN
from discovery.base.syntax import inputs
from discovery.cli.setup.errors import SetupError
from discovery.cli.setup.resolver import DROP_IN

COMMAND: Final = "discovery setup-resolver"
MANUAL: Final = "docs/deploy/hosts.md#hosts"
ALL_NAMES: Final = "~."
STUB: Final = "127.0.0.53"
DNS_PORT: Final = 53
_HEADER: Final = f"# Written by `{COMMAND}`, and removed by its --undo."  # the package's prerm looks for this
_CONNECTIONS_KEY: Final = f"# NetworkManager connections that got {ALL_NAMES} "


@dataclass(frozen=True)
class Setting:
    """The content of ``DROP_IN``.

    Args:
        connections: the UUIDs of the NetworkManager connections that got ``~.`` from the command. They are recorded
            here, so that the undo needs no file of the daemon.
        other_lines: what a user has added.
    """

    servers: tuple[str, ...] = ()
    domains: tuple[str, ...] = ()
    connections: tuple[str, ...] = ()
    other_lines: tuple[str, ...] = ()

    @classmethod
    def of_zone(cls, servers: Sequence[str], zone: str) -> Setting:
        """Return the setting that sends a zone to some name servers."""
        # After `podman network connect`, the queries of a container can go to the host's resolver.
        domains = (f"default.svc.{zone}", f"svc.{zone}", f"~{zone}", f"~{SHORT_NAMES_DOMAIN}")
        return cls(tuple(dict.fromkeys(map(_canonical, servers))), domains)

    @classmethod
    def parse(cls, text: str) -> Setting:
        """Return the setting in a file that the command or a user has written."""
        values: dict[str, list[str]] = {"DNS": [], "Domains": [], _CONNECTIONS_KEY: []}
        other_lines = []
        for line in map(str.strip, text.splitlines()):
            key, _, words = line.partition("=")
            if key in values:
                values[key] += words.split()
            elif line not in ("", "[Resolve]", _HEADER):
                other_lines.append(line)
        servers = tuple(map(_canonical, values["DNS"]))
        return cls(servers, tuple(values["Domains"]), tuple(values[_CONNECTIONS_KEY]), tuple(other_lines))

    def text(self) -> str:
        """Return the file. It omits an empty list, which would clear the values of other files."""
        lists = {_CONNECTIONS_KEY: self.connections, "DNS": self.servers, "Domains": self.domains}
        lines = [f"{key}={' '.join(words)}" for key, words in lists.items() if words]
        return "\n".join([_HEADER, "[Resolve]", *lines, *self.other_lines, ""])


@dataclass(frozen=True)
class NetworkFile:
    """The file by which systemd-networkd configures a link.

    Args:
        name: its name without the directory, which is under /run if Netplan or cloud-init generates it.
        has_drop_in: the command, or a user who followed the manual of an earlier release, has added the drop-in.
        claims_all: the user's own files have ``~.``.
    """

    name: str
    has_drop_in: bool = False
    claims_all: bool = False


@dataclass(frozen=True)
class Connection:
    """The NetworkManager connection that configures a link.

    Args:
        claims_all: its saved profile has ``~.``.
        is_generated: another program writes its profile at each boot.
    """

    uuid: str
    claims_all: bool = False
    is_generated: bool = False


@dataclass(frozen=True)
class Link:
    """A network interface, as systemd-resolved uses it now.

    Args:
        is_default_route: it gets the names that no link claims.
        source: its lasting configuration, or ``None`` if an unknown program manages it.
    """

    name: str
    domains: tuple[str, ...] = ()
    has_servers: bool = True
    is_default_route: bool = True
    source: NetworkFile | Connection | None = None

    @property
    def claims_all(self) -> bool:
        """Whether it has ``~.`` now."""
        return ALL_NAMES in self.domains


@dataclass(frozen=True)
class Resolver:
    """The resolver of a host.

    Args:
        setting: that of ``DROP_IN``, which is empty if the file is missing.
        is_running: systemd-resolved runs. The other arguments describe it.
        is_used: /etc/resolv.conf sends programs to it.
    """

    setting: Setting = Setting()
    is_running: bool = True
    is_used: bool = True
    global_servers: tuple[str, ...] = ()
    global_domains: tuple[str, ...] = ()
    links: tuple[Link, ...] = ()

    def was_changed(self, link: Link) -> bool:
        """Return whether a link's configuration has ``~.`` because of this program."""
        if isinstance(link.source, Connection):
            return link.source.uuid in self.setting.connections
        return link.source is not None and link.source.has_drop_in


def server_text(ip: str, port: int) -> str:
    """Return a name server as systemd-resolved writes it."""
    return ip if port == DNS_PORT else inputs.join_host_port(ip, port)


def _canonical(server: str) -> str:
    is_bare_ipv6 = server.count(":") > 1 and not server.startswith("[")
    try:
        ip, port = (server, DNS_PORT) if is_bare_ipv6 else inputs.host_port(server, DNS_PORT)
        return server_text(str(ip_address(ip)), port)
    except ValueError:
        return server


def check(resolver: Resolver) -> None:
    """Raise SetupError if the setting would not work on a host, or would change how it resolves other names."""
    foreign_servers = [server for server in resolver.global_servers if server not in resolver.setting.servers]
    unknown_links = [link.name for link in links_to_claim(resolver) if link.source is None]
    if not resolver.is_running:
        raise _obstacle("systemd-resolved is not running", "Start it")
    if not resolver.is_used:
        remedy = "Make it a link to /run/systemd/resolve/stub-resolv.conf"
        raise _obstacle(f"/etc/resolv.conf does not have systemd-resolved ({STUB}) as its first name server", remedy)
    if foreign_servers:
        problem = f"systemd-resolved has other global name servers, which would get the zone too: {foreign_servers[0]}"
        raise _obstacle(problem, "Move them from DNS= in resolved.conf to a link, and restart systemd-resolved")
    if ALL_NAMES in resolver.global_domains and ALL_NAMES not in resolver.setting.domains:
        problem = f"systemd-resolved has the global domain {ALL_NAMES}, so the daemon would get all names"
        raise _obstacle(problem, "Remove it from Domains= in resolved.conf, and restart systemd-resolved")
    if not usual_links(resolver):
        raise _obstacle("no link has a name server for outside names, so the daemon would get them", "Give a link one")
    if unknown_links:
        problem = f"neither systemd-networkd nor NetworkManager configures {', '.join(unknown_links)}"
        raise _obstacle(problem, f"Give it the routing domain {ALL_NAMES} with the program that does")


def _obstacle(problem: str, remedy: str) -> SetupError:
    return SetupError(problem, f"nothing has changed. {remedy}, then run this command again, or see {MANUAL}")


def usual_links(resolver: Resolver) -> list[Link]:
    """Return the links whose name servers must get the outside names."""
    links = [link for link in resolver.links if link.has_servers]
    # Such a link, as that of a VPN, gets all outside names now. Another link with ~. would get them too.
    has_foreign_claim = any(link.claims_all and not resolver.was_changed(link) for link in links)
    if has_foreign_claim:
        return [link for link in links if link.claims_all]
    return [link for link in links if link.is_default_route or link.claims_all]


def links_to_claim(resolver: Resolver) -> list[Link]:
    """Return the links that still need ``~.``."""
    return [link for link in usual_links(resolver) if not link.claims_all]


def links_at_risk(resolver: Resolver) -> list[Link]:
    """Return the usual links that may lack ``~.`` after a reboot, although the command has done what it can."""

    def is_lasting(link: Link) -> bool:
        if isinstance(link.source, Connection) and link.source.is_generated:
            return link.source.claims_all and not resolver.was_changed(link)
        return link.source is not None and (link.source.claims_all or resolver.was_changed(link))

    return [link for link in usual_links(resolver) if not is_lasting(link)]


def links_to_release(resolver: Resolver) -> list[Link]:
    """Return the links whose ``~.`` the undo removes."""

    def has_own_claim(link: Link) -> bool:
        return isinstance(link.source, NetworkFile) and link.source.claims_all

    return [link for link in resolver.links if resolver.was_changed(link) and not has_own_claim(link)]


def sends_outside_names(resolver: Resolver) -> bool:
    """Return whether the name servers of the setting get outside names, which a link should get alone."""
    links = usual_links(resolver)
    return bool(resolver.setting.servers and links) and not any(link.claims_all for link in links)


def is_complete(resolver: Resolver, wanted: Setting) -> bool:
    """Return whether a host has a setting, in its file and in effect."""
    has_file = resolver.setting.servers == wanted.servers and set(wanted.domains) <= set(resolver.setting.domains)
    has_servers = set(resolver.global_servers) == set(wanted.servers)
    has_domains = set(wanted.domains) <= set(resolver.global_domains)
    return has_file and has_servers and has_domains and not links_to_claim(resolver)


def values_lost(current: Setting, wanted: Setting) -> list[str]:
    """Return the values of the present file that another setting lacks."""
    lost = [f"DNS={server}" for server in current.servers if server not in wanted.servers]
    lost += [f"Domains={domain}" for domain in current.domains if domain not in wanted.domains]
    return lost + [line for line in current.other_lines if line not in wanted.other_lines]


def merged(current: Setting, wanted: Setting, *, may_replace: bool) -> Setting:
    """Return the setting to write. Raises SetupError if the present one has other name servers."""
    if may_replace:
        return Setting(wanted.servers, wanted.domains, current.connections)
    if must_replace(current, wanted):
        problem = f"{DROP_IN} already has other values: DNS is {' '.join(current.servers)}"
        hint = "nothing has changed. To replace them, add --replace, which keeps a backup"
        raise SetupError(f"{problem}, not {' '.join(wanted.servers)}", hint)
    # With ~. among them, the daemon would get all names.
    domains = [domain for domain in dict.fromkeys([*wanted.domains, *current.domains]) if domain != ALL_NAMES]
    return Setting(wanted.servers, tuple(domains), current.connections, current.other_lines)


def must_replace(current: Setting, wanted: Setting) -> bool:
    """Return whether a setting would drop a name server of the present one."""
    return not set(current.servers) <= set(wanted.servers)
