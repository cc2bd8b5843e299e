"""What the drill saw during the partition of an edge, and what that means for guarantees 12 and 13. No I/O."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import dropwhile

from discovery.drill.report.observations import NO_ANSWER, SERVFAIL, Reply


@dataclass
class EdgeObservations:
    """The observations of one partition.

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
        live, delays = set(self.live.values()), []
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
        answers = (r for r in self.replies[server] if r.sent >= since and r.rcode not in (NO_ANSWER, SERVFAIL))
        return sorted(answers, key=lambda reply: reply.answered)
