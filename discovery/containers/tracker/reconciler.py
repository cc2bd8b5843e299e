"""Apply the planner's actions to the registry, with one task per instance, and send heartbeats.

Each task gets the next action from the planner, performs it, records the outcome and repeats. Server failures are
retried with exponential backoff and jitter. A registration that the registry rejects is reported once and retried
less often. If another running container, on any host, holds the instance id, the task waits until the id is free.

An agent that cannot reach the registry learns from the attempts. It shows each registration and deregistration to the
callers on its host, and a heartbeat puts an instance back.
"""

import asyncio
import contextlib
import itertools
import logging
import math
import random
import re
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from discovery.base import limits
from discovery.base.retry.backoff import retry_delay_s
from discovery.base.system.tasks import wait_for_event
from discovery.base.traffic import reach, removals
from discovery.client import bulk
from discovery.client.async_http import AsyncClient, Queued, Response, Unreachable
from discovery.client.protocol import instance_path, path
from discovery.client.renewal import Renewal
from discovery.containers.model.desired import META_ENGINE, META_HOST, META_ID, META_NAME, Claim, Key
from discovery.containers.model.messages import LeasedInstance
from discovery.containers.tracker.plan import DIED, NO_CAUSE, Action, Cause, Planner, Registered, Remove, SetStatus
from discovery.containers.tracker.registrar import REGISTRY_ERRORS, Registrar
from discovery.containers.tracker.tasks import TrackerTasks
from discovery.containers.tracker.telemetry import ID_TAKEN, REJECTED_BY_REGISTRY, Telemetry

logger: Final = logging.getLogger(__name__)

HEARTBEAT_BATCH_MAX: Final = 5_000
BATCH_WINDOW: Final = 0.2  # of the heartbeat interval; leases that are due within this window join the batch
ID_TAKEN_RETRY_S: Final = 1.0
REJECTED_RETRY_S: Final = 5.0  # well within the default TTL, because the instance may be one to adopt
LAST_RENEWAL_TIMEOUT_S: Final = 1.0
OUTDATED_S_MAX: Final = 0.5  # how long an outdated registration waits for its update before it is removed
LATE_WRITE_S: Final = 1.0  # a server that was paused may apply a registration after its withdrawal
CONCURRENT_REQUESTS_MAX: Final = 64
PREDECESSORS_MAX: Final = 16
CRASHES_MAX: Final = 1_000  # containers whose exit the engine may yet report as a requested stop
_SHORT_ID: Final = re.compile(r"[0-9a-f]{12}")
_CONTAINER_HOST: Final = re.compile(r"[0-9a-f]{12}(-[0-9a-f]{8})?")  # the default host name of a tracker in a container


def backoff_s(failures: int) -> float:
    """Return the delay after ``failures`` consecutive failures: 0.1, 0.2, 0.4 … 2 s, times a jitter of 0.5 to 1."""
    return retry_delay_s(failures) * random.uniform(0.5, 1.0)  # noqa: S311 -- not used for security


class Predecessor(NamedTuple):
    """The host name of a previous tracker, its name for an engine, and this tracker's name for that engine."""

    host: str
    engine: str
    own_engine: str


class Reconciler:
    """The component that makes the registry match the containers' claims.

    Attributes:
        predecessors: the previous trackers that were discovered by adopting their registrations.
        needs_sweep: set when the registry may have instances of exited containers that no task knows of.
        has_new_labels: set when a container with Traefik labels has been registered.
        on_unrenewed: called when a batch of heartbeats has reached no leader.

    Args:
        host: the host name stored in this tracker's registrations.
        tasks: runs the per-instance tasks.
        environment: that of the host. The registrations from another one are removed.
    """

    def __init__(
        self, client: AsyncClient, host: str, telemetry: Telemetry, tasks: TrackerTasks, environment: str = ""
    ) -> None:
        self.planner = Planner()
        self.predecessors: set[Predecessor] = set()
        self.needs_sweep = asyncio.Event()
        self.has_new_labels = asyncio.Event()
        self.on_unrenewed: Callable[[], None] = lambda: None
        self._environment = environment
        self._client = client
        self._registrar = Registrar(client, tasks)
        self._host = host
        self._telemetry = telemetry
        self._start_task = partial(tasks.spawn, "reconciler")
        self._wakeups: dict[Key, asyncio.Event] = {}  # one per key that has a running task
        self._renewals: dict[Key, Renewal] = {}
        self._crashed: dict[str, list[tuple[Key, str]]] = {}  # by container, its last instances and their leases
        self._schedule_changed = asyncio.Event()  # set when a heartbeat is scheduled
        self._request_permits = asyncio.Semaphore(CONCURRENT_REQUESTS_MAX)
        self._removal_permits = asyncio.Semaphore(CONCURRENT_REQUESTS_MAX)  # in an outage, the others are all taken
        self._deadlines: dict[Key, asyncio.Timeout] = {}  # of the other requests, so that a removal can end them
        self._refused: set[str] = set()  # the short ids of running containers that were denied a claim
        self._inherited: dict[str, list[dict[str, Any]]] = {}  # by short id, instances whose claims wait for checks
        telemetry.registered.set_function(lambda: len(self.planner.registered))

    def set_claims(self, container: str, claims: Sequence[Claim], cause: Cause = NO_CAUSE) -> None:
        """Replace a container's claims. Returns immediately; the registry is updated in the background."""
        self._crashed.pop(container, None)
        if cause.planned is False:
            self._crashed[container] = self.planner.leases_of(container)
            if len(self._crashed) > CRASHES_MAX:
                del self._crashed[next(iter(self._crashed))]

        for key in self.planner.set_claims(container, claims, cause):
            owner = self.planner.owner(key)
            for rival in self.planner.claims(key):
                if owner and rival is not owner:
                    self._report_refusal(rival, ID_TAKEN, _in_use(key, f"running container {owner.name}"))
            self._trigger(key)

        short_id = container[:12]
        self._refused.discard(short_id)
        is_refused = bool(cause.detail) and cause.reason != DIED
        if is_refused:
            self._refused.add(short_id)
        for instance in self._inherited.pop(short_id, ()):
            self._inherit(instance, is_unwanted=cause != NO_CAUSE)

    @property
    def is_idle(self) -> bool:
        """Whether the registry has accepted all claims."""
        return not self._wakeups

    @property
    def may_have_old_addresses(self) -> bool:
        """Whether a registration may have an address that its container has lost."""
        planner = self.planner
        return bool(self._inherited) or any(planner.is_outdated(key) or not planner.owner(key) for key in self._wakeups)

    def hurry(self) -> None:
        """Renew all leases and repeat the failed requests at once, because the daemon is back."""
        for wakeup in self._wakeups.values():
            wakeup.set()
        for key in self._renewals:
            self._renew_now(key)

    async def report_stop(self, container: str) -> None:
        """Tell the registry that an apparent crash was a requested stop, so that it counts no lost instance.

        The engine says so only after the exit, and the deregistration must not wait for that.
        """
        cause = Cause(DIED, f"exited{removals.STOP_REQUESTED}", planned=True)
        for key, lease in self._crashed.pop(container, ()):
            for failures in itertools.count(1):
                with contextlib.suppress(*REGISTRY_ERRORS):
                    async with self._request_permits:
                        await self._delete(key, lease, cause)
                    break
                await asyncio.sleep(backoff_s(failures))

    def _trigger(self, key: Key) -> None:
        if key not in self._wakeups:
            self._wakeups[key] = asyncio.Event()
            self._start_task(self._reconcile(key))
        self._wakeups[key].set()
        action = self.planner.next_action(key)
        if isinstance(action, Remove) and action.current:  # the engine gives the address to the next container at once
            if deadline := self._deadlines.pop(key, None):
                deadline.reschedule(asyncio.get_running_loop().time())
        elif self.planner.is_outdated(key):
            self._start_task(self._retract(key))

    async def _retract(self, key: Key) -> None:
        """Have an outdated registration removed if its update takes long."""
        await asyncio.sleep(OUTDATED_S_MAX)
        if self.planner.abandon(key):
            self._trigger(key)

    async def _reconcile(self, key: Key) -> None:
        """Perform the planner's actions for a key until none is left."""
        failures = 0
        while (action := self.planner.next_action(key)) is not None:
            self._wakeups[key].clear()
            try:
                wait_s = await self._perform(key, action)
                failures = 0
            except REGISTRY_ERRORS as error:
                failures += 1
                self.report_failure(error)
                wait_s = backoff_s(failures)
            if wait_s:
                await wait_for_event(self._wakeups[key], wait_s)
        del self._wakeups[key]
        self.planner.mark_settled(key)

    def report_failure(self, error: Exception) -> None:
        """Report one of :data:`REGISTRY_ERRORS`."""
        text = str(error) if isinstance(error, Unreachable) else f"malformed response from the registry: {error!r}"
        self._telemetry.registry_unreachable(text)

    async def _perform(self, key: Key, action: Action) -> float:
        """Return the seconds to wait before the next action."""
        if isinstance(action, Remove):
            async with self._removal_permits:
                if action.current is None:
                    await self._withdraw(key, action.cause)
                else:
                    await self._remove(key, action.current.lease, action.cause)
            return 0.0
        try:
            async with asyncio.timeout(None) as self._deadlines[key], self._request_permits:
                if isinstance(action, SetStatus):
                    return await self._set_status(action.claim, action.current)
                if action.current is None:
                    return await self._register(action.claim)
                return await self._update(action.claim, action.current)
        except TimeoutError:  # the planner already counts the outcome as unknown
            return 0.0
        finally:
            self._deadlines.pop(key, None)

    # Requests. Those that can be refused return the seconds to wait before the next action.

    async def _register(self, claim: Claim) -> float:
        try:
            # Naming the lost lease restores an operator's drain.
            response = await self._put(claim, self.planner.lost_lease(claim), if_revision=0)
        except Unreachable as error:
            if error.may_be_applied or isinstance(error, Queued):
                self.planner.unconfirmed[claim.key] = claim.container
            raise
        if response.status == 412:
            return await self._resolve_conflict(claim)
        return self._on_response(claim, response, "registered")

    async def _put(self, claim: Claim, lease: str | None, if_revision: int) -> Response:
        body = {**claim.body, "status": claim.status}
        return await self._registrar.register(bulk.Item(claim.key, body, lease, if_revision))

    async def _read(self, key: Key) -> Response:
        return await self._client.send("GET", instance_path(key), {"consistency": "strong"})

    async def _resolve_conflict(self, claim: Claim) -> float:
        """Handle an instance id that is already registered.

        The registration may be this tracker's own, from before a restart or from a request whose response was lost.
        The container id decides, because the host name of a tracker in a container changes when it is recreated. A
        registration that another tracker has taken over from this one is not taken back.
        """
        response = await self._read(claim.key)
        if response.status == 404:
            return 0.0
        if not response.ok:
            return self._on_rejected(claim, response)
        instance, meta, engine = response.value, response.value["meta"], claim.meta[META_ENGINE]
        origin = meta.get(META_HOST, ""), meta.get(META_ENGINE, "")
        same_engine = origin == (self._host, engine)
        own = self._claim_for(instance)
        if own and (same_engine or self.planner.lost_lease(claim) is None):
            if not same_engine:
                self._note_predecessor(Predecessor(*origin, engine))
            return await self._update(own, _from_response(own.container, instance))
        if same_engine:  # held by a container of this engine that no longer claims it
            await self._remove_exited(instance, "no longer running")
            return 0.0
        holder = f"container {meta.get(META_NAME) or meta.get(META_ID)}" if META_ID in meta else "another client"
        self._report_refusal(claim, ID_TAKEN, _in_use(claim.key, f"{holder} on host {origin[0] or 'unknown'}"))
        return ID_TAKEN_RETRY_S

    def _note_predecessor(self, previous: Predecessor) -> None:
        if previous not in self.predecessors and len(self.predecessors) < PREDECESSORS_MAX:
            logger.info("adopting the registrations of host %s, engine %s", previous.host, previous.engine)
            self.predecessors.add(previous)
            self.needs_sweep.set()

    async def _update(self, claim: Claim, current: Registered) -> float:
        self.planner.mark_unknown(claim.key, "body")
        response = await self._put(claim, current.lease, current.revision)
        if response.status == 412:
            self._mark_lost(claim.key, current.lease)
            return 0.0
        wait_s = self._on_response(claim, response, "updated")
        if response.ok:
            self._renew_now(claim.key)  # an agent that has just started waits for that
        return wait_s

    async def _set_status(self, claim: Claim, current: Registered) -> float:
        self.planner.mark_unknown(claim.key, "status")
        target = instance_path(claim.key) + "/status"
        response = await self._client.send("PUT", target, {"lease": current.lease}, {"status": claim.status})
        if response.status in (404, 409):
            self._mark_lost(claim.key, current.lease)
            return 0.0
        return self._on_response(claim, response, claim.status, renewed=False)

    async def _withdraw(self, key: Key, cause: Cause) -> None:
        """Take back an unconfirmed registration from the agent, and from the registry if it has arrived there."""
        with contextlib.suppress(Queued):  # with if_revision=0, it cannot delete an instance that the registry has
            _require_valid_token(await self._client.send("DELETE", instance_path(key), {"if_revision": 0}))
            response = await self._read(key)
            meta = response.value["meta"] if response.ok else {}
            if meta.get(META_HOST) == self._host and meta.get(META_ID) == self.planner.unconfirmed.get(key, "")[:12]:
                await self._remove(key, _lease_of(response.value), cause)
        self.planner.unconfirmed.pop(key, None)
        asyncio.get_running_loop().call_later(LATE_WRITE_S, self.needs_sweep.set)

    async def _remove(self, key: Key, lease: str | None, cause: Cause) -> None:
        """Deregister the instance. Unlike an expiry, this is never delayed by the eviction brake (``min_healthy``)."""
        try:
            response = await self._delete(key, lease, cause)
        except Queued:  # the agent delivers it, so a successor need not wait
            self._telemetry.registry_unreachable("the agent has queued a deregistration")
        else:
            if not response.ok and response.status not in (404, 409):
                raise Unreachable(response.error_text())
            change = "left" if response.status == 409 else "removed"  # "left": another client now holds the id
            self._telemetry.registry_changed(change, key, cause.detail or cause.reason)
        self._mark_lost(key, lease)

    async def _delete(self, key: Key, lease: str | None, cause: Cause) -> Response:
        detail = cause.detail[: limits.EVENT_DETAIL_CHARS_MAX]
        for query in removals.queries(cause.reason, detail, cause.planned):
            response = await self._client.send("DELETE", instance_path(key), {"lease": lease, **query})
            if response.status != 400:
                break
        return response

    def _on_response(self, claim: Claim, response: Response, change: str, *, renewed: bool = True) -> float:
        if not response.ok:
            return self._on_rejected(claim, response)
        key, lease, revision = claim.key, response.value["lease"], response.value["revision"]
        registration = Registered(claim.container, _lease_of(response.value), revision, claim.body, claim.status)
        self.planner.mark_registered(key, registration)
        if claim.offer is not None:
            self.has_new_labels.set()
        # A status change does not renew the lease, so it must not postpone the heartbeat.
        if lease and (renewed or key not in self._renewals):
            self._renewals[key] = Renewal(float(lease["ttl"]), lease["id"])
            self._renewals[key].schedule(asyncio.get_running_loop().time())
            self._schedule_changed.set()
        self._telemetry.clear_refusal(claim.container, key)
        self._telemetry.registry_changed(change, key, f"container {claim.name}")
        return 0.0

    def _mark_lost(self, key: Key, lease: str | None) -> None:
        if self.planner.mark_lost(key, lease):
            self._renewals.pop(key, None)
            self._trigger(key)

    def _on_rejected(self, claim: Claim, response: Response) -> float:
        _require_valid_token(response)
        self._report_refusal(claim, REJECTED_BY_REGISTRY, f"rejected by the registry: {response.error_text()}")
        return REJECTED_RETRY_S

    def _report_refusal(self, claim: Claim, kind: str, message: str) -> None:
        self._telemetry.report_refusal(claim.container, claim.name, kind, message, key=claim.key)

    # Heartbeats

    def _renew_now(self, key: Key) -> None:
        if key in self._renewals:
            self._renewals[key].due_at = -math.inf
            self._schedule_changed.set()

    async def run_heartbeats(self) -> None:
        """Renew the leases of all registrations in batches, forever."""
        while True:
            now = asyncio.get_running_loop().time()
            next_at = min((renewal.due_at for renewal in self._renewals.values()), default=now + 3600.0)
            if next_at > now:
                self._schedule_changed.clear()
                await wait_for_event(self._schedule_changed, next_at - now)
                continue
            due = [item for item in self._renewals.items() if item[1].due_at <= now + item[1].interval_s * BATCH_WINDOW]
            try:
                lost: set[Key] | None = await self._renew(due := due[:HEARTBEAT_BATCH_MAX])
            except REGISTRY_ERRORS as error:
                self.report_failure(error)
                self.on_unrenewed()
                lost = None
            for key, renewal in due:
                renewal.schedule(now, ok=lost is not None)
                if lost and key in lost:
                    self._mark_lost(key, renewal.lease)

    def accurate_leases(self) -> Iterator[tuple[Registered, LeasedInstance]]:
        """Yield the registrations that may be renewed even while no change can reach the registry."""
        for key, renewal in self._renewals.items():
            if renewal.lease and self.planner.is_accurate(key):
                yield self.planner.registered[key], LeasedInstance(key, renewal.lease, renewal.ttl_s)

    async def renew_last(self) -> None:
        """Renew all leases before this tracker or its daemon stops, so that the next one has the whole TTL to start."""
        with contextlib.suppress(*REGISTRY_ERRORS, TimeoutError):
            async with asyncio.timeout(LAST_RENEWAL_TIMEOUT_S):
                await self._renew(list(self._renewals.items())[:HEARTBEAT_BATCH_MAX])

    async def _renew(self, due: list[tuple[Key, Renewal]]) -> set[Key]:
        """Send one batch of heartbeats, and return the instances that their leases no longer hold."""
        due = [(key, renewal) for key, renewal in due if self.planner.may_renew(key)]
        if not due:
            return set()
        timeout_s = min(renewal.timeout_s for _, renewal in due)
        items = [[*key, renewal.lease] for key, renewal in due]
        response = await self._client.send("POST", path("heartbeats"), None, {"instances": items}, timeout_s=timeout_s)
        if response.status == 403:  # registering each again tells those that the token no longer covers from the others
            return {key for key, _ in due}
        if not response.ok:
            raise Unreachable(f"{response.server}: {response.error_text()}")
        lost = {tuple(names) for kind in ("missing", "conflict") for names in response.value[kind]}
        self._telemetry.leases_renewed(len(due) - len(lost), len(lost))
        return lost

    # Cleanup after a previous tracker

    async def sweep(self, engines: Collection[str], live_ids: Collection[str]) -> None:
        """Deregister the instances of exited containers, and adopt the others. Raises :class:`Unreachable`.

        Args:
            engines: the socket paths of the engines that are synced. Other engines' instances are not touched.
            live_ids: the short ids of their running containers.
        """
        shown = await self._list(self._host, engines, follows_view=True)
        instances = await self._list(self._host, engines)
        committed = {(_key_of(instance), _lease_of(instance)) for instance in instances}
        for instance in shown:
            key, short_id = _key_of(instance), instance["meta"].get(META_ID, "")
            if (key, _lease_of(instance)) not in committed and key not in self.planner.registered:
                self.planner.unconfirmed.setdefault(key, short_id)  # only the agent has it
                if short_id not in live_ids:
                    self._trigger(key)

        exited = []
        self._inherited.clear()
        for instance in instances:
            meta = instance["meta"]
            if meta.get(META_ID) in live_ids or self._claim_for(instance) is not None:
                has_moved = meta.get(reach.ENVIRONMENT, "") != self._environment
                self._inherit(instance, is_unwanted=has_moved or meta[META_ID] in self._refused)
            elif _key_of(instance) not in self.planner.registered:
                exited.append(instance)

        # Attempt all, because even a failed attempt takes a container out of the DNS of a host that is cut off.
        outcomes = await asyncio.gather(*map(self._remove_exited, exited), return_exceptions=True)
        for error in filter(None, outcomes):
            raise error

    async def _list(self, host: str, engines: Collection[str], *, follows_view: bool = False) -> list[dict[str, Any]]:
        instances = await self._client.list_instances(f"{META_HOST}={host}", follows_view=follows_view)
        origins = {(host, engine) for engine in engines}
        return [each for each in instances if (each["meta"].get(META_HOST), each["meta"].get(META_ENGINE)) in origins]

    def _claim_for(self, instance: dict[str, Any]) -> Claim | None:
        """Return the claim that the container of a registered instance has on it."""
        claims = self.planner.claims(_key_of(instance))
        return next((claim for claim in claims if claim.meta[META_ID] == instance["meta"].get(META_ID)), None)

    def _inherit(self, instance: dict[str, Any], *, is_unwanted: bool) -> None:
        """Take over a previous tracker's registration, so that it is renewed or removed even without a quorum.

        Args:
            is_unwanted: the container's claims are final. Otherwise a missing one may only be waiting for its checks.
        """
        key = _key_of(instance)
        claim = self._claim_for(instance)
        if key in self.planner.registered:
            return
        if claim is None and not is_unwanted:
            self._inherited.setdefault(instance["meta"][META_ID], []).append(instance)
            return
        self.planner.mark_registered(key, _from_response("" if claim is None else claim.container, instance))
        if lease := instance["lease"]:
            self._renewals[key] = Renewal(float(lease["ttl"]), lease["id"])
            self._renew_now(key)
        self._trigger(key)

    async def sweep_predecessor(self, previous: Predecessor, is_running: Callable[[str], Awaitable[bool]]) -> None:
        """Deregister a previous tracker's instances whose containers have exited. Raises :class:`Unreachable`.

        Args:
            is_running: asks the engine about a container. The previous tracker may still run, and may register
                containers that this one skips.
        """
        if previous.host != self._host and not _CONTAINER_HOST.fullmatch(previous.host):
            return  # trackers on other hosts could share its name
        for instance in await self._list(previous.host, [previous.engine]):
            short_id = instance["meta"].get(META_ID, "")
            if _SHORT_ID.fullmatch(short_id) and not await is_running(short_id):
                await self._remove_exited(instance)

    async def _remove_exited(self, instance: dict[str, Any], why: str = "exited while no tracker was running") -> None:
        cause = Cause(DIED, f"{why}; container {instance['meta'].get(META_NAME)}")
        await self._remove(_key_of(instance), _lease_of(instance), cause)


def _require_valid_token(response: Response) -> None:
    if response.status == 401:  # a restarted daemon has a new token, which the next attempt has
        raise Unreachable(f"{response.server}: {response.error_text()}")


def _in_use(key: Key, holder: str) -> str:
    return f"instance id {key[2]} of service {key[1]} is in use by {holder}"


def _key_of(instance: dict[str, Any]) -> Key:
    return instance["namespace"], instance["service"], instance["id"]


def _lease_of(instance: dict[str, Any]) -> str | None:
    lease = instance["lease"]
    return lease["id"] if lease else None


def _from_response(container: str, instance: dict[str, Any]) -> Registered:
    """Convert an instance returned by the API to a :class:`Registered`."""
    return Registered(container, _lease_of(instance), instance["revision"], instance, instance["status"])
