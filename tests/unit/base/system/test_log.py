"""Text and JSON log lines, and protection against forged lines."""

import io
import json
import logging
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from discovery.base.system import log


@pytest.fixture
def logged() -> Iterator[Callable[[str, str], io.StringIO]]:
    root = logging.getLogger()
    before = (list(root.handlers), root.level)

    def start(format: str, level: str = "info") -> io.StringIO:
        stream = io.StringIO()
        log.setup(format, level, process="node", stream=stream)
        return stream

    yield start
    logging.captureWarnings(False)
    root.handlers[:], root.level = before


def test_text_line_has_time_level_origin_message_and_fields(logged: Callable[[str], io.StringIO]) -> None:
    stream = logged("text")
    logging.getLogger("discovery.cluster.raft").info(
        "peer %s connected", "n2", extra={"peer": "n2", "why": "it dialed"}
    )
    time, rest = stream.getvalue().split(" ", 1)
    assert time.endswith("Z")
    assert "T" in time
    assert rest == 'INFO node raft: peer n2 connected peer=n2 why="it dialed"\n'


def test_json_line_has_the_same_fields(logged: Callable[[str], io.StringIO]) -> None:
    stream = logged("json")
    logging.getLogger("discovery.cluster.raft").warning("late", extra={"peer": "n2", "ms": 7, "path": io})
    line = json.loads(stream.getvalue())
    assert line.pop("time").endswith("Z")
    assert line.pop("path").startswith("<module")
    assert line == {"level": "warning", "process": "node", "logger": "raft", "message": "late", "peer": "n2", "ms": 7}


@pytest.mark.parametrize("format", ["text", "json"])
def test_newline_in_a_value_cannot_forge_a_line(format: str, logged: Callable[[str], io.StringIO]) -> None:
    stream = logged(format)
    logging.getLogger("x").info("name %s", "a\n2026 ERROR all is lost\x1b[2J", extra={"f": "b\nc"})
    assert stream.getvalue().count("\n") == 1
    assert "\x1b" not in stream.getvalue()


@pytest.mark.parametrize("format", ["text", "json"])
def test_exception_includes_its_traceback(format: str, logged: Callable[[str], io.StringIO]) -> None:
    stream = logged(format)
    try:
        raise ValueError("broken")
    except ValueError:
        logging.getLogger("x").exception("failed")
    assert "ValueError: broken" in stream.getvalue()
    assert "Traceback" in stream.getvalue()


def test_messages_below_the_level_are_dropped(logged: Callable[[str, str], io.StringIO]) -> None:
    stream = logged("text", "warning")
    logging.getLogger("x").info("not shown")
    logging.getLogger("x").error("shown")
    assert "not shown" not in stream.getvalue()
    assert "shown" in stream.getvalue()


def run_with_journal(folder: Path, *arguments: str, stderr: str = "journal") -> list[str]:
    """Run Python with the file ``journal`` as its ``JOURNAL_STREAM``, and return the lines of the file ``stderr``."""
    (folder / "journal").touch()
    status = (folder / "journal").stat()
    environment = os.environ | {"JOURNAL_STREAM": f"{status.st_dev}:{status.st_ino}"}
    with (folder / stderr).open("w") as file:
        subprocess.run([sys.executable, *arguments], stderr=file, env=environment, timeout=60, check=False)
    return (folder / stderr).read_text().splitlines()


def logging_script(format: str, statement: str) -> str:
    imports = "import logging; from discovery.base.system import log"
    return f"{imports}; log.setup({format!r}, 'debug', process='p'); {statement}"


@pytest.mark.parametrize("format", ["text", "json"])
def test_journal_gets_the_priority_of_each_level(format: str, tmp_path: Path) -> None:
    script = logging_script(format, "[logging.log(level, 'event') for level in (10, 20, 30, 40, 50)]")
    lines = run_with_journal(tmp_path, "-c", script)
    assert [line[:3] for line in lines] == ["<7>", "<6>", "<4>", "<3>", "<2>"]


@pytest.mark.parametrize("format", ["text", "json"])
def test_journal_gets_a_priority_on_each_line_of_an_uncaught_exception(format: str, tmp_path: Path) -> None:
    lines = run_with_journal(tmp_path, "-c", logging_script(format, "raise ValueError('broken')"))
    assert "ValueError: broken" in lines[-1]
    assert {line[:3] for line in lines} == {"<2>"}


def test_redirected_output_has_no_priority_despite_an_inherited_variable(tmp_path: Path) -> None:
    (line,) = run_with_journal(tmp_path, "-c", logging_script("json", "logging.error('event')"), stderr="file")
    assert json.loads(line)["message"] == "event"


@pytest.mark.parametrize("command", ["serve", "edge", "check-config --quiet"])
def test_journal_gets_an_invalid_configuration_as_an_error(command: str, tmp_path: Path) -> None:
    file = tmp_path / "discovery.toml"
    file.write_text("bogus = = 1\n")
    (line,) = run_with_journal(tmp_path, "-m", "discovery", *command.split(), "--config", str(file))
    assert line.startswith("<3>")
    assert str(file) in line


def test_journal_gets_the_failure_of_a_command_as_an_error(tmp_path: Path) -> None:
    script = "from discovery.cli.common import output; output.fail('no address', hint='wait')"
    assert run_with_journal(tmp_path, "-c", script) == ["<3>error: no address", "<3>hint: wait"]


@pytest.mark.parametrize("command", ["edge --ca-file /nowhere", "sync etcd --typo", "attend --dir /dev/null/records"])
def test_journal_gets_a_usage_error_as_an_error(command: str, tmp_path: Path) -> None:
    (line,) = run_with_journal(tmp_path, "-m", "discovery", *command.split())
    assert line.startswith("<3>error: ")


@pytest.mark.parametrize(("level", "priority"), [(logging.INFO, "<6>"), (logging.WARNING, "<4>")])
def test_journal_gets_the_level_of_a_message_of_the_attendant(level: int, priority: str, tmp_path: Path) -> None:
    script = (
        "from discovery.integrations.hooks import attend; "
        f"attend.run_attendant = lambda _, log: log('hi', {level}); attend.attend()"
    )
    lines = run_with_journal(tmp_path, "-c", script, "--dir", str(tmp_path / "records"))
    assert lines == [f"{priority}discovery attend: hi"]
