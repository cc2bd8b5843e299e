"""The raw observations of a drill: the outcome of each request, and timeline events. No I/O.

All times come from the drill's own monotonic clock. They are never compared with a node's clock.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import dropwhile, pairwise
from typing import Final

FORMERR: Final = 1
SERVFAIL: Final = 2
NO_ANSWER: Final = -1  # used as the rcode of a query that timed out


@dataclass(frozen=True, slots=True)
class WriteAttempt:
    """One write, with its send time, response time and HTTP status (0 if the connection failed)."""

    key: str
    value: bytes
    sent: float
    answered: float
    status: int

    @property
    def acknowledged(self) -> bool:
        """Whether the cluster confirmed the write as durable."""
        return 200 <= self.status < 300

    @property
    def rejected(self) -> bool:
        """Whether the cluster guaranteed that the write was not applied (guarantee 7 in docs/guarantees.md)."""
        return self.status == 503


@dataclass(frozen=True, slots=True)
class Reply:
    """The outcome of one DNS query. ``rcode`` is -1 after a timeout."""

    sent: float
    answered: float
    rcode: int
    addresses: frozenset[str]

    @property
    def is_answer(self) -> bool:
        """Whether the node answered the query. SERVFAIL means that the node is not ready."""
        return self.rcode not in (NO_ANSWER, SERVFAIL)


@dataclass(slots=True)
class ReadCounts:
    """Outcomes of the reads of one URL. Reads still in flight at the end are not counted.

    Args:
        answered: complete 200 responses.
        deferred: 429 and 503 responses with ``Retry-After``. The client waits that long.
        failed: other responses, truncated bodies, connection errors and timeouts.
        error: the reason for the last failure.
    """

    answered: int = 0
    deferred: int = 0
    failed: int = 0
    error: str = ""


@dataclass(frozen=True, slots=True)
class Span:
    """A time interval."""

    begin: float
    end: float

    @property
    def seconds(self) -> float:
        """The duration."""
        return self.end - self.begin

    def contains(self, moment: float) -> bool:
        """Return whether ``moment`` is in the interval, including its ends."""
        return self.begin <= moment <= self.end


@dataclass(frozen=True, slots=True)
class Mark:
    """A timeline event. ``is_action`` is true for the drill's own actions and false for events in the cluster."""

    at: float
    text: str
    is_action: bool = True


@dataclass(frozen=True, slots=True)
class LeaderTerm:
    """The leader from ``since`` on, as the nodes reported it. ``None`` means that no node knew a leader."""

    since: float
    leader: str | None
    term: int


def subtract_spans(span: Span, holes: Iterable[Span]) -> list[Span]:
    """Return the parts of ``span`` that are outside ``holes``."""
    parts = []
    begin = span.begin
    for hole in sorted(holes, key=lambda hole: hole.begin):
        if hole.end <= begin or hole.begin >= span.end:
            continue
        if hole.begin > begin:
            parts.append(Span(begin, hole.begin))
        begin = hole.end
    if begin < span.end:
        parts.append(Span(begin, span.end))
    return parts


def longest_gap(moments: Iterable[float], begin: float, end: float) -> float:
    """Return the longest interval between consecutive ``moments``, counting ``begin`` and ``end``, in seconds."""
    marks = [begin, *sorted(moment for moment in moments if begin <= moment <= end), end]
    return max(later - earlier for earlier, later in pairwise(marks))


@dataclass
class EdgeObservations:
    """The observations of one partition of an edge, and what they mean for guarantees 12 and 13.

    Args:
        edge: the key of the edge in ``replies``.
        live: the addresses of the instances that stay alive, by name.
        dying: the addresses of those that die during the partition.
        replies: by server, the DNS replies for their service.
        cut: when the partition command started.
        healing: when the heal command started.
        healed: when it had finished.
        holder_stopped: when the edge's client learned that it may have lost its lock.
        rival_started: when a client of a node got that lock.
    """

    edge: str
    live: Mapping[str, str]
    dying: Mapping[str, str]
    replies: Mapping[str, Sequence[Reply]] = field(default_factory=dict)
    cut: float = 0.0
    healing: float = 0.0
    healed: float = 0.0
    holder_stopped: float | None = None
    rival_started: float | None = None

    def return_delay_s(self) -> float | None:
        """Return the time from the heal until every server kept resolving the live instances, or ``None`` if never."""
        live = set(self.live.values())
        delays = []
        for server in self.replies:
            answers = self._answers(server, self.healing)
            missing = [number for number, reply in enumerate(answers) if not live <= reply.addresses]
            if not answers or missing[-1:] == [len(answers) - 1]:
                return None
            delays.append(answers[missing[-1] + 1].answered - self.healed if missing else 0.0)
        return max(0.0, *delays)

    def missing_at_edge(self) -> list[str]:
        """Return a live instance for each answer of the edge that omitted it, since the start of the partition."""
        answers = self._answers(self.edge, self.cut)
        return [name for reply in answers for name, address in self.live.items() if address not in reply.addresses]

    def undead(self) -> list[str]:
        """Return the dead instances that a server resolved again after the heal, or resolved to the end."""
        found = []
        for server in self.replies:
            answers = self._answers(server, self.cut)
            last_before = max((n for n, reply in enumerate(answers) if reply.answered < self.healing), default=0)
            for name, address in self.dying.items():
                once_gone = list(dropwhile(bool, (address in reply.addresses for reply in answers[last_before:])))
                if answers and (not once_gone or any(once_gone)):
                    found.append(f"{name} at {server}")
        return found

    def two_holders(self) -> bool:
        """Return whether the second holder of the lock started before the first had stopped."""
        if self.rival_started is None:
            return False
        return self.holder_stopped is None or self.holder_stopped > self.rival_started

    def _answers(self, server: str, since: float) -> list[Reply]:
        answers = (r for r in self.replies[server] if r.sent >= since and r.is_answer)
        return sorted(answers, key=lambda reply: reply.answered)


@dataclass(frozen=True, slots=True)
class Call:
    """One call by name.

    Args:
        to_victim: DNS sent it to the provider that the scenario kills.
        error: why it failed; empty if a server answered.
        stranger: who answered in place of the provider; empty if nobody did.
    """

    sent: float
    to_victim: bool = False
    error: str = ""
    stranger: str = ""


@dataclass
class CallObservations:
    """The calls around one fault.

    Args:
        fault: when the command that kills the victim started.
        victim_left: whether the victim left DNS at every server; ``None`` if its death was not confirmed.
        no_quorum: the time in which the cluster certainly had no quorum.
        write_outage: the longer time in which it may have had none.
        once_calls: the calls of the client that has resolved only once.
        has_service_address: that client has got a service address.
        address_failure: why it has got none, although the cluster and the drill's host have them.
    """

    calls: list[Call] = field(default_factory=list)
    fault: float | None = None
    victim_left: bool | None = None
    no_quorum: Span | None = None
    write_outage: Span | None = None
    once_calls: list[Call] = field(default_factory=list)
    has_service_address: bool = False
    address_failure: str = ""

    def failover_s(self) -> float:
        """Return for how long calls went to the dead victim. A slow kill command does not count."""
        failed = [call.sent for call in self.calls if call.to_victim and call.error]
        death = self._last_answer()
        if self.fault is not None:
            death = max(death, self.fault)
        return max([death, *failed]) - death

    def unexpected_errors(self) -> list[str]:
        """Return the errors of the calls that the victim's death does not explain."""
        death = float("inf") if self.fault is None else min(self._last_answer(), self.fault)
        errors = []
        for call in self.calls:
            went_to_dead_victim = call.to_victim and call.sent >= death
            if call.error and not went_to_dead_victim:
                errors.append(call.error)
        return errors

    def _last_answer(self) -> float:
        answered = (call.sent for call in self.calls if call.to_victim and not call.error and not call.stranger)
        return max(answered, default=0.0)
