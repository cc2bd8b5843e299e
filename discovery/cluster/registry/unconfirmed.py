"""Check a token again before its request writes, if the node that accepted it was stale or had no leader.

Such a node may have missed a revocation. It still serves reads and heartbeats with the tokens that it knows, but a
write waits until the node has caught up (:meth:`.service.Registry.write`), and the token must be valid then.
"""

from collections.abc import Callable
from contextvars import ContextVar
from typing import Final

_checks: Final[ContextVar[list[Callable[[], None]] | None]] = ContextVar("unconfirmed token", default=None)


def begin(check: Callable[[], None]) -> Callable[[], None]:
    """Make the writes of the calling task depend on ``check``. Return the function that ends this."""
    checks = [check]
    _checks.set(checks)
    return checks.clear  # also for the tasks that the request has started, which have a copy of the context


def check_token() -> None:
    """Raise Unauthorized if the calling task writes for a request whose token has turned out to be invalid."""
    for check in _checks.get() or ():
        check()
