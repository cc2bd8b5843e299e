"""Find out what a host has lost during ``discovery upgrade``, with requests that every release supports."""

from collections.abc import Iterator
from pathlib import Path
from typing import Final
from urllib.parse import quote

import msgspec

from discovery.base.errors import RegistryError, Unavailable
from discovery.base.reserved_keys.agents import liveness_key
from discovery.base.text import brief
from discovery.cli.common.local_client import local_client
from discovery.client.http import API, Client, Unreachable
from discovery.supervisor.upgrade_status import Daemon
lazy from discovery.api.schema.responses.cluster import Cluster
lazy from discovery.api.schema.responses.events import Events
lazy from discovery.api.schema.responses.keys import Keys

NAMES_MAX: Final = 10
_FAILURES: Final = (OSError, ValueError, KeyError, Unreachable, RegistryError, msgspec.MsgspecError)


class Losses(msgspec.Struct, frozen=True):
    """What has ended on a host during its upgrade.

    Args:
        evicted: the instances whose leases have expired, even if they have returned.
        agent_failed: whether the lease of the agent has expired.
        ended_sessions: the IDs of Consul sessions. Their clients may have destroyed them.
        unchecked: why all that is unknown; empty if it is known.
    """

    evicted: tuple[str, ...] = ()
    agent_failed: bool = False
    ended_sessions: tuple[str, ...] = ()
    unchecked: str = ""

    @property
    def has_evictions(self) -> bool:
        """Whether a lease is known to have expired."""
        return bool(self.evicted) or self.agent_failed

    def warnings(self) -> Iterator[str]:
        """Yield one message for each kind of loss."""
        if self.unchecked:
            yield f"could not check for evictions: {self.unchecked}"
        if self.agent_failed:
            yield "this host's agent failed meanwhile, which took its Consul services out of DNS"
        if self.evicted:
            yield f"these instances of this host were evicted meanwhile: {brief(self.evicted, NAMES_MAX)}"
        if self.ended_sessions:
            yield f"these sessions expired or were destroyed meanwhile: {brief(self.ended_sessions, NAMES_MAX)}"


class _Instance(msgspec.Struct):
    """The few fields that are needed, so that the list of a large cluster is cheap to decode."""

    namespace: str
    service: str
    id: str
    host: str = ""
    node: str = ""


class _Instances(msgspec.Struct):
    instances: list[_Instance]
    revision: int


class _Session(msgspec.Struct):
    """A session of the Consul API."""

    id: str = msgspec.field(name="ID")


class Baseline:
    """What a host has before its upgrade. The constructor asks the daemon; a failure never prevents the upgrade."""

    def __init__(self, daemon: Daemon, data_dir: Path) -> None:
        self._daemon = daemon
        self._data_dir = data_dir
        self._failure = ""
        try:
            with local_client(self._daemon, self._data_dir) as client:
                self._read(client)
        except _FAILURES as error:
            self._failure = str(error)

    def losses(self) -> Losses:
        """Return what the host has lost since."""
        if self._failure:
            return Losses(unchecked=self._failure)
        try:
            with local_client(self._daemon, self._data_dir) as client:
                return self._compare(client)
        except _FAILURES as error:
            return Losses(unchecked=str(error))

    def _read(self, client: Client) -> None:
        self._name = _get(client, f"{API}cluster", Cluster).node
        listing = _get(client, f"{API}instances", _Instances)
        self._revision = listing.revision
        own = (each for each in listing.instances if (each.host or each.node) == self._name)
        self._instances = {f"{each.namespace}/{each.service}/{each.id}" for each in own}
        self._agent_lease = self._read_agent_lease(client)
        self._sessions = self._read_sessions(client)

    def _compare(self, client: Client) -> Losses:
        if not _get(client, f"{API}cluster", Cluster).leader:
            raise Unavailable("this host has no contact with a leader")
        events = _get(client, f"{API}events?since={self._revision}&consistency=strong", Events).events
        expired = {f"{event.namespace}/{event.service}/{event.id}" for event in events if event.kind == "expired"}
        agent_lease = self._read_agent_lease(client)
        return Losses(
            evicted=tuple(sorted(expired & self._instances)),
            agent_failed=self._agent_lease is not None and agent_lease != self._agent_lease,
            ended_sessions=tuple(sorted(self._sessions - self._read_sessions(client))),
        )

    def _read_agent_lease(self, client: Client) -> str | None:
        items = _get(client, f"{API}kv/{quote(liveness_key(self._name))}?prefix=true", Keys).items
        return items[0].lease if items else None

    def _read_sessions(self, client: Client) -> set[str]:
        if self._daemon.is_edge and self._agent_lease is None:
            return set()  # an edge that is no agent may redirect this request to a node that refuses it
        sessions = _get(client, f"/v1/session/node/{quote(self._name, safe='')}", list[_Session])
        return {session.id for session in sessions}


def _get[Body](client: Client, path: str, result: type[Body]) -> Body:
    response = client.get(path)
    if not response.ok:
        raise Unavailable(f"GET {path.partition('?')[0]} returned {response.status}")
    return msgspec.json.decode(response.body, type=result)
