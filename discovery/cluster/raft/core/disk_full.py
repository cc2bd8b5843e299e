"""Behavior of a node whose disk is full: it gives up leadership, rejects writes, and keeps following the leader.

This is safe because votes and acknowledgments are sent only after a sync, and there is none while the log is blocked.
Received entries may be buffered in memory and applied up to the leader's commit index, because a majority that excludes
this node has them on disk. A crash loses nothing that this node has acknowledged.

A *pass* is one step of the engine, followed by at most one log sync. The log is *blocked* while it cannot be written.
"""

import msgspec

from discovery.base.errors import DiskFull
from discovery.cluster.raft.core.disk_space import DiskSpace
from discovery.cluster.raft.core.prevote import PreVoter
from discovery.cluster.raft.core.proposals import Proposals
from discovery.cluster.raft.core.syncobj import FOLLOWER, LEADER, Core
from discovery.cluster.raft.protocol import entries
from discovery.cluster.raft.protocol.messages import AppendEntries, Campaign


class DiskFullHandler:
    """The steps that the engine adds to a pass while :attr:`.disk_space.DiskSpace.cause` is set."""

    def __init__(self, disk_space: DiskSpace, core: Core, prevote: PreVoter, proposals: Proposals) -> None:
        self._disk_space, self._core, self._prevote, self._proposals = disk_space, core, prevote, proposals

    def begin_pass(self) -> None:
        """Stop campaigning, stop voting if the log is blocked, and give up leadership."""
        core, disk_space = self._core, self._disk_space
        cause = disk_space.cause
        self._prevote.may_campaign, self._prevote.may_vote = not cause, not (cause and disk_space.log_blocked)
        if not cause or core.state == FOLLOWER:
            return
        if core.state == LEADER:
            self._transfer_leadership()
        core.step_down()
        if disk_space.log_blocked and not core.voters:
            self._discard_unwritten()

    def _transfer_leadership(self) -> None:
        """Tell the most up-to-date voter to campaign at once. If that fails, a normal election follows."""
        core = self._core
        voters = [peer for peer, node in core.nodes.items() if node in core.connected and peer in core.voters]
        if voters:
            target = max(voters, key=lambda peer: core.match[core.nodes[peer]])
            core.outbox.early.append((target, Campaign(core.term)))

    def _discard_unwritten(self) -> None:
        """Fail the unwritten entries of a sole voter. No other voter has them, so they were definitely not applied."""
        core = self._core
        first_unwritten = core.durable + 1
        if not core.first_index < first_unwritten <= core.last_index:
            return
        commands = [command for command, _, _ in core.wal[first_unwritten - core.first_index :]]
        core.truncate(first_unwritten)
        packed = (entries.unpack(command)[1] for command in commands if command.startswith(entries.REGULAR))
        self._proposals.fail([wire_id for items in packed for wire_id, _ in items], DiskFull(self._disk_space.cause))

    def reject_writes(self) -> None:
        """Reject the writes of local clients that are not in any log yet."""
        self._proposals.reject_queued(DiskFull(self._disk_space.cause))

    def on_append(self, peer: str, message: AppendEntries) -> None:
        """Handle an append while the log cannot be written: buffer its entries in memory, up to a limit.

        A node that falls behind forgets the leader, because it cannot catch up.
        """
        core = self._core
        if not self._disk_space.try_buffer(sum(len(entry[0]) for entry in message.entries)):
            message = msgspec.structs.replace(message, entries=())
        core.on_append(peer, message)
        if message.commit > core.last_index:
            core.forget_leader(peer, core.term)
