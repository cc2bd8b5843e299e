"""Keep the CA file and the members of the host's client profile current, on a node or an edge.

This applies only to a host that ``init`` or ``join`` set up. Elsewhere the files are the operator's.
"""

import asyncio
import logging
import math
import os
import time
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Final

import msgspec

from discovery.base.access import trust
from discovery.base.conditions import CLIENT_FILES, Condition
from discovery.base.config.schema import Config
from discovery.base.credentials import client_tls
from discovery.base.reserved_keys.agents import AgentInfo
from discovery.base.retry import server_list
from discovery.client import known_cluster
lazy from discovery.cluster.raft.protocol.types import RaftStatus

logger: Final = logging.getLogger(__name__)

POLL_S: Final = 0.5
RECHECK_S: Final = 5.0  # the files are compared this often even if the cluster has not changed


def find_ca_file(config: Config, config_file: bytes | None) -> Path | None:
    """Return the clients' CA file if the configuration is one that ``init`` or ``join`` wrote."""
    if config_file is None:
        return None
    directory = Path(os.fsdecode(config_file)).absolute().parent
    if config.edge.follow:
        is_verified = all(url.startswith("https://") for url in config.edge.follow)
        used = config.edge.token_file, os.environ.get(client_tls.CA_VARIABLE, directory / "ca.pem")
        expected = directory / "edge.token", directory / "ca.pem"
        is_set_up = is_verified and [*map(os.path.realpath, used)] == [*map(os.path.realpath, expected)]
    else:
        is_set_up = bool(config.tls.ca_key) and Path(config.tls.ca) == Path(config.data_dir, "tls", "ca.pem")
    return directory / "ca.pem" if is_set_up and os.path.exists(directory / "ca.pem") else None


class ClientFiles:
    """The host's CA file and its record of the members. Run :meth:`run` as a task.

    Args:
        ca_file: from :func:`find_ca_file`.

    Attributes:
        acknowledged: the digest of the CAs in the file, :data:`discovery.base.access.trust.UNWRITABLE`, or empty if
            unknown. The agent registers it, and a rotation waits for it.
    """

    def __init__(self, ca_file: Path | None) -> None:
        self._ca_file = ca_file
        self._error = ""
        self.acknowledged = ""
        if ca_file is not None:  # as before a restart, so that registering again writes nothing
            is_writable = os.access(known_cluster.target(ca_file).parent, os.W_OK)
            stored = trust.digest_of(known_cluster.load(ca_file).authorities)
            self.acknowledged = stored if is_writable else trust.UNWRITABLE

    def describe(self, agent: AgentInfo) -> AgentInfo:
        """Return an agent's description with the state of the CA file."""
        return msgspec.structs.replace(agent, ca=self.acknowledged)

    def conditions(self) -> Iterator[Condition]:
        """Yield a condition if the CA file cannot be updated."""
        if self.acknowledged == trust.UNWRITABLE:
            yield CLIENT_FILES

    async def run(
        self,
        status: Callable[[], RaftStatus],
        bundle: Callable[[], Awaitable[trust.Bundle | None]],
        on_change: Callable[[], None],
    ) -> None:
        """Follow the cluster until canceled. Without a leader, the daemon's view may be outdated and is not stored.

        Args:
            bundle: returns the cluster's CAs, or ``None`` if they are unknown.
            on_change: called when :attr:`acknowledged` has changed.
        """
        stored, stored_at = None, -math.inf
        while self._ca_file is not None:
            if (cluster := status()).leader is not None:
                current = server_list.entries(cluster.members), await bundle()
                if current != stored or time.monotonic() - stored_at >= RECHECK_S:
                    acknowledged = await asyncio.to_thread(self._store, self._ca_file, *current)
                    stored, stored_at = current, time.monotonic()
                    if acknowledged != self.acknowledged:
                        self.acknowledged = acknowledged
                        on_change()
            await asyncio.sleep(POLL_S)

    def _store(self, ca_file: Path, members: list[str], bundle: trust.Bundle | None) -> str:
        try:
            authorities, self._error = known_cluster.update(ca_file, members, bundle).authorities, ""
        except (OSError, ValueError) as error:
            reason = error.strerror if isinstance(error, OSError) else f"it holds a malformed certificate ({error})"
            if reason != self._error:
                logger.warning("cannot update the clients' CA file or its list of members: %s: %s", ca_file, reason)
            self._error = str(reason)
            return trust.UNWRITABLE
        return trust.digest_of(authorities)
