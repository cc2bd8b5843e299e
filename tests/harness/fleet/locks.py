"""Clients that contend for a lock and record when they held it, for guarantee 13 of ``docs/guarantees.md``.

Like ``consul lock``, a holder watches its key with consistent blocking reads. It stops only when one of them fails or
shows that the key is no longer its own. It does not time its own session, so the agent must tell it.
"""

import math
import threading
import time
from typing import Final

from harness.fleet.clients import attempt
from harness.fleet.site import Host

SESSION_TTL_S: Final = 12
RENEW_S: Final = 2.0
RETRY_S: Final = 0.5
LOCK_DELAY_S: Final = 1.0  # Consul's default of 15 s would hide a holder that stops late
WAIT_S: Final = 300


class Contender:
    """A client that takes a lock at most once, through the Consul API or the native one."""

    def __init__(self, host: Host, key: str, *, consul: bool) -> None:
        self.host, self.key = host, key
        self.since, self.until = math.inf, math.inf
        self._consul = consul
        self._session = ""
        self._stop = threading.Event()
        self._threads = [threading.Thread(target=work) for work in (self._contend, self._renew)]
        for thread in self._threads:
            thread.start()

    @property
    def acquired(self) -> bool:
        """Whether it holds the lock or has held it."""
        return self.since < math.inf

    def overlaps(self, other: Contender) -> bool:
        """Return whether both held the lock at the same time."""
        return max(self.since, other.since) < min(self.until, other.until)

    def stop(self) -> None:
        """Stop holding or wanting the lock. Its session then expires."""
        self._stop.set()
        self.until = min(self.until, time.monotonic())

    def join(self) -> None:
        """Wait for its threads. A blocking read ends with the session or with the agent."""
        for thread in self._threads:
            thread.join()

    def _contend(self) -> None:
        while not self._acquire():
            if self._stop.wait(RETRY_S):
                return
        if not self._consul and self._stop.wait(LOCK_DELAY_S):  # native keys have no lock delay
            return
        index = self._read(0)
        if index:
            self.since = time.monotonic()
        while index and not self._stop.is_set():
            index = self._read(index)
        if self.acquired:
            self.stop()
        elif not self._stop.is_set():
            self._session = ""
            self._contend()

    def _acquire(self) -> bool:
        if not self._session:
            self._session = self._create_session()
            return False
        if self._consul:
            response = attempt(self.host, "PUT", f"/v1/kv/{self.key}?acquire={self._session}")
            return bool(response and response.body.strip() == b"true")
        response = attempt(self.host, "PUT", f"/api/v1/kv/{self.key}?lease={self._session}&if_revision=0")
        if not response:  # the key may be on this lease, so let it expire
            self._session = ""
        return bool(response and response.status < 300)

    def _create_session(self) -> str:
        if self._consul:
            body = {"TTL": f"{SESSION_TTL_S}s", "LockDelay": f"{LOCK_DELAY_S:g}s"}
            response = attempt(self.host, "PUT", "/v1/session/create", body)
        else:
            response = attempt(self.host, "POST", "/api/v1/leases", {"ttl": SESSION_TTL_S})
        return str(response.json()["ID" if self._consul else "id"]) if response and response.status < 300 else ""

    def _read(self, index: int) -> int:
        """Wait for a change after ``index``. Return the new index, or 0 unless the key is known to be its own."""
        path = f"/v1/kv/{self.key}?consistent" if self._consul else f"/api/v1/kv/{self.key}?consistency=strong"
        response = attempt(self.host, "GET", f"{path}&index={index}&wait={WAIT_S}s", timeout_s=2 * WAIT_S)
        if not response or response.status != 200:
            return 0
        owner = response.json()[0].get("Session") if self._consul else response.headers.get("x-key-lease")
        header = "x-consul-index" if self._consul else "x-registry-index"
        return int(response.headers[header]) if owner == self._session else 0

    def _renew(self) -> None:
        while not self._stop.wait(RENEW_S):
            if session := self._session:
                path = f"/v1/session/renew/{session}" if self._consul else f"/api/v1/leases/{session}"
                response = attempt(self.host, "PUT", path, timeout_s=RENEW_S)
                if response and response.status == 404 and not self.acquired and session == self._session:
                    self._session = ""
