"""PySyncObj's environment: a source hash check, and replacements for its clock, randomness, pickle and I/O.

The library looks up its module globals ``monotonicTime``, ``random`` and ``pickle`` on each call, so they can be
replaced from outside. Time is frozen for one pass of one engine. All decisions in the pass see the same time, and a
simulation can choose it. Private names are used only in :mod:`.syncobj`.

A *pass* is one step of the engine, followed by at most one log sync.
"""

from __future__ import annotations

import hashlib
import random
from pathlib import Path
from typing import Any, Final

import pysyncobj.syncobj as base
from pysyncobj.poller import Poller
from pysyncobj.transport import Transport

from discovery.errors import ConfigError
from discovery.raft.protocol.messages import RaftMessage, RequestVote, ResponseVote

SOURCE_SHA256: Final = "0a11793855918a76530c62ed40f4046e1c81d40867f64c906fec3d171bb0d7e8"
"""The hash of syncobj.py in PySyncObj 0.3.14. We rely on its private names, so any other source is unsupported."""


def verify_source(expected: str = SOURCE_SHA256) -> None:
    """Check that the installed PySyncObj is exactly the source that was reviewed and tested.

    Raises:
        ConfigError: the hash of the installed ``syncobj.py`` differs.
    """
    actual = hashlib.sha256(Path(base.__file__).read_bytes()).hexdigest()
    if actual != expected:
        raise ConfigError(
            f"pysyncobj: {base.__file__} has SHA-256 {actual}, but this release requires {expected}: "
            "install an unmodified pysyncobj==0.3.14"
        )


class FrozenClock:
    """The time and random source that PySyncObj sees. Each engine sets them for its pass; engines share one thread."""

    def __init__(self) -> None:
        self.now = 0.0
        self.rng = random.Random(0)  # noqa: S311 - replaced at each pass by the engine's own

    def monotonic(self) -> float:
        """Return the time in seconds that the current engine set."""
        return self.now

    def random(self) -> float:
        """Return a uniform random number in [0, 1)."""
        return self.rng.random()


frozen: Final = FrozenClock()


class _NoPickle:
    """A stand-in for PySyncObj's pickle module, so that data from the network or disk is never executed."""

    def __getattr__(self, name: str) -> Any:
        raise RuntimeError(f"pickle.{name} is disabled: a PySyncObj code path that must not run was reached")


base.monotonicTime = frozen.monotonic
base.random = frozen
base.pickle = _NoPickle()


class NoPoller(Poller):  # type: ignore[misc]
    """A poller that never blocks. The driver does all the waiting."""

    def poll(self, timeout: float) -> None:
        """Return at once."""


class Outbox(Transport):  # type: ignore[misc]
    """A PySyncObj transport that collects messages: ``early`` may precede the sync, ``late`` must follow it."""

    def __init__(self) -> None:
        super().__init__(None, None, [])
        self.early: list[tuple[str, RaftMessage]] = []
        self.late: list[tuple[str, RaftMessage]] = []

    def send(self, node: Any, message: dict[str, Any]) -> bool:
        """Queue a vote request or vote, the only messages that PySyncObj sends. The vote must be durable first."""
        if message["type"] == "request_vote":
            term, index, last = message["term"], message["last_log_index"], message["last_log_term"]
            self.late.append((node.id, RequestVote(term, index, last)))
        else:
            self.late.append((node.id, ResponseVote(message["term"], granted=True)))
        return True

    def take(self) -> tuple[list[tuple[str, RaftMessage]], list[tuple[str, RaftMessage]]]:
        """Return and clear the (early, late) messages."""
        early, late = self.early, self.late
        self.early, self.late = [], []
        return early, late
