"""PySyncObj's environment: a source hash check, and replacements for its clock, randomness, pickle and I/O.

The library looks up its module globals ``monotonicTime``, ``random`` and ``pickle`` on each call, so they can be
replaced from outside. Time is frozen for one pass of one engine. All decisions in the pass see the same time, and a
simulation can choose it. Private names are used only in :mod:`.syncobj`.

A *pass* is one step of the engine, followed by at most one log sync.
"""

import hashlib
import random
from pathlib import Path
from typing import Any, Final

import pysyncobj.syncobj as base
from pysyncobj.poller import Poller
from pysyncobj.transport import Transport

from discovery.base.errors import ConfigError
from discovery.cluster.raft.protocol.messages import RaftMessage, RequestVote, ResponseVote

SOURCE_SHA256: Final = "e8bdf06797085d734df86e24ab4802fe87893dff77268565ec036f7ad4a1cfe4"
"""The hash of syncobj.py in PySyncObj 0.3.17. We rely on its private names, so any other source is unsupported."""

# Read once, because an installation may replace the file while this process still runs the code that it imported.
_IMPORTED_SHA256: Final = hashlib.sha256(Path(base.__file__).read_bytes()).hexdigest()


def verify_source(expected: str = SOURCE_SHA256) -> None:
    """Check that the imported PySyncObj is exactly the source that was reviewed and tested.

    Raises:
        ConfigError: the hash of its ``syncobj.py`` differs.
    """
    if expected != _IMPORTED_SHA256:
        raise ConfigError(
            f"pysyncobj: {base.__file__} has SHA-256 {_IMPORTED_SHA256}, but this release requires {expected}: "
            "install an unmodified pysyncobj==0.3.17"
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
        """Queue a vote request or vote, the only messages that PySyncObj may send. The vote must be durable first."""
        if message["type"] == "request_vote":
            term, index, last = message["term"], message["last_log_index"], message["last_log_term"]
            self.late.append((node.id, RequestVote(term, index, last)))
        elif message["type"] == "response_vote":
            self.late.append((node.id, ResponseVote(message["term"], granted=True)))
        else:
            raise RuntimeError(f"PySyncObj sent {message['type']}: a code path that must not run was reached")
        return True

    def take(self) -> tuple[list[tuple[str, RaftMessage]], list[tuple[str, RaftMessage]]]:
        """Return and clear the (early, late) messages."""
        early, late = self.early, self.late
        self.early, self.late = [], []
        return early, late
