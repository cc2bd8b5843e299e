"""Put a time limit on blocking calls that cannot be canceled, such as the lookup of a host name."""

import queue
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence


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


def as_completed[Result](action: Callable[[str], Result], names: Sequence[str]) -> Iterator[Result]:
    """Start ``action`` for all names now, and return the results as they arrive. The caller need not wait for all."""
    finished: queue.SimpleQueue[tuple[Result] | Exception] = queue.SimpleQueue()

    def run(name: str) -> None:
        try:
            finished.put((action(name),))
        except Exception as error:  # the caller's thread raises it
            finished.put(error)

    def next_result() -> Result:
        outcome = finished.get()
        if isinstance(outcome, Exception):
            raise outcome
        return outcome[0]

    run_each(run, names, timeout_s=0)
    return (next_result() for _ in names)
