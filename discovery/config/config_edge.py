"""Rules for an edge: whom it follows, and what it cannot do."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from discovery import limits
from discovery.config.schema import Config, RawConfig
from discovery.core import acl
from discovery.security import client_tls


def put_edge_defaults(settings: RawConfig, env: Mapping[str, str]) -> None:
    """Make an edge as closed as its cluster unless ``http.anonymous`` is set.

    An edge that presents a client certificate must not pass the data on to clients with no credentials at all.
    """
    if settings.values.get("edge.follow"):
        bypasses_mtls = env.get(client_tls.CERT_VARIABLE) and not settings.values.get("http.client_ca")
        settings.values.setdefault("http.anonymous", "none" if bypasses_mtls else acl.INHERIT)


def _check_edge_follow(config: Config, settings: RawConfig) -> None:
    follow = config.edge.follow
    if len(follow) > limits.EDGE_NODES_MAX:
        settings.reject("edge.follow", f"must name at most {limits.EDGE_NODES_MAX} nodes", len(follow))
    for url in follow:
        if not _is_node_url(url):
            settings.reject("edge.follow", "must be URLs such as http://10.0.0.1:8500", url)
    if len(set(follow)) != len(follow):
        settings.reject("edge.follow", "names a node twice")


def _is_node_url(url: str) -> bool:
    try:
        parts = urlsplit(url)
        return parts.scheme in ("http", "https") and bool(parts.hostname) and parts.port != 0 and not url.endswith("/")
    except ValueError:
        return False


def _check_edge_token(config: Config, settings: RawConfig) -> None:
    if not config.edge.follow or not config.edge.token_file:
        return
    try:
        Path(config.edge.token_file).read_text("ascii")
    except (OSError, UnicodeDecodeError) as problem:
        settings.reject("edge.token_file", f"cannot be read: {problem}", config.edge.token_file)


def _check_node_only_options(config: Config, settings: RawConfig) -> None:
    """What takes a member of the cluster."""
    for key, given, way_out in (
        ("peers", config.peers, "it is no member of the cluster"),
        ("dns.update_keys", config.dns.update_keys, "send dynamic updates to a node"),
        ("containers.engines", config.containers.engines, "run discovery agent beside it"),
        ("xds.listen", config.xds.listen, "let Envoys follow a node"),
    ):
        if config.edge.follow and given:
            settings.reject(key, f"is not for an edge: {way_out}")


RULES: Final[tuple[Callable[[Config, RawConfig], None], ...]] = (
    _check_edge_follow,
    _check_edge_token,
    _check_node_only_options,
)
