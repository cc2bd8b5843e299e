"""Keep the host's containers registered while the container process is stopped or hangs.

The kernel goes on carrying their calls. The daemon has no access to the engine, so it acts only for the containers that
the process has named, and only on the kernel's proof that each still runs.
"""

import asyncio
import contextlib
import logging
import math
import time
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Final

import aiohttp

from discovery.base.reserved_keys.agents import HEARTBEAT_S
from discovery.base.system.saved_copy import SavedCopy
from discovery.base.system.state_file import StateFile
from discovery.base.traffic.projects import CallerGroup
from discovery.cluster.registry.served import ServedRegistry
from discovery.containers.linux import pidfd
from discovery.containers.model import keeping, overlay_files
from discovery.containers.model.messages import LeasedInstance, Watched, WatchedContainer
from discovery.daemon.frontend.container_link import ContainerLink

logger: Final = logging.getLogger(__name__)

SILENCE_S: Final = 2.5  # the process reports every second
TICK_S: Final = 0.5
SAVE_PAUSE_S: Final = 1.0
_REMOVAL: Final = {"reason": "container_died", "detail": "exited while the container process did not respond"}


class ContainerKeeper:
    """The daemon's copy of the container process's watches. Run :meth:`run` as a task.

    Args:
        on_exit: called when a container has left :meth:`callers`.
    """

    def __init__(
        self, data_dir: Path, link: ContainerLink, registry: ServedRegistry, on_exit: Callable[[], None]
    ) -> None:
        self._link = link
        self._registry = registry
        self._on_exit = on_exit
        file = StateFile(data_dir / overlay_files.DIRECTORY / overlay_files.WATCHED, Watched())
        self._saved = SavedCopy(file, "the processes of its containers")
        self._watched = Watched()
        self._watches: dict[str, pidfd.ProcessWatch] = {}  # of the containers that run, by ID
        self._exited: set[str] = set()  # those whose instances may still be registered
        self._due_s: dict[LeasedInstance, float] = {}

    def callers(self) -> dict[str, CallerGroup]:
        """Return the group of each source of queries that cannot have a new owner."""
        callers = dict(self._watched.shared_callers)
        for id in self._watches:
            callers |= self._watched.containers[id].callers
        return callers

    async def run(self) -> None:
        """Follow the process's reports, and act while they fail to come, until canceled."""
        if pidfd.has_identities():  # otherwise a saved pid may be another process by now
            self._follow(self._saved.value)
            self._on_exit()
        self._link.link.on(Watched, self._follow)
        async with asyncio.TaskGroup() as group:
            group.create_task(self._saved.run(pause_s=SAVE_PAUSE_S))
            while True:
                await asyncio.sleep(max(TICK_S, SILENCE_S - self._link.silent_s))
                if self._link.silent_s < SILENCE_S:
                    self._due_s.clear()
                    continue
                with contextlib.suppress(aiohttp.ClientError, OSError):  # the next tick repeats what has failed
                    await self._renew()
                with contextlib.suppress(aiohttp.ClientError, OSError):
                    await self._remove_exited()

    # Watching

    def _follow(self, watched: Watched) -> None:
        self._saved.set(watched)
        if watched.pid_space != pidfd.pid_space():  # as after a reboot
            watched = Watched()
        before, self._watched = self._watched.containers, watched
        for id, container in before.items():
            if not container.is_same_run(watched.containers.get(id)):
                self._close_watch(id)
                self._exited.discard(id)
        for id, container in watched.containers.items():
            if not container.is_same_run(before.get(id)):
                self._watch(id, container)

    def _watch(self, id: str, container: WatchedContainer) -> None:
        try:
            self._watches[id] = pidfd.ProcessWatch(container.pid, partial(self._note_exit, id))
        except pidfd.ProcessGone:
            self._exited.add(id)
        except OSError as error:  # without proof either way, its leases decide
            logger.warning("cannot watch the process of container %s: %s", id[:12], error)
        else:
            if self._watches[id].identity != container.identity:
                self._close_watch(id)
                self._exited.add(id)

    def _close_watch(self, id: str) -> None:
        if watch := self._watches.pop(id, None):
            watch.close()

    def _note_exit(self, id: str) -> None:
        self._close_watch(id)
        self._exited.add(id)
        if not self._link.has_callers:  # otherwise the process reports it
            self._on_exit()

    # Requests. They take the process's way, so that they also count on a host that is cut off.

    async def _renew(self) -> None:
        now_s = time.monotonic()
        running = (each for id in self._watches for each in self._watched.containers[id].instances)
        due = [each for each in running if self._due_s.get(each, -math.inf) <= now_s and self._is_kept(each)]
        if not due:
            return
        body = {"instances": [[*each.key, each.lease] for each in due]}
        if await self._link.request("POST", "heartbeats", body=body) == 200:
            self._due_s |= {each: now_s + min(each.ttl_s / 3, HEARTBEAT_S) for each in due}

    def _is_kept(self, instance: LeasedInstance) -> bool:
        namespace, service, id = instance.key
        records = self._registry.store.instances(namespace, service)
        if id not in records:  # a host that is cut off may have it only in its view
            return True
        specs = (record.spec for record in records.values())
        return keeping.is_kept(records[id].spec, specs, self._link.silent_s, instance.ttl_s)

    async def _remove_exited(self) -> None:
        containers: Mapping[str, WatchedContainer] = self._watched.containers
        for id in list(self._exited):
            for instance in containers[id].instances:
                if self._link.has_callers:  # a process is back, and may adopt the lease for the container's next run
                    return
                path = "namespaces/{}/services/{}/instances/{}".format(*instance.key)
                status = await self._link.request("DELETE", path, query={"lease": instance.lease, **_REMOVAL})
                if status == 503:  # after 504, the agent delivers it or the lease expires
                    return
            self._exited.discard(id)
