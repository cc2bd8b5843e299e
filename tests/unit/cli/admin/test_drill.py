"""What calls a drill off in order, so that no node stays frozen or cut off."""

from __future__ import annotations

import asyncio
import io
import os
import signal
from collections.abc import Callable, Iterator
from typing import Any, cast

import pytest

from discovery.cli.admin import drill
from discovery.drill import runner

Say = Callable[[str], None]
GONE = (signal.SIGHUP, signal.SIGQUIT, signal.SIGTERM, signal.SIGINT)


class Ended(Exception):
    """The signal would have ended the process."""


@pytest.fixture(autouse=True)
def survived() -> Iterator[None]:
    """A signal that the drill leaves to its default raises here instead of ending the tests."""

    def end(number: int, _: object) -> None:
        raise Ended(signal.Signals(number).name)

    before = {number: signal.signal(number, end) for number in GONE}
    yield
    for number, handler in before.items():
        signal.signal(number, handler)


class Unread(io.StringIO):
    """A pipe whose reader has gone."""

    def write(self, text: str) -> int:
        raise BrokenPipeError


def played(monkeypatch: pytest.MonkeyPatch, number: signal.Signals, patience_s: float = 10) -> str:
    """A drill that gets a signal while a node is frozen, and what it reports."""

    async def rehearse(order: object, leave: Callable[[object], None], say: Say, stop: asyncio.Event) -> str:
        leave(None)
        say("freeze the leader n1")
        os.kill(os.getpid(), number)
        async with asyncio.timeout(patience_s):
            await stop.wait()
        say("resume n1")
        return "report"

    monkeypatch.setattr(runner, "run_drill", rehearse)
    monkeypatch.setattr(drill, "_confirm", lambda chosen, yes: None)
    return cast(str, drill._run(cast(Any, None), yes=True))


@pytest.mark.parametrize("number", GONE)
def test_whatever_would_end_a_drill_calls_it_off(monkeypatch: pytest.MonkeyPatch, number: signal.Signals) -> None:
    assert played(monkeypatch, number) == "report"


def test_progress_that_nobody_reads_stops_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.stderr", Unread())
    assert played(monkeypatch, signal.SIGINT) == "report"


def test_who_is_to_outlive_the_terminal_does(monkeypatch: pytest.MonkeyPatch) -> None:
    """``nohup discovery drill …``: the signal is ignored from the start."""
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    with pytest.raises(TimeoutError):
        played(monkeypatch, signal.SIGHUP, patience_s=0.1)
