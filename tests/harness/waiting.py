"""Wait for a condition: :func:`eventually` in a synchronous test, and :func:`until` in an asynchronous one."""

import asyncio
import http.client
import time
from collections.abc import Callable
from typing import Final

POLL_S: Final = 0.02
POLL_S_MAX: Final = 0.3
HOLD_POLL_S: Final = 0.1


def eventually[T](
    attempt: Callable[[], T], timeout_s: float = 30.0, what: str = "the condition", *, poll_s: float = POLL_S
) -> T:
    """Call ``attempt`` until it returns a true value, and return that value.

    A test that measures how long the wait takes passes a shorter ``poll_s``.

    Raises:
        TimeoutError: it returned false values or raised OSError for ``timeout_s`` seconds.
    """
    deadline = time.monotonic() + timeout_s
    last: object = None
    while (started := time.monotonic()) < deadline:
        try:
            if value := attempt():
                return value
            last = value
        except (OSError, http.client.HTTPException) as error:
            last = error
        # An attempt that starts a process is expensive. Pause as long as it took, so that polling leaves CPU time.
        time.sleep(min(max(poll_s, time.monotonic() - started), POLL_S_MAX))
    raise TimeoutError(f"timed out after {timeout_s:.1f} s waiting for {what}; last result: {last!r}")


async def until[T](condition: Callable[[], T], timeout_s: float = 60.0, what: str = "the condition") -> T:
    """Let the event loop run until ``condition`` returns a true value, and return that value.

    The first checks follow every turn of the loop, so a test can act between two steps of a task. Later ones are rarer.

    Raises:
        TimeoutError: it returned false values for ``timeout_s`` seconds.
    """
    started = time.monotonic()
    while not (value := condition()):
        waited_s = time.monotonic() - started
        if waited_s > timeout_s:
            raise TimeoutError(f"timed out after {timeout_s:.1f} s waiting for {what}; last result: {value!r}")
        await asyncio.sleep(0 if waited_s < POLL_S else min(waited_s / 20, POLL_S))
    return value


def throughout(condition: Callable[[], object], duration_s: float, what: str = "the condition") -> None:
    """Assert that ``condition`` returns a true value at every check for ``duration_s`` seconds, and once after."""
    started = time.monotonic()
    while True:
        waited_s = time.monotonic() - started
        assert condition(), f"{what} ended after {waited_s:.1f} s"
        if waited_s >= duration_s:
            return
        time.sleep(HOLD_POLL_S)
