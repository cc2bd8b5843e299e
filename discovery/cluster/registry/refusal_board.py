"""The registrations that one node and its edges have refused, for ``discovery explain``.

A client without a token can cause a refusal, so none enters the log. The nodes exchange them only when a client asks.
A client may succeed at another node than the one that refused it, so each node also remembers its latest successes.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Iterable
from typing import Final

import msgspec

from discovery.base import limits
from discovery.base.errors import RegistryError
from discovery.cluster.lease.leadership import Consensus

# The RPC kind is sent between nodes of different versions and must not change.
KIND: Final = "refused-registrations"
EXCHANGE_TIMEOUT_S: Final = 0.5

type _Key = tuple[str, str, str, str]  # namespace, service, instance ID and client


class Refusal(msgspec.Struct, frozen=True):
    """A refused registration.

    Args:
        id: that of the instance, or empty if the request was refused before it could be read.
        client: the address of the client's host.
        agent: the node or edge that the client called.
    """

    namespace: str
    service: str
    id: str
    client: str
    agent: str
    status: int
    field: str
    detail: str


class Attempt(msgspec.Struct, frozen=True):
    """A client's latest registration of an instance at one node. Without ``refusal``, it succeeded."""

    id: str
    client: str
    revision: int
    age_s: float
    refusal: Refusal | None = None

    def settles(self, refused: Attempt) -> bool:
        """Return whether this attempt is a later one for the same instance."""
        is_same_instance = self.id == refused.id if refused.id else self.client == refused.client
        # The ages come from different nodes, and so decide only within one revision.
        return is_same_instance and (self.revision, -self.age_s) > (refused.revision, -refused.age_s)


def unsettled(attempts: Iterable[Attempt]) -> list[Attempt]:
    """Return the latest refusal of each instance and client, newest first, unless a success has followed it."""
    by_age = sorted(attempts, key=lambda each: each.age_s)
    successes = [each for each in by_age if each.refusal is None]
    latest: dict[tuple[str, str], Attempt] = {}
    for each in by_age:
        if each.refusal is not None:
            latest.setdefault((each.id, each.client), each)
    return [refused for refused in latest.values() if not any(each.settles(refused) for each in successes)]


class RefusalBoard:
    """The recent refusals and successes of one node.

    Args:
        revision: returns this node's revision.
        clock: returns monotonic seconds.
    """

    def __init__(self, raft: Consensus, revision: Callable[[], int], clock: Callable[[], float]) -> None:
        self._raft = raft
        self._revision = revision
        self._clock = clock
        # Both have the revision and the time of each attempt, oldest first.
        self._refusals: OrderedDict[_Key, tuple[int, float, Refusal]] = OrderedDict()
        self._successes: OrderedDict[_Key, tuple[int, float]] = OrderedDict()
        raft.on_request(KIND, self._respond)

    def refused(self, refusal: Refusal) -> None:
        """Remember a refusal."""
        key = refusal.namespace, refusal.service, refusal.id, refusal.client
        self._refusals[key] = self._revision(), self._clock(), refusal
        self._refusals.move_to_end(key)
        if len(self._refusals) > limits.REFUSALS_MAX:
            self._refusals.popitem(last=False)

    def accepted(self, namespace: str, service: str, id: str, client: str) -> None:
        """Remember a successful registration."""
        key = namespace, service, id, client
        self._successes[key] = self._revision(), self._clock()
        self._successes.move_to_end(key)
        if len(self._successes) > limits.REFUSAL_SUCCESSES_MAX:
            self._successes.popitem(last=False)
        if self._refusals:  # they must not return when the success is forgotten
            self._refusals.pop(key, None)
            self._refusals.pop((namespace, service, "", client), None)

    def local(self, namespace: str, service: str) -> list[Attempt]:
        """Return this node's successes for a service, and its latest refusals."""
        now = self._clock()
        refusals = [
            Attempt(refusal.id, refusal.client, revision, now - at, refusal)
            for key, (revision, at, refusal) in self._refusals.items()
            if key[:2] == (namespace, service) and now - at < limits.REFUSAL_AGE_S_MAX
        ]
        successes = [
            Attempt(key[2], key[3], revision, now - at)
            for key, (revision, at) in self._successes.items()
            if key[1] == service and key[0] == namespace and now - at < limits.REFUSAL_AGE_S_MAX
        ]
        return refusals[-limits.REFUSALS_LISTED_MAX :] + successes

    async def gather(self, namespace: str, service: str) -> list[Attempt]:
        """Return the refusals of a service that still stand, according to all reachable nodes."""
        status = self._raft.status()
        peers = [member.id for member in status.members if member.id != status.node and member.alive]
        attempts = self.local(namespace, service)  # first, so that all ages refer to nearly the same moment
        for response in await asyncio.gather(*(self._request(peer, namespace, service) for peer in peers)):
            attempts += response
        return unsettled(attempts)[: limits.REFUSALS_LISTED_MAX]

    def _respond(self, peer: str, payload: bytes) -> bytes:
        namespace, service = msgspec.msgpack.decode(payload, type=tuple[str, str])
        return msgspec.msgpack.encode(self.local(namespace, service))

    async def _request(self, node: str, namespace: str, service: str) -> list[Attempt]:
        payload = msgspec.msgpack.encode((namespace, service))
        try:
            response = await self._raft.request(node, KIND, payload, EXCHANGE_TIMEOUT_S)
            return msgspec.msgpack.decode(response, type=list[Attempt])
        except RegistryError, msgspec.MsgspecError:  # an older node does not know the request
            return []
