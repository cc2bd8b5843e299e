"""Put a time limit on blocking calls that cannot be canceled, such as the lookup of a host name."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable


def run_each(action: Callable[[str], None], names: Iterable[str], timeout_s: float) -> None:
    """Call ``action`` for all names at once, and wait until the calls have ended or the time is up.

    A late call keeps running. Unlike one in a ``ThreadPoolExecutor``, it does not delay the exit of the process.
    """
    threads = [threading.Thread(target=action, args=(name,), daemon=True) for name in names]
    deadline = time.monotonic() + timeout_s
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(max(deadline - time.monotonic(), 0))
