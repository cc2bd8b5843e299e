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
from discovery.client.async_http import API, Answer, Registrar, Unreachable, instance_path
from discovery.containers.agent.plan import DIED, NO_CAUSE, Book, Cause, Held, Register, Remove, SetStatus, Update
from discovery.containers.agent.tasks import Tasks, woken
from discovery.containers.agent.telemetry import REGISTRY, TAKEN, Teller
from discovery.containers.model import desired as marks
from discovery.containers.model.desired import Claim, Key

logger: Final = logging.getLogger(__name__)

HEARTBEATS_PER_TTL: Final = 3
BATCH: Final = 5_000
TOGETHER_SHARE: Final = 0.2  # of the time between heartbeats: what is due so soon goes along
HEARTBEAT_S_MAX: Final = 2.5  # for one server's answer; a node itself gives up after 2
RETRY_S_MIN: Final = 0.1
RETRY_S_MAX: Final = 2.0
TAKEN_RETRY_S: Final = 1.0  # an id that another has
REFUSED_RETRY_S: Final = 30.0  # what the registry does not accept
REQUESTS_AT_ONCE: Final = 64
FAILURES: Final = (Unreachable, KeyError, TypeError)
"""No server answers, or what answers, such as a proxy, is no server of the registry."""


def told(problem: Exception) -> str:
    """A failure in words."""
    return str(problem) if isinstance(problem, Unreachable) else f"an answer that is none of a registry: {problem!r}"


def pause_s(failures: int) -> float:
    """Seconds before the next try after ``failures`` in a row: 0.1, 0.2, 0.4 … 2, each times 0.5 to 1."""
    whole = min(RETRY_S_MIN * 2.0 ** min(failures - 1, 10), RETRY_S_MAX)
    return whole * random.uniform(0.5, 1.0)  # noqa: S311 -- no secret


class Desk:
    """The agent's side of the registry.

    Args:
        host: that names this agent's registrations.
        teller: is told what happens.
        tasks: has the tasks of single ids.
    """

    def __init__(self, registrar: Registrar, host: str, teller: Teller, tasks: Tasks) -> None:
        self.book = Book()
        self._registrar = registrar
        self._host = host
        self._teller = teller
        self._start = tasks.start
        self._woken: dict[Key, asyncio.Event] = {}  # of the ids that have a task
        self._renew_at: dict[Key, float] = {}
        self._new = asyncio.Event()  # a holding whose heartbeats have to be planned
        self._room = asyncio.Semaphore(REQUESTS_AT_ONCE)

    def claim(self, container: str, claims: Sequence[Claim], cause: Cause = NO_CAUSE) -> None:
        """What a container claims from now on; returns at once, the registry follows."""
        for key in self.book.claim(container, claims, cause):
            for loser in self.book.losers(key):
                owner = self.book.owner(key)
                assert owner is not None
                self._refused(loser, TAKEN, f"id {key[2]} of {key[1]} belongs to container {owner.name}, which lives")
            self._kick(key)

    def _kick(self, key: Key) -> None:
        if key in self._woken:
            self._woken[key].set()
        elif self.book.next(key) is not None:
            self._woken[key] = asyncio.Event()
            self._start(self._settle(key))

    async def _settle(self, key: Key) -> None:
        """Carry out what is to be done for an id until nothing is."""
        failures = 0
        try:
            while (action := self.book.next(key)) is not None:
                self._woken[key].clear()
                try:
                    async with self._room:
                        wait_s = await _DO[type(action)](self, key, action)
                    failures = 0
                except FAILURES as problem:
                    failures += 1
                    self._teller.unreachable(told(problem))
                    wait_s = pause_s(failures)
                if wait_s:
                    await woken(self._woken[key], wait_s)
        finally:
            del self._woken[key]
            self._teller.holdings(len(self.book.held))

    # Actions: each returns the seconds to wait before the next one

    async def _register(self, key: Key, action: Register) -> float:
        claim = action.claim
        query = {"if_revision": 0, "lease": self.book.lost_lease(claim)}  # naming it keeps an operator's drain
        answer = await self._registrar.send("PUT", instance_path(key), query, {**claim.body, "status": claim.status})
        if answer.ok:
            return self._holds(key, claim, answer, "registered")
        return await self._contended(key, claim) if answer.status == 412 else self._not_accepted(claim, answer)

    async def _contended(self, key: Key, claim: Claim) -> float:
        """Somebody has the id. It may be what we registered ourselves, in an earlier life or without hearing of it."""
        answer = await self._registrar.send("GET", instance_path(key), {"consistency": "strong"})
        if answer.status == 404:
            return 0.0
        if not answer.ok:
            return self._not_accepted(claim, answer)
        whose = answer.value["meta"]
        ours = all(whose.get(name) == _meta(claim)[name] for name in (marks.HOST, marks.ENGINE))
        mine = [one for one in (claim, *self.book.losers(key)) if whose.get(marks.ID) == _meta(one)[marks.ID]]
        if ours and mine:
            return await self._update(key, Update(mine[0], _found(mine[0].container, answer.value)))
        if ours:  # of a container of this engine that claims it no longer
            cause = Cause(DIED, f"found dead; container {whose.get(marks.NAME)}")
            return await self._remove(key, Remove(_found("", answer.value), cause))
        other = f"container {whose.get(marks.NAME) or whose.get(marks.ID)}" if marks.ID in whose else "another holder"
        text = f"id {key[2]} of {key[1]} belongs to {other} on host {whose.get(marks.HOST, 'unknown')}"
        self._refused(claim, TAKEN, text)
        return TAKEN_RETRY_S

    async def _update(self, key: Key, action: Update) -> float:
        claim, held = action.claim, action.held
        query = {"lease": held.lease, "if_revision": held.revision}
        answer = await self._registrar.send("PUT", instance_path(key), query, {**claim.body, "status": claim.status})
        if answer.ok:
            return self._holds(key, claim, answer, "updated")
        if answer.status == 412:
            self._lost(key, held.lease)
            return 0.0
        return self._not_accepted(claim, answer)

    async def _set_status(self, key: Key, action: SetStatus) -> float:
        claim, held = action.claim, action.held
        answer = await self._registrar.send(
            "PUT", instance_path(key) + "/status", {"lease": held.lease}, {"status": claim.status}
        )
        if answer.ok:
            return self._holds(key, claim, answer, claim.status, renewed=False)
        if answer.status in (404, 409):
            self._lost(key, held.lease)
            return 0.0
        return self._not_accepted(claim, answer)

    async def _remove(self, key: Key, action: Remove) -> float:
        """Deregister, which passes every brake. A server too old to be told the reason is not told it."""
        held, cause = action.held, action.cause
        detail = cause.detail[: limits.EVENT_DETAIL_CHARS_MAX]
        why = {"reason": cause.reason, "detail": detail or None}
        answer = await self._registrar.send("DELETE", instance_path(key), {"lease": held.lease, **why})
        if answer.status == 400:
            answer = await self._registrar.send("DELETE", instance_path(key), {"lease": held.lease})
        if not answer.ok and answer.status not in (404, 409):
            raise Unreachable(answer.problem())
        self._lost(key, held.lease)
        what = "left" if answer.status == 409 else "removed"  # to who has taken it
        self._teller.done(what, key, cause.detail or cause.reason)
        return 0.0

    def _holds(self, key: Key, claim: Claim, answer: Answer, what: str, *, renewed: bool = True) -> float:
        lease = answer.value["lease"]
        ttl_s = float(lease["ttl"]) if lease else 0.0
        held = Held(claim.container, lease and lease["id"], ttl_s, answer.value["revision"], claim.body, claim.status)
        self.book.hold(key, held)
        if lease and (renewed or key not in self._renew_at):  # a status that changes often postpones no heartbeat
            self._renew_at[key] = asyncio.get_running_loop().time() + ttl_s / HEARTBEATS_PER_TTL
            self._new.set()
        self._teller.accepted(claim.container, TAKEN, REGISTRY, key=key)
        self._teller.done(what, key, f"container {claim.name}")
        return 0.0

    def _lost(self, key: Key, lease: str | None) -> bool:
        if not self.book.lost(key, lease):
            return False
        self._renew_at.pop(key, None)
        return True

    def _not_accepted(self, claim: Claim, answer: Answer) -> float:
        self._refused(claim, REGISTRY, f"the registry refuses it: {answer.problem()}")
        return REFUSED_RETRY_S

    def _refused(self, claim: Claim, kind: str, text: str) -> None:
        self._teller.refused(claim.container, claim.name, kind, text, key=claim.key)

    # Heartbeats

    async def beat(self) -> None:
        """Renew what is held, in batches, for ever."""
        failures = 0
        while True:
            now = asyncio.get_running_loop().time()
            next_at = min(self._renew_at.values(), default=now + 3600.0)
            if next_at > now:
                self._new.clear()
                await woken(self._new, next_at - now)
                continue
            try:
                await self._renew(self._due(now))
                failures = 0
            except FAILURES as problem:
                failures += 1
                self._teller.unreachable(told(problem))
                await asyncio.sleep(pause_s(failures))

    def _due(self, now: float) -> list[tuple[Key, Held]]:
        held = self.book.held
        found = [
            (key, held[key])
            for key, at in self._renew_at.items()
            if at <= now + held[key].ttl_s / HEARTBEATS_PER_TTL * TOGETHER_SHARE
        ]
        return found[:BATCH]

    async def _renew(self, due: list[tuple[Key, Held]]) -> None:
        begun = asyncio.get_running_loop().time()
        timeout_s = max(0.5, min(HEARTBEAT_S_MAX, *(held.ttl_s / 4 for _, held in due)))
        items = [[*key, held.lease] for key, held in due]
        answer = await self._registrar.send(
            "POST", f"{API}/heartbeats", None, {"instances": items}, timeout_s=timeout_s
        )
        if not answer.ok:
            raise Unreachable(f"{answer.server}: {answer.problem()}")
        gone = {tuple(names) for kind in ("missing", "conflict") for names in answer.value[kind]}
        self._teller.renewed(len(due) - len(gone), len(gone))
        for key, held in due:
            if key in gone and self._lost(key, held.lease):
                self._kick(key)
            elif key in self._renew_at and key not in gone:
                self._renew_at[key] = begun + held.ttl_s / HEARTBEATS_PER_TTL

    # What an earlier life of this agent left behind

    async def sweep(self, engines: Sequence[str], living: Sequence[str]) -> int:
        """Deregister what is registered for containers of these engines that no longer live.

        Args:
            engines: that have been listed whole.
            living: short ids of their living containers.

        Returns:
            How many were removed.

        Raises:
            Unreachable: no server could be asked.
        """
        alive, removed = frozenset(living), 0
        for found in await self._registrar.listed(f"{marks.HOST}={self._host}"):
            meta = found["meta"]
            key = (found["namespace"], found["service"], found["id"])
            known = key in self.book.held or key in self._woken or meta.get(marks.ID) in alive
            if known or meta.get(marks.HOST) != self._host or meta.get(marks.ENGINE) not in engines:
                continue
            cause = Cause(DIED, f"died while no agent was there; container {meta.get(marks.NAME)}")
            await self._remove(key, Remove(_found("", found), cause))
            removed += 1
        return removed


def _meta(claim: Claim) -> dict[str, str]:
    meta = claim.body["meta"]
    assert isinstance(meta, dict)
    return meta


def _found(container: str, answer: dict[str, Any]) -> Held:
    """What the registry has, as a holding."""
    lease = answer["lease"]
    return Held(
        container, lease and lease["id"], lease["ttl"] if lease else 0.0, answer["revision"], {}, answer["status"]
    )


_DO: Final[dict[type, Any]] = {
    Register: Desk._register,
    Update: Desk._update,
    SetStatus: Desk._set_status,
    Remove: Desk._remove,
}
