"""The identity of a node and its cluster, as stored in ``identity.json``."""

import msgspec

from discovery.base import feature_levels
from discovery.cluster.raft.protocol.configuration import Configuration, FormerMember, Member


class Identity(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The content of ``identity.json``. ``cluster`` and ``members`` are empty until the cluster is bootstrapped.

    Args:
        incarnation: a random id that is created with the data directory.
        members, former: from the last configuration that this node applied; the snapshot and log take precedence.
        index: the log index of that configuration; 0 for the initial one.
        removed_at: the index of the configuration that removed this node, as reported by other nodes; 0 if none.
        level: the cluster's feature level, as last applied by this node.
        supersedes: ids of the clusters that this one replaced through ``discovery recover``.
        fenced_by: the node that reported that this node's cluster was replaced; empty if it was not.
        copies: ids of clusters that were recovered from a copy of a running member; they cannot fence off this node.
        recovering: the path of the copy, while ``discovery recover`` rewrites the directory.
    """

    format: int
    node: str
    zone: str
    incarnation: str
    cluster: str = ""
    members: dict[str, Member] = {}
    former: tuple[FormerMember, ...] = ()
    index: int = 0
    removed_at: int = msgspec.field(default=0, name="told")
    level: int = feature_levels.BASE
    supersedes: tuple[str, ...] = ()
    fenced_by: str = ""
    copies: tuple[str, ...] = ()
    recovering: str = ""

    @property
    def bootstrapped(self) -> bool:
        """Whether the directory belongs to a cluster."""
        return bool(self.cluster)

    def configuration(self) -> Configuration:
        """Return the configuration that applies until the log or a snapshot holds one.

        It has the lowest feature level, because every node applied the log at that level until an entry raised it.
        """
        return Configuration(dict(sorted(self.members.items())), self.former, self.index)
