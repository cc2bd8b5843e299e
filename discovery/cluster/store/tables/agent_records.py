"""The keys that a cluster writes about itself: the records of its agents, and its settings. No I/O.

From feature level 8 every cluster has these keys, even if no client has written anything. They therefore do not make
it "not empty" for a restore, and no delete by prefix removes them. They share their prefixes
(:mod:`discovery.base.reserved_keys.own_keys`) with the records of Consul clients.
"""

import re
from collections.abc import Mapping
from typing import Final

import msgspec

from discovery.base.model import KeyRecord
from discovery.base.reserved_keys.agents import LIVENESS_CHECK, SETTINGS_KEY
from discovery.base.reserved_keys.catalog_names import CHECK_IDS, NODE_CHECKS, OUTPUTS
from discovery.base.reserved_keys.core_keys import ALIVE, NODES, SUSPECTS
from discovery.cluster.store.tables.leases import LeaseRecord

_CHECK_PREFIXES: Final = (NODE_CHECKS, f"{ALIVE}/", CHECK_IDS, f"{OUTPUTS}/")
_LIVENESS_KEY: Final = re.compile(rf"{ALIVE}/([^/]+)/{LIVENESS_CHECK}")


class _Record(msgspec.Struct):
    """The fields that mark a stored node or check as an agent's."""

    role: str = ""
    kind: str = ""
    left: object = False  # any value decodes, as in the releases that did not read it


_decode: Final = msgspec.json.Decoder(_Record).decode


def _read(value: bytes) -> _Record:
    try:
        return _decode(value)
    except msgspec.MsgspecError, ValueError, RecursionError:
        return _Record()


def role(node: KeyRecord | None) -> str:
    """Return the role in a stored node record, or an empty string if it is not an agent's."""
    return "" if node is None else _read(node.value).role


def is_agent(node: KeyRecord | None) -> bool:
    """Return whether a stored node is that of an agent that has not been removed."""
    record = _Record() if node is None else _read(node.value)
    return bool(record.role) and record.left is not True


def keys_of(agent: str) -> list[str]:
    """Return the keys that an agent can have. The first is that of its node."""
    return [NODES + agent, *(f"{prefix}{agent}/{LIVENESS_CHECK}" for prefix in _CHECK_PREFIXES)]


def lease_agent(lease: LeaseRecord) -> str:
    """Return the name of the agent whose liveness key is the lease's only attachment, or an empty string."""
    attached = lease.attached
    key = next(iter(attached)) if isinstance(attached, dict) and len(attached) == 1 else attached
    return liveness_agent(key) if isinstance(key, str) else ""


def liveness_agent(key: str) -> str:
    """Return the name of the agent whose liveness key this is, or an empty string."""
    match = _LIVENESS_KEY.fullmatch(key)
    return match[1] if match else ""


def _may_be_record(key: str, value: bytes) -> bool:
    if key.startswith(NODES):
        return bool(_read(value).role)
    if key.endswith(f"/{LIVENESS_CHECK}") and key.startswith(_CHECK_PREFIXES):
        return not key.startswith(NODE_CHECKS) or _read(value).kind == "serf"
    return key == SETTINGS_KEY or key.startswith(SUSPECTS)


def is_record(key: str, records: Mapping[str, KeyRecord]) -> bool:
    """Return whether a key holds the cluster settings, or the node, liveness check or mark of an agent."""
    if not _may_be_record(key, records[key].value):
        return False
    if not key.startswith(_CHECK_PREFIXES):
        return True
    # A client can also register a check named serfHealth on its node.
    node_key = NODES + key.split("/")[-2]
    return node_key in records and _may_be_record(node_key, records[node_key].value)
