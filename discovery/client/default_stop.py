"""Deregister before SIGTERM kills a program that does not handle that signal.

The handler here only stands in for the default action: the program still dies of the signal. Unlike
:mod:`discovery.client.stop_signal`, it never replaces or delays a handler of the program.
"""

import contextlib
import os
import signal
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from types import FrameType
from typing import Any, Final

from discovery.client import stop_signal, threads
from discovery.client.forks import PerProcess
from discovery.client.registration_state import DEREGISTER_TIMEOUT_S


@dataclass(frozen=True)
class Exit:
    """The thread-safe calls that end a registration. ``needs_loop`` means that an event loop sends its requests."""

    leave: Callable[[], object]
    wake: Callable[[], object]
    has_left: Callable[[], bool]
    needs_loop: bool = False


@dataclass
class _Process:
    """The exits of the open registrations, and the progress since SIGTERM."""

    exits: dict[object, Exit] = field(default_factory=dict)
    is_leaving: bool = False
    has_left: bool = False


class _DefaultAction(int):
    """A handler that the ``signal`` module reports as ``SIG_DFL``, because it equals that number.

    Programs ask for the current handler to decide whether to set their own, and whether theirs must end the process.
    """

    def __call__(self, number: int, frame: FrameType | None) -> None:
        _on_signal(number, frame)

    def __int__(self) -> int:
        raise TypeError("not a plain number")  # otherwise signal.signal() would set the real default action


_DEFAULT_ACTION: Final = _DefaultAction(signal.SIG_DFL)
_process: Final = PerProcess(_Process).get
_uvicorn_hooks: Final[set[object]] = set()


def add(registration: object, exit: Exit) -> None:
    """Have a registration end on SIGTERM, if that signal would otherwise kill the process at once."""
    _process().exits[registration] = exit
    if stop_signal.final_handler() == signal.SIG_DFL and not _is_handled_in_c():
        stop_signal.set_final_handler(_DEFAULT_ACTION)
        _show_handler_to_uvicorn()


def _show_handler_to_uvicorn() -> None:
    """Let uvicorn, and nothing else, see the handler as a callable.

    After its shutdown, uvicorn restores the handler that it saw and raises the signal again. If that were ``SIG_DFL``,
    the process would die without deregistering.
    """
    server_type: Any = getattr(sys.modules.get("uvicorn"), "Server", None)
    capture = getattr(server_type, "capture_signals", None)  # before 0.29, uvicorn raises no signal
    if capture is None or capture in _uvicorn_hooks:
        return

    @contextlib.contextmanager
    def capture_signals(server: object) -> Iterator[None]:
        _swap_handler(_DEFAULT_ACTION, _on_signal)
        try:
            with capture(server):
                yield
        finally:
            _swap_handler(_on_signal, _DEFAULT_ACTION)

    _uvicorn_hooks.add(capture_signals)
    server_type.capture_signals = capture_signals


def _swap_handler(old: stop_signal.Action, new: stop_signal.Action) -> None:
    if stop_signal.final_handler() is old:
        stop_signal.set_final_handler(new)


def discard(registration: object) -> None:
    """Forget a registration that has ended."""
    _process().exits.pop(registration, None)
    _restore_if_unused()


def _restore_if_unused() -> None:
    if not _process().exits and _is_installed():
        stop_signal.set_final_handler(signal.SIG_DFL)


def _is_installed() -> bool:
    handler = stop_signal.final_handler()
    return handler is _DEFAULT_ACTION or handler is _on_signal


def _is_handled_in_c() -> bool:
    """Return whether an extension has set a handler, of which Python knows nothing. Only Linux tells."""
    if signal.getsignal(signal.SIGTERM) != signal.SIG_DFL:
        return False
    with contextlib.suppress(OSError), open("/proc/self/status", "rb") as status:
        masks = [int(line.split()[1], 16) for line in status if line.startswith((b"SigCgt:", b"SigIgn:"))]
        return any(mask & (1 << (signal.SIGTERM - 1)) for mask in masks)
    return False


def _on_signal(number: int, _: FrameType | None) -> None:
    """Deregister and die. This ends the process whoever calls it, because a caller expects the default action."""
    process = _process()
    exits = list(process.exits.values())
    if process.has_left or not exits:
        stop_signal.die(number)
    if process.is_leaving:  # systemd and a master may each send the signal
        return
    process.is_leaving = True
    stop_signal.set_final_handler(_DEFAULT_ACTION)  # a handler that has called this one may ignore the next signal
    # The interrupted code may hold a lock that waking a registration needs.
    thread = threads.Thread("discovery-stop", lambda: _leave(exits), then=_raise_again)
    try:
        thread.start(native=True)
    except RuntimeError:  # no thread can be started
        stop_signal.die(number)
    may_be_in_loop = threads.under_gevent() or any(exit.needs_loop for exit in exits)
    if not may_be_in_loop:
        thread.join(DEREGISTER_TIMEOUT_S)
        stop_signal.die(number)


def _leave(exits: list[Exit]) -> None:
    """End the registrations, and wait a limited time for that."""
    deadline = time.monotonic() + DEREGISTER_TIMEOUT_S
    for exit in exits:
        exit.leave()
        with contextlib.suppress(RuntimeError):  # its event loop is closed
            exit.wake()
    while time.monotonic() < deadline and not all(exit.has_left() for exit in exits):
        time.sleep(stop_signal.POLL_S)


def _raise_again() -> None:
    _process().has_left = True
    os.kill(os.getpid(), signal.SIGTERM)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_restore_if_unused)  # a child must die at once, even inside C code
