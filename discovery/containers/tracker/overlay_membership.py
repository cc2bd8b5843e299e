"""Claim this host's block of the overlay, and save the list of its peers for the overlay process."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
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

POLL_S: Final = 1.0
SPREAD_S: Final = 2 * POLL_S  # for the peers to learn a new block, before callers get addresses in it
_REFUSED_REMEDY: Final = (
    "run `discovery overlay remove` and then `discovery overlay add` on it; "
    "for a full or overlapping range, see docs/guides/overlay.md#addresses"
)


class OverlayMembership:
    """The membership of the agent ``name`` in the overlay with the range ``cidr``."""

    def __init__(self, client: AsyncClient, directory: Path, name: str, cidr: str) -> None:
        self._raised: Sequence[Condition] = ()
        self._client = client
        self._file = StateFile(directory / MEMBERSHIP, Membership())
        self._name = name
        self._range = cidr

    def conditions(self) -> Sequence[Condition]:
        """Return why this host has no block, or what is wrong with the range."""
        return self._raised

    async def run(self) -> None:
        """Follow the cluster until canceled."""
        while True:
            await self.update()
            await asyncio.sleep(POLL_S)

    async def update(self) -> None:
        """Ask the local daemon once. Without an answer, the saved block and peers stay in use."""
        try:
            self._file.path.parent.mkdir(0o700, exist_ok=True)
            await self._update()
        except Unreachable as error:
            if not self._saved_block():
                remedy = "correct any other problem of this host or the cluster"
                self._raised = [Condition("overlay", f"has no block of the overlay yet: {error}", remedy)]
        except OSError as error:
            self._raised = [conditions.unsaved("the overlay's hosts", error)]

    def _saved_block(self) -> str:
        saved = self._file.value
        if saved.own is None or saved.cluster.range != self._range:
            return ""
        return saved.own.block

    def _own(self, cluster: OverlayHosts) -> OverlayHost | None:
        return next((host for host in cluster.hosts if host.name == self._name), None)

    async def _update(self) -> None:
        saved = self._file.value
        block = self._saved_block()
        cluster = _hosts_in(await self._client.send("GET", path("overlay")))
        if cluster.history == saved.cluster.history and cluster.revision < saved.cluster.revision:
            return  # the daemon is catching up

        own = self._own(cluster)
        if own is None or own.block != block:
            body = {"range": self._range, "block": block}
            response = await self._client.send("PUT", path("agents", self._name, "overlay"), body=body)
            if response.status == HTTPStatus.CONFLICT:
                what = f"cannot use the overlay: {response.value['detail']}"
                self._raised = [Condition(BLOCK_REFUSED, what, _REFUSED_REMEDY)]
                await self._save(replace(saved, is_refused=True))
                return
            cluster = _hosts_in(response)
            if not block:
                await asyncio.sleep(SPREAD_S)

        if replace(cluster, revision=saved.cluster.revision) == saved.cluster:
            cluster = saved.cluster  # most revisions are about something else
        if own := self._own(cluster):
            await self._save(Membership(own, cluster))
            self._raised = _overlap_conditions(cluster)

    async def _save(self, membership: Membership) -> None:
        await asyncio.to_thread(self._file.save, membership)  # a slow disk must not delay a deregistration


def _overlap_conditions(cluster: OverlayHosts) -> list[Condition]:
    if not cluster.overlaps:
        return []
    what = f"may send calls to the wrong container, because {describe_overlaps(cluster.range, cluster.overlaps)}"
    return [Condition("overlay_overlap", what, OVERLAP_REMEDY)]


def _hosts_in(response: Response) -> OverlayHosts:
    if not response.ok:
        raise Unreachable(response.error_text())
    return msgspec.convert(response.value, OverlayHosts)
