"""What an agent is told, for whoever starts one: the command line, and the supervisor of a node. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from ipaddress import ip_address

import msgspec

from discovery import limits
from discovery.core import validation


class Settings(msgspec.Struct, frozen=True):
    """What an agent is told.

    Args:
        engines: URLs of sockets, ``unix:///var/run/docker.sock``.
        servers: URLs of nodes.
        host: names this host in registrations.
        host_address: for containers on the host's network, and published ports.
        network: to prefer.
        namespace: for containers that name none.
        ttl_s: for containers that name none; ``None``: the registry's default.
        listen: ``HOST:PORT`` for ``/metrics``, ``/healthz`` and ``/events``; ``""``: none.
        token: bearer token for the servers.
        token_file: with one, read for every request: it may become another.
    """

    engines: tuple[str, ...]
    servers: tuple[str, ...]
    host: str
    host_address: str = ""
    network: str = ""
    namespace: str = "default"
    ttl_s: float | None = None
    listen: str = ""
    token: str = ""
    token_file: str = ""
    log_format: str = "text"
    log_level: str = "info"


def validate_settings(settings: Settings) -> Sequence[str]:
    """What is wrong with the settings, as sentences."""
    found = [f"{url!r} is no engine: write unix:///path/to/socket" for url in settings.engines if not _is_socket(url)]
    if not settings.engines:
        found.append("no engine is given: --engine unix:///var/run/docker.sock")
    if settings.host_address and (rule := validation.address_rule(validation.canonical_address(settings.host_address))):
        found.append(f"the host's address {rule} (got {settings.host_address!r})")
    if settings.listen and not _is_listen_address(settings.listen):
        found.append(f"the address to listen on must be an IP address and a port (got {settings.listen!r})")
    if settings.ttl_s is not None and (faults := validation.ttl(round(settings.ttl_s * 1000))):
        found.append(validation.summary(faults))
    if faults := validation.label(settings.namespace, "namespace"):
        found.append(validation.summary(faults))
    if not settings.host or len(settings.host) > limits.META_VALUE_CHARS_MAX:
        found.append(f"the host's name must have 1..{limits.META_VALUE_CHARS_MAX} characters")
    return found


def _is_socket(url: str) -> bool:
    return url.startswith("unix:///") and len(url) > len("unix:///")


def _is_listen_address(text: str) -> bool:
    host, _, port = text.rpartition(":")
    if not port.isdecimal() or int(port) > validation.PORT_MAX:
        return False
    try:
        return bool(ip_address(host[1:-1] if host.startswith("[") and host.endswith("]") else host))
    except ValueError:
        return False
