"""Decide when one node probes a host, and when that host counts as silent. No I/O.

A probe is a TCP SYN, and a refusal is as good a response as an acceptance. Silence is counted in probes that were sent,
so a node that stalls gathers no evidence. Times are monotonic seconds.
"""

import math
from typing import Final, NamedTuple

PROBES: Final = 5
"""How many probes in a row must get no response. They span 0.8 s, so a shorter cut cannot swallow them all."""
INTERVAL_S: Final = 0.2
RESPONSE_S: Final = 0.4  # the wait for the last probe's response, beyond the known round trip
ROUND_TRIP_S_MAX: Final = 1.0
RECHECK_S: Final = 0.8  # after an unanswered routine probe, and between probes of a missing host that responds
SILENCE_S: Final = (PROBES - 1) * INTERVAL_S + RESPONSE_S
RETURN_WAIT_S: Final = 60.0  # a host that stays silent or without its daemon for longer is probed less often
RETURN_S: Final = 0.5  # so that the mark of such a host still ends within a second of its return
RETURN_PROBES_PER_S: Final = 50  # for all such hosts together, because a fleet that has shrunk leaves hundreds
SLOW_S: Final = 5.0  # the longest interval between probes of a missing host
ROUTINE_S: Final = 30.0  # between probes of a host that is not missing
_EARLY_S: Final = 0.02  # a timer that fires slightly early must not cost a whole tick


class Endpoint(NamedTuple):
    """The IP address and the TCP port at which a host is probed."""

    address: str
    port: int


class Response(NamedTuple):
    """The response to a probe, with a lower bound of its round trip."""

    endpoint: Endpoint
    sent_s: float
    round_trip_s: float


class ProbeHistory:
    """The recent probes of one endpoint.

    A host is *missing* while no node has another sign that it lives. Otherwise it gets only routine probes. These show
    whether a firewall drops them, in which case their silence would mean nothing.

    Attributes:
        due_s: when the next probe should be sent.
        is_reachable: the host responds to probes as long as it lives.
    """

    def __init__(self) -> None:
        self.due_s = -math.inf
        self.is_reachable = False
        self._is_missing = False
        self._changed_s = -math.inf
        self._unanswered: list[float] = []  # the times of the first probes since it went missing or last responded
        self._routine_misses = 0
        self._responded_s = -math.inf
        self._round_trip_s = 0.0

    def set_missing(self, is_missing: bool, now: float) -> None:
        """Note that the other signs of life have ended or are back."""
        self._is_missing = is_missing
        self._changed_s = now
        self._unanswered.clear()
        if self.is_reachable and is_missing:
            self.due_s = min(self.due_s, now)
        else:
            self.due_s = min(self.due_s, now + RECHECK_S)

    def sent(self, suspect_hosts: int, now: float) -> None:
        """Note a probe that has left this host, given how many hosts have a mark."""
        if not self._is_missing:
            self._routine_misses += 1
            if self.is_filtered:
                self.is_reachable = False
            interval_s = ROUTINE_S if self.is_filtered else RECHECK_S
        elif self.is_reachable:
            if len(self._unanswered) < PROBES:
                self._unanswered.append(now)
            if now - self._unanswered[0] < RETURN_WAIT_S:
                interval_s = INTERVAL_S
            else:
                interval_s = min(max(RETURN_S, suspect_hosts / RETURN_PROBES_PER_S), SLOW_S)
        else:
            interval_s = SLOW_S
        self.due_s = now + interval_s - _EARLY_S

    def responded(self, response: Response) -> None:
        """Note a response. It counts from when its probe was sent, because this node may have read it late."""
        self.is_reachable = True
        self._unanswered.clear()
        self._routine_misses = 0
        if response.sent_s > self._responded_s:
            self._responded_s = response.sent_s
            self._round_trip_s = min(response.round_trip_s, ROUND_TRIP_S_MAX)
        interval_s = self._recheck_s() if self._is_missing else ROUTINE_S
        self.due_s = self._responded_s + interval_s - _EARLY_S

    def _recheck_s(self) -> float:
        return RECHECK_S if self._responded_s - self._changed_s < RETURN_WAIT_S else SLOW_S

    @property
    def is_filtered(self) -> bool:
        """Whether the host lives but ignores probes."""
        return self._routine_misses > PROBES and not self._is_missing

    def is_silent(self, now: float) -> bool:
        """Return whether a host that used to respond has ignored enough probes."""
        if not self.is_reachable or len(self._unanswered) < PROBES:
            return False
        return now >= self._unanswered[-1] + self._round_trip_s + RESPONSE_S - _EARLY_S

    def is_responding(self, now: float) -> bool:
        """Return whether a missing host has responded. A response counts until the next probes can have a result."""
        return now - self._responded_s < self._recheck_s() + SILENCE_S and not self.is_silent(now)

    def is_failing(self, now: float) -> bool:
        """Return whether the host is silent or may be about to be."""
        return self.is_reachable and (len(self._unanswered) > 1 or not self.is_responding(now))
