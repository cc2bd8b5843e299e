"""Concurrent clients that contend for a few keys and instances and record a history.

There are three kinds of client (:data:`ROLES`):

- Some have a long timeout and send each request once, without an idempotency key. Only the daemon can then prevent it
  from being applied twice.
- Some have a short timeout and retry an unknown outcome on another node with the same ``Idempotency-Key``. All the
  attempts count as one operation.
- Some only read, and stay on their node even when it is partitioned.

Writers occasionally disconnect before the response can arrive.
"""

import asyncio
import random
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from harness.checkers.history import History
from harness.checkers.models import (
    ConditionFailed,
    Delete,
    DeleteResult,
    Get,
    GetResult,
    Input,
    Output,
    Put,
    PutResult,
    Txn,
    TxnResult,
)
from harness.checkers.operations import INSTANCE_PREFIX, Request, request_of
from harness.checkers.single_request import NotSent, SingleRequestClient

PAUSE_S: Final = 0.01
DISCONNECT_S: Final = 0.01
REFUSED_STATUS: Final = 503
UNKNOWN_STATUS: Final = 504
CONDITION_STATUS: Final = 412


@dataclass(frozen=True)
class Role:
    """A kind of client: its timeout, its attempts per operation, and how often it disconnects early."""

    timeout_s: float
    requests: int = 1
    disconnect_probability: float = 0.0
    reads_only: bool = False


SINGLE_ATTEMPT: Final = Role(timeout_s=6.0, disconnect_probability=0.02)
RETRYING: Final = Role(timeout_s=0.7, requests=8, disconnect_probability=0.1)
READER: Final = Role(timeout_s=0.7, reads_only=True)
ROLES: Final = (SINGLE_ATTEMPT, RETRYING, READER, SINGLE_ATTEMPT, RETRYING)


@dataclass
class Workload:
    """Clients on all nodes that contend for ``keys`` keys, ``instances`` instances and two keys used in transactions.

    Args:
        urls: all nodes. A writer moves to the next node when its own does not respond.
        name: a prefix that makes the keys of this history unique.
        seed: seeds the choice of operations. The responses, and so the history, are not reproducible.
    """

    urls: Sequence[str]
    name: str
    seed: int
    clients: int = 15
    keys: int = 3
    instances: int = 2
    pause_s: float = PAUSE_S
    history: History = field(default_factory=History)
    revisions: dict[str, int] = field(default_factory=dict)
    _written: int = 0

    async def run(self) -> None:
        """Run the clients until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            for client in range(self.clients):
                tasks.create_task(self._client(client))

    async def _client(self, client: int) -> None:
        """Run operations in sequence. A writer moves to the next node after one without a response."""
        rng = random.Random(f"{self.seed} {client}")  # noqa: S311 -- no secret
        nodes = len(self.urls)
        role, node = ROLES[client // nodes % len(ROLES)], client % nodes
        while True:
            call = self._choose(rng, role)
            number = self.history.invoke(client, call)
            disconnect_s = rng.random() * DISCONNECT_S if rng.random() < role.disconnect_probability else None
            if not await self._execute(number, call, node, role, disconnect_s) and not role.reads_only:
                node = (node + 1) % nodes
            await asyncio.sleep(rng.random() * 2 * self.pause_s)

    def _choose(self, rng: random.Random, role: Role) -> Input:
        """Choose the next operation. Conditions use the last revision seen by any client, so that they conflict."""
        names = [f"{self.name}/key{number}" for number in range(self.keys)]
        names += [f"{INSTANCE_PREFIX}{self.name}-{number}" for number in range(self.instances)]
        names += (pair := [f"{self.name}/pair{number}" for number in range(2)])
        key = rng.choice(names)
        if role.reads_only:
            return Get(key)
        self._written += 1
        value = f"v{self._written}"
        last_revision = self.revisions.get(key, 0)
        if key in pair and rng.random() < 0.5:
            compare = tuple((name, self.revisions.get(name, 0)) for name in pair)
            return Txn(compare, tuple(Put(name, value) for name in pair), tuple(Get(name) for name in pair))
        kinds: list[Input] = [Get(key), Put(key, value), Put(key, value, last_revision), Delete(key)]
        return rng.choices(kinds, (5, 3, 4, 1))[0]

    async def _execute(
        self,
        number: int,
        call: Input,
        node: int,
        role: Role,
        disconnect_s: float | None,
    ) -> bool:
        """Send an operation until its outcome is known or its attempts run out. Return whether a result arrived."""
        request = request_of(call)
        not_applied = True  # no attempt so far can have taken effect
        for attempt in range(role.requests):
            url = self.urls[(node + attempt) % len(self.urls)]
            key = f"{self.name}-{number}" if role.requests > 1 else ""
            timeout_s = role.timeout_s if attempt or disconnect_s is None else disconnect_s
            try:
                output = await _send(url, request, key, timeout_s)
            except NotSent:
                output = REFUSED_STATUS
            except OSError, TimeoutError:
                output = UNKNOWN_STATUS
            if not isinstance(output, int):
                self._record_revisions(call, output)
                self.history.ok(number, output, url)
                return True
            not_applied = not_applied and output == REFUSED_STATUS
            if not_applied or isinstance(call, Get):
                self.history.failed(number)
                return False
            await asyncio.sleep(self.pause_s)
        self.history.unknown(number)
        return False

    def _record_revisions(self, call: Input, output: Output) -> None:
        if isinstance(call, Txn) and isinstance(output, TxnResult):
            branch = call.then if output.succeeded else call.orelse
            for op, result in zip(branch, output.results, strict=True):
                self._record_revisions(op, result)
        elif isinstance(call, Get | Put) and isinstance(output, GetResult | PutResult) and output.revision is not None:
            self.revisions[call.key] = output.revision
        elif isinstance(call, Delete) and isinstance(output, DeleteResult):
            self.revisions[call.key] = 0


class UnexpectedResponse(Exception):
    """A response that a correct server never sends."""


async def _send(url: str, request: Request, idempotency_key: str, timeout_s: float) -> Output | int:
    """Return the operation's result, or the status if it is 503 or 504."""
    headers = {"Idempotency-Key": idempotency_key} if idempotency_key else {}
    response = await SingleRequestClient(url).send(
        request.method, f"/api/v1/{request.path}", request.body, headers, timeout_s
    )
    if response.status in (REFUSED_STATUS, UNKNOWN_STATUS):
        return response.status
    if response.status == CONDITION_STATUS:
        return ConditionFailed()
    # a 404 without the header means an unknown route
    known_route = "x-registry-index" in response.headers or response.status != 404
    if response.status not in request.expected_statuses or not known_route:
        raise UnexpectedResponse(f"{request.method} {url} {request.path}: {response.status} {response.body!r}")
    return request.parse(response)
