"""How often the callers of one host have called each service. The caller's host counts. No I/O.

The counts never enter the log. A host keeps them in memory and in a file, and a node has a copy of those of its edges.
"""

from collections import Counter
from collections.abc import Iterable
from typing import Final, Literal

import msgspec
from msgspec.structs import replace

from discovery.base import limits

OTHER_PORTS: Final = "other"
"""Stands for the ports of a caller that has used too many of one service, as a scanner does, and for 0."""
HEADER: Final = "X-Registry-Calls"
"""In the response to an edge's heartbeat, the :attr:`HostCalls.version` of the node's copy."""

Reason = Literal["private", "other_network", "port_not_open", "no_instance", "closed"]
"""Why a call was refused.

- ``private``, ``other_network``: as in :data:`discovery.base.traffic.projects.Verdict`.
- ``port_not_open``: the service has instances, but the port is open at none.
- ``no_instance``: the address leads nowhere for this caller.
- ``closed``: the call has arrived, but nothing listens.
"""


class CallerName(msgspec.Struct, frozen=True, order=True, gc=False):
    """A caller.

    Args:
        kind: ``service`` for a registered container and for any container of a project; ``container`` for another
            one; ``host`` for a program on the host; ``hidden`` for a service that the client may not read.
        project: its Compose project, without the environment.
    """

    kind: Literal["service", "container", "host", "hidden"]
    namespace: str = ""
    service: str = ""
    project: str = ""


class Tally(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """The calls of one caller to one port of a service.

    Args:
        address: the called address, if it has no known service.
        connections: the new connections and UDP flows, including the refused ones.
        reasons: how many were refused for each.
        sequence: that of its host's counts when it last changed.
    """

    namespace: str
    service: str
    port: str
    caller: CallerName
    address: str = ""
    connections: int = 0
    reasons: dict[Reason, int] = {}
    last_seen_ms: int = 0
    last_refused_ms: int = 0
    sequence: int = 0

    @property
    def pair(self) -> str:
        """Identifies the caller and the service."""
        caller = self.caller
        return f"{self.namespace}/{self.service}/{self.address} {caller.kind}/{caller.namespace}/{caller.service} "

    @property
    def key(self) -> str:
        """Identifies the tally among those of its host."""
        return self.pair + self.port

    def plus(self, other: Tally) -> Tally:
        """Return the sum of two tallies."""
        reasons = self.reasons | {each: self.reasons.get(each, 0) + count for each, count in other.reasons.items()}
        return replace(
            other,
            connections=self.connections + other.connections,
            reasons=reasons,
            last_seen_ms=max(self.last_seen_ms, other.last_seen_ms),
            last_refused_ms=max(self.last_refused_ms, other.last_refused_ms),
        )


class HostCalls(msgspec.Struct, frozen=True):
    """The counts of one host since its boot.

    Args:
        run: identifies the container process; empty while none reports.
        sequence: increases with each change during that run.
        is_truncated: some calls are missing, because the counts have reached their bound.
        tallies: by their keys.
    """

    run: str = ""
    sequence: int = 0
    is_truncated: bool = False
    tallies: dict[str, Tally] = {}

    @property
    def version(self) -> str:
        """Identifies this state."""
        return f"{self.run}/{self.sequence}"

    def plus(self, new_calls: Iterable[Tally]) -> HostCalls:
        """Return the counts after further calls."""
        sequence = self.sequence + 1
        tallies = self.tallies.copy()
        ports = Counter(tally.pair for tally in tallies.values())
        for tally in new_calls:
            if tally.key not in tallies:
                ports[tally.pair] += 1
                if ports[tally.pair] > limits.CALLER_PORTS_MAX:
                    tally = replace(tally, port=OTHER_PORTS)
            before = tallies.get(tally.key)
            tallies[tally.key] = replace(tally if before is None else before.plus(tally), sequence=sequence)
        return HostCalls(self.run, sequence, self.is_truncated, tallies).bounded()

    def bounded(self) -> HostCalls:
        """Return the counts within the limit. Addresses without a service go first, then the oldest. A copy agrees."""
        if len(self.tallies) <= limits.HOST_TALLIES_MAX:
            return self
        ranked = sorted(self.tallies.values(), key=lambda each: (bool(each.service), each.sequence, each.key))
        kept = {each.key: each for each in ranked[-limits.HOST_TALLIES_MAX :]}
        return replace(self, is_truncated=True, tallies=kept)

    def update_for(self, version: str) -> Update:
        """Return what brings a copy with some version up to date."""
        run, _, sequence = version.partition("/")
        since = int(sequence) if run == self.run and sequence.isdecimal() else 0
        changed = tuple(tally for tally in self.tallies.values() if tally.sequence > since)
        return Update(self.run, since, self.sequence, self.is_truncated, changed)

    def updated(self, update: Update) -> HostCalls:
        """Return a copy after an update. One that was made for another copy changes nothing."""
        if update.since and (update.run, update.since) != (self.run, self.sequence):
            return self
        tallies = (self.tallies if update.since else {}) | {tally.key: tally for tally in update.tallies}
        return HostCalls(update.run, update.sequence, update.is_truncated, tallies).bounded()


class Update(msgspec.Struct, frozen=True):
    """The tallies of a host that have changed after the sequence number ``since``. With 0, those are all."""

    run: str
    since: int
    sequence: int
    is_truncated: bool = False
    tallies: tuple[Tally, ...] = ()
