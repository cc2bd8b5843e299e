"""The keys in which the core keeps its state, and the record of a hold. No I/O.

The names are a stored format. They begin with ``consul/`` because every release protects that folder from other tokens
than an operator's, and copies it to the edges.
"""

from __future__ import annotations

from typing import Final

import msgspec

from discovery.traffic.holds import NO_INTENT, Intent

SETTINGS: Final = "consul/settings"  # a single key with the cluster settings
HOLDS: Final = "consul/hold/"  # HOST or NAMESPACE/SERVICE/ID: what operators want for it
SUSPECTS: Final = "consul/suspect/"  # AGENT: the Unix ms at which its host was marked
ISSUERS: Final = "consul/issuer/"  # the trusted issuers of JWTs; the value of a removed one is empty
REBUILT: Final = "consul/rebuilt"  # a single key with the Unix time of `discovery init --restore`

_WEIGHT_MAX: Final = 65_535
_YEAR_9999_MS: Final = 253_402_300_799_000
_decode_intent: Final = msgspec.json.Decoder(Intent).decode


def read_intent(value: bytes) -> Intent:
    """Decode a value below :data:`HOLDS`. Earlier releases stored any value, and that must not stop ``apply``."""
    try:
        intent = _decode_intent(value)
    except (msgspec.MsgspecError, ValueError, RecursionError):
        return NO_INTENT
    has_valid_weight = 0 <= intent.weight <= _WEIGHT_MAX
    has_valid_time = 0 <= intent.since_ms <= _YEAR_9999_MS
    has_distinct_holds = len(set(intent.holds)) == len(intent.holds)
    return intent if has_valid_weight and has_valid_time and has_distinct_holds else NO_INTENT
