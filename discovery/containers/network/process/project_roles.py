"""Follow this host's roles in the Compose projects, and ask the cluster for those of its new containers."""

import asyncio
import logging
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from discovery.base import limits
from discovery.base.conditions import AWAITS_ROLE, Condition
from discovery.base.system.saved_copy import SavedCopy
from discovery.base.system.state_file import StateFile
from discovery.base.system.tasks import wait_for_event
from discovery.base.text import brief
from discovery.base.traffic.roles import RoleRequest, Roles
from discovery.client.async_http import AsyncClient
from discovery.client.protocol import Unreachable, path
from discovery.containers.model import overlay_files
from discovery.containers.model.host_roles import HostRoles

logger: Final = logging.getLogger(__name__)

RETRY_S: Final = 1.0
LEADER_WAIT_S: Final = 10.0  # after a boot; then the services without a known second copy are served
TIMEOUT_S: Final = 2.5  # a new container's first lookup waits for 3 s
CONDITION: Final = "project_roles"


def accept_takeover(directory: Path, boot: str) -> None:
    """Move the request of ``service promote --local`` into the saved roles. Call this before those are loaded."""
    request = StateFile(directory / overlay_files.TAKEOVER, "")
    if not request.value:
        return
    roles = StateFile(directory / overlay_files.ROLES, HostRoles())
    try:
        roles.save(roles.value.in_boot(boot).taking(request.value))  # first, because the cluster must hear of it
        request.path.unlink(missing_ok=True)
    except OSError as error:
        logger.error("cannot save the promotion of %s on this host: %s", request.value, error)
    else:
        logger.warning("serving %s without the cluster, as an operator has requested", request.value)


class ProjectRoles:
    """The roles of one host. Run :meth:`run` and ``saved`` as tasks.

    Args:
        saved: lets the host serve its projects without the cluster. ``on_change`` follows its value.
    """

    def __init__(self, client: AsyncClient, saved: SavedCopy[HostRoles], on_change: Callable[[], None]) -> None:
        self.saved: Final = saved
        self._client = client
        self._on_change = on_change
        self._revision = saved.value.cluster.revision  # the saved one is that of the last change
        self._has_new_history = False
        self._wanted: set[RoleRequest] = set()
        self._sent: set[RoleRequest] = set()  # those of them that have had a response, or have failed
        self._without_primary: list[str] = []
        self._running: Collection[Mapping[str, str]] = ()
        self._started_s = time.monotonic()
        self._error = ""
        self._refusal = ""  # of the taken services
        self._woken = asyncio.Event()

    def offer(self, cluster: Roles) -> None:
        """Take the daemon's view. Only the cluster can say whether another history has lost what this host knows."""
        known = self.saved.value.cluster
        if cluster.history == known.history:
            if cluster.revision >= self._revision:  # otherwise the daemon is catching up
                self._adopt(cluster)
        elif known.projects:
            self._has_new_history = True
            self._woken.set()
        else:
            self._adopt(cluster)

    def follow(self, running: Collection[Mapping[str, str]]) -> None:
        """Ask for what the containers with these labels lack."""
        self._running = running
        self._without_primary = sorted(set(filter(None, map(self.saved.value.awaited_primary, running))))
        wanted = set(filter(None, map(self.saved.value.request_for, running)))
        if wanted != self._wanted:
            self._wanted = wanted
            self._sent &= wanted
            self._woken.set()

    def is_asking(self, labels: Mapping[str, str]) -> bool:
        """Return whether a container's role is about to be decided."""
        request = self.saved.value.request_for(labels)
        return request is not None and request not in self._sent

    def conditions(self) -> Iterator[Condition]:
        """Yield the services that wait for the cluster."""
        yield from self.saved.conditions
        roles = self.saved.value
        if self._error and (withheld := roles.withheld(self._running)):
            yield _awaits_role([_dotted(name) for name in withheld])
        if self._refusal:
            what = f"cannot tell the cluster of its `promote --local`: {self._refusal}"
            yield Condition(CONDITION, what, "if you have removed that container, create it again there")
        elif roles.served_alone:
            what = f"serves {brief(map(_dotted, roles.served_alone))} without the cluster, after `promote --local`"
            remedy = "keep the other copies down, and bring the cluster back; it may then ask you to choose a copy"
            yield Condition(CONDITION, what, remedy)
        names = sorted(f"{each.namespace}/{each.service}" for each in self._sent)
        what = f"does not serve {brief(names)} until the cluster has said which host is active"
        if names and self._error:
            yield Condition(CONDITION, f"{what}: {self._error}", "restore its contact with a cluster that has a leader")
        elif names:
            remedy = "its token does not cover that project: join it again with one that does (docs/security.md)"
            yield Condition(CONDITION, what, remedy)
        if self._without_primary:
            what = f"has a standby of {brief(self._without_primary)}, which gets no calls, and no host has the primary"
            promote = f"discovery service promote {self._without_primary[0]} --host {self.saved.value.host}"
            yield Condition(CONDITION, what, f"start the primary or, if this copy takes writes, run `{promote}`")

    async def run(self) -> None:
        """Send the requests until canceled."""
        while True:
            self._woken.clear()
            if self._wanted or self._has_new_history or self.saved.value != self.saved.value.confirmed():
                await self._ask()
            await wait_for_event(self._woken, RETRY_S if self._error or self._refusal else None)

    async def _ask(self) -> None:
        requests = sorted(self._wanted)[: limits.HOST_CONTAINER_SERVICES_MAX]
        known = self.saved.value.cluster
        saved = known if self._has_new_history else None
        body = msgspec.to_builtins({"requests": requests, "saved": saved})
        try:
            current = await self._send(body)
        except Unreachable as error:
            self._error = str(error)
            if time.monotonic() - self._started_s > LEADER_WAIT_S:
                self.saved.set(replace(self.saved.value, unverified=()))
        else:
            self._error = ""
            if saved is None and known.projects and current.history != known.history:
                self.offer(current)  # which asks again
                return
            self._has_new_history &= saved is None
            if current.history != self.saved.value.cluster.history or current.revision >= self._revision:
                self._adopt(current)
            self.saved.set(self.saved.value.confirmed(has_recorded_taken=not self._refusal))
        roles = self.saved.value
        self._sent = {
            each for each in self._wanted.intersection(requests) if roles.cluster.would_change(roles.host, each)
        }
        self._on_change()

    async def _send(self, body: dict[str, object]) -> Roles:
        """Send a request, with the taken services if the cluster accepts those. Raises Unreachable."""
        roles = self.saved.value
        put = partial(self._client.send, "PUT", path("agents", roles.host, "roles"), timeout_s=TIMEOUT_S)
        taken = {"taken": roles.taken} if roles.taken else {}  # nodes of the previous release refuse the field
        response = await put(body=body | taken)
        self._refusal = response.error_text() if taken and response.status == HTTPStatus.CONFLICT else ""
        if self._refusal:  # the other services must not wait for that
            response = await put(body=body)
        if not response.ok:
            raise Unreachable(response.error_text())
        return msgspec.convert(response.value, Roles)

    def _adopt(self, cluster: Roles) -> None:
        self._revision = cluster.revision
        known = self.saved.value.cluster
        if known.has_disputes:  # the level never falls, but an edge that starts alone does not know it
            cluster = replace(cluster, has_disputes=True)
        if replace(cluster, revision=known.revision) != known:  # most revisions are about something else
            self.saved.set(replace(self.saved.value, cluster=cluster))
            self._on_change()


def _dotted(name: str) -> str:
    namespace, _, service = name.partition("/")
    return f"{service}.{namespace}"


def _awaits_role(names: list[str]) -> Condition:
    what = f"has reached no leader since its boot, so it does not serve {brief(names)}, which may be active elsewhere"
    remedy = (
        "start more nodes, or restore this host's contact with them, so that a leader confirms its role. If the other "
        f"copies are down and this one has the data, run `discovery service promote {names[0]} --local` here as root"
    )
    return Condition(AWAITS_ROLE, what, remedy)
