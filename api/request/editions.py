"""Put the edition of a host's view (:mod:`discovery.agent.view`) into the index of a blocking query. No I/O.

Clients ignore a response whose index is the one that they know, but the view changes without a revision. Its indexes
therefore lie far above all revisions, and have the edition in their upper bits. Any server answers an index of another
edition at once, so a client misses nothing when the view changes or ends, or when it turns to another server.
"""

from __future__ import annotations

from typing import Final

from discovery.agent.view import EDITIONS

_FIRST: Final = 2**52  # JavaScript's numbers are exact up to twice as much
_REVISIONS: Final = 2**40


def join(edition: int, index: int) -> int:
    """Return the index that a client gets."""
    return _FIRST + edition * _REVISIONS + index if edition else index


def split(index: int) -> tuple[int, int]:
    """Return the edition and the store's index in one that a client has sent."""
    edition, revision = divmod(index - _FIRST, _REVISIONS)
    return (edition, revision) if 0 < edition <= EDITIONS else (0, index)
