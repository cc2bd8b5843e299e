"""The background threads of the blocking client, with and without gevent.

gevent turns threads into greenlets, which differ in two ways. They run only while the main thread yields, which the
master of gunicorn may never do. They also survive a fork. Heartbeats therefore stay in a *native* thread. Work that
calls the application must be a greenlet like the rest of it, and a forked child ends its copy.

An application may patch after it has imported this module, so each thread decides when it starts.
"""

import _queue
import importlib
import logging
import math
import os
import sys
import threading
import time
import weakref
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final

logger: Final = logging.getLogger("discovery.client")

_POLL_S: Final = 0.01
_greenlets: Final[weakref.WeakSet[Any]] = weakref.WeakSet()


def under_gevent() -> bool:
    """Return whether gevent has replaced threads with greenlets."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


def report_failure(name: str, error: BaseException, on_failure: Callable[[str], object]) -> None:
    """Log that a thread or task has ended unexpectedly, and give the reason to its owner."""
    logger.error("%s has stopped unexpectedly; restart the process", name, exc_info=error)
    cause = f"{type(error).__name__}: {error}".removesuffix(": ")
    on_failure(f"{name} has stopped unexpectedly ({cause}); restart the process")


class NativeEvent:
    """An event on which one native thread waits. Any thread, greenlet or signal handler may set it."""

    def __init__(self) -> None:
        self._signals: _queue.SimpleQueue[None] = _queue.SimpleQueue()  # gevent replaces queue.SimpleQueue

    def set(self) -> None:
        """End the current or the next wait."""
        if self._signals.empty():
            self._signals.put(None)

    def wait(self, timeout: float) -> bool:
        """Return whether the event was set within ``timeout`` seconds."""
        try:
            self._signals.get(timeout=timeout)
        except _queue.Empty:
            return False
        self.set()  # it stays set until clear()
        return True

    def clear(self) -> None:
        """Make the next wait block."""
        while not self._signals.empty():
            self._signals.get()


@dataclass(eq=False)
class Thread:
    """A daemon thread that reports its failure.

    Args:
        on_failure: receives the reason if ``run`` raises.
        then: called last, also after a failure.
    """

    name: str
    run: Callable[[], object]
    on_failure: Callable[[str], object] = lambda _: None
    then: Callable[[], object] = lambda: None
    has_ended: bool = False
    _pid: int = field(default_factory=os.getpid)
    _ident: int | None = None
    _standard: threading.Thread | None = None

    def start(self, *, native: bool) -> None:
        """Start the thread. Under gevent, it is a greenlet unless it is ``native``."""
        if not under_gevent():
            self._standard = threading.Thread(target=self._work, name=self.name, daemon=True)
            self._standard.start()
            return
        gevent = importlib.import_module("gevent")
        if native:
            gevent.get_hub()  # the first hub gets the default loop, which belongs in the application's thread
            gevent.monkey.get_original("_thread", "start_new_thread")(self._work, (_destroy_hub,))
        else:
            _greenlets.add(gevent.spawn(self._work))

    def join(self, timeout_s: float | None = None) -> None:
        """Wait until the thread has ended, unless it is the caller or belongs to the parent process."""
        if self._ident == threading.get_ident() or self._pid != os.getpid():
            return
        deadline = math.inf if timeout_s is None else time.monotonic() + timeout_s
        # A greenlet that waited on a native lock would stop all the others.
        if self._standard is not None and not under_gevent():
            self._standard.join(timeout_s)
        while not self.has_ended and time.monotonic() < deadline:
            time.sleep(_POLL_S)

    def _work(self, clean_up: Callable[[], object] = lambda: None) -> None:
        self._ident = threading.get_ident()
        try:
            if self._run_and_report():
                clean_up()  # first, because `then` and `has_ended` may let the interpreter exit
                self.then()
        finally:
            self.has_ended = True

    def _run_and_report(self) -> bool:
        """Return false if this is the copy in a forked child, which has ended it."""
        try:
            self.run()
        except BaseException as error:
            if self._pid != os.getpid():
                return False
            report_failure(self.name, error, self.on_failure)
        return True


def _destroy_hub() -> None:
    """Free the descriptors and DNS threads of this thread's hub. An exit during this call can corrupt the heap."""
    sys.modules["gevent"].get_hub().destroy(destroy_loop=True)


def _end_greenlets() -> None:
    for greenlet in list(_greenlets):
        greenlet.kill(block=False)
    _greenlets.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_end_greenlets)
