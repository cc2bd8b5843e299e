"""The progress line."""

import io
import sys

import click
import pytest

from discovery.cli.common import output
from discovery.cli.common.progress import Progress
from harness.waiting import eventually


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def test_progress_prints_nothing_without_a_terminal(capsys: pytest.CaptureFixture[str]) -> None:
    with Progress("saving", 10):
        pass
    assert capsys.readouterr() == ("", "")


def test_progress_is_redrawn_on_a_terminal_and_erased_before_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stderr", screen := Terminal())
    with click.Context(click.Command("test")), Progress("importing", 2000, "keys") as progress:
        progress.done = 500
        eventually(lambda: "importing: 500 of 2,000 keys (25%)" in screen.getvalue())
        with pytest.raises(SystemExit):
            output.fail("no quorum")
    assert screen.getvalue().endswith("\r\x1b[Kerror: no quorum\n")
