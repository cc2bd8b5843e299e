"""Claim this host's block of the overlay, and keep the list of its peers that the daemon sends."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from http import HTTPStatus
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from discovery import conditions
from discovery.client.async_http import AsyncClient, Response
from discovery.client.protocol import Unreachable, path
from discovery.conditions import Condition
from discovery.containers.model.overlay_files import BLOCK_REFUSED, MEMBERSHIP, Membership
from discovery.reserved_keys.overlay_blocks import OVERLAP_REMEDY, OverlayHost, OverlayHosts, describe_overlaps
from discovery.system.state_file import StateFile
from discovery.system.tasks import wait_for_event

RETRY_S: Final = 1.0
SPREAD_S: Final = 2.0  # for the peers to learn a new block, before callers get addresses in it
_REFUSED_REMEDY: Final = (
    "run `discovery overlay remove` and then `discovery overlay add` on it; "
    "for a full or overlapping range, see docs/guides/overlay.md#addresses"
)


class OverlayMembership:
    """The membership of the agent ``name`` in the overlay with the range ``cidr``.

    Attributes:
        value: at first the saved one, so that a host has its tunnel without the cluster. ``on_change`` follows it.
    """

    def __init__(
        self, client: AsyncClient, directory: Path, name: str, cidr: str, on_change: Callable[[], None]
    ) -> None:
        self._on_change = on_change
        self._offered: OverlayHosts | None = None
        self._woken = asyncio.Event()
        self._raised: Sequence[Condition] = ()
        self._client = client
        self._file = StateFile(directory / MEMBERSHIP, Membership())
        self.value = self._file.value
        self._name = name
        self._range = cidr

    def conditions(self) -> Sequence[Condition]:
        """Return why this host has no block, or what is wrong with the range."""
        return self._raised

    def offer(self, cluster: OverlayHosts) -> None:
        """Take the daemon's view of the cluster."""
        self._offered = cluster
        self._woken.set()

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
            # A slow disk must not delay a deregistration.
            await asyncio.to_thread(self._file.save, self.value)
            return not self.value.is_refused
        except Unreachable as error:
            if not self._saved_block():
                remedy = "correct any other problem of this host or the cluster"
                self._raised = [Condition("overlay", f"has no block of the overlay yet: {error}", remedy)]
        except OSError as error:
            self._raised = [conditions.unsaved("the overlay's hosts", error)]
        return False

    def _saved_block(self) -> str:
        saved = self.value
        if saved.own is None or saved.cluster.range != self._range:
            return ""
        return saved.own.block

    def _own(self, cluster: OverlayHosts) -> OverlayHost | None:
        return next((host for host in cluster.hosts if host.name == self._name), None)

    async def _update(self) -> None:
        saved, cluster = self.value, self._offered
        block = self._saved_block()
        if cluster is None:
            return
        if cluster.history == saved.cluster.history and cluster.revision < saved.cluster.revision:
            return  # the daemon is catching up

        own = self._own(cluster)
        if own is None or own.block != block:
            body = {"range": self._range, "block": block}
            response = await self._client.send("PUT", path("agents", self._name, "overlay"), body=body)
            if response.status == HTTPStatus.CONFLICT:
                what = f"cannot use the overlay: {response.value['detail']}"
                self._raised = [Condition(BLOCK_REFUSED, what, _REFUSED_REMEDY)]
                self._set(replace(saved, is_refused=True))
                return
            cluster = _hosts_in(response)
            if not block:
                await asyncio.sleep(SPREAD_S)

        if replace(cluster, revision=saved.cluster.revision) == saved.cluster:
            cluster = saved.cluster  # most revisions are about something else
        if own := self._own(cluster):
            self._set(Membership(own, cluster))
            self._raised = _overlap_conditions(cluster)

    def _set(self, membership: Membership) -> None:
        if membership != self.value:
            self.value = membership
            self._on_change()


def _overlap_conditions(cluster: OverlayHosts) -> list[Condition]:
    if not cluster.overlaps:
        return []
    what = f"may send calls to the wrong container, because {describe_overlaps(cluster.range, cluster.overlaps)}"
    return [Condition("overlay_overlap", what, OVERLAP_REMEDY)]


def _hosts_in(response: Response) -> OverlayHosts:
    if not response.ok:
        raise Unreachable(response.error_text())
    return msgspec.convert(response.value, OverlayHosts)
