"""The list of syncs. It is not with the syncs, because ``status`` and ``explain`` read it too."""

import msgspec


class SyncView(msgspec.Struct):
    """A sync. ``connected`` counts replicas that follow the source. ``reason`` is why it is stale or incomplete.

    For an export to Kubernetes, ``instances`` counts those exported, and ``warnings`` say what it cannot express.
    """

    sync: str
    kind: str
    name: str
    replicas: int
    connected: int
    instances: int
    stale: bool
    stale_since: str | None
    reason: str
    warnings: tuple[str, ...]


class Syncs(msgspec.Struct):
    """The syncs that have a replica or data."""

    syncs: list[SyncView]
    revision: int
