"""Pass on the claims that this host's roles allow, each with the cluster address that is installed for its container.

The claims of a new container wait for its rules, so that no caller caches the container's bridge address. If those
take too long, it is registered without a cluster address. An exit never waits.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple, cast

from msgspec.structs import replace

from discovery.base import limits
from discovery.base.traffic.container_meta import UNMAPPED
from discovery.base.traffic.reach import CLUSTER_ADDRESS, CLUSTER_PORTS, CLUSTER_PORTS_MAX
from discovery.base.traffic.roles import Role
from discovery.containers.model.desired import Claim
from discovery.containers.model.overlay_files import ClusterAddress
from discovery.containers.tracker.plan import Cause, ClaimSink

HOLD_S: Final = 5.0
_CAUSES: Final[dict[Role, Cause]] = {
    "inactive": Cause(detail="another host is active"),
    "waiting": Cause(detail="the cluster has not said which host is active"),
    "apart": Cause(detail="its project is not this host's"),
}


class _Wanted(NamedTuple):
    claims: Sequence[Claim]
    cause: Cause


class ClusterAddresses:
    """A :class:`ClaimSink` that passes the claims on to ``sink``.

    Args:
        entries: those that the previous process has installed, by container.
        role_of: returns the role of a container that has no entry.
        describe: returns further metadata for a container.
    """

    def __init__(
        self,
        sink: ClaimSink,
        entries: Mapping[str, ClusterAddress],
        role_of: Callable[[str], Role] = lambda _: "active",
        describe: Callable[[str], Mapping[str, str]] = lambda _: {},
    ) -> None:
        self._describe = describe
        self._role_of = role_of
        self._sink = sink
        self._entries = entries
        self._wanted: dict[str, _Wanted] = {}
        self._holds: dict[str, asyncio.TimerHandle] = {}  # they end by themselves, because `nft` may hang

    def set_claims(self, container: str, claims: Sequence[Claim], cause: Cause) -> None:
        previous = self._wanted.pop(container, None)
        if not claims:
            self._end_hold(container)
            self._sink.set_claims(container, claims, cause)
            return
        self._wanted[container] = _Wanted(claims, cause)
        if previous is None:
            self._hold(container)
        elif previous.claims[0].started_at != claims[0].started_at:
            self._sink.set_claims(container, (), cause)  # those of the previous run must not wait
            self._hold(container)
        self._publish(container)

    async def report_stop(self, container: str) -> None:
        await self._sink.report_stop(container)

    def update(self, entries: Mapping[str, ClusterAddress]) -> None:
        """Pass on the claims whose cluster address has changed."""
        before, self._entries = self._entries, entries
        for container in [id for id in self._wanted if before.get(id) != entries.get(id)]:
            if _is_of_run(before.get(container), self._wanted[container].claims):
                # The rules may be the first to see an exit. The bridge address must not be registered meanwhile.
                self._hold(container)
            self._publish(container)

    def describe_again(self, container: str) -> None:
        """Pass on the claims of a container whose further metadata has changed."""
        if container in self._wanted:
            self._publish(container)

    def _hold(self, container: str) -> None:
        self._end_hold(container)
        self._holds[container] = asyncio.get_running_loop().call_later(HOLD_S, self._stop_waiting, container)

    def _end_hold(self, container: str) -> None:
        if timer := self._holds.pop(container, None):
            timer.cancel()

    def _stop_waiting(self, container: str) -> None:
        self._end_hold(container)
        self._publish(container)

    def _publish(self, container: str) -> None:
        claims, cause = self._wanted[container]
        entry = self._entries.get(container)
        if entry is not None and _is_of_run(entry, claims):
            self._end_hold(container)
            claims = [_with_address(claim, entry, self._describe(container)) for claim in claims]
            role = entry.role
        elif container in self._holds:
            return
        else:
            role = self._role_of(container)

        if role == "inactive":  # the registry knows the active host only of the Compose service
            claims = [claim for claim in claims if claim.is_compose_service]
        elif role != "active":
            claims = []
        self._sink.set_claims(container, claims, cause if role == "active" else _CAUSES[role])


def _is_of_run(entry: ClusterAddress | None, claims: Sequence[Claim]) -> bool:
    return entry is not None and entry.started_at == claims[0].started_at


def _with_address(claim: Claim, entry: ClusterAddress, observed: Mapping[str, str]) -> Claim:
    added: dict[str, str] = {UNMAPPED: entry.unmapped or ""}
    if claim.key in entry.instances:
        added = {CLUSTER_ADDRESS: entry.address, CLUSTER_PORTS: ",".join(entry.ports[:CLUSTER_PORTS_MAX])}
        added |= {} if entry.private is None else entry.private.to_meta()
    added |= observed

    meta = dict(cast(dict[str, str], claim.body["meta"]))
    for key, value in added.items():
        if value and len(meta) < limits.META_PAIRS_MAX:  # the registry would refuse the whole instance
            meta[key] = value
    return replace(claim, body={**claim.body, "meta": meta})
