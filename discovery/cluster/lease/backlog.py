"""Keep leases alive whose heartbeats may be waiting in a node's queue of new connections.

Reads give way to heartbeats only once a node has seen the request. Before that, a heartbeat waits behind the TLS
handshakes of a storm of readers, which take seconds on a busy host. The leader then grants the same grace as after a
stall, so no storm can keep a dead instance for longer than that.
"""

import math
from collections.abc import Callable
from typing import Final

from discovery.base import limits
from discovery.cluster.lease.leadership import Consensus, Leadership, retrieve_exception

KIND: Final = "backlog"
LATE_S: Final = 1.0  # a client that renews a TTL of 3 s each second has two seconds to spare
REPORT_INTERVAL_S: Final = 0.25


class Backlog:
    """One node's reports of late connections and, at the leader, their effect. ``clock`` returns monotonic seconds."""

    def __init__(self, raft: Consensus, leadership: Leadership, clock: Callable[[], float]) -> None:
        self._raft = raft
        self._leadership = leadership
        self._clock = clock
        self._reported_at = -math.inf
        raft.on_request(KIND, lambda peer, payload: self._excuse())

    def note_wait(self, seconds: float) -> None:
        """Record for how long a new connection has waited."""
        if seconds < LATE_S or self._clock() - self._reported_at < REPORT_INTERVAL_S:
            return
        self._reported_at = self._clock()
        if self._leadership.ready:
            self._excuse()
        elif self._leadership.leader is not None:  # one of the previous release refuses this
            response = self._raft.request(self._leadership.leader, KIND, b"", limits.HEARTBEAT_TIMEOUT_S)
            response.add_done_callback(retrieve_exception)

    def _excuse(self) -> bytes:
        if self._leadership.ready:
            self._leadership.lessor.excuse(self._leadership.now())
        return b""
