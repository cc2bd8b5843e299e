"""Keep the fence (:mod:`discovery.containers.network.model.fence`) in the kernel, from before the engines start."""

import asyncio
import itertools
import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

import msgspec

from discovery.base.conditions import Condition
from discovery.base.system import resources
from discovery.base.system.saved_copy import SavedCopy
from discovery.base.system.state_file import StateFile
from discovery.containers.model.container import Inspected
from discovery.containers.model.host_roles import HostRoles
from discovery.containers.network.kernel import control, nftables
from discovery.containers.network.model.fence import Fence, plan_fence, subnets_of
from discovery.containers.network.model.host import HostState
from discovery.containers.network.process.engines import LocalEngine

logger: Final = logging.getLogger(__name__)

FILE: Final = "fence.json"
CONDITION: Final = "project_fence"


class BootFence(msgspec.Struct, frozen=True):
    """The subnets to fence in the next boot, by engine.

    Args:
        subnets: those that have one of several copies of a service.
        precautions: those that have the only known copy of a service in a shared project.
    """

    subnets: dict[str, tuple[str, ...]] = {}
    boot: str = ""
    precautions: dict[str, tuple[str, ...]] = {}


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
    """The fence of this host.

    Attributes:
        saved: run it as a task.
        is_current: the last :meth:`update` knew all containers, and the kernel has their fence.
    """

    def __init__(self, directory: Path, boot: str) -> None:
        self.saved: Final = SavedCopy(StateFile(directory / FILE, BootFence()), "its fenced networks")
        self.is_current = False
        self._boot = boot
        self._inputs: object = None
        self._wanted = Fence()
        self._installed: Fence | None = None
        self._error = ""

    async def update(self, engines: Sequence[LocalEngine], roles: HostRoles, state: HostState) -> None:
        """Make the kernel agree with the containers and their roles."""
        self.is_current = False
        listed = {engine.inventory.engine.url: engine.all_containers() for engine in engines if engine.is_complete}
        unlisted = {engine.inventory.engine.url for engine in engines} - listed.keys()
        if not unlisted.isdisjoint([*self.saved.value.subnets, *self.saved.value.precautions]):
            return  # the installed fence is all that is known about that engine
        if (listed, roles, state) != self._inputs:
            self._inputs = (listed, roles, state)
            self._wanted = plan_fence(itertools.chain.from_iterable(listed.values()), roles, state)
            self._save(listed, roles, state)

        try:
            is_flushed = bool(self._wanted.subnets) and not nftables.has_fence()
            if self._wanted != self._installed or is_flushed:
                await asyncio.to_thread(control.set_fence, self._wanted)
        except OSError as error:  # the other rules must not fail with it
            self._installed, self._error = None, str(error)
        else:
            self._installed, self._error = self._wanted, ""
            self.is_current = not unlisted

    def _save(self, listed: Mapping[str, Sequence[Inspected]], roles: HostRoles, state: HostState) -> None:
        def subnets_where(test: Callable[[Mapping[str, str]], bool]) -> dict[str, tuple[str, ...]]:
            found = {}
            for url, containers in listed.items():
                if subnets := subnets_of([each for each in containers if test(each.container.labels)], state):
                    found[url] = subnets
            return found

        subnets, precautions = subnets_where(roles.is_copy), subnets_where(roles.may_get_copy)
        self.saved.set(BootFence(subnets, self._boot, precautions) if subnets or precautions else BootFence())

    def conditions(self) -> Iterator[Condition]:
        """Yield what keeps the fence from its job."""
        yield from self.saved.conditions
        if self._error and self._wanted.subnets:
            what = f"cannot keep calls from the inactive copies of services: {self._error}"
            remedy = "stop the copies that `discovery project list` shows, or use a kernel with nftables for bridges"
            yield Condition(CONDITION, what, resources.remedy_for(self._error, remedy))
