"""The logic that keeps many instances registered under one lease. Its only I/O is through a :class:`WorkerFile`.

One batch of heartbeats renews them, and revoking the lease deregisters them. An instance that a heartbeat finds missing
is registered again, as is one whose address the host has lost. One that another lease holds is left alone until that
holder is gone.

Worker processes with the same items share the lease. They take turns to replace it, and the last one revokes it.
"""

import contextlib
import json
import logging
import math
from collections.abc import Callable, Container, Sequence
from typing import Final

from discovery.base.retry.server_list import ServerList
from discovery.client import bulk, errors
from discovery.client.instance import Instance
from discovery.client.operations import Operations
from discovery.client.problem import format_problem
from discovery.client.protocol import Operation, Request, Response, Sleep, Unreachable, failing_over_until, path
from discovery.client.registration_state import LEAVE_TIMEOUT_S
from discovery.client.renewal import ChosenAddresses, Renewal
from discovery.client.worker_file import Record, WorkerFile
from discovery.client.worker_state import TURN_RETRY_S, leave_as_last

logger: Final = logging.getLogger("discovery.client")

_REFUSALS: Final = tuple(filter(bulk.is_refusal, range(400, 500)))


class GroupState(Renewal):
    """The registrations of one call of ``register_many``.

    Attributes:
        results: for each item, the instance as it was first stored, or the reason why it was refused.
        error: the reason why the last step failed, or an empty string.
    """

    def __init__(
        self,
        operations: Operations,
        items: Sequence[bulk.Item],
        ttl_s: float,
        workers: WorkerFile,
        has_address: Callable[[str], bool] = lambda _: False,
    ) -> None:
        super().__init__(ttl_s)
        self.results: list[Instance | errors.DiscoveryError] = []
        self.error = ""
        self._operations = operations
        self._workers = workers
        self._items = list(items)
        self._holders: dict[tuple[str, str, str], str] = {}  # the lease with which each instance was last registered
        self._chosen = ChosenAddresses(has_address)
        self._leaving = False

    def leave(self) -> None:
        """Make :meth:`keep` deregister and end. Thread-safe."""
        self._leaving = True

    def fail(self, reason: str) -> None:
        """Record why :meth:`keep` has ended unexpectedly."""
        self.error = reason

    def register_first(self) -> Operation[None]:
        """Register every item, and drop those that are refused. Raises RequestRejected, Unavailable."""
        responses = yield from self._register(self._items, self._operations.timeout_s)
        if not self.lease:
            raise errors.Unavailable("the lease expired during the registration; use a longer ttl")
        self.results = [self._result(response) for response in responses]
        self._items = [item for item in self._items if item.key in self._holders]

    def _result(self, response: Response) -> Instance | errors.DiscoveryError:
        if errors.is_temporary(response):
            return errors.Unavailable(format_problem(response))
        if not response.ok:
            return errors.rejection(response, self._operations.token_note)
        with errors.parsing(response):
            return Instance.from_json(response.json())

    def keep(self) -> Operation[None]:
        """Keep the instances registered until :meth:`leave` is called, then deregister them."""
        with contextlib.closing(self._workers):
            yield from self._renew_until_left()
            yield from self.remove()

    def _renew_until_left(self) -> Operation[None]:
        while not self._leaving:
            now = self._operations.clock()
            if now < self.due_at:
                yield Sleep(self.due_at - now)
                continue
            try:
                # In an outage, trying every server takes longer than a stopping process has.
                error = (yield from failing_over_until(lambda: self._leaving, self._heartbeat())) or ""
            except (Unreachable, errors.DiscoveryError) as failure:
                error = str(failure)
            if error and error != self.error:
                logger.warning("registration of %d instances: %s", len(self._items), error)
            self.error = error
            self.schedule(now, ok=not error)

    def remove(self) -> Operation[None]:
        """Revoke the lease if this is the last worker. If no server responds, it expires."""
        is_last = False
        try:
            is_last = yield from leave_as_last(self._workers)
            if not is_last:
                return
            lease = self._workers.read().lease or self.lease
            if lease:
                yield Request("DELETE", path("leases", lease), timeout_s=LEAVE_TIMEOUT_S, route=ServerList.local_first)
        except Unreachable as error:
            logger.warning("cannot deregister %d instances, which will expire: %s", len(self._items), error)
        finally:  # a server's next worker needs the record to keep an operator's drain
            self.lease = None
            self._workers.close(remove=is_last and not self._workers.server)

    def _follow_workers(self) -> None:
        """Take the lease that another worker has obtained."""
        lease = self._workers.read().lease
        if lease not in (None, self.lease, self.lost_lease):
            self.lease = lease
            self.due_at = -math.inf

    def _heartbeat(self) -> Operation[str]:
        """Renew the instances and register the missing and moved ones. Return why that failed, if it did."""
        self._follow_workers()
        beats = [[*item.key, self.lease or self._holders[item.key]] for item in self._items]
        body = json.dumps({"instances": beats}).encode()
        response = yield Request("POST", path("heartbeats"), body, timeout_s=self.timeout_s)
        if not response.ok:
            return format_problem(response)

        with errors.parsing(response):
            missing = {tuple(key) for key in response.json()["missing"]}
            taken = {tuple(key) for key in response.json().get("conflict", ())}
        moved = self._chosen.lost().keys() - missing - taken
        if self.lease:
            self._holders |= dict.fromkeys(self._holders.keys() - missing, self.lease)
        if not missing and not moved and self._workers.is_intact():
            return ""

        items = [item for item in self._items if item.key in missing or item.key in moved]
        responses = yield from self._register(items, self.timeout_s, moved)
        return next((format_problem(response) for response in responses if not response.ok), "")

    def _register(
        self, items: Sequence[bulk.Item], wait_s: float, existing: Container[object] = ()
    ) -> Operation[list[Response]]:
        """Attach the items to the workers' lease, or to a new one if it has ended. Wait ``wait_s`` for the turn.

        Args:
            existing: the keys of the items that are still registered, and so keep their status.
        """
        deadline = self._operations.clock() + wait_s
        while not self._workers.begin_turn():
            if self._operations.clock() >= deadline:
                raise errors.Unavailable("another worker is still registering or deregistering the instances")
            yield Sleep(TURN_RETRY_S)
        try:
            self._follow_workers()
            previous = self.lease or self.lost_lease
            yield from self._renew_if_due()
            is_joining = self.lease is not None and not self.results  # a first registration, under the others' lease
            lease = self.lease
            if not lease:
                lease = yield from self._grant()
            self._workers.write(Record(lease))
            if is_joining:  # this changes nothing, so the other workers need not wait
                self._workers.end_turn()

            attached = []
            for item in items:
                body = {**item.body, "lease": lease}
                is_still_attached = item.key in existing and lease == previous
                if is_joining or is_still_attached:
                    body.pop("status", None)
                # Name the last lease, so that the server keeps a status that an operator set.
                attached.append(bulk.Item(item.key, body, lease=self._holders.get(item.key, previous)))
            return (yield from self._attach(attached, lease))
        finally:
            self._workers.end_turn()

    def _attach(self, items: Sequence[bulk.Item], lease: str) -> Operation[list[Response]]:
        responses = yield from bulk.register(items, self._send)
        for item, response in zip(items, responses, strict=True):
            if response.ok:
                self._holders[item.key] = lease
                with errors.parsing(response):
                    self._chosen.record(item.key, item.body, response)
        if any(response.status == 404 for response in responses):
            self.lose()
        return responses

    def _grant(self) -> Operation[str]:
        sent_at = self._operations.clock()
        response = yield from self._operations.call("POST", path("leases"), json.dumps({"ttl": self.ttl_s}).encode())
        with errors.parsing(response):
            return self.hold(response.json(), sent_at)

    def _send(self, method: str, target: str, body: bytes) -> Operation[Response]:
        """Send registrations without an idempotency key, for which the cluster would store one result per item.

        The lease makes a repetition harmless: it changes nothing while the lease exists, and fails afterwards.
        """
        yield from self._renew_if_due()  # many requests can outlast the TTL
        if self.results:  # keep() tries again after the next heartbeat; retrying here could let the lease expire
            response: Response = yield Request(method, target, body, timeout_s=self._operations.attempt_s)
            return response
        return (yield from self._operations.call(method, target, body, allow=_REFUSALS, keyed=False))

    def _renew_if_due(self) -> Operation[None]:
        now = self._operations.clock()
        if self.lease and now >= self.due_at:
            response = yield from self._operations.call("PUT", path("leases", self.lease), allow=(404,))
            with errors.parsing(response):
                self.on_renewal(response, now)
