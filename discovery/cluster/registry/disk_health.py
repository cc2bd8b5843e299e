"""Share disk errors between nodes, so that a quorum error can name the affected nodes.

A healthy node sends nothing. A report stays valid until the node clears it or stops repeating it.
"""

from collections.abc import Callable
from typing import Final

import msgspec

from discovery.base import limits
from discovery.base.errors import NotApplied, OutcomeUnknown, Overloaded
from discovery.cluster.lease.leadership import Consensus, retrieve_exception
from discovery.cluster.raft.protocol.types import RaftStatus

_KIND: Final = "trouble"  # the peer request's name on the wire, which must not change
_REPORT_TIMEOUT_S: Final = 1.0


class DiskHealth:
    """The disk errors of this node and those reported by its peers.

    Args:
        raft: carries the reports.
        clock: monotonic seconds.
    """

    def __init__(self, raft: Consensus, clock: Callable[[], float]) -> None:
        self._raft = raft
        self._clock = clock
        self._reporting = False
        self._reports: dict[str, tuple[float, str]] = {}
        raft.on_request(_KIND, self._on_report)

    def broadcast(self) -> None:
        """Send this node's disk error to all peers, or one empty report after it clears. Call this once a second."""
        status = self._raft.status()
        problem = status.disk.problem
        if not problem and not self._reporting:
            return
        self._reporting = bool(problem)
        payload = problem[: limits.TROUBLE_CHARS_MAX].encode()
        for member in status.members:  # a report that fails is repeated a second later
            if member.id != status.node:
                self._raft.request(member.id, _KIND, payload, _REPORT_TIMEOUT_S).add_done_callback(retrieve_exception)

    def _on_report(self, peer: str, payload: bytes) -> bytes:
        text = payload.decode("utf-8", "replace")[: limits.TROUBLE_CHARS_MAX]
        self._reports.pop(peer, None)
        if text and any(member.id == peer for member in self._raft.status().members):
            self._reports[peer] = self._clock(), text
        return b""

    def annotate_status(self, status: RaftStatus) -> RaftStatus:
        """Return the status with each member's known disk error filled in."""
        errors = self._errors_by_node(status)
        if not errors:
            return status
        members = [msgspec.structs.replace(member, problem=errors.get(member.id, "")) for member in status.members]
        return msgspec.structs.replace(status, members=tuple(members))

    def annotate_error(self, error: NotApplied | OutcomeUnknown) -> None:
        """Append the known disk errors to a quorum error."""
        errors = {} if isinstance(error, Overloaded) else self._errors_by_node(self._raft.status())
        if others := [f"{node}: {text}" for node, text in sorted(errors.items()) if text not in error.detail]:
            error.detail += " (nodes with disk errors: " + "; ".join(others) + ")"
            error.args = (error.detail,)

    def _errors_by_node(self, status: RaftStatus) -> dict[str, str]:
        now = self._clock()
        self._reports = {
            node: report for node, report in self._reports.items() if now - report[0] < limits.TROUBLE_S_MAX
        }
        errors = {node: text for node, (_, text) in self._reports.items()}
        if status.disk.problem:
            errors[status.node] = status.disk.problem
        return errors
