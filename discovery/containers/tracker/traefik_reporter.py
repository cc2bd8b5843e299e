"""Repeat the Traefik labels of a host's registered containers to the nodes (:mod:`discovery.base.traffic.traefik`)."""

import asyncio
import contextlib
import itertools
import json
from collections.abc import Iterator
from typing import Final

import msgspec

from discovery.base import limits
from discovery.base.conditions import Condition
from discovery.base.system.tasks import wait_for_event
from discovery.base.text import brief
from discovery.base.traffic import traefik
from discovery.client.async_http import AsyncClient
from discovery.containers.model.desired import Claim
from discovery.containers.tracker.reconciler import Reconciler
from discovery.containers.tracker.registrar import REGISTRY_ERRORS

GATHER_S: Final = 0.2  # containers start in groups, and a node may not have applied their registrations yet
_TOO_LONG: Final = (
    f"more than {limits.TRAEFIK_LABELS_MAX} Traefik labels or {limits.TRAEFIK_LABELS_BYTES_MAX} bytes of them",
    "move long rules and lists of users to Traefik's file provider",
)
_NO_SWITCH: Final = (
    "Traefik labels, but not traefik.enable=true",
    "add that label, or traefik.enable=false if Traefik should not route to it",
)
_UNREACHABLE: Final = ("no cluster address", "`discovery explain SERVICE` on another host names the cause")


class TraefikReporter:
    """The reporter of one tracker."""

    def __init__(self, client: AsyncClient, reconciler: Reconciler) -> None:
        self._client = client
        self._reconciler = reconciler
        self._refused: dict[tuple[str, str], list[str]] = {}  # the names of containers, by fault and remedy

    async def run(self) -> None:
        """Report until canceled."""
        while True:
            await wait_for_event(self._reconciler.has_new_labels, traefik.REPEAT_S)
            await asyncio.sleep(GATHER_S)
            self._reconciler.has_new_labels.clear()
            for batch in itertools.batched(self._offers(), traefik.BATCH_MAX, strict=False):
                # The reconciler reports an outage, and a node that lacks the route serves no Traefik either.
                with contextlib.suppress(*REGISTRY_ERRORS):
                    await self._client.send("POST", traefik.PATH, None, {"containers": msgspec.to_builtins(batch)})

    def _offers(self) -> list[traefik.Offer]:
        planner, offers = self._reconciler.planner, []
        self._refused = {}
        for claim in map(planner.owner, planner.registered):
            if claim is not None and claim.lacks_traefik_switch:
                self._refused.setdefault(_NO_SWITCH, []).append(claim.name)
            if claim is None or claim.offer is None:
                continue
            if fault := _fault(claim, claim.offer):
                self._refused.setdefault(fault, []).append(claim.name)
            else:
                offers.append(claim.offer)
        return offers

    def conditions(self) -> Iterator[Condition]:
        """Yield why containers with Traefik labels are not offered."""
        for (fault, remedy), names in self._refused.items():
            what = f"does not offer the container {brief(names)} to Traefik, because it has {fault}"
            yield Condition("container_labels", what, remedy, "advice")


def _fault(claim: Claim, offer: traefik.Offer) -> tuple[str, str] | None:
    if len(offer.labels) > limits.TRAEFIK_LABELS_MAX or len(json.dumps(offer.labels)) > limits.TRAEFIK_LABELS_BYTES_MAX:
        return _TOO_LONG
    return None if traefik.is_reachable(claim.meta) else _UNREACHABLE
