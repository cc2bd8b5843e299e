"""Which instance gets a call, and when a failed call is repeated. Free of I/O.

The service's policy selects the groups and their shares. What a failed attempt changes depends on what it proves:

* The connection could not be opened. The instance is *unreachable*, and the policy applies as if it were not ready.
  Once a whole group is unreachable, calls thus go to a wider locality, a standby, a tag with 0% or another site.
* The response timed out, or the caller gave up. The request may be at fault, so the instance is only *unresponsive*:
  the others of its group take its calls, and at least half of the group stays in use.
* The connection broke. The instance may have died, so it is absent for that call. For later calls it is only
  unresponsive, because the next connection to a dead instance fails anyway.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

from discovery.client.instance import Instance
from discovery.client.protocol import Clock
from discovery.client.service_state import Excluded, Key, ServiceState, Share, draw, key_of

IDEMPOTENT: Final = frozenset({"GET", "HEAD", "OPTIONS", "TRACE", "PUT", "DELETE"})  # RFC 9110, section 9.2.2
ATTEMPTS_MAX: Final = 10
DELIVERIES_MAX: Final = 3  # a request that crashes its server must not reach all instances
AVOID_S: Final = 5.0
AVOID_SILENT_S: Final = 30.0  # longer than the default TTL, so that a frozen instance costs one timeout
SILENT_AFTER_S: Final = 1.0  # an attempt that its caller cancels later than this has timed out
BUFFERED_BYTES_MAX: Final = 64 * 1024


class _Failures:
    """The instances that have recently failed in one way. Any thread may use it."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        # It is replaced and never changed. Two threads may lose an entry, which costs one more attempt.
        self._until: Mapping[Key, float] = {}

    def add(self, key: Key, duration_s: float) -> None:
        """Remember an instance for a while."""
        self._until = self.current() | {key: self._clock() + duration_s}

    def current(self) -> dict[Key, float]:
        """Return the time until which each instance is remembered."""
        now = self._clock()
        return {key: until for key, until in self._until.items() if until > now}


@dataclass
class _Tried:
    """The instances that one call has tried.

    Attributes:
        absent: those whose connection could not be opened, or broke.
        slow: those whose response timed out. They confine the call to their group.
        earlier: those from before the application's last retry. Each group prefers its other instances.
    """

    absent: Excluded = frozenset()
    slow: frozenset[Key] = frozenset()
    earlier: frozenset[Key] = frozenset()


class Balancer:
    """The instances that have recently failed a call of one client. Any thread may use it."""

    def __init__(self, clock: Clock, random: Callable[[], float]) -> None:
        self.clock: Final = clock
        self.unreachable: Final = _Failures(clock)
        self.unresponsive: Final = _Failures(clock)
        self._random = random

    def pick(self, state: ServiceState, tried: _Tried) -> Instance | None:
        """Choose the next instance of a call, if one is left. Unreachable and suspect ones come last."""
        fraction = self._random()

        def pick_without(absent: Excluded) -> Instance | None:
            shares = state.shares(absent)
            confined = [share for share in shares if share.keys & tried.slow]
            narrowed = [self._narrow(share, tried) for share in confined or shares]
            remaining = [share for share in narrowed if share is not None]
            return draw(remaining, fraction) if remaining else None

        choice = pick_without(tried.absent.union(self.unreachable.current()))
        if choice and not choice.is_suspect:
            return choice
        # One failed call is weaker evidence than a mark, so it must not send the next calls to a dead host.
        other = pick_without(tried.absent)
        if other and not other.is_suspect:
            return other
        return choice or other

    def _narrow(self, share: Share, tried: _Tried) -> Share | None:
        """Return a share without the instances that a call should skip, or ``None`` if it has tried them all."""
        rest = share.without(tried.slow)
        if rest is None:
            return None
        for keys in (self._avoided(share), tried.earlier):
            rest = rest.without(keys) or rest
        return rest

    def _avoided(self, share: Share) -> list[Key]:
        """Return the unresponsive instances of a share, up to half of it. Those remembered longest come first."""
        until = self.unresponsive.current()
        keys = [key for key in until if key in share.keys]
        if not keys:
            return []
        suspects = {key_of(instance) for instance in share.instances if instance.is_suspect}
        if suspects:  # they would get the calls of any other instance that is avoided
            keys = [key for key in keys if key in suspects]
        keys.sort(key=lambda key: until[key], reverse=True)
        return keys[: len(share.keys) // 2]


class Call:
    """The attempts at one request. Creating it raises NoInstances if the service has none.

    Attributes:
        may_repeat: whether the request may be sent again after a server may have processed it.
    """

    _instance: Instance
    _started_at: float

    def __init__(self, balancer: Balancer, state: Callable[[], ServiceState]) -> None:
        self.may_repeat = False
        self._balancer = balancer
        self._state = state
        self._tried = _Tried()
        self._deliveries = 0
        if not self._choose():
            raise state().no_instances()

    def _choose(self) -> bool:
        """Turn to the next instance, and return whether there is one."""
        self._started_at = self._balancer.clock()
        instance = self._balancer.pick(self._state(), self._tried)
        if instance is None:
            return False
        self._instance = instance
        return True

    def endpoint(self, scheme: str, url_port: int | None) -> tuple[str, int]:
        """Return the address and port of the current attempt. A port in the URL applies to every instance."""
        instance = self._instance
        default_port = 443 if scheme == "https" else 80
        port = url_port or instance.ports.get(scheme) or instance.port or default_port
        return instance.address, port

    def should_buffer(self, headers: Mapping[str, str]) -> bool:
        """Return whether to receive a response's body within the attempt, so that its loss is retried too."""
        length = headers.get("Content-Length", "")
        return self.may_repeat and length.isdecimal() and int(length) <= BUFFERED_BYTES_MAX

    def retry(self, *, was_sent: bool, timed_out: bool) -> bool:
        """Note that the attempt has failed. Turn to another instance if that is safe, and return whether it was."""
        key = key_of(self._instance)
        tried = self._tried
        failures = self._balancer.unresponsive if was_sent else self._balancer.unreachable
        failures.add(key, AVOID_SILENT_S if timed_out else AVOID_S)
        if was_sent and timed_out:
            tried.slow |= {key}
        else:
            tried.absent |= {key}
        if was_sent:
            self._deliveries += 1

        deliveries_max = DELIVERIES_MAX if self.may_repeat else 1
        if self._deliveries >= deliveries_max or len(tried.absent | tried.slow) >= ATTEMPTS_MAX:
            return False
        return self._choose()

    def start_over(self) -> None:
        """Begin a retry of the application, with new limits. Keep the instance if the service has none left."""
        tried = self._tried
        self._tried = _Tried(earlier=tried.earlier | tried.absent | tried.slow | {key_of(self._instance)})
        self._deliveries = 0
        self._choose()

    def abandon(self, *, timed_out: bool = False) -> None:
        """Note that the caller has stopped waiting for the attempt."""
        if timed_out or self._balancer.clock() - self._started_at >= SILENT_AFTER_S:
            self._balancer.unresponsive.add(key_of(self._instance), AVOID_SILENT_S)
