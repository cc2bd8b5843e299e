"""What ``discovery dev`` prints, and what it only writes to files."""

import io
import logging
from pathlib import Path

import pytest

from discovery.base.system.log import JsonFormatter, TextFormatter
from discovery.cli.dev.console import LAST_LINES_MAX, Console, level_of


def record(level: int, formatter: type[TextFormatter | JsonFormatter] = TextFormatter) -> str:
    return formatter("node").format(logging.LogRecord("raft", level, "", 0, "no ERROR here", (), None))


@pytest.mark.parametrize("formatter", [TextFormatter, JsonFormatter])
@pytest.mark.parametrize("level", [logging.DEBUG, logging.INFO, logging.WARNING, logging.ERROR, logging.CRITICAL])
def test_level_is_read_from_both_log_formats(level: int, formatter: type[TextFormatter | JsonFormatter]) -> None:
    assert level_of(record(level, formatter)) == level


def test_file_gets_every_line_and_terminal_only_warnings_and_errors(tmp_path: Path) -> None:
    out = io.StringIO()
    routine = [record(logging.INFO), "ready id=n1", "discovery run: registered as a"]
    notable = [record(logging.WARNING), "error: the port is in use", "discovery run: warning: no token"]
    (tmp_path / "n1.log").write_text("an earlier run\n")
    console = Console(["n1"], out, tmp_path)
    for line in (*routine, *notable):
        console.log("n1", line)
    assert (tmp_path / "n1.log").read_text().splitlines() == [*routine, *notable]
    assert out.getvalue().splitlines() == [f"n1 | {line}" for line in notable]


def test_verbose_prints_every_line_and_still_writes_the_file(tmp_path: Path) -> None:
    out = io.StringIO()
    Console(["n1"], out, tmp_path, verbose=True).log("n1", "up")
    assert out.getvalue() == "n1 | up\n"
    assert (tmp_path / "n1.log").read_text() == "up\n"


def test_line_is_printed_if_its_file_cannot_be_written(tmp_path: Path) -> None:
    out = io.StringIO()
    console = Console(["n1"], out, tmp_path / "logs")
    (tmp_path / "logs").rename(tmp_path / "moved")
    console.log("n1", "up")
    assert out.getvalue() == "n1 | up\n"


def test_errors_are_still_printed_during_the_stop(tmp_path: Path) -> None:
    out, error = io.StringIO(), record(logging.ERROR)
    console = Console(["n1"], out, tmp_path)
    console.hide_warnings()
    console.log("n1", record(logging.WARNING))
    console.log("n1", error)
    assert out.getvalue() == f"n1 | {error}\n"


def test_last_lines_are_limited_and_leave_out_log_records(tmp_path: Path) -> None:
    out = io.StringIO()
    console = Console(["n1"], out, tmp_path)
    for number in range(LAST_LINES_MAX + 1):
        console.log("n1", str(number))
        console.log("n1", record(logging.INFO))
    console.show_last_lines("n1")
    assert out.getvalue().splitlines() == [f"n1 | {number + 1}" for number in range(LAST_LINES_MAX)]
