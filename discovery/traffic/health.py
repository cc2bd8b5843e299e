"""The health model: how checks, an agent and an operator determine the state of an instance. No I/O.

:func:`state` is the rule. The registry stores its result with the instance, as ``status`` and ``warning``, and every
interface shows that result: as it is, through :func:`is_published`, or through :func:`as_check`.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final, Literal, NamedTuple

CheckStatus = Literal["passing", "warning", "critical"]
CHECK_STATUSES: Final[tuple[CheckStatus, ...]] = ("passing", "warning", "critical")  # from best to worst
Hold = Literal["draining", "maintenance"]
"""A status that keeps an instance out of service until whoever set it ends it."""
COMMAND_FAILED: Final = "the command failed"
"""The start of the ``detail`` with which ``discovery run`` and the Python client report a crash."""
WAS_FAILING: Final = "its check was failing"
"""The ``detail`` of a deregistration if no earlier event shows that failure, because a drain has hidden it."""
STOP_REQUESTED: Final = "; it was told to stop"
"""The end of the ``detail`` of a container's exit that would otherwise look like a crash."""
_CLEAN_EXIT: Final = re.compile(r"(?:exit|process exited with code) (?:0|143)\b")  # 143 is SIGTERM


class State(NamedTuple):
    """The health of an instance. ``warning`` means that a check warns, which alone does not make it unready."""

    status: Literal["ready", "not_ready", "draining", "maintenance"]
    warning: bool


def state(checks: Iterable[CheckStatus], *, agent_failed: bool = False, hold: Hold | None = None) -> State:
    """Compute the state of an instance. A hold overrides everything else.

    Args:
        checks: the statuses of its own checks, and of those of its node that count for it.
        agent_failed: the agent of its host has failed, and the instance depends on it.
    """
    statuses = set(checks)
    is_failing = agent_failed or "critical" in statuses
    return State(hold or ("not_ready" if is_failing else "ready"), "warning" in statuses)


def hold_of(status: str) -> Hold | None:
    """Return the status if it is a hold."""
    return "draining" if status == "draining" else "maintenance" if status == "maintenance" else None


def is_failure(reason: str, detail: str) -> bool:
    """Return whether the event of a removal shows that nobody wanted it. A change needs a new feature level."""
    if reason == "container_died":
        return not (_CLEAN_EXIT.match(detail) or detail.endswith(STOP_REQUESTED))
    return reason in ("expired", "check_failed") or detail.startswith(COMMAND_FAILED)


def is_published(status: str, publish_not_ready: bool) -> bool:
    """Return whether an instance takes traffic. The setting of its service never overrides a hold."""
    return status == "ready" or (publish_not_ready and status == "not_ready")


def as_check(status: str, warning: bool) -> CheckStatus:
    """Return the status of a check that stands for the whole state of an instance."""
    return "critical" if status != "ready" else "warning" if warning else "passing"


def worst(statuses: Iterable[CheckStatus]) -> CheckStatus:
    """Return the worst status, or ``passing`` if there are none."""
    return max(statuses, key=CHECK_STATUSES.index, default="passing")
