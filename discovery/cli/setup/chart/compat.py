"""Decide in place of a leader of release 0.9.0, which adds any node that it is asked to."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from discovery.cli.setup.chart.apis import registry
from discovery.cli.setup.errors import SetupError
from discovery.client.http import Client, path


def check_growth(
    leader: Client, id: str, raft: str, earlier: Sequence[str], members: Sequence[dict[str, Any]], *, is_added: bool
) -> None:
    """Allow the node ``id`` to join only as a growth, after the ``earlier`` pods. Raises SetupError."""
    trail = registry(leader, "GET", path("audit") + f"?kind=member&name={id}")["records"]  # newest first
    add = f"`discovery members add {id} --raft {raft}`"
    if trail and trail[0]["action"] == "removed":
        raise SetupError(f"an operator has removed {id}: to add it again, run {add}")
    if not is_added:
        raise SetupError(
            f"the leader runs release 0.9.0, which does not replace members by itself: run `discovery members remove "
            f"{id}`, then {add}"
        )
    voters = {member["id"] for member in members if member["role"] != "learner"}
    for pod in earlier:
        if pod not in voters:
            raise SetupError(f"{pod} must become a voter first")
