"""Make a pod with an empty volume a member, and compare the members with the chart's pods.

The empty pod asks for itself, because a rolling update reaches the leader's pod only after the added pods are ready.
The leader decides, by the rule of :mod:`discovery.cluster.raft.protocol.admission`.
"""

import logging
from collections.abc import Collection, Iterator, Sequence
from typing import Final

import msgspec

from discovery.api.schema.responses.cluster import Cluster
from discovery.base import limits
from discovery.cli.setup.chart.apis import decode, read, registry
from discovery.cli.setup.errors import SetupError
from discovery.client.http import Client, Unreachable, path

logger: Final = logging.getLogger(__name__)
_STATUS_TIMEOUT_S: Final = 3.0


class Pod(msgspec.Struct, frozen=True):
    """A node that the chart expects."""

    id: str
    raft: str
    http: str


def is_empty(node: Client) -> bool:
    """Return whether a node runs and reports that its data directory belongs to no cluster."""
    try:
        response = node.get(path("cluster"))
    except Unreachable:
        return False
    if not response.ok:  # a removed or fenced node, for example
        return False
    cluster = decode(response, Cluster)
    return any(member.id == cluster.node and member.empty for member in cluster.members)


def ask_to_join(id: str, pods: Sequence[Pod], token: str) -> None:
    """Ask the leader to add the empty node ``id``. Raises SetupError or Unreachable; repeating the call is safe."""
    own = next((pod for pod in pods if pod.id == id), None)
    if own is None:
        raise SetupError(f"the chart does not expect {id}: set the value nodes, and do not use `kubectl scale`")
    leader = _find_leader([pod for pod in pods if pod != own], token)
    request = {"id": id, "raft": own.raft, "http": own.http, "if_empty": True}
    with Client([leader.http], token, limits.MEMBERSHIP_TIMEOUT_S + _STATUS_TIMEOUT_S) as client:
        registry(client, "POST", path("cluster", "members"), request)
    logger.info("the leader has added this node, and must now connect to it")


def _find_leader(pods: Sequence[Pod], token: str) -> Pod:
    reasons = []
    for pod in pods:
        try:
            with Client([pod.http], token, _STATUS_TIMEOUT_S) as client:
                cluster = read(client, path("cluster"), Cluster)
        except (SetupError, Unreachable) as error:
            reasons.append(f"{pod.id}: {error}")
            continue
        if cluster.leader == pod.id:
            return pod
        reasons.append(f"{pod.id} does not lead")
    raise SetupError(f"found no leader ({'; '.join(reasons)})")


def differences(pods: Sequence[Pod], members: Collection[str]) -> Iterator[str]:
    """Describe each member without a pod and each pod that is no member, with the remedy."""
    for id in sorted(set(members) - {pod.id for pod in pods}):
        yield f"the member {id} has no pod: upgrade with nodes=5, or run `discovery members remove {id}`"
    for pod in pods:
        if pod.id not in members:
            yield (
                f"the pod {pod.id} is not a member: see the log of its container setup. If it was removed, run "
                f"`discovery members add {pod.id} --raft {pod.raft}`"
            )
