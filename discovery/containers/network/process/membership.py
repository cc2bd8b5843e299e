"""Claim this host's block of the overlay, and keep the list of its peers that the daemon sends."""

import asyncio
from collections.abc import Callable, Sequence
from http import HTTPStatus
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from discovery.base.conditions import Condition
from discovery.base.reserved_keys.overlay_blocks import OVERLAP_REMEDY, OverlayHost, OverlayHosts, describe_overlaps
from discovery.base.system.saved_copy import SavedCopy
from discovery.base.system.state_file import StateFile
from discovery.base.system.tasks import wait_for_event
from discovery.client.async_http import AsyncClient
from discovery.client.protocol import Unreachable, path
from discovery.containers.model.overlay_files import BLOCK_REFUSED, MEMBERSHIP, Membership
from discovery.containers.network.model.sources import SPREAD_S

RETRY_S: Final = 1.0
_REFUSED_REMEDY: Final = (
    "run `discovery overlay remove` and then `discovery overlay add` on it; "
    "for a full or overlapping range, see docs/reference/containers.md#the-range"
)


class OverlayMembership:
    """The membership of the agent ``name`` in the overlay with the range ``cidr``.

    Attributes:
        saved: lets a host have its tunnel without the cluster. Run it as a task. ``on_change`` follows its value.
    """

    def __init__(
        self, client: AsyncClient, directory: Path, name: str, cidr: str, on_change: Callable[[], None]
    ) -> None:
        self._on_change = on_change
        self._offered: OverlayHosts | None = None
        self._woken = asyncio.Event()
        self._raised: Sequence[Condition] = ()
        self._client = client
        self.saved: Final = SavedCopy(StateFile(directory / MEMBERSHIP, Membership()), "the overlay's hosts")
        self._name = name
        self._range = cidr

    def conditions(self) -> Sequence[Condition]:
        """Return why this host has no block, or what is wrong with the range."""
        return [*self._raised, *self.saved.conditions]

    def offer(self, cluster: OverlayHosts) -> None:
        """Take the daemon's view of the cluster."""
        self._offered = cluster
        self._woken.set()

    @property
    def has_offered_openings(self) -> bool:
        """Whether the saved view has the openings of the daemon's last one."""
        return self._offered is not None and self._offered.openings == self.saved.value.cluster.openings

    async def run(self) -> None:
        """Follow the daemon's views until canceled."""
        while True:
            self._woken.clear()
            is_done = await self.update()
            await wait_for_event(self._woken, None if is_done else RETRY_S)

    async def update(self) -> bool:
        """Act on the last view, and return whether nothing is left to do. Otherwise the last peers stay in use."""
        try:
            await self._update()
        except Unreachable as error:
            remedy = "correct any other problem of this host or the cluster"
            self._raised = [Condition("overlay", f"cannot claim its block of the overlay: {error}", remedy)]
            return False
        return not self.saved.value.is_refused

    def _own(self, cluster: OverlayHosts) -> OverlayHost | None:
        return next((host for host in cluster.hosts if host.name == self._name), None)

    async def _update(self) -> None:
        saved, cluster = self.saved.value, self._offered
        if cluster is None:
            return
        if cluster.history == saved.cluster.history and cluster.revision < saved.cluster.revision:
            return  # the daemon is catching up

        block = saved.own.block if saved.own is not None and saved.cluster.range == self._range else ""
        own = self._own(cluster)
        if own is None or own.block != block:
            body = {"range": self._range, "block": block}
            response = await self._client.send("PUT", path("agents", self._name, "overlay"), body=body)
            if response.status == HTTPStatus.CONFLICT:
                what = f"cannot use the overlay: {response.value['detail']}"
                self._raised = [Condition(BLOCK_REFUSED, what, _REFUSED_REMEDY)]
                self._set(replace(saved, is_refused=True))
                return
            if not response.ok:
                raise Unreachable(response.error_text())
            cluster = msgspec.convert(response.value, OverlayHosts)
            if not block:
                await asyncio.sleep(SPREAD_S)  # the peers must know the block before callers get addresses in it

        if replace(cluster, revision=saved.cluster.revision) == saved.cluster:
            cluster = saved.cluster  # most revisions are about something else
        if own := self._own(cluster):
            self._set(Membership(own, cluster))
            self._raised = _overlap_conditions(cluster)

    def _set(self, membership: Membership) -> None:
        if membership != self.saved.value:
            self.saved.set(membership)
            self._on_change()


def _overlap_conditions(cluster: OverlayHosts) -> list[Condition]:
    if not cluster.overlaps:
        return []
    what = f"may send calls to the wrong container, because {describe_overlaps(cluster.range, cluster.overlaps)}"
    return [Condition("overlay_overlap", what, OVERLAP_REMEDY)]
