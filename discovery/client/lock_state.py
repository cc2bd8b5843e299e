"""The logic of a distributed lock. Free of I/O.

Each contender creates the key ``locks/NAME/LEASE`` under its own lease. The key with the lowest creation revision
holds the lock, and that revision is the fencing token. Every other contender waits, with a blocking query, for the key
just before its own.

A lease lasts at least one TTL from the moment its last acknowledged renewal was sent (guarantee 4 in
docs/guarantees.md). The holder considers the lock lost slightly before that time, and does so for good.
"""

import contextlib
import json
import math
from dataclasses import replace
from typing import Final

from discovery.base.retry.backoff import retry_delay_s
from discovery.client import errors
from discovery.client.operations import KeyValue, Operations
from discovery.client.protocol import Operation, Request, Response, Sleep, Unreachable, path, with_query
from discovery.client.renewal import Renewal

PREFIX: Final = "locks/"
SAFE_TTL_FRACTION: Final = 0.9  # the rest allows for clock drift, and for the delay in signaling the loss
WAIT_S_MAX: Final = 30.0  # of one blocking query
WAIT_S_MIN: Final = 0.01
CLOCK_CHECK_S: Final = 0.5  # timers stop while the machine is suspended, so the monitor reads the clock this often
RELEASE_TIMEOUT_S: Final = 3.0


class LockState:
    """One attempt to acquire and hold a lock. :meth:`keep` runs alongside :meth:`acquire` and :meth:`monitor`.

    Attributes:
        token: the fencing token, or 0 before the lock is acquired.
        key: this contender's key.
    """

    def __init__(self, operations: Operations, name: str, ttl_s: float, owner: str) -> None:
        self.name = name
        self.token = 0
        self.key = ""
        pace = Renewal(ttl_s)
        self._interval_s = pace.interval_s
        self._timeout_s = pace.timeout_s
        self._operations = operations
        self._clock = operations.clock
        self._prefix = f"{PREFIX}{name}/"
        self._ttl_s = ttl_s
        self._owner = owner
        self._lease: str | None = None
        self._renewal = ("", -math.inf)  # a lease, and the time at which its last acknowledged renewal was sent
        self._loss = ""
        self._released = False

    @property
    def _remaining_s(self) -> float:
        lease, sent = self._renewal
        if lease != self._lease:
            return -math.inf
        return sent + self._ttl_s * SAFE_TTL_FRACTION - self._clock()

    @property
    def loss(self) -> str:
        """The reason why the lock may have been lost, or an empty string. Once set, it stays."""
        was_held = bool(self.token) and not self._loss and not self._released
        if was_held and self._remaining_s <= 0:
            self._loss = "its lease was not renewed in time"
        return self._loss

    @property
    def held(self) -> bool:
        """Whether the lock is held at this moment."""
        return bool(self.token) and not self.loss and not self._released

    def acquire(self, timeout_s: float | None) -> Operation[None]:
        """Wait for the lock, also through outages.

        Raises:
            LockTimeout: the timeout has passed.
            RequestRejected: the request is invalid or not permitted.
        """
        deadline = math.inf if timeout_s is None else self._clock() + timeout_s
        failures = 0
        reason = ""
        while True:
            limit_s = min(max(deadline - self._clock(), 1.0), self._operations.timeout_s)
            try:
                yield from self._advance(replace(self._operations, timeout_s=limit_s), deadline)
                failures = 0
            except (errors.Unavailable, Unreachable) as error:
                failures += 1
                reason = str(error)
                yield Sleep(min(retry_delay_s(failures), deadline - self._clock()))
            if self.token:
                return
            if self._loss:
                raise errors.LockLost(f"cannot wait for lock {self.name!r}: {self._loss}")
            if self._clock() >= deadline:
                cause = reason if failures else "another client holds it"
                raise errors.LockTimeout(f"timed out waiting for lock {self.name!r}: {cause}")

    def _advance(self, operations: Operations, deadline: float) -> Operation[None]:
        """Join the queue if necessary. Then take the lock, or wait until the previous contender may have left."""
        while not self.key:
            yield from self._join(operations)
        items = yield from operations.items(self._prefix, strong=True)
        queue = [item for item in items if "/" not in item.key.removeprefix(self._prefix)]  # not those of NAME/OTHER
        own = next((item for item in queue if item.key == self.key), None)
        if own is None:  # the lease has expired, or the key was deleted
            self.key = ""
            return

        ahead = [item for item in queue if item.create_revision < own.create_revision]
        if ahead:
            previous = max(ahead, key=lambda item: item.create_revision)
            yield from self._wait_for(previous, deadline)
            return

        if self._remaining_s <= self._interval_s:  # the lock would be lost before its next renewal
            is_renewed = yield from self._renew()
            if not is_renewed:
                raise errors.Unavailable("cannot renew the lease")
        self.token = own.create_revision

    def _join(self, operations: Operations) -> Operation[None]:
        if self._lease is None:
            sent = self._clock()
            response = yield from operations.call("POST", path("leases"), json.dumps({"ttl": self._ttl_s}).encode())
            with errors.parsing(response):
                self._lease = str(response.json()["id"])
            self._renewal = (self._lease, sent)
        key = self._prefix + self._lease
        target = with_query(path("kv", key), {"lease": self._lease, "if_revision": 0})
        # 412: an earlier attempt was applied. 404: the lease has expired.
        response = yield from operations.call("PUT", target, self._owner.encode(), allow=(404, 412))
        if response.status == 404:
            self._lease = None
            raise errors.Unavailable("the lease expired before it was used")
        self.key = key

    def _wait_for(self, previous: KeyValue, deadline: float) -> Operation[None]:
        wait_s = min(deadline - self._clock(), self._ttl_s, WAIT_S_MAX)
        if wait_s < WAIT_S_MIN:
            yield Sleep(wait_s)
            return
        target = with_query(path("kv", previous.key), {"index": previous.revision, "wait": f"{int(wait_s * 1000)}ms"})
        response: Response = yield Request("GET", target, timeout_s=wait_s + self._timeout_s)
        if not response.ok and response.status != 404:
            raise errors.Unavailable(str(errors.rejection(response)))

    def _renew(self) -> Operation[bool]:
        """Renew the lease once, and return whether that succeeded."""
        lease = self._lease
        sent = self._clock()
        if lease is None:
            return False
        try:
            response: Response = yield Request("PUT", path("leases", lease), timeout_s=self._timeout_s)
        except Unreachable:
            return False
        if lease != self._lease:  # it was replaced or revoked during the request
            return False
        if response.status == 404 and self.token:
            self._loss = self.loss or "its lease has expired or was revoked"
        if response.ok and not self.loss:
            self._renewal = (lease, sent)
        return response.ok

    def _check_key(self) -> Operation[None]:
        """Detect that the key was deleted while its lease remains."""
        with contextlib.suppress(Unreachable):
            target = with_query(path("kv", self.key), {"consistency": "strong"})
            response: Response = yield Request("GET", target, timeout_s=self._timeout_s)
            if response.status == 404:
                self._loss = self.loss or "its key was deleted"

    def keep(self) -> Operation[None]:
        """Renew the lease until the lock is lost or released."""
        failures = 0
        yield Sleep(self._interval_s)
        while not self.loss and not self._released:
            started = self._clock()
            is_renewed = yield from self._renew()
            failures = 0 if is_renewed else failures + 1
            if self.held and not failures:
                yield from self._check_key()
            if not self.loss:
                delay_s = retry_delay_s(failures, self._timeout_s) if failures else self._interval_s
                yield Sleep(started + delay_s - self._clock())

    def monitor(self) -> Operation[None]:
        """Return as soon as the lock is not held. It sends no request, so a server that hangs cannot delay it."""
        while self.held:
            yield Sleep(min(self._remaining_s, CLOCK_CHECK_S))

    def fail(self, reason: str) -> None:
        """Give up the lock, because :meth:`keep` or :meth:`monitor` has ended unexpectedly."""
        self._loss = self.loss or reason

    def stop(self) -> None:
        """Stop holding the lock. A loss up to this moment stays recorded."""
        self._loss = self.loss
        self._released = True

    def revoke(self) -> Operation[None]:
        """Pass the lock on by revoking the lease. If that fails, the lease expires."""
        lease = self._lease
        self._lease = None
        if lease is not None:
            limit_s = min(RELEASE_TIMEOUT_S, self._operations.timeout_s)
            operations = replace(self._operations, timeout_s=limit_s, server_timeout_s=self._timeout_s)
            with contextlib.suppress(errors.Unavailable, errors.RequestRejected, errors.UnexpectedResponse):
                yield from operations.call("DELETE", path("leases", lease))
