"""The container agent's settings, shared by ``discovery agent`` and the node's supervisor. No I/O."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from discovery import limits
from discovery.config.engines import is_engine_url
from discovery.core import inputs, validation


class Settings(msgspec.Struct, frozen=True):
    """The container agent's settings. They are passed as JSON across versions, so field names must not change.

    Args:
        engines: the engine URLs, such as ``unix:///var/run/docker.sock`` or ``tcp://proxy:2375``.
        servers: the node URLs.
        host: the name that identifies this host in registrations.
        host_address: the address registered for host networking and published ports.
        network: the preferred container network.
        namespace: the default for containers without a namespace label.
        ttl_s: the default for containers without a TTL label; ``None`` uses the registry's default.
        listen: ``HOST:PORT`` for ``/metrics``, ``/healthz`` and ``/events``; empty disables the listener.
        token: the bearer token for the servers.
        token_file: a file with the token. It is read for every request, so the token can be rotated.
        compose: whether Compose services are registered without labels.
        registrator: whether Registrator's variables and labels are read.
        registrator_internal: the same, with exposed ports and container addresses instead of published ones.
        learns: whether it learns the members. The agent of a node or an edge uses only that one.
        registrator_strict: like ``registrator``, and no service is registered without its check.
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
    compose: bool = False
    registrator: bool = False
    registrator_internal: bool = False
    learns: bool = False
    registrator_strict: bool = False


def validate_settings(settings: Settings) -> Sequence[str]:
    """Return an error message for each invalid setting."""
    messages = [
        f"invalid engine URL {url!r}: use unix:///path/to/socket or tcp://HOST:PORT"
        for url in settings.engines
        if not is_engine_url(url)
    ]
    if not settings.engines:
        messages.append("no engine configured: pass --engine unix:///var/run/docker.sock")
    if settings.host_address and (rule := validation.address_rule(validation.canonical_address(settings.host_address))):
        messages.append(f"the host address {rule} (got {settings.host_address!r})")
    if settings.listen and not _is_listen_address(settings.listen):
        messages.append(f"the listen address must be an IP address and a port (got {settings.listen!r})")
    if settings.ttl_s is not None and (errors := validation.ttl(round(settings.ttl_s * 1000))):
        messages.append(validation.summary(errors))
    if errors := validation.name(settings.namespace, "namespace"):
        messages.append(validation.summary(errors))
    if not settings.host or len(settings.host) > limits.META_VALUE_CHARS_MAX:
        messages.append(f"the host name must have 1..{limits.META_VALUE_CHARS_MAX} characters")
    return messages


def _is_listen_address(text: str) -> bool:
    try:
        return inputs.listen_address(text) == text
    except inputs.InvalidValue:
        return False
