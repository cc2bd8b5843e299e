"""Which instance gets a call, and when a failed call is repeated. Free of I/O."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from discovery.client.errors import NoInstances
from discovery.client.instance import Instance
from discovery.client.protocol import Clock
from discovery.client.service_state import Excluded, ServiceState, excluded

IDEMPOTENT: Final = frozenset({"GET", "HEAD", "OPTIONS", "TRACE", "PUT", "DELETE"})  # RFC 9110, section 9.2.2
ATTEMPTS_MAX: Final = 10
DELIVERIES_MAX: Final = 3  # a request that crashes its server must not reach all instances
AVOID_S: Final = 5.0
AVOID_SILENT_S: Final = 30.0  # longer than the default TTL, so that a frozen instance costs one timeout
SILENT_AFTER_S: Final = 1.0  # an attempt that its caller cancels later than this has timed out
BUFFERED_BYTES_MAX: Final = 64 * 1024


class Balancer:
    """The instances that have recently failed a call of one client. Any thread may use it."""

    def __init__(self, clock: Clock, random: Callable[[], float]) -> None:
        self.clock: Final = clock
        self._random = random
        # It is replaced and never changed. Two threads may lose an entry, which costs one more attempt.
        self._avoided_until: Mapping[tuple[str, str], float] = {}

    def pick(self, state: ServiceState, tried: Excluded) -> Instance:
        """Choose an instance that was not tried. Avoided and suspect ones come last. Raises NoInstances."""
        now = self.clock()
        avoided = tried.union(key for key, until in self._avoided_until.items() if until > now)
        choice = state.pick((), None, self._random(), avoided if state.select((), None, avoided).groups else tried)
        if choice.is_suspect and avoided != tried:
            # One failed call is weaker evidence than a mark, so it must not send the next calls to a dead host.
            other = state.pick((), None, self._random(), tried)
            if not other.is_suspect:
                return other
        return choice

    def avoid(self, instance: Instance, duration_s: float) -> None:
        """Give other instances the calls for a while."""
        now = self.clock()
        current = {key: until for key, until in self._avoided_until.items() if until > now}
        self._avoided_until = current | dict.fromkeys(excluded(instance), now + duration_s)


class Call:
    """The attempts at one request.

    Attributes:
        may_repeat: whether the request may be sent again after a server may have processed it.
    """

    _instance: Instance
    _started_at: float

    def __init__(self, balancer: Balancer, state: Callable[[], ServiceState]) -> None:
        self.may_repeat = False
        self._balancer, self._state = balancer, state
        self._tried: Excluded = frozenset()
        self._deliveries = 0
        self._choose()

    def _choose(self) -> None:
        self._instance = self._balancer.pick(self._state(), self._tried)
        self._started_at = self._balancer.clock()

    def endpoint(self, scheme: str, url_port: int | None) -> tuple[str, int]:
        """Return the address and port of the current attempt. A port in the URL applies to every instance."""
        instance = self._instance
        port = url_port or instance.ports.get(scheme) or instance.port
        return instance.address, port or (443 if scheme == "https" else 80)

    def should_buffer(self, headers: Mapping[str, str]) -> bool:
        """Return whether to receive a response's body within the attempt, so that its loss is retried too."""
        length = headers.get("Content-Length", "")
        return self.may_repeat and length.isdecimal() and int(length) <= BUFFERED_BYTES_MAX

    def retry(self, *, was_sent: bool, timed_out: bool) -> bool:
        """Note that the attempt has failed. Turn to another instance if that is safe, and return whether it was."""
        self._balancer.avoid(self._instance, AVOID_SILENT_S if timed_out else AVOID_S)
        self._tried |= excluded(self._instance)
        self._deliveries += was_sent
        if len(self._tried) >= ATTEMPTS_MAX or self._deliveries >= (DELIVERIES_MAX if self.may_repeat else 1):
            return False
        try:
            self._choose()
        except NoInstances:
            return False
        return True

    def abandon(self, *, timed_out: bool = False) -> None:
        """Note that the caller has stopped waiting for the attempt."""
        if timed_out or self._balancer.clock() - self._started_at >= SILENT_AFTER_S:
            self._balancer.avoid(self._instance, AVOID_SILENT_S)
