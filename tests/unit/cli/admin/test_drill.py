"""``discovery drill``: confirmation, and graceful interruption that leaves no node frozen or partitioned."""

import asyncio
import io
import os
import signal
from collections.abc import Callable, Iterator
from typing import Any, cast

import pytest

from discovery.cli.admin import drill
from discovery.cli.drill import runner
from discovery.cli.drill.cluster import TargetCluster
from discovery.cli.drill.scenarios import SCENARIOS

Progress = Callable[[str], None]
SIGNALS = (signal.SIGHUP, signal.SIGQUIT, signal.SIGTERM, signal.SIGINT)


class Terminated(Exception):
    """The signal would have terminated the process."""


@pytest.fixture(autouse=True)
def trap_signals() -> Iterator[None]:
    """Turn signals that the drill does not handle into exceptions, so that they do not terminate pytest."""

    def end(number: int, _: object) -> None:
        raise Terminated(signal.Signals(number).name)

    before = {number: signal.signal(number, end) for number in SIGNALS}
    yield
    for number, handler in before.items():
        signal.signal(number, handler)


class BrokenPipe(io.StringIO):
    """A pipe whose reader has exited."""

    def write(self, text: str) -> int:
        raise BrokenPipeError


def run_with_signal(monkeypatch: pytest.MonkeyPatch, number: signal.Signals, timeout_s: float = 10) -> str:
    """Run a fake drill that receives a signal while a node is frozen, and return its report."""

    async def run_drill(
        options: object, confirm: Callable[[object], None], progress: Progress, stop: asyncio.Event
    ) -> str:
        confirm(None)
        progress("freeze the leader n1")
        os.kill(os.getpid(), number)
        async with asyncio.timeout(timeout_s):
            await stop.wait()
        progress("resume n1")
        return "report"

    monkeypatch.setattr("discovery.cli.admin.drill.run_drill", run_drill)
    monkeypatch.setattr(drill, "_confirm", lambda selection, yes: None)
    return cast(str, drill._run(cast(Any, None), yes=True))


@pytest.mark.parametrize("number", SIGNALS)
def test_termination_signal_interrupts_the_drill_gracefully(
    monkeypatch: pytest.MonkeyPatch, number: signal.Signals
) -> None:
    assert run_with_signal(monkeypatch, number) == "report"


def test_closed_stderr_does_not_stop_the_drill(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.stderr", BrokenPipe())
    assert run_with_signal(monkeypatch, signal.SIGINT) == "report"


def test_sighup_is_ignored_under_nohup(monkeypatch: pytest.MonkeyPatch) -> None:
    """``nohup discovery drill …``: the signal is ignored from the start."""
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    with pytest.raises(TimeoutError):
        run_with_signal(monkeypatch, signal.SIGHUP, timeout_s=0.1)


def test_confirmation_without_a_terminal_suggests_yes(monkeypatch: pytest.MonkeyPatch, capsys) -> None:
    monkeypatch.setattr("sys.stdin", io.StringIO())
    selection = runner.ChosenScenarios(TargetCluster(cast(Any, None), []), None, [SCENARIOS["read-storm"]], [])
    with pytest.raises(SystemExit, match="2"):
        drill._confirm(selection, yes=False)
    assert "add --yes" in capsys.readouterr().err
