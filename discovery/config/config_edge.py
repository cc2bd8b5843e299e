"""Rules for an edge: whom it follows, and what it cannot do."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from discovery import limits
from discovery.config.schema import Config, Settings
from discovery.core import acl
from discovery.security import client_tls


def put_defaults(settings: Settings, env: Mapping[str, str]) -> None:
    """Make an edge as closed as its cluster unless ``http.anonymous`` is set.

    An edge that presents a client certificate must not pass the data on to clients with no credentials at all.
    """
    if settings.values.get("edge.follow"):
        bypasses_mtls = env.get(client_tls.CERT) and not settings.values.get("http.client_ca")
        settings.values.setdefault("http.anonymous", "none" if bypasses_mtls else acl.INHERIT)


def _nodes(config: Config, settings: Settings) -> None:
    follow = config.edge.follow
    if len(follow) > limits.EDGE_NODES_MAX:
        settings.refuse("edge.follow", f"must name at most {limits.EDGE_NODES_MAX} nodes", len(follow))
    for url in follow:
        if not _is_node(url):
            settings.refuse("edge.follow", "must be URLs such as http://10.0.0.1:8500", url)
    if len(set(follow)) != len(follow):
        settings.refuse("edge.follow", "names a node twice")


def _is_node(url: str) -> bool:
    try:
        parts = urlsplit(url)
        return parts.scheme in ("http", "https") and bool(parts.hostname) and parts.port != 0 and not url.endswith("/")
    except ValueError:
        return False


def _token(config: Config, settings: Settings) -> None:
    if not config.edge.follow or not config.edge.token_file:
        return
    try:
        Path(config.edge.token_file).read_text("ascii")
    except (OSError, UnicodeDecodeError) as problem:
        settings.refuse("edge.token_file", f"cannot be read: {problem}", config.edge.token_file)


def _only_nodes(config: Config, settings: Settings) -> None:
    """What takes a member of the cluster."""
    for key, given, way_out in (
        ("peers", config.peers, "it is no member of the cluster"),
        ("dns.update_keys", config.dns.update_keys, "send dynamic updates to a node"),
        ("containers.engines", config.containers.engines, "run discovery agent beside it"),
        ("xds.listen", config.xds.listen, "let Envoys follow a node"),
    ):
        if config.edge.follow and given:
            settings.refuse(key, f"is not for an edge: {way_out}")


RULES: Final[tuple[Callable[[Config, Settings], None], ...]] = (_nodes, _token, _only_nodes)
