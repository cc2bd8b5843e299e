"""The side of a new process in a live upgrade: load while the old process still serves, and then wait for it to exit.

The supervisor names a socket in an environment variable. The process sends one message: :data:`LOADED`, or why it has
failed. The supervisor responds with :data:`TAKE_OVER`.
"""

import contextlib
import gc
import os
from collections.abc import Iterator
from typing import Final

VARIABLE: Final = "DISCOVERY_STANDBY_FD"
LOADED: Final = b"\0"
TAKE_OVER: Final = b"\1"
MESSAGE_BYTES_MAX: Final = 1000


def report_failure(reason: str) -> None:
    """Tell the supervisor why this process cannot load, if it is part of an upgrade."""
    if fd := os.environ.get(VARIABLE):
        with contextlib.suppress(OSError):
            os.write(int(fd), reason.encode(errors="replace")[:MESSAGE_BYTES_MAX])


@contextlib.contextmanager
def reporting_failure() -> Iterator[None]:
    """Pass an exception of the block to :func:`report_failure`, and raise it again."""
    try:
        yield
    except Exception as error:
        report_failure(f"{type(error).__name__}: {error}")
        raise


def wait_for_predecessor() -> bool:
    """Block until the process that this one replaces has exited. Return false at once if there is none."""
    fd = os.environ.pop(VARIABLE, "")
    if not fd:
        return False
    gc.collect()
    gc.freeze()  # so that no collection visits the modules again while clients wait
    with open(int(fd), "r+b", buffering=0) as channel:
        with contextlib.suppress(BrokenPipeError):  # the predecessor has crashed, and the response is already here
            channel.write(LOADED)
        if channel.read(1) != TAKE_OVER:
            raise SystemExit(1)
    return True
