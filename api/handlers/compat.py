"""Serve requests in a cluster that is still at an earlier feature level."""

from __future__ import annotations

from discovery import feature_levels
from discovery.api.request.context import Call
from discovery.errors import Conflict
from discovery.reserved_keys import own_keys


async def protect_own_keys(call: Call, prefix: str) -> None:
    """Refuse a delete by prefix that would remove own keys, as it does below feature level 15. Raises Conflict."""
    if call.registry.level >= feature_levels.OWN_KEYS or not own_keys.spared_by(prefix):
        return
    await call.registry.barrier()  # this node may not have applied the latest hold yet
    level = call.registry.level
    if level < feature_levels.OWN_KEYS and (entry := call.store.own_keys_under(prefix)):
        raise Conflict(
            f"this delete would also remove {entry.content} ({entry.prefix}), because the cluster is at feature level "
            f"{level}: use a longer prefix, or upgrade all nodes to reach level {feature_levels.OWN_KEYS}; "
            "nothing was deleted"
        )
