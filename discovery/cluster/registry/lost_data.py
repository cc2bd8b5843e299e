"""The conditions and remedies of a cluster that has lost the data of all nodes. No I/O.

Nodes and edges print the same commands. The Raft addresses of the members show whether those are for Kubernetes.
"""

import shlex
from collections.abc import Iterable, Sequence
from pathlib import PurePath
from typing import Final

from discovery.base.conditions import Condition
from discovery.base.kubernetes import node_pods
from discovery.base.text import counted

AWAITS_BACKUP: Final = "awaits_backup"
OTHER_CLUSTER: Final = "other_cluster"
OTHER_CA: Final = "other_ca"
EDGE_REFUSALS: Final = frozenset({"token", OTHER_CLUSTER, OTHER_CA})
"""The conditions of an edge that reaches a node and does not follow it. Only that edge can report them."""

_HOSTS_PAGE: Final = "docs/recovery.md, All are lost"
_KUBERNETES_PAGE: Final = "docs/deploy/kubernetes-recovery.md, All volumes are lost"
_RESTORE: Final = "-c setup -- python3 -m discovery.cli.setup.chart.restore"


def rebuild_remedy(raft_addresses: Iterable[str]) -> str:
    """Return how to give a backup to nodes that have no state, without knowing which backups they have."""
    if pod := node_pods.first(raft_addresses):
        command = f"{pod.kubectl_exec} {_RESTORE} <last.snapshot"
        return f"restore a backup with `{command}`, or a scheduled one by its path ({_KUBERNETES_PAGE})"
    command = "discovery init --restore last.snapshot --ca cluster-ca.pem"
    return f"restore a backup, such as the newest in a node's backup.dir, with `{command}` ({_HOSTS_PAGE})"


def awaits_backup(raft_address: str, backups: Sequence[PurePath] = ()) -> Condition:
    """Return the condition of the node at this address, whose cluster may not start empty.

    Args:
        backups: the scheduled backups that this node can read, newest first.
    """
    what = "has lost the data of all nodes, and answers no DNS until it has a backup"
    pod = node_pods.first([raft_address])
    if pod is None:
        remedy = rebuild_remedy([raft_address])
    elif backups:
        what += f"; {backups[0].parent} has {counted(len(backups), 'scheduled backup')}"
        command = f"{pod.kubectl_exec} {_RESTORE} {shlex.quote(str(backups[0]))}"
        remedy = f"restore the newest with `{command}` ({_KUBERNETES_PAGE}). Edges then reconnect by themselves"
    else:
        remedy = (
            f"restore a backup with `{pod.kubectl_exec} {_RESTORE} <last.snapshot` ({_KUBERNETES_PAGE}). "
            "Edges then reconnect by themselves. If you have no backup, replace `<last.snapshot` with `--start-empty`"
        )
    return Condition(AWAITS_BACKUP, what, remedy)


def new_cluster(history: str, raft_addresses: Iterable[str]) -> Condition:
    """Return the condition of an edge whose nodes have started empty, with this history."""
    if pod := node_pods.first(raft_addresses):
        restore = f"`{pod.kubectl_exec} -- discovery snapshot restore - --force <last.snapshot`"
    else:
        restore = "`discovery snapshot restore last.snapshot --force` on a node"
    what = "refuses to follow the nodes, because they have formed a new cluster without its data"
    return Condition(OTHER_CLUSTER, what, f"restore a backup with {restore}; no join is needed. {_discard(history)}")


def replaced_cluster(history: str) -> Condition:
    """Return the condition of an edge that reaches a node with a history that the edge has left."""
    what = "refuses to follow a node whose cluster was replaced by a restore or a recovery"
    return Condition(OTHER_CLUSTER, what, f"stop that node; the edge's log names it. {_discard(history)}")


def other_ca(raft_addresses: Iterable[str]) -> Condition:
    """Return the condition of an edge that does not know the CA of a node, as after a second ``discovery init``."""
    what = "does not trust a node's CA: that node is in another cluster, or this edge has missed a rotation"
    remedy = (
        "if the nodes were set up anew, stop them, move their configuration and data aside, and "
        f"{rebuild_remedy(raft_addresses)}. Without a backup, move this edge's aside instead, and join it again. "
        "After a rotation, run `discovery tokens join --edge` on a node, and the printed command on this edge's host"
    )
    return Condition(OTHER_CA, what, remedy)


def _discard(history: str) -> str:
    return (
        f"To discard this edge's data instead, restart it with --accept-history {history} "
        "(docs/edge.md, When the cluster is replaced)"
    )
