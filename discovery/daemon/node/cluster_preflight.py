"""The part of an upgrade's preflight check that asks the running edge about its cluster."""

import logging
import os
import ssl
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

from discovery.base import feature_levels
from discovery.base.config.schema import Config
from discovery.base.credentials import LOCAL_TOKEN_FILE, client_tls
from discovery.base.errors import ConfigError, RegistryError
from discovery.client.http import Client, Unreachable, path
from discovery.supervisor import upgrade_status
from discovery.supervisor.sockets import dialable

logger: Final = logging.getLogger("discovery.node")

_TIMEOUT_S: Final = 10.0


def check_level(config: Config, http_addresses: Sequence[str]) -> None:
    """Raise ConfigError if the edge that listens on these addresses follows a cluster below the floor."""
    try:
        level = _read_cluster(config, http_addresses)["level"]
    except (RegistryError, Unreachable) as error:  # an edge that does not work may need the upgrade
        logger.warning("cannot check the cluster's version before the upgrade: %s", error)
        return
    if 0 < level < feature_levels.FLOOR:  # 0 if the edge has not reached a node
        raise ConfigError(feature_levels.refusal("the cluster that this edge follows"))


def _read_cluster(config: Config, http_addresses: Sequence[str]) -> Any:
    data_dir = Path(config.data_dir)
    scheme = urlsplit(upgrade_status.find(data_dir).http).scheme  # the new configuration may have another
    url = f"{scheme}://{dialable(http_addresses[0])}"
    token = client_tls.read_token(data_dir / LOCAL_TOKEN_FILE, "")
    with Client([url], token, _TIMEOUT_S, tls_context=lambda: _own_context(config)) as client:
        response = client.get(path("cluster"))
    if not response.ok:
        raise Unreachable(f"the node responded with status {response.status}")
    return response.json()


def _own_context(config: Config) -> ssl.SSLContext:
    """Return a context for the daemon's own socket. Its certificate need not cover the listen address."""
    context = client_tls.unverified_context()
    if cert := os.environ.get(client_tls.CERT_VARIABLE):
        context.load_cert_chain(cert, os.environ.get(client_tls.KEY_VARIABLE))
    elif config.http.client_ca:
        context.load_cert_chain(config.http.cert, config.http.key)
    return context
