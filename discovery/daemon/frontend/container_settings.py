"""Derive the settings of a daemon's container process from those of the daemon."""

from urllib.parse import urlsplit

from discovery.base.config.addresses import is_loopback, listen_address
from discovery.base.model import is_host_name
from discovery.base.system import host
from discovery.containers.model.settings import TrackerSettings
from discovery.supervisor.launch import NodeSettings


def tracker_settings(settings: NodeSettings) -> TrackerSettings:
    """Return the settings of the container process."""
    config, containers = settings.config, settings.config.containers
    return TrackerSettings(
        engines=containers.engines,
        host=containers.host or config.id,
        host_address=containers.host_address or _external_address(settings) or _route_address(config.edge.follow),
        dns_listen=config.dns.listen,
        agent=config.id,
    ).with_options(containers)


def _external_address(settings: NodeSettings) -> str:
    """Return a configured address at which other hosts reach this one, or an empty string."""
    config = settings.config
    candidates = (settings.http_url.partition("://")[2], settings.raft_address, settings.dns_address)
    external = [parts[0] for text in candidates if (parts := listen_address(text)) and not is_loopback(text)]
    own = "" if is_host_name(config.agent.address) else config.agent.address
    return next(filter(None, (own, config.dns.advertise, *external)), "")


def _route_address(nodes: tuple[str, ...]) -> str:
    """Return the address from which an edge reaches its nodes, or an empty string. It resolves no name."""
    names = [urlsplit(url).hostname or "" for url in nodes]
    sources = (
        host.default_address() if is_host_name(name) else host.source_address(name, 9)
        for name in names
        if name != "localhost"
    )
    return next(filter(None, sources), "")
