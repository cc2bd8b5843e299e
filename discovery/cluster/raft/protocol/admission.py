"""The rule for admitting a node with an empty data directory at its own request, without an operator. No I/O.

One entry both removes the member whose directory was lost and adds the empty one as a learner. That changes at most one
vote, and leaves no state in between that a new leader could mistake for a removal by an operator.
"""

from discovery.base.errors import Conflict
from discovery.cluster.raft.protocol.configuration import Add, Admit, Configuration


def admit(configuration: Configuration, request: Admit, empty_incarnation: str) -> Configuration:
    """Return the configuration with the node as a learner, or the same one if it has been added already.

    Args:
        empty_incarnation: the incarnation of the authenticated peer with this id, if that announces an empty data
            directory; otherwise "".

    Raises:
        Conflict: the node must not be admitted now.
    """
    node = request.node
    member = configuration.members.get(node)
    if member is not None and member.incarnation in ("", empty_incarnation):
        return configuration

    removals = [former for former in configuration.former if former.node == node]
    if member is None and removals and not removals[-1].was_lost:
        raise Conflict(
            f"an operator has removed {node}: to add it again, run `discovery members add {node} --raft {request.raft}`"
        )

    # The leader cannot have heard from a new id, which it does not dial. That learner gets nothing until it connects.
    is_dialed = member is not None or bool(removals)
    if is_dialed and not empty_incarnation:
        raise Conflict(
            f"{node} is not connected to the leader with an empty data directory. If this lasts, check its Raft port "
            "and its certificate"
        )

    learners = configuration.members.keys() - configuration.voters()
    if learners and node not in learners:
        raise Conflict(f"{min(learners)} must catch up first: wait for it, or remove it")

    if member is not None:
        configuration = configuration.remove_member(node, was_lost=True)
    return configuration.add_learner(Add(node, request.raft, request.http), empty_incarnation)
