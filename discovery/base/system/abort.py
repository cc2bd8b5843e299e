"""End a node or edge process after a fatal error."""

import contextlib
import logging
import os
import threading
from typing import Final, NoReturn

logger: Final = logging.getLogger(__name__)
_FATAL_LOG_TIMEOUT_S: Final = 1.0


def abort_process(operation: str, error: BaseException) -> NoReturn:
    """Log the failure and exit with code 1 immediately, without exit handlers that could write inconsistent state."""
    # Blocked logging (a lock held by another thread) must not keep the process alive.
    exit_timer = threading.Timer(_FATAL_LOG_TIMEOUT_S, os._exit, (1,))
    exit_timer.daemon = True
    with contextlib.suppress(RuntimeError):  # the process table is full
        exit_timer.start()
    logger.critical("fatal error, stopping the node: %s", operation, exc_info=error)
    for handler in (*logging.getLogger().handlers, *logging.getLogger("discovery").handlers):
        handler.flush()
    os._exit(1)
