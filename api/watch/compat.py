"""Give the edges of earlier releases the feed in a form that they know. No I/O."""

from __future__ import annotations

from typing import Final

from discovery import feature_levels
from discovery.access.token_lifecycle import secrets_of
from discovery.api.watch.encoding import Format
from discovery.checks.redaction import public_value
from discovery.feed import compat as feed_compat
from discovery.store.snapshot.writer import Converter

# An edge of release 0.1.0 runs no checks, and would show their secrets to its readers.
DOWNGRADE: Final = Converter(feed_compat.downgrade, public_value, tokens=secrets_of)
OLD_EDGE: Final = "this cluster keeps keys off edges, which needs release 0.8.0: upgrade this edge"


def feed_format(level: int, *, chunked: bool) -> Format:
    """Return the format for an edge of a feature level. One of release 0.1.0 announces none, and so has level 0."""
    return Format(
        sse=False,
        chunked=chunked,
        feed=True,
        downgraded=level < feed_compat.RECORDS_LEVEL,
        needs_keys=level < feature_levels.CONVERGENCE,
        compressed=level >= feature_levels.COMPRESSION,
    )


def state_converter(current: Converter, level: int) -> Converter:
    """Return the converter of a state file for an edge of a feature level."""
    convert = DOWNGRADE if level < feed_compat.RECORDS_LEVEL else current
    return convert._replace(hides_mark_log=level < feature_levels.MARK_HISTORY)
