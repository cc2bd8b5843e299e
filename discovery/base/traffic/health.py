"""The health model: how checks, an agent and an operator determine the state of an instance. No I/O.

:func:`state` is the rule. The registry stores its result with the instance, as ``status`` and ``warning``, and every
interface shows that result: as it is, through :func:`is_published`, or through :func:`as_check`.
"""

from collections.abc import Iterable
from typing import Final, Literal, NamedTuple

CheckStatus = Literal["passing", "warning", "critical"]
CHECK_STATUSES: Final[tuple[CheckStatus, ...]] = ("passing", "warning", "critical")  # from best to worst
Hold = Literal["draining", "maintenance"]
"""A status that keeps an instance out of service until whoever set it ends it."""
WAS_FAILING: Final = "its check was failing"
"""The ``detail`` of a deregistration if no earlier event shows that failure, because a drain has hidden it."""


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
    has_warning = "warning" in statuses
    if hold:
        return State(hold, has_warning)
    return State("not_ready" if is_failing else "ready", has_warning)


def hold_of(status: str) -> Hold | None:
    """Return the status if it is a hold."""
    if status == "draining":
        return "draining"
    if status == "maintenance":
        return "maintenance"
    return None


def is_published(status: str, publish_not_ready: bool) -> bool:
    """Return whether an instance takes traffic. The setting of its service never overrides a hold."""
    return status == "ready" or (publish_not_ready and status == "not_ready")


def as_check(status: str, warning: bool) -> CheckStatus:
    """Return the status of a check that stands for the whole state of an instance."""
    if status != "ready":
        return "critical"
    return "warning" if warning else "passing"


def worst(statuses: Iterable[CheckStatus]) -> CheckStatus:
    """Return the worst status, or ``passing`` if there are none."""
    return max(statuses, key=CHECK_STATUSES.index, default="passing")
