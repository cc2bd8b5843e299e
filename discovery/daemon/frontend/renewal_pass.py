"""Tell the container process how to renew its leases at a node while this daemon is away.

The process gets none of the daemon's tokens. It gets a key that is good for nothing else, and whose digest is in the
agent's registration (:mod:`discovery.api.agents.container_leases`).
"""

import asyncio
import contextlib
import logging
import os
from pathlib import Path
from typing import Final

from discovery.base.config.schema import Config
from discovery.base.credentials import client_tls, tokens
from discovery.base.system import atomic_file
from discovery.cluster.registry.served import ServedRegistry
from discovery.containers.link import Link
from discovery.containers.model.messages import RenewalPass

logger: Final = logging.getLogger(__name__)

KEY_FILE: Final = "renewal-key"
INTERVAL_S: Final = 5.0


def load_key(directory: Path) -> str:
    """Return the key in the data directory, creating it if necessary. Empty if it cannot be stored.

    It must outlast a restart, because the process needs it until the next daemon has greeted it.
    """
    path = directory / KEY_FILE
    if key := client_tls.read_token(path, ""):
        return key
    key = tokens.new_secret()
    try:
        atomic_file.write(path, key.encode(), 0o600)
    except OSError as error:
        logger.warning("cannot save %s, so a slow restart may expire this host's containers: %s", path, error)
        return ""
    return key


async def offer(config: Config, registry: ServedRegistry, link: Link, key: str) -> None:
    """Keep the process's copy of the nodes' URLs and their CAs current, until canceled."""
    sent = None
    while True:
        members = [member for member in registry.status().members if member.id != config.id]
        servers = tuple(dict.fromkeys([*config.edge.follow, *(member.http for member in members if member.http)]))
        current = RenewalPass(key, servers, await asyncio.to_thread(_trusted_cas, config))
        if current != sent:
            link.send(sent := current)
        await asyncio.sleep(INTERVAL_S)


def _trusted_cas(config: Config) -> str:
    """Return the CAs of the nodes' APIs as PEM, or nothing for those of the system."""
    path = os.environ.get(client_tls.CA_VARIABLE) or config.tls.ca
    with contextlib.suppress(OSError, UnicodeDecodeError):
        return Path(path).read_text("ascii") if path else ""
    return ""
