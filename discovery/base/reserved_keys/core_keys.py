"""The keys in which the core keeps its state, how their names are built, and how their values are read. No I/O.

The names are a stored format. They begin with ``consul/`` because every release protects that folder from other tokens
than an operator's, and copies it to the edges.
"""

import re
from typing import Final

import msgspec

from discovery.base.traffic.holds import NO_INTENT, Intent

ALL: Final = "consul/"  # the folder of these keys, and of all that the Consul API writes
CONSUL_KV: Final = "consul/kv/"  # the key-value data of Consul clients, which is theirs and not the core's
NODES: Final = "consul/node/"  # agents, and the nodes that Consul clients have registered
ALIVE: Final = "consul/alive/"  # SERVICE/INSTANCE/CHECK or /AGENT/CHECK, which exists while its lease lives
SETTINGS: Final = "consul/settings"  # a single key with the cluster settings
HOLDS: Final = "consul/hold/"  # HOST or NAMESPACE/SERVICE/ID: what operators want for it
SUSPECTS: Final = "consul/suspect/"  # AGENT: the Unix ms at which its host was marked
AWAY: Final = "consul/away/"  # AGENT: an edge that has left or was reaped, and may return
ISSUERS: Final = "consul/issuer/"  # the trusted issuers of JWTs; the value of a removed one is empty
REBUILT: Final = "consul/rebuilt"  # a single key with the Unix time of `discovery init --restore`
WITHHELD: Final = "consul/withheld"  # a single key that only a state without the keys of users has

_ESCAPE_SEQUENCE: Final = re.compile(r"%(25|2F|00|2E)")
_WEIGHT_MAX: Final = 65_535
_YEAR_9999_MS: Final = 253_402_300_799_000
_decode_intent: Final = msgspec.json.Decoder(Intent).decode


def covers_consul_kv(prefix: str) -> bool:
    """Return whether a native prefix covers all Consul keys without naming them, as ``con`` and the empty one do."""
    return CONSUL_KV.startswith(prefix) and prefix != CONSUL_KV


def escape(part: str) -> str:
    """Escape text for use as one key segment, which cannot contain a slash or NUL, or be ``.`` or ``..``."""
    if "/" in part or "%" in part or "\0" in part:
        return escape_chars(part)
    return f"%2E{part[1:]}" if part in (".", "..") else part


def escape_chars(text: str) -> str:
    """Escape the characters that no segment can contain."""
    return text.replace("%", "%25").replace("/", "%2F").replace("\0", "%00")


def unescape(segment: str) -> str:
    """Reverse :func:`escape`."""
    return _ESCAPE_SEQUENCE.sub(lambda match: chr(int(match[1], 16)), segment) if "%" in segment else segment


def key(prefix: str, *parts: str) -> str:
    """Build a key under ``prefix`` with one escaped segment per part."""
    text = "".join(parts)
    is_plain = not ("/" in text or "%" in text or "\0" in text or "." in parts or ".." in parts)
    return prefix + "/".join(parts if is_plain else map(escape, parts))


def parts(key: str, prefix: str) -> list[str]:
    """Reverse :func:`key`."""
    return list(map(unescape, key.removeprefix(prefix).split("/")))


def decode[Record](value: bytes, kind: type[Record]) -> Record | None:
    """Decode a record, or return ``None`` if it is invalid. Clients of ``/api/v1`` can write anything to a key."""
    try:
        return msgspec.json.decode(value, type=kind)
    except msgspec.MsgspecError, ValueError, RecursionError:
        return None


def read_intent(value: bytes) -> Intent:
    """Decode a value below :data:`HOLDS`. A log can hold any value there, and that must not stop ``apply``."""
    try:
        intent = _decode_intent(value)
    except msgspec.MsgspecError, ValueError, RecursionError:
        return NO_INTENT
    has_valid_weight = 0 <= intent.weight <= _WEIGHT_MAX
    has_valid_time = 0 <= intent.since_ms <= _YEAR_9999_MS
    has_distinct_holds = len(set(intent.holds)) == len(intent.holds)
    return intent if has_valid_weight and has_valid_time and has_distinct_holds else NO_INTENT
