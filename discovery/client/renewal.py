"""The rules by which every client renews a lease and notices its loss. Free of I/O."""

import math
from collections.abc import Callable, Mapping
from typing import Any, Final

from discovery.base.retry.backoff import retry_delay_s
from discovery.client.protocol import HEARTBEATS_PER_TTL, Response

TIMEOUT_S_MIN: Final = 0.25
TIMEOUT_S_MAX: Final = 5.0


class ChosenAddresses:
    """The addresses of this host that the server chose for instances. Each instance has a key.

    If the host loses one, the instance must be registered again, so that the server chooses another.
    """

    def __init__(self, has_address: Callable[[str], bool]) -> None:
        self._has_address = has_address
        self._addresses: dict[object, str] = {}

    def record(self, key: object, body: Mapping[str, object], response: Response) -> None:
        """Note the address in a successful registration. One that the host never had, as behind NAT, is ignored."""
        chosen = ""
        if not body.get("addresses"):
            chosen = next(iter(response.json().get("addresses", ())), "")
        if chosen != self._addresses.get(key):
            self._addresses.pop(key, None)
            if chosen and self._has_address(chosen):
                self._addresses[key] = chosen

    def lost(self) -> dict[object, str]:
        """Return the addresses that the host no longer has, by key."""
        gone = {address for address in set(self._addresses.values()) if not self._has_address(address)}
        return {key: address for key, address in self._addresses.items() if address in gone}


class Renewal:
    """The holder's view of a lease. Its times are those at which requests were sent.

    Attributes:
        lost_lease: the lease that ended last. A registration names it, so that the server keeps an operator's drain.
    """

    def __init__(self, ttl_s: float, lease: str | None = None) -> None:
        self.ttl_s = ttl_s
        self.lease = lease
        self.lost_lease: str | None = None
        self.due_at = -math.inf
        self._failures = 0

    @property
    def interval_s(self) -> float:
        """Seconds from one renewal to the next."""
        return self.ttl_s / HEARTBEATS_PER_TTL

    @property
    def timeout_s(self) -> float:
        """The time to wait for one server, which leaves time to try several others before the lease expires."""
        return min(max(self.interval_s / 2, TIMEOUT_S_MIN), TIMEOUT_S_MAX)

    def schedule(self, sent_at: float = 0.0, *, ok: bool = True) -> float:
        """Set the next attempt and return its delay: the interval, or after failures 0.1, 0.2 … 2 s if that is less."""
        if ok:
            self._failures = 0
            delay_s = self.interval_s
        else:
            self._failures += 1
            delay_s = min(self.interval_s, retry_delay_s(self._failures))
        self.due_at = sent_at + delay_s
        return delay_s

    def hold(self, terms: Mapping[str, Any], sent_at: float = 0.0) -> str:
        """Take the lease that a response describes, whose TTL may differ from the requested one. Return its ID."""
        lease = str(terms["id"])
        self.ttl_s = float(terms.get("ttl") or self.ttl_s)
        self.lease = lease  # only now, because malformed terms raise
        self.due_at = sent_at + self.interval_s
        return self.lease

    def on_renewal(self, response: Response, sent_at: float) -> bool:
        """Record the success or the 404 of ``PUT leases/ID``, and return whether the lease still exists."""
        if response.ok:
            self.hold(response.json(), sent_at)
        else:
            self.lose()
        return response.ok

    def lose(self) -> None:
        """Forget the lease, which has ended or no longer holds its instance."""
        self.lost_lease = self.lease or self.lost_lease
        self.lease = None
