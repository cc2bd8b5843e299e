"""Keep SIGTERM from a server until the instances of its process have drained.

A server such as uvicorn or gunicorn stops serving on that signal, and only then lets the application close its client.
This module wraps the server's handler, and raises the signal again once the instances are deregistered.

A server may set its handler after the application has registered. Only the main thread can wrap that one, so a guard
interrupts it with SIGURG, which has no effect by default.
"""

import _signal  # type: ignore[import-not-found]
import contextlib
import logging
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from types import FrameType
from typing import Final, NoReturn

from discovery.client import threads
from discovery.client.forks import PerProcess
from discovery.client.registration_state import DEREGISTER_TIMEOUT_S, RegistrationState

logger: Final = logging.getLogger("discovery.client")

Action = Callable[[int, FrameType | None], object] | int

GUNICORN: Final = "gunicorn.arbiter"
POLL_S: Final = 0.02  # only during the drain
CHECK_S: Final = 0.25
WRAP_ATTEMPTS: Final = 12
EXIT_HANDLER_S: Final = 2.0
_EVENT_LOOPS: Final = ("asyncio", "uvloop")  # they read signals from a pipe, whatever the handler does


@dataclass
class _Stop:
    """The guards of a process, and the time by which they pass on the SIGTERM that has arrived."""

    guards: set[Guard] = field(default_factory=set)
    deadline: float | None = None


_stop: Final = PerProcess(_Stop).get
exit_handlers: Final[set[Callable[[], object]]] = set()
"""The functions that :func:`die` calls, because a process that dies of a signal skips those of ``atexit``."""


def remaining_s() -> float | None:
    """Return the time that is left for draining and deregistering, or ``None`` unless SIGTERM has started that."""
    deadline = _stop().deadline
    return None if deadline is None else max(0.0, deadline - time.monotonic())


class Guard:
    """A thread that makes one registration leave on SIGTERM. It starts at once. ``wake`` must be thread-safe."""

    def __init__(self, state: RegistrationState, drain_s: float, wake: Callable[[], object]) -> None:
        self.drain_s = drain_s
        self._state = state
        self._wake = wake
        self.wakeup = threads.NativeEvent()
        stop = _stop()
        if not stop.guards:
            stop.deadline = None  # the process has outlived an earlier signal
        stop.guards.add(self)
        with contextlib.suppress(ValueError):  # only the main thread, with its greenlets, may set a handler
            _wrap()
            if os.name == "posix" and signal.getsignal(signal.SIGURG) == signal.SIG_DFL:
                signal.signal(signal.SIGURG, _wrap)
        self._thread = threads.Thread("discovery-stop", self._run, then=self._pass_on_signal)
        self._thread.start(native=True)

    def _run(self) -> None:
        self._keep_wrapped()
        if _stop().deadline is not None:
            self._state.leave()
            self._wake()
        while remaining_s() and self._state.phase != "closed":
            time.sleep(POLL_S)

    def _pass_on_signal(self) -> None:
        stop = _stop()
        stop.guards.remove(self)
        if stop.deadline is not None and not stop.guards:
            os.kill(os.getpid(), signal.SIGTERM)

    def _keep_wrapped(self) -> None:
        """Have each new handler wrapped, until the signal arrives or the guard is closed."""
        attempts = 0
        while _stop().deadline is None:
            if self.wakeup.wait(CHECK_S):
                return
            if isinstance(signal.getsignal(signal.SIGTERM), _Handler):
                attempts = 0
                continue
            attempts += 1
            can_interrupt = os.name == "posix" and signal.getsignal(signal.SIGURG) is _wrap
            if attempts == WRAP_ATTEMPTS:
                logger.warning(
                    "cannot defer SIGTERM in this server, so its port may close before the drain; "
                    "register in the main thread, or use 'discovery run --drain'"
                )
            elif attempts < WRAP_ATTEMPTS and can_interrupt:
                _interrupt_main_thread()

    def close(self) -> None:
        """End the thread, and restore the handler after the last one. A deferred signal is still passed on."""
        self.wakeup.set()
        if _stop().deadline is None:
            self._thread.join()
        handler = signal.getsignal(signal.SIGTERM)
        is_main = threading.current_thread() is threading.main_thread()
        if is_main and isinstance(handler, _Handler) and not _stop().guards:
            signal.signal(signal.SIGTERM, handler.previous)


def _interrupt_main_thread() -> None:
    if threads.under_gevent():  # the ident is a greenlet's, on which pthread_kill would crash
        os.kill(os.getpid(), signal.SIGURG)
    else:
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGURG)


def warn_under_uwsgi() -> None:
    """Warn if the server is uWSGI. It replaces the handler in C, while Python still reports the old one."""
    if "uwsgi" in sys.modules:
        logger.warning(
            "uWSGI handles SIGTERM itself, so a stop closes the port while the instance is still registered; "
            "instead of registering here, start it with 'discovery run --drain' (docs/guides/python.md)"
        )


@dataclass
class _Handler:
    """A handler that defers the previous one. A repeated signal waits too: systemd and a master may each send one."""

    previous: Action

    def __call__(self, number: int, frame: FrameType | None) -> None:
        stop = _stop()
        guards = list(stop.guards)
        if guards and stop.deadline is None:
            stop.deadline = time.monotonic() + max(guard.drain_s for guard in guards) + DEREGISTER_TIMEOUT_S
        for guard in guards:
            guard.wakeup.set()
        if stop.guards:
            return  # the last guard raises the signal again
        if callable(self.previous):
            self.previous(number, frame)
        else:
            die(number)


def die(number: int) -> NoReturn:
    """End the process as the default action of a signal does. Runs in the main thread."""
    signal.signal(number, lambda *_: None)  # a repeated signal must not cut the handlers short
    for handler in list(exit_handlers):
        # The interrupted code may be an event loop, or hold a lock that the handler needs.
        has_ended = threads.NativeEvent()
        with contextlib.suppress(RuntimeError):  # no thread can be started
            threads.Thread("discovery-exit", handler, then=has_ended.set).start(native=True)
            has_ended.wait(EXIT_HANDLER_S)
    signal.signal(number, signal.SIG_DFL)
    signal.raise_signal(number)
    os._exit(128 + number)  # the kernel ignores that signal in the first process of a container


def _current_handler() -> Action | None:
    """Return the handler as it was set. ``signal.getsignal`` shows that of ``default_stop`` as ``SIG_DFL``."""
    handler: Action | None = _signal.getsignal(signal.SIGTERM)
    return handler


def final_handler() -> Action | None:
    """Return the handler that gets SIGTERM, after any drain."""
    handler = _current_handler()
    return handler.previous if isinstance(handler, _Handler) else handler


def set_final_handler(action: Action) -> None:
    """Replace :func:`final_handler`, if this thread may."""
    handler = signal.getsignal(signal.SIGTERM)
    if isinstance(handler, _Handler):
        handler.previous = action
        return
    with contextlib.suppress(ValueError):  # only the main thread of the main interpreter may
        signal.signal(signal.SIGTERM, action)


def _wrap(*_: object) -> None:
    """Wrap the current handler if that is possible. Runs in the main thread."""
    previous = _current_handler()
    if previous is None or previous == signal.SIG_IGN or isinstance(previous, _Handler):
        return
    belongs_to_event_loop = str(getattr(previous, "__module__", "")).startswith(_EVENT_LOOPS)
    if not belongs_to_event_loop:
        signal.signal(signal.SIGTERM, _Handler(previous))
        if GUNICORN in sys.modules:
            signal.siginterrupt(signal.SIGTERM, False)  # as gunicorn had set it, to protect the current request
