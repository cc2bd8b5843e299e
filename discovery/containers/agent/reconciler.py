"""Keeps the registry in step with the book: one task for each id that has something to be done, and the heartbeats.

A task asks the book for the next action, carries it out, enters the outcome and asks again. Failures of servers are
retried with growing, jittered pauses; what the registry refuses is told once and tried again rarely. An id that another
living container has, on this or another host, is not fought over: it is taken once it is free.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Sequence
from typing import Any, Final

from discovery import limits
from discovery.client.async_http import API, AsyncClient, Response, Unreachable, instance_path
from discovery.containers.agent.plan import (
    DIED,
    NO_CAUSE,
    Cause,
    Planner,
    Register,
    Registered,
    Remove,
    SetStatus,
    Update,
)
from discovery.containers.agent.tasks import BackgroundTasks, wait_for_event
from discovery.containers.agent.telemetry import ID_TAKEN, REJECTED_BY_REGISTRY, Telemetry
from discovery.containers.model import desired as marks
from discovery.containers.model.desired import Claim, Key

logger: Final = logging.getLogger(__name__)

HEARTBEATS_PER_TTL: Final = 3
HEARTBEAT_BATCH_MAX: Final = 5_000
BATCH_WINDOW_FRACTION: Final = 0.2  # of the time between heartbeats: what is due so soon goes along
HEARTBEAT_TIMEOUT_S_MAX: Final = 2.5  # for one server's answer; a node itself gives up after 2
RETRY_S_MIN: Final = 0.1
RETRY_S_MAX: Final = 2.0
ID_TAKEN_RETRY_S: Final = 1.0  # an id that another has
REJECTED_RETRY_S: Final = 30.0  # what the registry does not accept
CONCURRENT_REQUESTS_MAX: Final = 64
REGISTRY_ERRORS: Final = (Unreachable, KeyError, TypeError)
"""No server answers, or what answers, such as a proxy, is no server of the registry."""


def describe_error(problem: Exception) -> str:
    """A failure in words."""
    return str(problem) if isinstance(problem, Unreachable) else f"an answer that is none of a registry: {problem!r}"


def backoff_s(failures: int) -> float:
    """Seconds before the next try after ``failures`` in a row: 0.1, 0.2, 0.4 … 2, each times 0.5 to 1."""
    whole = min(RETRY_S_MIN * 2.0 ** min(failures - 1, 10), RETRY_S_MAX)
    return whole * random.uniform(0.5, 1.0)  # noqa: S311 -- no secret


class Reconciler:
    """The agent's side of the registry.

    Args:
        host: that names this agent's registrations.
        teller: is told what happens.
        tasks: has the tasks of single ids.
    """

    def __init__(self, client: AsyncClient, host: str, telemetry: Telemetry, tasks: BackgroundTasks) -> None:
        self.planner = Planner()
        self._client = client
        self._host = host
        self._telemetry = telemetry
        self._start_task = tasks.start
        self._wakeups: dict[Key, asyncio.Event] = {}  # of the ids that have a task
        self._renew_at: dict[Key, float] = {}
        self._schedule_changed = asyncio.Event()  # a holding whose heartbeats have to be planned
        self._request_slots = asyncio.Semaphore(CONCURRENT_REQUESTS_MAX)

    def set_claims(self, container: str, claims: Sequence[Claim], cause: Cause = NO_CAUSE) -> None:
        """What a container claims from now on; returns at once, the registry follows."""
        for key in self.planner.set_claims(container, claims, cause):
            for loser in self.planner.rejected_claims(key):
                owner = self.planner.owner(key)
                assert owner is not None
                self._report_refusal(
                    loser, ID_TAKEN, f"id {key[2]} of {key[1]} belongs to container {owner.name}, which lives"
                )
            self._trigger(key)

    def _trigger(self, key: Key) -> None:
        if key in self._wakeups:
            self._wakeups[key].set()
        elif self.planner.next_action(key) is not None:
            self._wakeups[key] = asyncio.Event()
            self._start_task(self._reconcile(key))

    async def _reconcile(self, key: Key) -> None:
        """Carry out what is to be done for an id until nothing is."""
        failures = 0
        try:
            while (action := self.planner.next_action(key)) is not None:
                self._wakeups[key].clear()
                try:
                    async with self._request_slots:
                        wait_s = await _HANDLERS[type(action)](self, key, action)
                    failures = 0
                except REGISTRY_ERRORS as problem:
                    failures += 1
                    self._telemetry.registry_unreachable(describe_error(problem))
                    wait_s = backoff_s(failures)
                if wait_s:
                    await wait_for_event(self._wakeups[key], wait_s)
        finally:
            del self._wakeups[key]
            self._telemetry.set_registered(len(self.planner.registered))

    # Actions: each returns the seconds to wait before the next one

    async def _register(self, key: Key, action: Register) -> float:
        claim = action.claim
        query = {"if_revision": 0, "lease": self.planner.lost_lease(claim)}  # naming it keeps an operator's drain
        answer = await self._client.send("PUT", instance_path(key), query, {**claim.body, "status": claim.status})
        if answer.ok:
            return self._record_success(key, claim, answer, "registered")
        return await self._resolve_conflict(key, claim) if answer.status == 412 else self._on_rejected(claim, answer)

    async def _resolve_conflict(self, key: Key, claim: Claim) -> float:
        """Somebody has the id. It may be what we registered ourselves, in an earlier life or without hearing of it."""
        answer = await self._client.send("GET", instance_path(key), {"consistency": "strong"})
        if answer.status == 404:
            return 0.0
        if not answer.ok:
            return self._on_rejected(claim, answer)
        whose = answer.value["meta"]
        ours = all(whose.get(name) == _meta(claim)[name] for name in (marks.META_HOST, marks.META_ENGINE))
        mine = [
            one
            for one in (claim, *self.planner.rejected_claims(key))
            if whose.get(marks.META_ID) == _meta(one)[marks.META_ID]
        ]
        if ours and mine:
            return await self._update(key, Update(mine[0], _from_response(mine[0].container, answer.value)))
        if ours:  # of a container of this engine that claims it no longer
            cause = Cause(DIED, f"found dead; container {whose.get(marks.META_NAME)}")
            return await self._remove(key, Remove(_from_response("", answer.value), cause))
        other = (
            f"container {whose.get(marks.META_NAME) or whose.get(marks.META_ID)}"
            if marks.META_ID in whose
            else "another holder"
        )
        text = f"id {key[2]} of {key[1]} belongs to {other} on host {whose.get(marks.META_HOST, 'unknown')}"
        self._report_refusal(claim, ID_TAKEN, text)
        return ID_TAKEN_RETRY_S

    async def _update(self, key: Key, action: Update) -> float:
        claim, held = action.claim, action.current
        query = {"lease": held.lease, "if_revision": held.revision}
        answer = await self._client.send("PUT", instance_path(key), query, {**claim.body, "status": claim.status})
        if answer.ok:
            return self._record_success(key, claim, answer, "updated")
        if answer.status == 412:
            self._mark_lost(key, held.lease)
            return 0.0
        return self._on_rejected(claim, answer)

    async def _set_status(self, key: Key, action: SetStatus) -> float:
        claim, held = action.claim, action.current
        answer = await self._client.send(
            "PUT", instance_path(key) + "/status", {"lease": held.lease}, {"status": claim.status}
        )
        if answer.ok:
            return self._record_success(key, claim, answer, claim.status, renewed=False)
        if answer.status in (404, 409):
            self._mark_lost(key, held.lease)
            return 0.0
        return self._on_rejected(claim, answer)

    async def _remove(self, key: Key, action: Remove) -> float:
        """Deregister, which passes every brake. A server too old to be told the reason is not told it."""
        held, cause = action.current, action.cause
        detail = cause.detail[: limits.EVENT_DETAIL_CHARS_MAX]
        why = {"reason": cause.reason, "detail": detail or None}
        answer = await self._client.send("DELETE", instance_path(key), {"lease": held.lease, **why})
        if answer.status == 400:
            answer = await self._client.send("DELETE", instance_path(key), {"lease": held.lease})
        if not answer.ok and answer.status not in (404, 409):
            raise Unreachable(answer.error_text())
        self._mark_lost(key, held.lease)
        what = "left" if answer.status == 409 else "removed"  # to who has taken it
        self._telemetry.registry_changed(what, key, cause.detail or cause.reason)
        return 0.0

    def _record_success(self, key: Key, claim: Claim, answer: Response, what: str, *, renewed: bool = True) -> float:
        lease = answer.value["lease"]
        ttl_s = float(lease["ttl"]) if lease else 0.0
        held = Registered(
            claim.container, lease and lease["id"], ttl_s, answer.value["revision"], claim.body, claim.status
        )
        self.planner.mark_registered(key, held)
        if lease and (renewed or key not in self._renew_at):  # a status that changes often postpones no heartbeat
            self._renew_at[key] = asyncio.get_running_loop().time() + ttl_s / HEARTBEATS_PER_TTL
            self._schedule_changed.set()
        self._telemetry.clear_refusals(claim.container, ID_TAKEN, REJECTED_BY_REGISTRY, key=key)
        self._telemetry.registry_changed(what, key, f"container {claim.name}")
        return 0.0

    def _mark_lost(self, key: Key, lease: str | None) -> bool:
        if not self.planner.mark_lost(key, lease):
            return False
        self._renew_at.pop(key, None)
        return True

    def _on_rejected(self, claim: Claim, answer: Response) -> float:
        self._report_refusal(claim, REJECTED_BY_REGISTRY, f"the registry refuses it: {answer.error_text()}")
        return REJECTED_RETRY_S

    def _report_refusal(self, claim: Claim, kind: str, text: str) -> None:
        self._telemetry.report_refusal(claim.container, claim.name, kind, text, key=claim.key)

    # Heartbeats

    async def run_heartbeats(self) -> None:
        """Renew what is held, in batches, for ever."""
        failures = 0
        while True:
            now = asyncio.get_running_loop().time()
            next_at = min(self._renew_at.values(), default=now + 3600.0)
            if next_at > now:
                self._schedule_changed.clear()
                await wait_for_event(self._schedule_changed, next_at - now)
                continue
            try:
                await self._renew(self._due(now))
                failures = 0
            except REGISTRY_ERRORS as problem:
                failures += 1
                self._telemetry.registry_unreachable(describe_error(problem))
                await asyncio.sleep(backoff_s(failures))

    def _due(self, now: float) -> list[tuple[Key, Registered]]:
        held = self.planner.registered
        found = [
            (key, held[key])
            for key, at in self._renew_at.items()
            if at <= now + held[key].ttl_s / HEARTBEATS_PER_TTL * BATCH_WINDOW_FRACTION
        ]
        return found[:HEARTBEAT_BATCH_MAX]

    async def _renew(self, due: list[tuple[Key, Registered]]) -> None:
        begun = asyncio.get_running_loop().time()
        timeout_s = max(0.5, min(HEARTBEAT_TIMEOUT_S_MAX, *(held.ttl_s / 4 for _, held in due)))
        items = [[*key, held.lease] for key, held in due]
        answer = await self._client.send("POST", f"{API}/heartbeats", None, {"instances": items}, timeout_s=timeout_s)
        if not answer.ok:
            raise Unreachable(f"{answer.server}: {answer.error_text()}")
        gone = {tuple(names) for kind in ("missing", "conflict") for names in answer.value[kind]}
        self._telemetry.leases_renewed(len(due) - len(gone), len(gone))
        for key, held in due:
            if key in gone and self._mark_lost(key, held.lease):
                self._trigger(key)
            elif key in self._renew_at and key not in gone:
                self._renew_at[key] = begun + held.ttl_s / HEARTBEATS_PER_TTL

    # What an earlier life of this agent left behind

    async def sweep(self, engines: Sequence[str], live_ids: Sequence[str]) -> int:
        """Deregister what is registered for containers of these engines that no longer live.

        Args:
            engines: that have been listed whole.
            living: short ids of their living containers.

        Returns:
            How many were removed.

        Raises:
            Unreachable: no server could be asked.
        """
        alive, removed = frozenset(live_ids), 0
        for found in await self._client.list_instances(f"{marks.META_HOST}={self._host}"):
            meta = found["meta"]
            key = (found["namespace"], found["service"], found["id"])
            known = key in self.planner.registered or key in self._wakeups or meta.get(marks.META_ID) in alive
            if known or meta.get(marks.META_HOST) != self._host or meta.get(marks.META_ENGINE) not in engines:
                continue
            cause = Cause(DIED, f"died while no agent was there; container {meta.get(marks.META_NAME)}")
            await self._remove(key, Remove(_from_response("", found), cause))
            removed += 1
        return removed


def _meta(claim: Claim) -> dict[str, str]:
    meta = claim.body["meta"]
    assert isinstance(meta, dict)
    return meta


def _from_response(container: str, answer: dict[str, Any]) -> Registered:
    """What the registry has, as a holding."""
    lease = answer["lease"]
    return Registered(
        container, lease and lease["id"], lease["ttl"] if lease else 0.0, answer["revision"], {}, answer["status"]
    )


_HANDLERS: Final[dict[type, Any]] = {
    Register: Reconciler._register,
    Update: Reconciler._update,
    SetStatus: Reconciler._set_status,
    Remove: Reconciler._remove,
}
