"""Keep the fence (:mod:`discovery.containers.network.model.fence`) in the kernel, from before the engines start."""

import asyncio
import contextlib
import itertools
import logging
import math
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

import msgspec

from discovery.base.conditions import Condition
from discovery.base.system import resources
from discovery.base.system.saved_copy import SavedCopy
from discovery.base.system.state_file import StateFile
from discovery.base.system.tasks import wait_for_event
from discovery.containers.model.container import Inspected
from discovery.containers.model.host_roles import HostRoles
from discovery.containers.network.kernel import control, fence_table, nftables
from discovery.containers.network.model.fence import Fence, Offer, plan_fence, shared_service, subnets_of
from discovery.containers.network.model.forwarding import Balanced, Names, Owner
from discovery.containers.network.model.host import HostState
from discovery.containers.network.process.engines import LocalEngine

logger: Final = logging.getLogger(__name__)

FILE: Final = "fence.json"
CONDITION: Final = "project_fence"
ATTEND_INTERVAL_S: Final = fence_table.ATTENDED_S / 3
APPROVAL_INTERVAL_S: Final = 0.3  # a caller repeats its first packet after a second


class BootFence(msgspec.Struct, frozen=True):
    """The subnets to fence in the next boot, by engine.

    Args:
        subnets: those that have one of several copies of a service.
        precautions: those that have the only known copy of a service in a shared project.
        owners: for the next process of this boot, by bridge address.
        engines: those that have a network with any rules.
    """

    subnets: dict[str, tuple[str, ...]] = {}
    boot: str = ""
    precautions: dict[str, tuple[str, ...]] = {}
    owners: dict[str, Owner] = {}
    engines: tuple[str, ...] = ()


def close_after_boot(directory: Path, boot: str, *, with_precautions: bool = True) -> None:
    """Fence the saved subnets if the host has booted. The engine restarts its containers before it lists them."""
    saved = StateFile(directory / FILE, BootFence()).value
    if saved == BootFence() or saved.boot == boot:
        return
    by_engine = [*saved.subnets.values(), *(saved.precautions.values() if with_precautions else ())]
    try:
        control.set_fence(Fence(tuple(sorted(set(itertools.chain.from_iterable(by_engine))))))
    except OSError as error:
        logger.warning("cannot fence the copies of services after the boot: %s", error)


class Fences:
    """The fence of this host. Run :meth:`approve` and ``saved`` as tasks.

    Attributes:
        is_current: the last :meth:`update` knew all containers, and the kernel has their fence.
    """

    def __init__(self, directory: Path, boot: str) -> None:
        self.saved: Final = SavedCopy(StateFile(directory / FILE, BootFence()), "its fenced networks")
        self.is_current = False
        self._boot = boot
        self._owners = self.saved.value.owners if self.saved.value.boot == boot else {}
        self._installed_owners = self._owners
        self._attended_s = -math.inf
        self._inputs: object = None
        self._wanted = Fence()
        self._installed: Fence | None = None
        self._has_changed = asyncio.Event()
        self._error = ""

    async def update(
        self,
        engines: Sequence[LocalEngine],
        roles: HostRoles,
        state: HostState,
        balanced: Callable[[Names], Balanced | None] = lambda service: None,
        unmapped: Collection[str] = (),
    ) -> None:
        """Make the kernel agree with the containers and their roles.

        Args:
            state: observed before the containers were last known to run.
            balanced: returns the address of a service, as the kernel has it.
            unmapped: see :class:`Offer`.
        """
        self.is_current = False
        listed = {engine.inventory.engine.url: engine.all_containers() for engine in engines if engine.is_complete}
        unlisted = {engine.inventory.engine.url for engine in engines} - listed.keys()
        saved = self.saved.value
        if not unlisted.isdisjoint([*saved.subnets, *saved.precautions, *saved.engines]):
            return  # the installed fence is all that is known about that engine

        containers = list(itertools.chain.from_iterable(listed.values()))
        services = {shared_service(each.container.labels, roles) for each in containers}
        services.update(owner.service for owner in self._owners.values())
        offer = Offer({each: found for each in filter(None, services) if (found := balanced(each))}, unmapped)
        if (listed, roles, state, offer) != self._inputs:
            self._inputs = (listed, roles, state, offer)
            self._wanted = plan_fence(containers, roles, state, offer, self._owners)
            self._owners = self._wanted.owners
            self._save(listed, roles, state, _with_rules(engines, self._wanted))

        try:
            await self._install()
            # A process that hears of no new container must not keep that from getting calls.
            if all(each.inventory.is_connected for each in _with_rules(engines, self._wanted)):
                await self._attend()
        except OSError as error:  # the other rules must not fail with it
            self._installed, self._error = None, str(error)
        else:
            self._error = ""
            self.is_current = not unlisted

    async def _install(self) -> None:
        wanted = self._wanted
        is_flushed = bool(wanted) and not nftables.can_forward()
        if is_flushed:
            self._attended_s = -math.inf
        if wanted != self._installed or is_flushed:
            await asyncio.to_thread(control.set_fence, wanted, wanted.moved_since(self._installed_owners))
            self._installed, self._installed_owners = wanted, wanted.owners
            self._has_changed.set()

    async def _attend(self) -> None:
        now_s = time.monotonic()
        if self._wanted and now_s - self._attended_s >= ATTEND_INTERVAL_S:
            await asyncio.to_thread(control.attend_fence)
            self._attended_s = now_s

    async def approve(self) -> None:
        """Let the calls to vacant addresses pass, until canceled. The kernel sends no event for them."""
        while True:
            self._has_changed.clear()
            fence = self._installed or Fence()
            has_vacancy = any(each.is_vacant for each in fence.forwards)
            if has_vacancy:
                with contextlib.suppress(OSError):  # the callers repeat their packets
                    await asyncio.to_thread(control.approve_waiting_flows, fence)
            await wait_for_event(self._has_changed, APPROVAL_INTERVAL_S if has_vacancy else None)

    def _save(
        self,
        listed: Mapping[str, Sequence[Inspected]],
        roles: HostRoles,
        state: HostState,
        engines: Sequence[LocalEngine],
    ) -> None:
        def subnets_where(test: Callable[[Mapping[str, str]], bool]) -> dict[str, tuple[str, ...]]:
            found = {}
            for url, containers in listed.items():
                if subnets := subnets_of([each for each in containers if test(each.container.labels)], state):
                    found[url] = subnets
            return found

        subnets, precautions = subnets_where(roles.is_copy), subnets_where(roles.may_get_copy)
        urls = tuple(each.inventory.engine.url for each in engines)
        is_needed = subnets or precautions or self._wanted
        self.saved.set(BootFence(subnets, self._boot, precautions, self._owners, urls) if is_needed else BootFence())

    def conditions(self) -> Iterator[Condition]:
        """Yield what keeps the fence from its job."""
        yield from self.saved.conditions
        if self._error and self._wanted.shared_subnets and not self._wanted.subnets:
            what = f"cannot forward the calls to a replica that is not ready: {self._error}"
            remedy = "call SERVICE.PROJECT instead of a bare name, or use a kernel with nftables for bridges"
            yield Condition(CONDITION, what, resources.remedy_for(self._error, remedy))
        if self._error and self._wanted.subnets:
            what = f"cannot keep calls from the inactive copies of services: {self._error}"
            remedy = "stop the copies that `discovery project list` shows, or use a kernel with nftables for bridges"
            yield Condition(CONDITION, what, resources.remedy_for(self._error, remedy))


def _with_rules(engines: Sequence[LocalEngine], fence: Fence) -> list[LocalEngine]:
    """Return the engines that have a network with rules."""
    covered = {*fence.subnets, *fence.shared_subnets}
    return [each for each in engines if any(covered.intersection(found.subnets) for found in each.networks.values())]
